//! Upgrades from each release, whose binaries the environment names (`cargo xtask released [VERSION]` builds one and
//! prints the path). Only the last release can share a cluster with this build, and a node of 0.4.0 or earlier has to
//! reboot before it runs this build.
//!
//! To extend the tests, add objects to `tests/manifests/upgrade.yaml`: [`Inventory`] finds and
//! compares them. Checks that hold at every stage go in [`Workloads::assert_undisturbed`], and those
//! that change the cluster in [`Workloads::assert_manageable`].

mod addresses;
mod ca;
mod connections;
mod defaults;
mod endpoints;
mod features;
mod firewall;
mod gangs;
mod inventory;
mod isolation;
mod promise;
mod reboot;
mod rolling;

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;

use nix::sys::signal::Signal;
use pintle_lab::{Lan, Netns};

use crate::harness::node::{DEMO_IMAGES, Node, PATIENCE, Start as _, cluster, lan, run};
use crate::joining::{page, says};
use crate::servers::refused;
use crate::traffic::{Traffic, in_vain, pages};
use inventory::Inventory;

const MANIFESTS: [&str; 2] = [
    include_str!("../manifests/web.yaml"),
    include_str!("../manifests/upgrade.yaml"),
];
const LATER_KINDS: &str = include_str!("../manifests/upgrade-kinds.yaml");
const THIRD_KINDS: &str = include_str!("../manifests/upgrade-kinds-0.3.yaml");
const FIFTH_KINDS: &str = include_str!("../manifests/upgrade-kinds-0.5.yaml");
const SIXTH_KINDS: &str = include_str!("../manifests/upgrade-kinds-0.6.yaml");
const VOLUMES_POD: &str = include_str!("../manifests/upgrade-volumes.yaml");
const NODES: [&str; 2] = ["server1", "node2"];
/// A copy of the kubeconfig as the release wrote it.
const OLD_KUBECONFIG: &str = "kubeconfig.released";

/// The objects and pods that a release created on a server and an agent. The test's thread stays in the server's network namespace.
struct Workloads {
    agent: Node,
    server: Node,
    lan: Lan,
    release: Release,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd)]
pub(crate) enum Release {
    First,
    Second,
    Third,
    Fourth,
    Fifth,
    Last,
}

impl Release {
    pub(crate) fn binary(self) -> PathBuf {
        let variable = match self {
            Self::First => "PINTLE_FIRST_RELEASE_BIN",
            Self::Second => "PINTLE_SECOND_RELEASE_BIN",
            Self::Third => "PINTLE_THIRD_RELEASE_BIN",
            Self::Fourth => "PINTLE_FOURTH_RELEASE_BIN",
            Self::Fifth => "PINTLE_FIFTH_RELEASE_BIN",
            Self::Last => "PINTLE_RELEASED_BIN",
        };
        std::env::var_os(variable).expect(variable).into()
    }

    /// Whether this build refuses a node that has not rebooted since it ran the release.
    pub(crate) fn needs_reboot(self) -> bool {
        self <= Self::Fourth
    }
}

impl Workloads {
    /// Starts both nodes with the released binary and waits until the workloads run.
    fn released(release: Release) -> Option<Self> {
        let lan = lan()?;
        let nodes = cluster(&lan).servers(1).workers(1).each(|node| {
            // The first release has no eviction threshold for inodes.
            if release == Release::First {
                node.add_config("evictionHard: {nodefs.available: 64Mi}");
            }
            Ok(())
        });
        let nodes = nodes.import(&DEMO_IMAGES);
        let [server, agent] = nodes.installed(&release.binary()).up();
        fs::copy(server.path("kubeconfig"), server.path(OLD_KUBECONFIG)).unwrap();
        let cluster = Self {
            agent,
            server,
            lan,
            release,
        };
        cluster.wait_for_upgraded([false, false]);
        cluster.apply_manifests();
        if release != Release::First {
            cluster.create_later_kinds();
        }
        if release >= Release::Third {
            cluster.server.apply(THIRD_KINDS);
        }
        if release > Release::Fourth {
            cluster.server.apply(FIFTH_KINDS);
        }
        if release > Release::Fifth {
            cluster.server.apply(SIXTH_KINDS);
        }
        cluster.wait_for_workloads();
        cluster.assert_pods_work();
        Some(cluster)
    }

