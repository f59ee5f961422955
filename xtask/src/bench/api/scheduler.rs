//! `cargo xtask bench scheduler`: from creating Deployments until all their pods are bound, for Pintle and for
//! etcd with kube-apiserver, kube-controller-manager and kube-scheduler, whose rate limits are raised.
//!
//! The Nodes are objects without machines. CPU time is that of the whole control plane until it has settled, so it
//! includes creating each pod and its Events. The loads of one cluster size run in turn and their pods stay.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use pintle_lab::{Api, Request, Wait};
use serde_json::{Value, json};

use super::loads::{call_all, connect, container};
use super::server::Server;
use super::{figure, pair};
use crate::bench::figure::in_rounds;
use crate::bench::memory::{anonymous_mib, peak_rss_mib};
use crate::bench::place::Place;
use crate::bench::{Figure, report};
use crate::command::output;
use crate::{peers, setup};

const HOST: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
const PODS_PER_NODE: usize = 5;
/// The load of both sides in the comparison with the peer, which binds 25 to 60 pods a second.
const COMPARED_PODS_PER_NODE: usize = 1;
const GANG: usize = 100;
const IDLE_WINDOW: Duration = Duration::from_millis(1500);
/// A server that uses more cores than this is still working on its new Nodes.
const MAX_IDLE_CORES: f64 = 0.1;
const TIMEOUT: Duration = Duration::from_mins(5);
/// The limit for CPU per pod at ten times the nodes.
const MAX_GROWTH: f64 = 2.0;

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Part {
    /// One Deployment
    Plain,
    /// With a Service, a required spread over zones and a preferred anti-affinity by host
    Spread,
    /// Ten Deployments with a required anti-affinity by host
    AntiAffinity,
    /// Deployments of ten pods, each with other requests: 500 at 1 000 nodes
    Templates,
    /// Gangs of 100 against the same Deployments without gangs; Pintle only
    Gangs,
    /// One pod per node, each with a claim from a template, against the same without claims; Pintle only
    Claims,
    /// 5 000 nodes and 50 000 pods of 500 templates; Pintle only, and one round unless it is named
    Large,
}

/// The options of `cargo xtask bench scheduler`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// A binary built before, instead of a fresh release build
    #[arg(long, value_name = "FILE")]
    pintle: Option<PathBuf>,
    /// What to measure; all by default
    #[arg(long, value_delimiter = ',')]
    parts: Vec<Part>,
    /// Nodes of the larger cluster; the smaller has a tenth, and the part `large` five times as many
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(20..))]
    nodes: u16,
    /// Do not run the Kubernetes control plane
    #[arg(long)]
    no_peer: bool,
    /// Repetitions, each on new servers
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
}

/// Deployments that are created at once.
pub(super) struct Load {
    pub(super) name: &'static str,
    part: Part,
    deployments: usize,
    replicas: usize,
}

pub(super) struct Measured {
    seconds: f64,
    pub(super) pods_per_second: f64,
    pub(super) cpu_ms: f64,
}

impl Load {
    pub(super) fn new(part: Part, nodes: usize) -> Self {
        Self::of_pods(part, nodes * PODS_PER_NODE)
    }

    fn of_pods(part: Part, pods: usize) -> Self {
        let (name, deployments, pods) = match part {
            Part::Plain => ("plain", 1, pods),
            Part::Spread => ("spread", 1, pods),
            Part::AntiAffinity => ("anti-affinity", 10, pods),
            Part::Templates => ("templates", pods / 10, pods),
            Part::Gangs => ("gangs", pods / GANG, pods / GANG * GANG),
            Part::Claims => ("claims", 1, pods),
            Part::Large => ("large", pods / 100, pods),
        };
        Self {
            name,
            part,
            deployments,
            replicas: pods / deployments,
        }
    }

    fn pods(&self) -> usize {
        self.deployments * self.replicas
    }

