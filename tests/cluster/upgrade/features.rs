//! `pintle upgrade` from the last release to this build and back, under traffic and with every feature in use but
//! WireGuard, which needs a VM, and those that need a registry or the default backup destination.
//!
//! Each stage uses what the one before it wrote ([`Site::check`]), and writes for the next ([`Site::change`]).

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use pintle_lab::command::output;
use pintle_lab::{Daemon, Lan, Machine, Nic, Router, RouterConfig, Wait};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::Release;
use super::inventory::{Processes, processes};
use super::rolling::Builds;
use crate::harness::device_plugin::Plugin;
use crate::harness::dns::{self, API_IP, API_NAME, CLUSTER_DNS};
use crate::harness::http;
use crate::harness::node::{Node, cni_plugins, lan, run, target_dir, text};
use crate::joining::says;
use crate::load::Load;
use crate::second_networks::{define, macvlan};
use crate::servers::api;
use crate::services::place_of;
use crate::traffic::{Progress, STREAMS, in_vain, pages, stream};

const LASTING: &str = include_str!("../../manifests/upgrade-features.yaml");
const GANG: &str = include_str!("../../manifests/upgrade-stage.yaml");
const SETTINGS: &str = "strictNetworkPolicy: true
fencing: true
imageSharing: true
localPathClass: true
defaultKubeletPort: 10250
kubeconfigMode: '0640'
";
const WORKER_SETTINGS: &str = "masquerade: ebpf
runtimeHandlers: {youki: default}
nodeTaints: ['example.com/kept:PreferNoSchedule']
";
const CLASS: &str = "example.com/taken-over";
const PASSWORD: &str = "sesame";
/// Addresses of [`LASTING`]: the one that nodes announce by ARP, and the first of the second network.
const ANNOUNCED: &str = "198.18.0.241";
const HOLDER: &str = "198.18.0.100";
const WORKER: &str = "198.18.0.4";
const CLIENT: &str = "198.18.1.9";

/// Three servers and a worker behind a BGP router. The test's thread stays on the first server.
struct Site {
    load: Load,
    _plugin: Plugin,
    nodes: Vec<Node>,
    router: Router,
    gateway: Machine,
    /// Behind the router.
    client: Machine,
    /// The add-ons, static pods, backups and their key.
    files: TempDir,
    backups: Vec<String>,
}

fn at(address: &str, port: u16) -> SocketAddr {
    SocketAddr::new(address.parse().unwrap(), port)
}

fn name(stage: usize) -> String {
    format!("stage-{stage}")
}

/// The address of a stage's Service, which only BGP announces.
fn routed(stage: usize) -> String {
    format!("198.19.0.{}", stage + 1)
}

/// Its ClusterIP, from the ServiceCIDR of [`LASTING`].
fn added(stage: usize) -> String {
    format!("10.200.0.{}", stage + 1)
}

fn nodes() -> Vec<IpAddr> {
    (1..=4_u8)
        .map(|it| IpAddr::from([198, 18, 0, it]))
        .collect()
}

#[track_caller]
fn eventually<T>(what: &str, attempt: impl FnMut() -> Result<T>) -> T {
    Wait::default().retry(what, attempt).unwrap()
}

#[track_caller]
fn fetch(what: &str, from: &Machine, to: SocketAddr) -> String {
    eventually(what, || Ok(from.netns().run(|| http::get(to))?))
}

pub(super) fn lookups(server: SocketAddr, progress: &Progress) -> io::Result<()> {
    while !progress.is_over() {
        let address = dns::resolve(server, API_NAME)?;
        if address != API_IP {
            return Err(io::Error::other(format!("{API_NAME} is at {address:?}")));
        }
        progress.step();
        std::thread::park_timeout(Duration::from_millis(50));
    }
    Ok(())
}

/// Writes a manifest at once, as a user would move it in.
fn put(file: &Path, content: &str) {
    let hidden = file.with_file_name(".new");
    fs::write(&hidden, content).unwrap();
    fs::rename(hidden, file).unwrap();
}

