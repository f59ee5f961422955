//! Fencing, with the lab's watchdogs: one server and two workers.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pintle_lab::{Lan, Watchdog};

use crate::harness::node::{Node, Start as _, cluster, lan, run, text};

/// Longer than a lease and a watchdog timeout together.
const OUTAGE: Duration = Duration::from_secs(26);
const FENCE_TIMEOUT: Duration = Duration::from_mins(2);
const TAINT: &str = "node.kubernetes.io/out-of-service";

/// The pod prefers node2, and appends its UID to a file that all machines share.
const MANIFEST: &str = r"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 100, preference: {matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node2]}]}}
      volumes: [{name: shared, hostPath: {path: SHARED, type: FileOrCreate}}]
      containers:
        - name: main
          image: busybox:1.36
          command: [sh, -c, 'while :; do echo $UID >>/writes; sleep 0.2; done']
          env: [{name: UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}]
          volumeMounts: [{name: shared, mountPath: /writes}]
";

struct Cluster {
    server: Node,
    /// node2, which runs the pod.
    victim: Node,
    /// node3, which has no watchdog.
    other: Node,
    watchdog: Watchdog,
    lan: Lan,
}

fn start_agent(node: &mut Node) {
    node.launch(node.agent_command(&[]));
}

impl Cluster {
    /// Returns once node2 is armed and its pod has written.
    fn start() -> Option<Self> {
        let lan = lan()?;
        let [server, victim, other] = cluster(&lan)
            .servers(1)
            .workers(2)
            .server_config("fencing: true")
            .only("node2", |it| {
                it.add_config(&it.machine.watchdog().unwrap().config());
            })
            .busybox()
            .up();
        let watchdog = victim.machine().watchdog().unwrap();
        victim.wait("an idle watchdog", |it| {
            it.status().contains("no pod needs fencing") && !watchdog.is_running()
        });
        let manifest = MANIFEST.replace("SHARED", &server.path("writes").to_string_lossy());
        server.apply(&manifest);
        let this = Self {
            server,
            victim,
            other,
            watchdog,
            lan,
        };
        this.wait_armed();
        this.wait_writers(1);
        Some(this)
    }

    fn wait_armed(&self) {
        (self.victim).wait("an armed watchdog", |it| {
            it.status().contains("armed, timeout 15s; 2 witnesses")
        });
    }

    /// A node that reaches the leader but no witness is disarmed, and is armed again when they respond.
    fn close_and_open_the_port(&self) {
        let nft = |rules: &str| run(self.victim.machine().command("nft").arg(rules));
        nft(
            "table inet closed { chain inbound { type filter hook input priority 0; udp dport 8474 drop; }; }",
        );
        self.victim
            .wait("a stopped watchdog", |_| !self.watchdog.is_running());
        assert_eq!(self.watchdog.resets(), 0);
        self.victim.wait_status("not armed: no response from");
        nft("delete table inet closed");
        self.wait_armed();
    }

    /// The UIDs in the order of their writes, without repetitions.
    fn writers(&self) -> Vec<String> {
        let writes = fs::read_to_string(self.server.path("writes")).unwrap_or_default();
        let mut writers: Vec<_> = writes.lines().map(str::to_owned).collect();
        writers.dedup();
        writers
    }

    fn wait_writers(&self, count: usize) {
        (self.server).wait_up_to(FENCE_TIMEOUT, "the pod's writes", |_| {
            self.writers().len() >= count
        });
    }

    fn is_tainted(&self, node: &str) -> bool {
        self.server
            .kubectl(&format!("get node {node} -o jsonpath={{.spec.taints}}"))
            .contains(TAINT)
    }

    fn why(&self, node: &str) -> String {
        let kubeconfig = self.server.path("kubeconfig");
        let mut why = self.server.pintle(&["why", &format!("node/{node}")]);
        text(&why.env("KUBECONFIG", kubeconfig).output().unwrap().stdout)
    }

    /// The PID of node2's feeder.
    fn feeder(&self) -> Option<Pid> {
        let pids =
            fs::read_to_string(self.victim.machine().cgroup().join("host/cgroup.procs")).unwrap();
        let is_feeder = |pid: &&str| {
            fs::read_to_string(format!("/proc/{pid}/comm"))
                .is_ok_and(|it| it.trim() == "watchdog-feeder")
        };
        Some(Pid::from_raw(
            pids.lines().find(is_feeder)?.parse().unwrap(),
        ))
    }
}

#[test]
fn an_isolated_node_is_reset_before_its_pod_moves_and_returns_without_it() {
    let Some(mut cluster) = Cluster::start() else {
        return;
    };
    cluster.close_and_open_the_port();
    cluster
        .lan
        .partition(&["node2"], &["server1", "node3"])
        .unwrap();
    cluster.wait_writers(2);
    assert_eq!(cluster.watchdog.resets(), 1);
    assert!(cluster.is_tainted("node2"));
    let why = cluster.why("node2");
    assert!(
        why.contains("it was fenced") && why.contains(TAINT),
        "{why}"
    );

    cluster.victim.reboot();
    start_agent(&mut cluster.victim);
    cluster.server.enter();
    cluster.lan.heal().unwrap();
    cluster
        .server
        .wait("the taint's removal", |_| !cluster.is_tainted("node2"));
    cluster.victim.wait("an idle watchdog", |it| {
        it.status().contains("no pod needs fencing")
    });
    assert_eq!(cluster.writers().len(), 2);
}

