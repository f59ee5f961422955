//! Gives the [teardown](crate::node::teardown) the node's pods and volumes, with or without a running agent.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;
use pintle_util::error::chain;
use pintle_util::sort::CollectTree as _;
use pintle_view::ClusterState;
use pintle_view::pod::termination_grace;
use pintle_view::resources::priority;
use pintle_volumes::VolumeError;
use pintle_volumes::freeze::Freezer;
use pintle_volumes::iscsi::Iscsi;
use pintle_volumes::kubelet_dir::{KubeletDir, REGISTRY};
use pintle_volumes::manager::{self, Recorded, Uses};
use pintle_volumes::plugin::{Volume, VolumePlugin as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::Inner;
use super::removal::Progress;
use super::volumes::manager_config;
use crate::config::AgentConfig;
use crate::node::shutdown::{Member, ShutdownPolicy};
use crate::node::teardown::{self, Host};
use crate::pod::machine::Disruption;
use crate::pod::{Message, PodEntry, record};
use crate::probe::{Target, hooks};
use crate::runtime::{ContainerState, ContainerStatus, Runtime, signal_number};

/// The least time from the stop signal to SIGKILL, as for a pod that is deleted.
const LEAST_GRACE: Duration = Duration::from_secs(2);
/// The grace period of a CRI client's sandbox, which states none.
const SANDBOX_GRACE: Duration = Duration::from_secs(10);

type Workers = mpsc::UnboundedSender<Message>;

enum Mode<'a> {
    /// The workers run the hooks and report the pods' statuses.
    Shutdown(&'a Inner, &'a Workers),
    /// The workers have ended, and the volume manager still runs.
    Down(&'a Inner),
    /// No agent runs.
    Offline(&'a Recorded),
}

struct Node<'a> {
    config: &'a AgentConfig,
    runtime: &'a Runtime,
    mode: Mode<'a>,
    uses: Uses,
    progress: Progress<'a>,
}

/// For a shutdown if the `workers` run, and otherwise for `pintle down`. Returns whether nothing was passed.
pub(super) async fn with_agent(
    inner: &Inner,
    workers: Option<&Workers>,
    progress: Progress<'_>,
) -> bool {
    let node = Node {
        config: &inner.config,
        runtime: &inner.runtime,
        mode: workers.map_or(Mode::Down(inner), |it| Mode::Shutdown(inner, it)),
        uses: inner.storage.manager.uses(),
        progress,
    };
    node.run().await
}

/// Works from the records, and also stops the sandboxes of CRI clients.
pub(super) async fn without_agent(
    config: &AgentConfig,
    runtime: &Runtime,
    progress: Progress<'_>,
) -> Result<(), VolumeError> {
    let recorded = Recorded::load(manager_config(config))?;
    let node = Node {
        config,
        runtime,
        mode: Mode::Offline(&recorded),
        uses: recorded.uses(),
        progress,
    };
    node.run().await;
    Ok(())
}

impl Node<'_> {
    async fn run(&self) -> bool {
        let policy = match self.mode {
            Mode::Shutdown(..) => self.config.resources.shutdown.clone(),
            Mode::Down(_) | Mode::Offline(_) => ShutdownPolicy::down(),
        };
        Box::pin(teardown::run(&policy, &self.members(), self)).await
    }

    fn agent(&self) -> Option<&Inner> {
        match self.mode {
            Mode::Shutdown(inner, _) | Mode::Down(inner) => Some(inner),
            Mode::Offline(_) => None,
        }
    }

    /// A pod has no worker before a server has confirmed it, so the pod table alone is incomplete.
    fn members(&self) -> Vec<Member> {
        let mut uids: BTreeSet<String> = self.uses.keys().cloned().collect_tree();
        let sandboxes = if let Some(inner) = self.agent() {
            let pods = inner.table.select(|it| !it.is_released);
            uids.extend(pods.iter().map(|it| it.uid().to_owned()));
            self.runtime.list()
        } else {
            self.runtime.list_all()
        };
        uids.extend(sandboxes.into_iter().map(|it| it.spec.id));
        uids.into_iter().map(|uid| self.member(uid)).collect()
    }

    fn member(&self, uid: String) -> Member {
        let (pod, volumes) = (self.pod(&uid), self.volumes(&uid));
        let names = volumes.iter().map(|it| it.source.name().to_owned());
        Member {
            name: match &pod {
                Some(pod) => pintle_view::pod::key(&pod.metadata),
                None if uid.is_empty() => "(deleted)".to_owned(),
                None => uid.clone(),
            },
            priority: pod.as_deref().map_or(0, priority),
            volumes: names.collect(),
            is_client: volumes.iter().any(|it| manager::has_server(it)),
            is_driver: pod.is_some_and(|it| is_driver(&it, &self.config.kubelet_dir)),
            uid,
        }
    }

    fn pod(&self, uid: &str) -> Option<Arc<Pod>> {
        if let Some(entry) = self.agent().and_then(|it| it.table.get(uid)) {
            return Some(entry.pod);
        }
        let (pod, _) = record::read(&self.config.pods_dir().join(uid));
        pod.map(Arc::new)
    }

    fn volumes(&self, uid: &str) -> &[Arc<Volume>] {
        self.uses.get(uid).map_or(&[], Vec::as_slice)
    }

    /// A pod's running containers: the ordinary ones, and the sidecars in the order in which they stop.
    fn containers(&self, uid: &str) -> (Vec<ContainerState>, Vec<ContainerState>) {
        let sandbox = self.runtime.sandbox(uid);
        let mut ordinary = sandbox.map_or_default(|it| it.containers);
        ordinary.retain(|it| it.state == ContainerStatus::Running);
        let (pod, mut sidecars) = (self.pod(uid).unwrap_or_default(), Vec::new());
        for spec in pod.init_containers().iter().rev() {
            if spec.is_sidecar() {
                sidecars.extend(ordinary.extract_if(.., |it| it.name == spec.name));
            }
        }
        (ordinary, sidecars)
    }

    /// Stops a pod that has no worker, within its own grace period or `limit`. When that ends, the remaining sidecars stop
    /// together.
    async fn stop_containers(&self, uid: &str, limit: Duration) {
        let (ordinary, sidecars) = self.containers(uid);
        let pod = self.pod(uid);
        let grace = pod.as_deref().map_or(SANDBOX_GRACE, termination_grace);
        let until = Instant::now() + grace.min(limit);
        // At a shutdown, the worker has run the hooks.
        let runs_hooks = !grace.is_zero() && !matches!(self.mode, Mode::Shutdown(..));
        let hooked = pod.as_deref().filter(|_| runs_hooks);
        let stop = |container: ContainerState| async move {
            if let Some(pod) = hooked {
                let hook = Box::pin(self.pre_stop(pod, uid, &container));
                let _ends_with_its_container = timeout_at(until, hook).await;
            }
            self.stop_container(uid, container, until).await;
        };
        join_all(ordinary.into_iter().map(stop)).await;
        let mut late = Vec::new();
        for sidecar in sidecars {
            let mut stopped = Box::pin(stop(sidecar));
            if timeout_at(until, &mut stopped).await.is_err() {
                late.push(stopped);
            }
        }
        join_all(late).await;
    }

    /// Runs a container's preStop hook, if it has one. As in a deletion, a failure does not keep the container running.
    async fn pre_stop(&self, pod: &Pod, uid: &str, container: &ContainerState) {
        let Some(spec) = pod.all_containers().find(|it| it.name == container.name) else {
            return;
        };
        let Some(hook) = spec.lifecycle.as_ref().and_then(|it| it.pre_stop.as_ref()) else {
            return;
        };
        let (_, facts) = record::read(&self.config.pods_dir().join(uid));
        let target = Target {
            sandboxes: Arc::new(self.runtime.clone()),
            pod_uid: uid.to_owned(),
            container_id: container.id.clone(),
            container: spec.clone(),
            pod_ip: facts.and_then(|it| it.ips.first().copied()),
            node: pod.host_network().then(|| self.config.node_address()),
            freezer: Freezer::default(),
        };
        if hooks::run(hook, &target).await.is_err() {
            // The error has the hook's output, which may hold secrets.
            let (pod, name) = (pintle_view::pod::key(&pod.metadata), &container.name);
            (self.progress)(format!("the preStop hook of {name} in pod {pod} failed"));
        }
    }

    async fn stop_container(&self, uid: &str, container: ContainerState, until: Instant) {
        let signal = container.stop_signal.as_deref().and_then(signal_number);
        let signal = signal.unwrap_or(libc::SIGTERM);
        let grace = LEAST_GRACE.max(until.saturating_duration_since(Instant::now()));
        let stopped = (self.runtime).stop_container(uid, &container.id, signal, grace);
        if let Err(error) = stopped.await {
            tracing::debug!(uid, error = chain(&error), "failed to stop container");
        }
    }

    /// Waits until a pod's worker has reached a state, or has ended.
    async fn worker_reaches(&self, uid: &str, state: fn(&PodEntry, &ShutdownPolicy) -> bool) {
        let Mode::Shutdown(inner, _) = self.mode else {
            return;
        };
        let (mut changes, policy) = (inner.table.watch(), &self.config.resources.shutdown);
        let reached = async {
            while inner.table.get(uid).is_some_and(|it| !state(&it, policy))
                && changes.changed().await.is_ok()
            {}
        };
        inner.stop_workers.run_until_cancelled(reached).await;
    }

    /// CSI drivers register only with an agent, but the iSCSI plugin needs none to log out.
    async fn unmount_recorded(&self, recorded: &Recorded, uid: &str) -> Result<(), VolumeError> {
        let iscsi = Iscsi::new(self.config.kubelet_dir.path(), ClusterState::new());
        let unused = recorded.unmount(uid).await?;
        let mut logouts = Vec::new();
        for volume in &unused {
            if volume.plugin == iscsi.name() {
                logouts.push(iscsi.unstage(volume));
            }
        }
        for result in join_all(logouts).await {
            result?;
        }
        Ok(())
    }
}