impl Site {
    fn new(lan: &Lan, builds: &Builds) -> Self {
        let nics = [0, 1].map(|link| Nic {
            gateways: Vec::new(),
            ..Nic::dual_stack(link, 254)
        });
        let gateway = Machine::on(lan, "router", nics).unwrap();
        let config = RouterConfig {
            asn: 64512,
            peer_asn: 64513,
            peers: nodes(),
            password: Some(PASSWORD.to_owned()),
        };
        let tools = target_dir().join("tools");
        let router = Router::start(&gateway, Daemon::Bird, &tools, &config).unwrap();
        let client = Machine::on(lan, "client", [Nic::new(1, 9)]).unwrap();

        let files = tempfile::tempdir().unwrap();
        let [addons, pods, backups, key, chain] =
            ["addons", "pods", "backups", "key", "chain.conflist"]
                .map(|name| files.path().join(name));
        for dir in [&addons, &pods, &backups] {
            fs::create_dir(dir).unwrap();
        }
        let mut keygen = Command::new(builds.path("old"));
        run(keygen.args(["backup", "keygen"]).arg(&key));
        let backup = json!({"destination": backups, "keyFile": key});
        let tuning = json!({"type": "tuning", "dataDir": files.path().join("tuning"), "sysctl": {"net.core.somaxconn": "777"}});
        let list = json!({"cniVersion": "1.0.0", "name": "pintle", "plugins": [{"type": "pintle"}, tuning]});
        put(&chain, &list.to_string());
        let addons = addons.display();
        let (nodes, load) = builds.cluster(
            lan,
            &format!("{SETTINGS}addonPath: {addons}\nbackup: {backup}"),
            &format!(
                "{WORKER_SETTINGS}staticPodPath: {}\ncniBinDirs: [{}]\ncniChain: {}",
                pods.display(),
                cni_plugins().display(),
                chain.display()
            ),
        );
        put(&pods.join("web.yaml"), &crate::static_pods::manifest("one"));
        let mut plugin = Plugin::new("example.com/gpu", "abc");
        plugin.start(nodes[3].path("data/kubelet/device-plugins"));
        let mut site = Self {
            load,
            _plugin: plugin,
            nodes,
            router,
            gateway,
            client,
            files,
            backups: Vec::new(),
        };
        site.deploy();
        site.add_traffic();
        site
    }

    fn deploy(&self) {
        let server = &self.nodes[0];
        server.kubectl(&format!(
            "create secret generic bgp -n kube-system --from-literal=password={PASSWORD}"
        ));
        self.configure(0);
        define(server, "lan", &[macvlan(&self.nodes[3], 120)]);
        self.wait_for_devices();
        server.apply(LASTING);
        server.kubectl("wait --for=condition=Established crd/widgets.example.com --timeout=60s");
        self.expect("pod/web-worker", "{.status.phase}", "Running");
        self.expect("pod/fenced-0", "{.status.phase}", "Running");
        server.kubectl("wait --for=condition=Ready pod --all --timeout=120s");
    }

    /// [`Load`] has requests to a ClusterIP, open connections and API reads.
    fn add_traffic(&mut self) {
        let (server, worker) = (&self.nodes[0], &self.nodes[3]);
        self.load.add_api_writer(server, &[1, 2, 3].map(api));
        let traffic = &mut self.load.traffic;
        for node in [server, worker] {
            let pod = place_of(server, &format!("load-{}", node.name()), node);
            traffic.add(
                &format!("DNS on {}", node.name()),
                &pod,
                lookups,
                CLUSTER_DNS,
            );
        }
        for address in ["198.18.0.1", WORKER] {
            let node_port = at(address, 30_080);
            fetch("the NodePort responds", &self.client, node_port);
            traffic.add("NodePort", self.client.netns(), pages, node_port);
        }
        let isolated = at(&server.field("pod/isolated", "{.status.podIP}"), 80);
        let from = place_of(server, "load-server1", server);
        traffic.add("denied ingress", &from, in_vain, isolated);
        // No ClusterNetworkPolicy applies to a node as the client, which shows that the pod listens.
        let guarded = at(&server.field("pod/guarded", "{.status.podIP}"), 80);
        eventually("the guarded pod listens", || {
            let host = server.machine().netns();
            Ok(host.run(|| TcpStream::connect_timeout(&guarded, Duration::from_secs(1)))?)
        });
        traffic.add("denied by the cluster", &from, in_vain, guarded);
        fetch("the node's own address", &self.client, at(WORKER, 8081));
        traffic.add("own address", self.client.netns(), pages, at(WORKER, 8081));
        traffic.serve(self.client.netns());
        let from = place_of(server, "load-worker", worker);
        traffic.add("masqueraded in eBPF", &from, stream, at(CLIENT, STREAMS));
        // Only the strict mode isolates a pod from its own node.
        let from = place_of(server, "isolated", worker);
        traffic.add("denied egress", &from, in_vain, at(WORKER, 90));
        self.load.goes_on();
    }