    fn apply_manifests(&self) {
        for manifest in MANIFESTS {
            self.server.apply(manifest);
        }
        for node in NODES {
            self.server.apply(&VOLUMES_POD.replace("NODE", node));
        }
    }

    fn create_later_kinds(&self) {
        let server = &self.server;
        server.apply(LATER_KINDS);
        server.kubectl("wait --for=condition=Established crd/widgets.example.com");
        server.apply("apiVersion: example.com/v1\nkind: Widget\nmetadata: {name: stored}");
        server.kubectl("rollout status statefulset/database --timeout=60s");
    }

    fn upgrade_server(&mut self) {
        self.server.install();
        self.server.signal(Signal::SIGTERM);
        self.start_server();
    }

    fn upgrade_agent(&mut self) {
        self.agent.install();
        self.agent.signal(Signal::SIGTERM);
        if self.release.needs_reboot() {
            says(&refused(self.agent.agent_command(&[])), reboot::REFUSAL);
            self.agent.reboot();
            self.server.enter();
        }
        self.agent.start_again();
    }

    /// Waits until the pods run again after both nodes have rebooted. Until they do, their status is stale.
    fn wait_for_restarted_pods(&self) {
        let server = &self.server;
        server.wait_up_to(3 * PATIENCE, "every container has restarted", |server| {
            let counts = server.fields(
                "pods",
                "{.items[*].status.containerStatuses[*].restartCount}",
            );
            !counts.is_empty() && counts.iter().all(|count| count != "0")
        });
        self.wait_for_workloads();
        for node in NODES {
            let request =
                format!("exec volumes-{node} -c main -- wget -qO /dev/null http://web-api");
            server.wait("the pod reaches the Service", |server| {
                server.try_kubectl(&request).status.success()
            });
            // The emptyDir has kept its line, and the init container has added another. Later checks expect one.
            let lines = self.exec(node, "cat /disk/value; echo on-disk >/disk/value");
            assert_eq!(lines, "on-disk\non-disk\n");
        }
    }

    fn wait_for_workloads(&self) {
        let server = &self.server;
        for deployment in server.kubectl("get deployments -o name").lines() {
            server.kubectl(&format!("rollout status {deployment} --timeout=60s"));
        }
        server.wait_ready("pod --all");
        let address = server.field("service/web-api", "{.spec.clusterIP}");
        server.wait("the Service responds", |_| page(&address, 80).is_ok());
    }

    /// Waits until exactly these nodes report the version under test, and both have a session.
    fn wait_for_upgraded(&self, upgraded: [bool; 2]) {
        for (node, upgraded) in NODES.into_iter().zip(upgraded) {
            self.server.wait("the node reports its version", |server| {
                let path = "{.status.nodeInfo.kubeletVersion}";
                let version = server.field(&format!("node/{node}"), path);
                let metrics = format!("get --raw /api/v1/nodes/{node}/proxy/metrics");
                version.contains(concat!("pintle", env!("CARGO_PKG_VERSION"))) == upgraded
                    && server.try_kubectl(&metrics).status.success()
            });
        }
    }

    /// Starts this build on the server. kubectl keeps the credentials that the release issued.
    fn start_server(&mut self) {
        let server = &mut self.server;
        if self.release.needs_reboot() {
            says(&refused(server.up_command()), reboot::REFUSAL);
            server.reboot();
        }
        server.up();
        fs::copy(server.path(OLD_KUBECONFIG), server.path("kubeconfig")).unwrap();
    }

    /// Continuous requests to the ClusterIP and the NodePorts, and to a pod that a policy isolates.
    fn start_traffic(&self, external: &Netns) -> Traffic {
        let server = &self.server;
        let at = |address: &str, port| SocketAddr::new(address.parse().unwrap(), port);
        let service = at(&server.field("service/web-api", "{.spec.clusterIP}"), 80);
        let isolated = server.field("pods -l app=zero", "{.items[0].status.podIP}");
        let mut traffic = Traffic::default();
        traffic.add("host", &Netns::current(), pages, service);
        for (node, address) in [(server, "198.18.0.1"), (&self.agent, "198.18.0.2")] {
            let name = format!("pod/volumes-{}", node.name());
            let pod = node.pod_netns(&server.field(&name, "{.metadata.uid}"));
            traffic.add(&name, &pod, pages, service);
            traffic.add(&name, &pod, in_vain, at(&isolated, 80));
            traffic.add("external client", external, pages, at(address, 30_080));
        }
        traffic.goes_on();
        traffic
    }