    fn deployment(&self, index: usize) -> Request {
        let name = format!("{}-{index}", self.name);
        let labels = json!({"app": name, "load": self.name});
        let selector = json!({"matchLabels": labels});
        let by_host = json!({"topologyKey": HOST, "labelSelector": selector});
        let mut spec = json!({
            "serviceAccountName": "load", "nodeSelector": {"bench": "node"}, "containers": [container()],
        });
        match self.part {
            Part::Plain => {}
            Part::Spread => {
                spec["topologySpreadConstraints"] = json!([{
                    "maxSkew": 1, "topologyKey": ZONE, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": selector,
                }]);
                spec["affinity"]["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"] =
                    json!([{"weight": 100, "podAffinityTerm": by_host}]);
            }
            Part::AntiAffinity => {
                spec["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
                    json!([by_host]);
            }
            Part::Templates | Part::Large => {
                spec["containers"][0]["resources"]["requests"]["cpu"] =
                    json!(format!("{}m", 10 + index));
            }
            Part::Claims => {
                spec["resourceClaims"] =
                    json!([{"name": "gpu", "resourceClaimTemplateName": "gpu"}]);
                spec["containers"][0]["resources"]["claims"] = json!([{"name": "gpu"}]);
            }
            Part::Gangs => spec["schedulingGroup"] = json!({"podGroupName": name}),
        }
        let deployment = json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
            "spec": {
                "replicas": self.replicas, "selector": selector,
                "template": {"metadata": {"labels": labels}, "spec": spec},
            },
        });
        Request::post("/apis/apps/v1/namespaces/bench/deployments", &deployment)
    }

    /// What must exist before the Deployment.
    fn prerequisite(&self, index: usize) -> Option<Request> {
        let name = format!("{}-{index}", self.name);
        let (path, object) = match self.part {
            Part::Spread => (
                "/api/v1/namespaces/bench/services",
                json!({
                    "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
                    "spec": {"selector": {"app": name}, "ports": [{"port": 80}]},
                }),
            ),
            Part::Gangs => (
                "/apis/scheduling.k8s.io/v1beta1/namespaces/bench/podgroups",
                json!({
                    "apiVersion": "scheduling.k8s.io/v1beta1", "kind": "PodGroup", "metadata": {"name": name},
                    "spec": {"schedulingPolicy": {"gang": {"minCount": self.replicas}}},
                }),
            ),
            _ => return None,
        };
        Some(Request::post(path, &object))
    }

    pub(super) fn measure(&self, server: &Server<'_>) -> Result<Measured> {
        let pods = self.pods();
        let mut connections = connect(server)?;
        let indexes = || 0..self.deployments;
        let first: Vec<_> = indexes().filter_map(|it| self.prerequisite(it)).collect();
        call_all(&mut connections, &first)?;
        let deployments: Vec<_> = indexes().map(|it| self.deployment(it)).collect();
        let mut watch = server.connect()?;
        let path = format!(
            "/api/v1/namespaces/bench/pods?watch=1&timeoutSeconds=120&fieldSelector=spec.nodeName!%3D\
             &labelSelector=load%3D{}",
            self.name
        );
        watch.send(&Request::get(&path))?;
        let mut seconds = 0.0;
        let cpu_ms = server.cost(pods, || {
            let started = Instant::now();
            // A rejected manifest must fail before anything waits for the watch.
            connections[0].call(&deployments[0])?;
            std::thread::scope(|scope| {
                let bound = scope.spawn(|| count_added(&mut watch, &path, pods));
                let created = call_all(&mut connections, &deployments[1..]);
                created.and(
                    bound
                        .join()
                        .unwrap_or_else(|_| Err(anyhow!("the watch panicked"))),
                )
            })?;
            seconds = started.elapsed().as_secs_f64();
            Ok(())
        });
        let cpu_ms = cpu_ms.with_context(|| format!("{}: {}", server.name, self.name))?;
        let pods_per_second = pods as f64 / seconds;
        Ok(Measured {
            seconds,
            pods_per_second,
            cpu_ms,
        })
    }
}