    #[track_caller]
    fn expect(&self, object: &str, path: &str, expected: &str) {
        let server = &self.nodes[0];
        let waited = Wait::default().retry(&format!("{path} of {object} is {expected}"), || {
            let found = server.field(object, path);
            ensure!(found == expected, "it is {found:?}");
            Ok(())
        });
        if let Err(error) = waited {
            let why = text(&server.pintle(&["why", object]).output().unwrap().stdout);
            panic!("{error:#}\n{why}\n{}", server.kubectl("get events"));
        }
    }

    fn wait_for_devices(&self) {
        self.expect(
            "node/worker",
            r"{.status.allocatable.example\.com/gpu}",
            "3",
        );
    }

    fn configure(&self, stage: usize) {
        let addresses: Vec<_> = (0..=stage).map(|stage| routed(stage) + "/32").collect();
        let pools = json!([
            {"name": "routed", "addresses": addresses, "autoAssign": false},
            {"name": "own", "addresses": [format!("{WORKER}/32")], "autoAssign": false},
        ]);
        let host = json!({"ip": added(stage), "hostnames": [format!("{}.test", name(stage))]});
        let patch = json!({"spec": {
            "loadBalancerRanges": [format!("{ANNOUNCED}/32")], "loadBalancerPools": pools,
            "loadBalancerClasses": [CLASS], "dns": {"hosts": [host]},
        }});
        self.nodes[0].kubectl(&format!(
            "patch clusterconfig cluster --type=merge -p {patch}"
        ));
    }