impl Host for Node<'_> {
    fn stop<'a>(&'a self, pod: &'a Member, grace: Duration) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if let Mode::Shutdown(inner, workers) = self.mode
                && let Some(entry) = inner.table.get(&pod.uid)
            {
                let _agent_stopping = workers.send(Message::Disrupt {
                    uid: pod.uid.clone(),
                    grace,
                    disruption: self.config.resources.shutdown.disruption(&entry.pod),
                });
            }
            self.worker_reaches(&pod.uid, |it, _| !it.is_alive).await;
            self.stop_containers(&pod.uid, grace).await;
        })
    }

    fn release<'a>(&'a self, pod: &'a Member) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let uid = pod.uid.as_str();
            self.worker_reaches(uid, is_left_to_teardown).await;
            if !uid.is_empty() {
                // That also ends a container that was just being created.
                let removed = self.runtime.remove_sandbox(uid).await;
                removed.map_err(|it| chain(&it))?;
                let unmounted = manager::unmount_binds(manager_config(self.config), uid).await;
                unmounted.map_err(|it| chain(&it))?;
            }
            match self.mode {
                Mode::Shutdown(inner, _) | Mode::Down(inner) => {
                    inner.storage.manager.close(uid, self.volumes(uid)).await;
                    Ok(())
                }
                Mode::Offline(recorded) => {
                    let unmounted = self.unmount_recorded(recorded, uid).await;
                    unmounted.map_err(|it| chain(&it))
                }
            }
        })
    }

    fn detach(&self, mut uids: Vec<String>) -> BoxFuture<'_, ()> {
        // A volume whose unstage hangs has no pod any more.
        if !uids.iter().any(String::is_empty) {
            uids.push(String::new());
        }
        Box::pin(async move {
            let results = match Recorded::load(manager_config(self.config)) {
                Ok(recorded) => {
                    let unmounts: Vec<_> = uids.iter().map(|it| recorded.unmount(it)).collect();
                    join_all(unmounts).await
                }
                Err(error) => vec![Err(error)],
            };
            for error in results.into_iter().filter_map(Result::err) {
                self.warn(chain(&error));
            }
        })
    }

    fn progress(&self, step: String) {
        (self.progress)(step);
    }

    fn warn(&self, problem: String) {
        if let Some(inner) = self.agent() {
            tracing::warn!("{problem}");
            (inner.view.events).node(None, true, "TeardownIncomplete", problem.clone());
        }
        if !matches!(self.mode, Mode::Shutdown(..)) {
            (self.progress)(problem);
        }
    }
}

/// The worker of a pod that ends for good releases it first, and only then publishes its final status.
fn is_left_to_teardown(entry: &PodEntry, policy: &ShutdownPolicy) -> bool {
    entry.is_released || (!entry.is_ending && policy.disruption(&entry.pod) == Disruption::Suspend)
}

/// Whether a pod has the directories in which CSI drivers put their sockets.
fn is_driver(pod: &Pod, kubelet_dir: &KubeletDir) -> bool {
    let mut paths = pintle_view::pod::volumes(pod).filter_map(|it| it.host_path.as_ref());
    paths.any(|it| {
        let path = kubelet_dir.to_host(Path::new(&it.path));
        path.strip_prefix(kubelet_dir.path()).is_ok_and(|rest| {
            let first = rest.iter().next();
            first.is_none_or(|it| it == REGISTRY || it == "plugins")
        })
    })
}