/// Reads the open watch of `path` until `count` objects have entered it. A server ends a watch that falls behind,
/// so it is resumed.
fn count_added(watch: &mut Api, path: &str, count: usize) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    let (mut buffer, mut last, mut added) = (Vec::new(), Vec::new(), 0);
    while added < count {
        ensure!(
            Instant::now() < deadline,
            "{added} of {count} pods were bound in {TIMEOUT:?}"
        );
        if !watch.chunk(&mut buffer)? {
            let event: Value = serde_json::from_slice(&last).unwrap_or_default();
            let version = event["object"]["metadata"]["resourceVersion"].as_str();
            // Without a version, as after an error, the watch begins with all objects again.
            added = version.map_or(0, |_| added);
            let path = format!("{path}&resourceVersion={}", version.unwrap_or_default());
            watch.send(&Request::get(path))?;
            buffer.clear();
        }
        loop {
            let length = std::io::BufRead::skip_until(&mut &buffer[..], b'\n')?;
            if !buffer[..length].ends_with(b"\n") {
                break;
            }
            last.clear();
            last.extend_from_slice(&buffer[..length]);
            buffer.drain(..length);
            added += usize::from(last.starts_with(br#"{"type":"ADDED""#));
        }
    }
    Ok(())
}

/// Creates Ready nodes, and waits until the node controller has removed their taints.
pub(super) fn add_nodes(server: &Server<'_>, count: usize) -> Result<()> {
    let node = |index: usize| {
        let name = format!("n{index}");
        let labels = json!({"bench": "node", HOST: name, ZONE: format!("z{}", index % 3)});
        let node = json!({
            "apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels},
            "status": {
                "capacity": {"cpu": "32", "memory": "128Gi", "pods": "110"},
                "conditions": [{"type": "Ready", "status": "True"}],
            },
        });
        Request::post("/api/v1/nodes", &node)
    };
    let mut connections = connect(server)?;
    call_all(&mut connections, &(0..count).map(node).collect::<Vec<_>>())?;
    let wait = Wait::up_to(Duration::from_mins(3)).every(Duration::from_secs(1));
    wait.retry("nodes without taints", || {
        let list = connections[0].call(&Request::get("/api/v1/nodes?labelSelector=bench"))?;
        let list: Value = serde_json::from_slice(&list)?;
        let mut nodes = list["items"].as_array().into_iter().flatten();
        ensure!(nodes.all(|node| node["spec"]["taints"][0].is_null()));
        Ok(())
    })
}

/// Publishes eight devices on each node, their class, and a template that selects half of them.
fn add_devices(server: &Server<'_>, nodes: usize) -> Result<()> {
    let post = |path: &str, kind: &str, name: &str, spec: Value| {
        let object = json!({"apiVersion": "resource.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec});
        Request::post(&format!("/apis/resource.k8s.io/v1/{path}"), &object)
    };
    let selectors = |expression: &str| json!([{"cel": {"expression": expression}}]);
    let class = json!({"selectors": selectors("device.driver == 'gpu.example.com'")});
    let large =
        selectors("device.capacity['gpu.example.com'].memory.isGreaterThan(quantity('40Gi'))");
    let request = json!({"name": "gpu", "exactly": {"deviceClassName": "gpu", "selectors": large}});
    let template = json!({"spec": {"devices": {"requests": [request]}}});
    let mut requests = vec![
        post("deviceclasses", "DeviceClass", "gpu", class),
        post(
            "namespaces/bench/resourceclaimtemplates",
            "ResourceClaimTemplate",
            "gpu",
            template,
        ),
    ];
    let device = |index: usize| {
        json!({
            "name": format!("gpu-{index}"), "attributes": {"index": {"int": index}},
            "capacity": {"memory": {"value": format!("{}Gi", 10 * index)}},
        })
    };
    requests.extend((0..nodes).map(|index| {
        let name = format!("n{index}");
        let spec = json!({
            "driver": "gpu.example.com", "nodeName": name, "devices": (1..=8).map(device).collect::<Value>(),
            "pool": {"name": name, "generation": 1, "resourceSliceCount": 1},
        });
        post("resourceslices", "ResourceSlice", &name, spec)
    }));
    call_all(&mut connect(server)?, &requests)?;
    Ok(())
}

/// Measures the server's idle CPU once its backlog is done, which would otherwise be subtracted from every load.
fn await_idle(server: &mut Server<'_>) -> Result<()> {
    let wait = pintle_lab::Wait::up_to(TIMEOUT).every(Duration::ZERO);
    wait.retry("an idle server", || {
        Server::measure_idle(std::slice::from_mut(server), IDLE_WINDOW)?;
        let (name, cores) = (server.name, server.idle);
        ensure!(
            cores <= MAX_IDLE_CORES,
            "{name} still uses {cores:.2} cores without load"
        );
        Ok(())
    })
}

struct Bench<'a> {
    workspace: &'a Path,
    pintle: PathBuf,
    /// etcd and kube-apiserver.
    peer: Option<(PathBuf, PathBuf)>,
}

/// The results on one cluster size, in the order of the loads.
struct Results {
    ours: Vec<Measured>,
    peer: Vec<Measured>,
    peak_mib: f64,
    /// The growth of Pintle's anonymous memory over all loads.
    kib_per_pod: f64,
}

impl Bench<'_> {
    /// Runs the loads on a new Pintle, and then on a new peer if they are `compared`.
    fn run(&self, nodes: usize, loads: &[Load], compared: bool) -> Result<Results> {
        // The Nodes send no heartbeats.
        let config = "nodeMonitorGracePeriod: 1h";
        let place = Place::start(self.workspace, "scheduler", &self.pintle, config)?;
        let prepare = |server: &mut Server<'_>| {
            add_nodes(server, nodes)?;
            if loads.iter().any(|it| it.part == Part::Claims) {
                add_devices(server, nodes)?;
            }
            await_idle(server)
        };
        let measure = |server: &Server<'_>| -> Result<Vec<Measured>> {
            let measure = |load: &Load| {
                let it = load.measure(server)?;
                println!(
                    "{:<8} {:<14} {nodes:>6} {:>6} {:>8.2} {:>8.0} {:>11.3}",
                    server.name,
                    load.name,
                    load.pods(),
                    it.seconds,
                    it.pods_per_second,
                    it.cpu_ms
                );
                Ok(it)
            };
            loads.iter().map(measure).collect()
        };
        let mut server = Server::pintle(&place)?;
        prepare(&mut server)?;
        let before = anonymous_mib(place.pid()?)?;
        let ours = measure(&server)?;
        let pods: usize = loads.iter().map(Load::pods).sum();
        let kib_per_pod = (anonymous_mib(place.pid()?)? - before) * 1024.0 / pods as f64;
        let peak_mib = peak_rss_mib(place.pid()?)?;
        let mut peer = Vec::new();
        if let Some((etcd, apiserver)) = self.peer.as_ref().filter(|_| compared) {
            let mut server = Server::peer(&place, etcd, apiserver)?;
            server.start_controllers(apiserver)?;
            prepare(&mut server)?;
            peer = measure(&server)?;
        }
        Ok(Results {
            ours,
            peer,
            peak_mib,
            kib_per_pod,
        })
    }

    /// Pintle alone, at `nodes` and at a tenth of them.
    fn scaling(&self, nodes: usize, parts: &[Part]) -> Result<Vec<Figure>> {
        let loads = |nodes| -> Vec<_> { parts.iter().map(|it| Load::new(*it, nodes)).collect() };
        let small = self.run(nodes / 10, &loads(nodes / 10), false)?;
        let full = self.run(nodes, &loads(nodes), false)?;
        let mut figures = Vec::new();
        for ((load, ours), small) in loads(nodes).iter().zip(&full.ours).zip(&small.ours) {
            let name = format!("{}: CPU per pod", load.name);
            let cpu = [
                ("all nodes", vec![ours.cpu_ms]),
                ("a tenth", vec![small.cpu_ms]),
            ];
            figures.push(figure(load.name, "pods/s", ours.pods_per_second, None));
            figures.extend(Figure::compared(&name, "ms", cpu, [None, Some(MAX_GROWTH)]));
        }
        figures.push(figure(
            "added memory per pod",
            "KiB",
            full.kib_per_pod,
            None,
        ));
        Ok(figures)
    }

    fn against_peer(&self, nodes: usize, parts: &[Part]) -> Result<Vec<Figure>> {
        let pods = nodes * COMPARED_PODS_PER_NODE;
        let loads: Vec<_> = parts.iter().map(|it| Load::of_pods(*it, pods)).collect();
        let results = self.run(nodes, &loads, true)?;
        let mut figures = Vec::new();
        for ((load, ours), peer) in loads.iter().zip(&results.ours).zip(&results.peer) {
            let aim = matches!(load.part, Part::Plain | Part::Templates).then_some(0.1);
            let name = format!("{}, {} pods", load.name, load.pods());
            figures.extend(time_and_cpu(&name, [("Pintle", ours), ("peer", peer)], aim));
        }
        Ok(figures)
    }
}