    /// Writes through each feature, and waits for the effect.
    fn change(&mut self, stage: usize) {
        let (server, name) = (&self.nodes[0], name(stage));
        let metadata = json!({"name": name, "labels": {"stage": name}});
        let addon = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
        let file = |dir: &str| self.files.path().join(format!("{dir}/{name}.json"));
        put(&file("addons"), &addon.to_string());
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {
            "containers": [{"name": "main", "image": "busybox:1.36", "command": ["sleep", "3600"]}],
        }});
        put(&file("pods"), &pod.to_string());

        self.configure(stage);
        let write = format!("echo {name} >/data/index.html");
        run(server.kubectl_command("exec holder -- sh -ec").arg(write));
        let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
            {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": {"value": name}},
            {"apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata},
            {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {
                "type": "LoadBalancer", "loadBalancerIP": routed(stage), "selector": {"app": "load"},
                "loadBalancerClass": CLASS, "clusterIP": added(stage), "ports": [{"port": 80}],
            }},
            {"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot", "metadata": metadata, "spec": {
                "source": {"persistentVolumeClaimName": "data"},
            }},
        ]});
        server.apply(&objects);
        // The API refuses this unless every node declares that it enforces the kind.
        let priority = json!({"spec": {"priority": stage + 1}});
        server.kubectl(&format!(
            "patch clusternetworkpolicy guarded --type=merge -p {priority}"
        ));
        let saved = eventually("a backup", || {
            output(&mut server.pintle(&["backup", "now"]))
        });
        let path = saved.split([' ', ',']).find(|it| it.starts_with('/'));
        self.backups.push(path.expect(&saved).trim().to_owned());

        // The router keeps old routes after a restart, so only a new one shows that every session is up.
        let prefix = format!("{}/32", routed(stage));
        self.router.wait_next_hops(&prefix, &nodes()).unwrap();
        self.expect(
            &format!("volumesnapshot/{name}"),
            "{.status.readyToUse}",
            "true",
        );
        self.expect(&format!("configmap/{name}"), "{.metadata.name}", &name);
        self.expect(&format!("pod/{name}-worker"), "{.status.phase}", "Running");
    }

    /// What [`Self::change`] wrote at that stage is there and works.
    fn check(&self, stage: usize) {
        let (server, name) = (&self.nodes[0], name(stage));
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": {
            "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Mi"}},
            "dataSource": {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": name},
        }});
        server.apply(&claim);
        self.expect(&format!("widget/{name}"), "{.size}", "3");
        self.expect(&format!("configmap/{name}"), "{.metadata.name}", &name);
        let secrets = run(&mut server.pintle(&["secrets", "status"]));
        says(&secrets, "encryption on");
        says(&secrets, " 0 in plain text");
        for backup in BTreeSet::from([&self.backups[0], &self.backups[stage]]) {
            run(&mut server.pintle(&["backup", "verify", backup]));
        }

        // A cached MAC address would hide that no node answers ARP.
        let flush = format!("neighbour flush to {ANNOUNCED}");
        self.gateway.netns().ip(&flush).unwrap();
        fetch(
            "the address announced by ARP",
            &self.gateway,
            at(ANNOUNCED, 80),
        );
        fetch(
            "the address announced by BGP",
            &self.client,
            at(&routed(stage), 80),
        );
        fetch("the static pod's hostPort", &self.client, at(WORKER, 8080));
        let page = fetch(
            "the pod on the second network",
            &self.gateway,
            at(HOLDER, 80),
        );
        says(&page, &name);
        eventually("the fixed host name leads to the added ClusterIP", || {
            let line = format!("exec load-worker -- wget -qO- http://{name}.test.");
            output(&mut server.kubectl_command(&line))
        });

        self.expect(&format!("pvc/{name}"), "{.status.phase}", "Bound");
        self.wait_for_devices();
        let held = run(server
            .kubectl_command("exec holder -- sh -c")
            .arg("echo $DEVICES"));
        assert!(
            ["a", "b", "c"].contains(&held.trim()),
            "holder has the devices {held:?}"
        );
        server.apply(&GANG.replace("STAGE", &name).replace("HELD", held.trim()));
        let job = format!("job/{name}");
        server.wait(&format!("{job} has ended"), |it| {
            it.field(&job, "{.status.succeeded}") == "2"
                || !it.field(&job, "{.status.failed}").is_empty()
        });
        let pods = format!("-l job-name={name}");
        assert_eq!(
            server.field(&job, "{.status.succeeded}"),
            "2",
            "{}\n{}",
            text(&server.try_kubectl(&format!("logs {pods}")).stdout),
            server.kubectl(&format!("describe pods {pods}"))
        );
        let groups = server.fields(
            &format!("pods {pods}"),
            "{.items[*].spec.schedulingGroup.podGroupName}",
        );
        assert_eq!(groups.len(), 2, "the pods of {job} are no gang");
    }

    /// Moves the volume that [`Self::check`] has restored, which the previous stage's move must not obstruct.
    fn move_volume(&self, stage: usize) {
        let (server, holder) = (&self.nodes[0], &self.nodes[1]);
        let command = ["volume", "move", &name(stage), "--to", holder.name()];
        run(&mut server.pintle(&command));
        for name in (0..=stage).map(name) {
            let volume = server.field(&format!("pvc/{name}"), "{.spec.volumeName}");
            let page = holder.path(&format!("data/volumes/{volume}/data/index.html"));
            assert_eq!(fs::read_to_string(page).unwrap().trim(), name);
        }
    }

    /// The settings that [`Self::check`] does not use are in effect.
    fn check_settings(&self) {
        let port = "{.status.daemonEndpoints.kubeletEndpoint.Port}";
        self.expect("node/worker", port, "10250");
        self.expect("node/worker", "{.spec.taints[*].key}", "example.com/kept");
        self.expect("storageclass/local-path", "{.metadata.name}", "local-path");
        let kubeconfig = self.nodes[0].path("kubeconfig").metadata().unwrap();
        assert_eq!(kubeconfig.mode() & 0o777, 0o640);
    }

    /// What tells each machine's disk from a copy of it.
    fn disk_ids(&self) -> Vec<String> {
        let path = r"{.items[*].metadata.annotations.pintle\.io/disk-id}";
        self.nodes[0].fields("nodes", path)
    }

    /// The worker, which runs a StatefulSet's pod, was never reset. It is armed unless an upgrade is open.
    fn check_fencing(&self, is_upgrading: bool) {
        let worker = &self.nodes[3];
        let watchdog = worker.machine().watchdog().unwrap();
        worker.wait("fencing follows the upgrade", |_| {
            watchdog.is_running() != is_upgrading
        });
        assert_eq!(watchdog.resets(), 0);
    }

    /// Waits until every node runs this version and passes `pintle status`. Returns the names of the checks that are ok.
    fn checks(&self, version: &str) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for node in &self.nodes {
            let status = eventually(&format!("{} passes `pintle status`", node.name()), || {
                let status = node.pintle(&["status", "-o", "json"]).output()?;
                ensure!(
                    status.status.success(),
                    "{}{}",
                    text(&status.stdout),
                    text(&status.stderr)
                );
                Ok(serde_json::from_slice::<Value>(&status.stdout)?)
            });
            assert_eq!(status["version"], version, "{}", node.name());
            let checks = status["checks"].as_array().unwrap().iter();
            let passed = checks.filter(|it| it["health"] == "ok");
            names.extend(passed.map(|it| it["name"].as_str().unwrap().to_owned()));
        }
        names
    }

    fn processes(&self) -> Processes {
        processes(&self.nodes.iter().collect::<Vec<_>>())
    }

    /// The containers and restart counts of the pods that belong to no stage.
    fn containers(&self) -> String {
        let columns = "POD:.metadata.name,ID:.status.containerStatuses[*].containerID,\
            RESTARTS:.status.containerStatuses[*].restartCount";
        self.nodes[0].kubectl(&format!("get pods -l !stage -o custom-columns={columns}"))
    }
}