#[test]
#[ignore = "full: waits out four outages"]
fn no_restart_and_no_loss_of_servers_resets_a_node() {
    let Some(mut cluster) = Cluster::start() else {
        return;
    };
    let outlast = |cluster: &Cluster, what: &str| {
        sleep(OUTAGE);
        assert_eq!(cluster.watchdog.resets(), 0, "{what}");
    };
    kill(cluster.feeder().unwrap(), Signal::SIGKILL).unwrap();
    cluster.victim.signal(Signal::SIGKILL);
    start_agent(&mut cluster.victim);
    cluster.wait_armed();

    cluster.victim.signal(Signal::SIGTERM);
    cluster.server.reboot();
    outlast(&cluster, "the agent is stopped, and the only server is off");
    assert!(cluster.other.down().status.success());
    outlast(&cluster, "the last witness has left");
    assert!(cluster.watchdog.is_running());

    start_agent(&mut cluster.other);
    cluster.server.up();
    outlast(
        &cluster,
        "the Lease expires, but the witnesses hear from the node",
    );
    outlast(&cluster, "the same");
    assert!(!cluster.is_tainted("node2"));

    start_agent(&mut cluster.victim);
    cluster
        .server
        .kubectl(r#"patch clusterconfig cluster --type=merge -p {"spec":{"fencing":false}}"#);
    cluster
        .server
        .wait("the feeder's exit", |_| cluster.feeder().is_none());
    assert!(!cluster.watchdog.is_running());
    assert!(
        !cluster
            .server
            .kubectl("get nodes -o yaml")
            .contains("pintle.io/fencing:")
    );
    assert_eq!((cluster.watchdog.resets(), cluster.writers().len()), (0, 1));

    let enabled = cluster
        .server
        .try_kubectl(r#"patch clusterconfig cluster --type=merge -p {"spec":{"fencing":true}}"#);
    assert!(text(&enabled.stderr).contains("resets every armed machine"));
}

#[test]
#[ignore = "full: waits longer than fencing takes"]
fn a_node_without_a_watchdog_is_not_fenced_and_a_quick_reboot_keeps_the_pod_and_a_foreign_taint() {
    let Some(mut cluster) = Cluster::start() else {
        return;
    };
    let pinned = MANIFEST
        .replace("db", "pinned")
        .replace("[node2]", "[node3]");
    let pinned = pinned.replace("SHARED", &cluster.server.path("pinned").to_string_lossy());
    assert!(
        cluster
            .server
            .kubectl_stdin("apply -f -", &pinned)
            .status
            .success()
    );
    cluster
        .server
        .wait("the second pod", |it| it.path("pinned").exists());

    cluster
        .server
        .kubectl(&format!("taint node node2 {TAINT}=admin:NoSchedule"));
    cluster.victim.reboot();
    let written = || fs::metadata(cluster.server.path("writes")).unwrap().len();
    let before = written();
    start_agent(&mut cluster.victim);
    cluster.server.enter();
    cluster
        .server
        .wait("the pod's restart", |_| written() > before);
    cluster.wait_armed();
    assert!(cluster.is_tainted("node2"));

    cluster.other.reboot();
    cluster.server.enter();
    cluster
        .server
        .wait_up_to(FENCE_TIMEOUT, "the grace period", |it| {
            it.kubectl("get node node3").contains("NotReady")
        });
    assert!(!cluster.is_tainted("node3"));
    let why = cluster.why("node3");
    assert!(
        why.contains("watchdogDevice is not set") && why.contains("default/pinned-0"),
        "{why}"
    );
    cluster.victim.wait("the disarming", |it| {
        it.status().contains("too few witnesses")
    });
    assert_eq!((cluster.watchdog.resets(), cluster.writers().len()), (0, 1));
}

#[test]
#[ignore = "full: waits out the pod's grace period"]
fn a_shutdown_without_a_server_stops_the_pod_and_then_the_watchdog() {
    let Some(mut cluster) = Cluster::start() else {
        return;
    };
    cluster.victim.signal(Signal::SIGTERM);
    let mut command = cluster.victim.agent_command(&[]);
    cluster.victim.fake_system_state(&mut command, "stopping");
    cluster.victim.start_command(command);
    cluster.wait_armed();
    cluster.server.signal(Signal::SIGKILL);

    kill(cluster.victim.pid(), Signal::SIGTERM).unwrap();
    (cluster.victim).wait_up_to(FENCE_TIMEOUT, "the watchdog to stop", |_| {
        !cluster.watchdog.is_running()
    });
    let processes = cluster.victim.processes();
    assert!(!processes.iter().any(|it| it.contains(" shim ")));
    assert_eq!(cluster.watchdog.resets(), 0);
}