    /// Runs a shell script in the pod with volumes on `node`.
    fn exec(&self, node: &str, script: &str) -> String {
        let line = format!("exec volumes-{node} -c main -- sh -ec");
        run(self.server.kubectl_command(&line).arg(script))
    }

    /// Logs, exec, volumes and cluster DNS work on both nodes.
    fn assert_pods_work(&self) {
        for node in NODES {
            let logs = self.server.kubectl(&format!("logs volumes-{node} -c main"));
            assert_eq!(logs, "started\n");
            let script = "for volume in disk memory config secret downward; do \
                echo $(cat /$volume/value); done; cat /sub-path; wget -qO /dev/null http://web-api";
            assert_eq!(
                self.exec(node, script),
                "on-disk\nin-memory\nfrom-config-map\nfrom-secret\ndefault\nfrom-config-map"
            );
        }
    }

    /// Nothing was lost, restarted or rolled out, even after the workloads are written again.
    fn assert_undisturbed(&self, before: &Inventory) {
        let server = &self.server;
        // First, because applying the manifests would repair a damaged object.
        before.assert_preserved(server, &self.agent);
        self.apply_manifests();
        // Once it has observed a new generation, the controller has compared the templates.
        for deployment in server.kubectl("get deployments -o name").lines() {
            for limit in [9, 10] {
                let patch = format!(r#"{{"spec":{{"revisionHistoryLimit":{limit}}}}}"#);
                server.kubectl(&format!("patch {deployment} -p {patch}"));
            }
        }
        self.wait_for_workloads();
        self.assert_pods_work();
        before.assert_preserved(server, &self.agent);
    }

    /// The same once both nodes run this build, except that their reboots may have restarted the containers.
    fn assert_upgraded(&self, mut before: Inventory) {
        if self.release.needs_reboot() {
            self.wait_for_restarted_pods();
            before.allow_reboot();
        }
        self.assert_undisturbed(&before);
    }

    /// The release's pods can be updated, restarted, joined by new ones and deleted.
    fn assert_manageable(mut self) {
        let server = &self.server;
        server.kubectl(r#"patch configmap settings -p {"data":{"value":"updated"}}"#);
        server.kubectl("scale deployment web-api --replicas=5");
        self.wait_for_workloads();
        let mut addresses = server.fields("pods", "{.items[*].status.podIP}");
        addresses.sort();
        assert!(addresses.is_sorted_by(|a, b| a < b), "{addresses:?}");

        for node in [server, &self.agent] {
            let pod = format!("pod/volumes-{}", node.name());
            server.wait("the volume is updated", |_| {
                self.exec(node.name(), "cat /config/value") == "updated"
            });
            // The old shim, unless the node has rebooted, has to create a container. The exec may be killed with the old one.
            server.try_kubectl(&format!("exec {pod} -c main -- kill 1"));
            let restarts = 1 + u8::from(self.release.needs_reboot());
            server.wait("the container restarts", |server| {
                let path = "{.status.containerStatuses[0]['restartCount','ready']}";
                server.field(&pod, path) == format!("{restarts} true")
            });
            assert_eq!(self.exec(node.name(), "cat /disk/value"), "on-disk\n");

            let uid = server.field(&pod, "{.metadata.uid}");
            let dirs = [
                "run/pods",
                "data/agent/pods",
                "data/agent/ipam/leases",
                "data/kubelet/pods",
            ];
            let state = dirs.map(|dir| node.path(dir).join(&uid));
            assert!(state.iter().all(|path| path.exists()), "{state:?}");
            server.kubectl(&format!("delete {pod} --timeout=60s"));
            server.wait("the pod's shim and state are gone", |_| {
                let runs = node.processes().iter().any(|line| line.contains(&uid));
                !runs && !state.iter().any(|path| path.exists())
            });
        }
        for node in [&mut self.agent, &mut self.server] {
            node.enter();
            node.take_down();
            assert_eq!(node.traces(), [""; 0]);
        }
    }
}

#[test]
#[ignore = "full: needs the released binary"]
fn pods_and_objects_survive_an_upgrade() {
    let Some(mut cluster) = Workloads::released(Release::Last) else {
        return;
    };
    let _client = Node::prepare_on(&cluster.lan, "client", 9, "");
    let external = Netns::current();
    cluster.server.enter();
    let mut traffic = cluster.start_traffic(&external);
    let before = Inventory::take(&cluster.server, &cluster.agent);

    cluster.upgrade_server();
    cluster.wait_for_upgraded([true, false]);
    traffic.goes_on();
    cluster.assert_undisturbed(&before);

    cluster.upgrade_agent();
    cluster.wait_for_upgraded([true, true]);
    traffic.goes_on();
    cluster.assert_undisturbed(&before);

    let (flows, connections) = traffic.end();
    println!("{flows} flows made {connections} connection attempts, all with the expected result");

    cluster.assert_manageable();
}

#[test]
#[ignore = "full: needs the released binary"]
fn data_directories_of_the_fifth_release_open_and_its_agent_is_refused() {
    skip_releases(Release::Fifth);
}

#[test]
#[ignore = "full: needs the released binary"]
fn data_directories_of_the_fourth_release_open_and_its_agent_is_refused() {
    skip_releases(Release::Fourth);
}

#[test]
#[ignore = "full: needs the released binary"]
fn data_directories_of_the_third_release_open_and_its_agent_is_refused() {
    skip_releases(Release::Third);
}

/// The server and then the agent go straight from `release` to this build.
fn skip_releases(release: Release) {
    let Some(mut cluster) = Workloads::released(release) else {
        return;
    };
    let before = Inventory::take(&cluster.server, &cluster.agent);
    cluster.upgrade_server();
    cluster.agent.wait("the agent logs its refusal", |agent| {
        agent.log().contains("upgrade the agent first")
    });
    cluster.upgrade_agent();
    cluster.wait_for_upgraded([true, true]);
    cluster.assert_upgraded(before);
    cluster.assert_manageable();
}

#[test]
#[ignore = "full: needs the released binary"]
fn data_directories_of_the_second_release_open() {
    let Some(mut cluster) = Workloads::released(Release::Second) else {
        return;
    };
    let before = Inventory::take(&cluster.server, &cluster.agent);
    cluster.upgrade_server();
    cluster.upgrade_agent();
    cluster.wait_for_upgraded([true, true]);
    cluster.assert_upgraded(before);

    // The claim has the lines of both starts.
    let log = cluster.server.kubectl("exec database-0 -- cat /data/log");
    assert_eq!(log, "started\nstarted\n");
    cluster.assert_manageable();
}

#[test]
#[ignore = "full: needs the released binary"]
fn a_cluster_whose_api_address_was_captured_recovers() {
    let Some(mut cluster) = Workloads::released(Release::Second) else {
        return;
    };
    let service = "apiVersion: v1\nkind: Service\nmetadata: {name: captor, namespace: stored}\n\
        spec: {externalIPs: [198.18.0.1], ports: [{port: 6443}]}";
    cluster.server.apply(service);
    let reaches_api = |node: &Node| {
        node.enter();
        TcpStream::connect("198.18.0.1:6443").is_ok()
    };
    for node in [&cluster.agent, &cluster.server] {
        node.wait("the Service captures the API", |node| !reaches_api(node));
    }
    cluster.upgrade_server();
    cluster.upgrade_agent();
    for node in [&cluster.agent, &cluster.server] {
        node.wait("the API is reachable", reaches_api);
    }
    cluster.wait_for_upgraded([true, true]);
    cluster.server.wait("the Service has an Event", |server| {
        let events = "events -n stored --field-selector involvedObject.name=captor";
        server
            .field(events, "{.items[*].reason}")
            .contains("AddressReserved")
    });
    cluster.wait_for_restarted_pods();
    cluster.assert_pods_work();
    cluster.server.kubectl("delete service captor -n stored");
}

#[test]
#[ignore = "full: needs the released binary"]
fn data_directories_of_the_first_release_open() {
    let Some(mut cluster) = Workloads::released(Release::First) else {
        return;
    };
    let before = Inventory::take(&cluster.server, &cluster.agent);
    cluster.upgrade_server();
    cluster.upgrade_agent();
    cluster.wait_for_upgraded([true, true]);
    cluster.assert_upgraded(before);

    let secrets = |verb| run(&mut cluster.server.pintle(&["secrets", verb]));
    says(&secrets("status"), "encryption off");
    says(&secrets("rotate"), " 0 in plain text");
    cluster.assert_pods_work();
    cluster.assert_manageable();
}

#[test]
#[ignore = "full: needs the released binary"]
fn a_snapshot_of_the_release_restores() {
    restore(Release::Last, "snapshot");
}

#[test]
#[ignore = "full: needs the released binary"]
fn a_backup_of_the_release_restores() {
    restore(Release::Last, "backup");
}

#[test]
#[ignore = "full: needs the released binary"]
fn a_backup_of_the_fifth_release_restores() {
    restore(Release::Fifth, "backup");
}

#[test]
#[ignore = "full: needs the released binary"]
fn a_snapshot_of_the_fifth_release_restores() {
    restore(Release::Fifth, "snapshot");
}

#[test]
#[ignore = "full: needs the released binary"]
fn a_backup_of_the_fourth_release_restores() {
    restore(Release::Fourth, "backup");
}

#[test]
#[ignore = "full: needs the released binary"]
fn a_snapshot_of_the_fourth_release_restores() {
    restore(Release::Fourth, "snapshot");
}

#[test]
#[ignore = "full: needs the released binary"]
fn a_backup_of_the_third_release_restores() {
    restore(Release::Third, "backup");
}

#[test]
#[ignore = "full: needs the released binary"]
fn a_snapshot_of_the_third_release_restores() {
    restore(Release::Third, "snapshot");
}

#[test]
#[ignore = "full: needs the released binary"]
fn a_snapshot_of_the_second_release_restores() {
    restore(Release::Second, "snapshot");
}

#[test]
#[ignore = "full: needs the released binary"]
fn a_snapshot_of_the_first_release_restores() {
    restore(Release::First, "snapshot");
}

/// `command` is `snapshot` or `backup`.
fn restore(release: Release, command: &str) {
    let Some(mut cluster) = Workloads::released(release) else {
        return;
    };
    let before = Inventory::take(&cluster.server, &cluster.agent);
    let server = &mut cluster.server;
    let file = (command == "snapshot").then(|| server.path("snapshot"));
    let verb = if file.is_some() { "save" } else { "now" };
    run(server.pintle(&[command, verb]).args(&file));
    server.kubectl("create configmap too-late");
    server.signal(Signal::SIGKILL);
    fs::remove_dir_all(server.path("data/control-plane")).unwrap();

    server.install();
    run(server.pintle(&[command, "restore"]).args(&file));
    cluster.start_server();
    // The server refuses an agent that is two or more minor versions behind.
    let is_too_old = release != Release::Last;
    if is_too_old {
        cluster.upgrade_agent();
    }
    cluster.wait_for_upgraded([true, is_too_old]);
    says(
        &cluster.server.kubectl_fails("get configmap too-late"),
        "NotFound",
    );
    cluster.assert_upgraded(before);
    cluster.assert_manageable();
}

#[test]
#[ignore = "full: needs the released binary"]
fn newer_formats_are_refused_and_an_agent_can_roll_back() {
    let Some(mut cluster) = Workloads::released(Release::Last) else {
        return;
    };
    let before = Inventory::take(&cluster.server, &cluster.agent);
    let uid = cluster.server.field("pod/volumes-node2", "{.metadata.uid}");
    cluster.agent.install();
    cluster.agent.signal(Signal::SIGKILL);
    cluster.agent.start_again();
    cluster.agent.signal(Signal::SIGTERM);

    let agent = &cluster.agent;
    let formats = agent.path("data/agent/formats.json");
    let sandbox = agent.path(&format!("run/pods/{uid}/sandbox.json"));
    for (file, newer) in [(formats, r#"{"ipam":99}"#), (sandbox, r#"{"format":99}"#)] {
        let original = fs::read(&file).unwrap();
        fs::write(&file, newer).unwrap();
        let (down, reset) = (agent.pintle(&["down"]), agent.pintle(&["reset", "--yes"]));
        for command in [down, reset, agent.agent_command(&[])] {
            says(&refused(command), "format version 99");
        }
        assert_eq!(fs::read_to_string(&file).unwrap(), newer);
        fs::write(&file, original).unwrap();
    }

    cluster.agent.install_from(&Release::Last.binary());
    cluster.agent.start_again();
    cluster.wait_for_upgraded([false, false]);
    cluster.assert_undisturbed(&before);
}