#[test]
#[ignore = "full: needs the last release, and restarts four machines four times"]
fn the_last_release_upgrades_and_rolls_back_with_every_feature_in_use() {
    let Some(lan) = lan() else { return };
    let started = Instant::now();
    let builds = Builds::after(&Release::Last.binary());
    let mut site = Site::new(&lan, &builds);
    let (processes, containers) = (site.processes(), site.containers());
    let disk_ids = site.disk_ids();
    assert_eq!(disk_ids.len(), site.nodes.len());
    site.change(0);
    let (old, new) = (builds.version("old"), env!("CARGO_PKG_VERSION"));
    assert_ne!(old, new, "the released binary has this build's version");
    let released_checks = site.checks(&old);

    let stages = [
        (None, "old", "old"),
        (Some("new"), "new", "old"),
        (Some("--rollback"), "old", "old"),
        (Some("new"), "new", "old"),
        (Some("--finalize"), "new", "new"),
    ];
    for (stage, (command, running, installed)) in stages.into_iter().enumerate() {
        if let Some(command) = command {
            builds.succeeds(&site.nodes[0], &format!("{command} --timeout 3m"));
        }
        println!(
            "{:.0?}: stage {stage} runs the {running} binary",
            started.elapsed()
        );
        site.load.goes_on();
        builds.assert_all(&site.nodes, running, installed);
        site.check(stage);
        site.move_volume(stage);
        site.check_settings();
        assert_eq!(site.disk_ids(), disk_ids, "stage {stage}");
        site.check_fencing(running != installed);
        site.change(stage + 1);

        // The last release knows checks only by these names, and so do scripts.
        eventually(
            "the checks of the last release pass under their names",
            || {
                let checks = site.checks(if running == "old" { &old } else { new });
                let mut missing: Vec<_> = released_checks.difference(&checks).collect();
                // Fencing pauses during an upgrade, and has no check then.
                missing.retain(|it| running == installed || *it != "fencing");
                ensure!(missing.is_empty(), "not ok or renamed: {missing:?}");
                Ok(())
            },
        );
        // httpd forks for each request, and that process may linger.
        eventually("every pod has the processes that it began with", || {
            let now = site.processes();
            for (pod, before) in &processes {
                let now = now.get(pod);
                ensure!(
                    now == Some(before),
                    "pod {pod} had {before:?}, and has {now:?}"
                );
            }
            Ok(())
        });
        assert_eq!(site.containers(), containers, "stage {stage}");
    }
    for node in &site.nodes {
        assert!(!node.path("data/upgrade").exists(), "{}", node.name());
    }
    site.load.finish(&site.nodes[0]);
}
