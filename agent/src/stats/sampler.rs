//! Takes snapshots of the usage of the node and its pods, on request and at most once a second.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pintle_datapath::link_names::is_own_link;
use pintle_util::sort::Order as _;
use tokio::sync::Mutex;
use tokio::task::JoinError;

use super::rate::{MIN_WINDOW, Rate, Rates, Sample};
use crate::pod::{PodEntry, PodTable};
use crate::runtime::stats::{self, Interface, Usage};
use crate::runtime::{Runtime, SandboxState};

/// How long a snapshot is reused, and the shortest window of a rate.
const INTERVAL: Duration = Duration::from_secs(1);

/// The usage of the node, a pod or a container.
#[derive(Clone, Debug, Default)]
pub(super) struct Measured {
    /// Nanoseconds since the epoch.
    pub(super) started_at: i64,
    /// The cgroup, below the root of the hierarchy.
    pub(super) cgroup: String,
    pub(super) usage: Usage,
    pub(super) rate: Option<Rate>,
    /// Empty for a container.
    pub(super) network: Vec<Interface>,
}

/// A running container.
#[derive(Clone, Debug)]
pub(super) struct Container {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) image: String,
    pub(super) measured: Measured,
}

/// A pod whose sandbox is alive.
#[derive(Clone, Debug)]
pub(super) struct Pod {
    pub(super) entry: PodEntry,
    pub(super) measured: Measured,
    /// By name.
    pub(super) containers: Vec<Container>,
}

/// The node at one time.
#[derive(Clone, Debug)]
pub(super) struct Snapshot {
    pub(super) node: Measured,
    /// The cgroup above all pods.
    pub(super) all_pods: Option<Measured>,
    /// By namespace and name.
    pub(super) pods: Vec<Pod>,
}

impl Snapshot {
    /// New containers do not count: a busy node always has some.
    fn has_rates(&self) -> bool {
        let containers = self.pods.iter().flat_map(|pod| &pod.containers);
        let mut all = containers.map(|it| &it.measured).chain([&self.node]);
        all.all(|it| it.rate.is_some() || it.usage.timestamp - it.started_at < MIN_WINDOW)
    }
}

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct Sampler(Arc<Mutex<State>>);

struct State {
    runtime: Runtime,
    table: PodTable,
    rates: Rates,
    latest: Option<(Instant, Arc<Snapshot>)>,
}

impl Sampler {
    pub(super) fn new(runtime: Runtime, table: PodTable) -> Self {
        Self(Arc::new(Mutex::new(State {
            runtime,
            table,
            rates: Rates::default(),
            latest: None,
        })))
    }

    /// A current snapshot, which may lack rates.
    pub(super) async fn snapshot(&self) -> Result<Arc<Snapshot>, JoinError> {
        let mut state = self.0.clone().lock_owned().await;
        if let Some((taken, snapshot)) = &state.latest
            && taken.elapsed() < INTERVAL
        {
            return Ok(snapshot.clone());
        }
        let sample = move || {
            let snapshot = Arc::new(state.sample());
            state.latest = Some((Instant::now(), snapshot.clone()));
            snapshot
        };
        tokio::task::spawn_blocking(sample).await
    }

    /// A current snapshot with rates. If no client has asked lately, this takes two samples.
    pub(super) async fn with_rates(&self) -> Result<Arc<Snapshot>, JoinError> {
        let snapshot = self.snapshot().await?;
        if snapshot.has_rates() {
            return Ok(snapshot);
        }
        tokio::time::sleep(INTERVAL).await;
        self.snapshot().await
    }
}

impl State {
    fn sample(&mut self) -> Snapshot {
        let root = self.runtime.cgroups().root().to_owned();
        let usage = stats::host(root.parent().unwrap_or(&root));
        self.rates.prune(usage.timestamp);
        // The time of boot is in whole seconds, too coarse to start a window.
        let mut node = self.measured("/".to_owned(), 0, usage);
        node.started_at = stats::boot_time().unwrap_or_default();
        node.network = stats::host_network();
        node.network.retain(|it| !is_own_link(&it.name));
        let all_pods = self.all_pods(&root, &node);
        let mut sandboxes = self.runtime.list();
        // After a forced deletion two pods can have one name. The newer one is reported.
        sandboxes.order_by_key(|sandbox| sandbox.created_at);
        let mut pods = BTreeMap::new();
        for pod in sandboxes.iter().filter_map(|sandbox| self.pod(sandbox)) {
            let summary = &pod.entry.summary;
            pods.insert((summary.namespace.clone(), summary.name.clone()), pod);
        }
        let pods = pods.into_values().collect();
        Snapshot {
            node,
            all_pods,
            pods,
        }
    }

    fn all_pods(&mut self, root: &Path, node: &Measured) -> Option<Measured> {
        let mut usage = stats::read(root)?;
        // Without reservations, the kubelet limits this cgroup to the machine's memory.
        usage.memory.limit = usage.memory.limit.or(node.usage.memory.limit);
        let cgroup = format!("/{}", root.file_name()?.to_str()?);
        Some(Measured {
            started_at: node.started_at,
            ..self.measured(cgroup, 0, usage)
        })
    }

    fn pod(&mut self, sandbox: &SandboxState) -> Option<Pod> {
        let entry = self.table.get(&sandbox.spec.pod_uid)?;
        let mut usage = sandbox.usage()?;
        let path = &sandbox.sandbox.as_ref()?.cgroup;
        let mount = self.runtime.cgroups().root().parent()?;
        let cgroup = PathBuf::from("/").join(path.strip_prefix(mount).unwrap_or(path));
        let cgroup = cgroup.to_string_lossy().into_owned();
        let mut containers = BTreeMap::new();
        for container in &sandbox.containers {
            let Some(usage) = usage.containers.remove(&container.id) else {
                continue;
            };
            let cgroup = format!("{cgroup}/{}", container.id);
            let running = Container {
                id: container.id.clone(),
                name: container.name.clone(),
                image: container.image.clone(),
                measured: self.measured(cgroup, container.started_at, usage),
            };
            containers.insert(&container.name, running);
        }
        let measured = Measured {
            network: usage.network,
            ..self.measured(cgroup, sandbox.created_at, usage.pod)
        };
        Some(Pod {
            entry,
            measured,
            containers: containers.into_values().collect(),
        })
    }

    fn measured(&mut self, cgroup: String, started_at: i64, usage: Usage) -> Measured {
        let at = usage.timestamp;
        let sample = (usage.cpu.usage_nanos).map(|cpu_nanos| Sample { at, cpu_nanos });
        Measured {
            started_at,
            rate: sample.and_then(|sample| self.rates.update(&cgroup, started_at, sample)),
            cgroup,
            usage,
            network: Vec::new(),
        }
    }
}