/// Measures and reports. Fails if CPU per pod grows too much; a missed target is not an error.
pub(crate) fn run(workspace: &Path, options: Options) -> Result<()> {
    setup::require(&[("ip", "iproute2"), ("openssl", "openssl")])?;
    let wanted = |part: &Part| options.parts.is_empty() || options.parts.contains(part);
    let mut compared = vec![
        Part::Plain,
        Part::Spread,
        Part::AntiAffinity,
        Part::Templates,
    ];
    compared.retain(wanted);
    let large = wanted(&Part::Large);
    let mut bench = Bench {
        workspace,
        pintle: std::path::absolute(crate::binary(workspace, options.pintle)?)?,
        peer: None,
    };
    if !options.no_peer && !compared.is_empty() {
        let (etcd, apiserver) = (peers::etcd(workspace)?, peers::kube_apiserver(workspace)?);
        println!(
            "bench scheduler: the peer is {} with etcd {}",
            output(Command::new(&apiserver).arg("--version"))?.trim(),
            peers::etcd_version(&etcd)?
        );
        bench.peer = Some((etcd, apiserver));
    }
    let nodes = usize::from(options.nodes);
    let figures = in_rounds(options.rounds, |round| {
        println!("\nserver   load            nodes   pods  seconds   pods/s  CPU ms/pod");
        let mut figures = Vec::new();
        if !compared.is_empty() {
            figures.extend(bench.scaling(nodes, &compared)?);
        }
        if bench.peer.is_some() {
            figures.extend(bench.against_peer(nodes, &compared)?);
        }
        for (load, without, aim) in [
            (Load::new(Part::Gangs, nodes), "no-gangs", 1.25),
            (Load::of_pods(Part::Claims, nodes), "no-claims", 2.0),
        ] {
            if !wanted(&load.part) {
                continue;
            }
            let plain = Load {
                name: without,
                part: Part::Plain,
                ..load
            };
            let name = load.name;
            let ours = bench.run(nodes, &[plain, load], false)?.ours;
            figures.extend(time_and_cpu(
                name,
                [("with", &ours[1]), ("without", &ours[0])],
                Some(aim),
            ));
        }
        // Last, because the figures of rounds are matched by position.
        if large && (round == 0 || !options.parts.is_empty()) {
            let pods = nodes * 50;
            let results = bench.run(nodes * 5, &[Load::of_pods(Part::Large, pods)], false)?;
            let share = results.peak_mib * 1024.0 / pods as f64;
            let (ours, peak) = (&results.ours[0], results.peak_mib);
            figures.extend([
                figure("large: until all are bound", "s", ours.seconds, Some(60.0)),
                figure("large: CPU per pod", "ms", ours.cpu_ms, None),
                figure("large: peak memory (RSS)", "MiB", peak, Some(2048.0)),
                figure("large: peak RSS per pod", "KiB", share, Some(12.0)),
                figure(
                    "large: added memory per pod",
                    "KiB",
                    results.kib_per_pod,
                    None,
                ),
            ]);
        }
        Ok(figures)
    })?;
    report(workspace, "scheduler", &figures)
}

/// `aim` is the target for the ratio of the times.
fn time_and_cpu(name: &str, both: [(&str, &Measured); 2], aim: Option<f64>) -> Vec<Figure> {
    let times = both.map(|(name, it)| (name, it.seconds));
    let cpu = both.map(|(name, it)| (name, it.cpu_ms));
    let mut figures = Vec::from(pair(&format!("{name}: time"), "s", times, aim));
    figures.extend(pair(&format!("{name}: CPU per pod"), "ms", cpu, None));
    figures
}
