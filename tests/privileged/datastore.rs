//! A cluster whose state lies in an etcd that somebody else operates: Debian's, beside the node.

use std::fs;
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::Signal;

use crate::harness::http;
use crate::harness::node::{Node, etcd, run, text, workspace};

const CLIENTS: &str = "http://127.0.0.1:2379";

/// The operator's etcd.
struct Etcd {
    child: Option<Child>,
}

impl Etcd {
    fn start(node: &Node) -> Self {
        let mut etcd = Self { child: None };
        etcd.up(node);
        etcd
    }

    fn up(&mut self, node: &Node) {
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(node.path("etcd.log"));
        let child = Command::new(etcd())
            .arg("--data-dir")
            .arg(node.path("etcd"))
            .args(["--listen-client-urls", CLIENTS])
            .args(["--advertise-client-urls", CLIENTS])
            .args(["--listen-peer-urls", "http://127.0.0.1:2380"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.expect("log file"))
            .spawn();
        self.child = Some(child.expect("etcd starts"));
    }

    fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("killed");
            child.wait().expect("etcd ended");
        }
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.kill();
    }
}

fn etcdctl(line: &str) -> String {
    let mut command = Command::new("etcdctl");
    command.env("ETCDCTL_API", "3").stdin(Stdio::null());
    run(command.args(["--endpoints", CLIENTS]).args(line.split(' ')))
}

/// A command of `pintle` that must fail, and its words.
fn refused(node: &Node, args: &[&str]) -> String {
    let out = node.pintle(args).output().expect("pintle runs");
    assert!(!out.status.success(), "{args:?} succeeded");
    text(&out.stderr)
}

/// Uid and restarts of each pod of web-api.
fn pods(node: &Node) -> Vec<String> {
    let mut pods = node.fields(
        "pods -l app=web-api",
        "{range.items[*]}{.metadata.uid}/{.status.containerStatuses[0].containerID}/{.status.containerStatuses[0].restartCount}{\"\\n\"}{end}",
    );
    pods.sort();
    pods
}

#[test]
fn a_cluster_lives_in_an_etcd() {
    for program in [etcd().as_os_str(), "etcdctl".as_ref()] {
        if Command::new(program).arg("--version").output().is_err() {
            pintle_needs::skip("needs etcd and etcdctl (Debian: etcd-server, etcd-client)");
            return;
        }
    }
    let Some(mut node) = Node::prepare("datastore: etcd://127.0.0.1:2379\n") else {
        return;
    };
    a_start_without_etcd_is_undone(&mut node);
    // Both start at once: Pintle waits for etcd.
    let mut etcd = Etcd::start(&node);
    node.up();
    node.import_images();
    let manifest = workspace().join("tests/manifests/web.yaml");
    node.kubectl(&format!("apply -f {}", manifest.display()));
    node.kubectl("rollout status deployment/web-api --timeout=60s");
    let ip = node.field("service/web-api", "{.spec.clusterIP}");
    let web = SocketAddr::new(ip.parse().expect("a ClusterIP"), 80);
    node.wait("the page at the ClusterIP", |_| http::get(web).is_ok());

    let keys = etcdctl("get /pintle/ --prefix --keys-only");
    for key in [
        "/pintle/registry/deployments.apps/default/web-api",
        "/pintle/registry/services/default/web-api",
        "/pintle/pintle/cluster/ca.pem",
    ] {
        assert!(keys.lines().any(|line| line == key), "no {key} in\n{keys}");
    }
    let revision = node.field("service/web-api", "{.metadata.resourceVersion}");
    let stored = etcdctl("get /pintle/registry/services/default/web-api -w json");
    assert!(
        stored.contains(&format!("\"mod_revision\":{revision},")),
        "{revision} in {stored}"
    );

    etcd_goes_away_and_returns(&node, &mut etcd, web);
    pintle_is_killed(&mut node, web);
    says_what_is_etcds(&node);
    stays_where_it_is(&mut node, etcd);
}

/// A first start that was ended while it waited for etcd leaves something, which `reset` removes.
fn a_start_without_etcd_is_undone(node: &mut Node) {
    let up = node.up_command();
    node.launch(up);
    node.wait("a server that waits for etcd", |node| {
        node.path("data/control-plane/lock").exists()
    });
    node.signal(Signal::SIGKILL);
    run(&mut node.pintle(&["reset", "--yes"]));
    assert!(!node.path("data").exists());
}

fn etcd_goes_away_and_returns(node: &Node, etcd: &mut Etcd, web: SocketAddr) {
    node.kubectl("create configmap kept --from-literal=a=b");
    let before = pods(node);
    etcd.kill();
    let said = node.kubectl_fails("create configmap lost --from-literal=a=b");
    assert!(said.contains("etcd"), "{said}");
    let said = node.kubectl_fails("get configmap kept");
    assert!(said.contains("etcd is unreachable"), "{said}");
    let status = text(&node.pintle(&["status"]).output().expect("it runs").stdout);
    assert!(status.contains("etcd is unreachable"), "{status}");
    http::get(web).expect("pods and Services do not need it");

    etcd.up(node);
    node.retry_kubectl("create configmap after --from-literal=a=b");
    assert_eq!(node.field("configmap/kept", "{.data.a}"), "b");
    assert_eq!(pods(node), before);
    // Controllers, scheduler and the node go on as well.
    node.kubectl("scale deployment/web-api --replicas=4");
    node.kubectl("rollout status deployment/web-api --timeout=60s");
}

fn pintle_is_killed(node: &mut Node, web: SocketAddr) {
    let before = pods(node);
    assert_eq!(before.len(), 4);
    node.signal(Signal::SIGKILL);
    http::get(web).expect("pods and Services do not need it");
    node.up();
    assert_eq!(pods(node), before, "they are adopted");
    http::get(web).expect("the page");
    node.kubectl("scale deployment/web-api --replicas=1");
    node.wait("a controller to act again", |node| pods(node).len() == 1);
}

/// What there is only where Pintle keeps the state itself.
fn says_what_is_etcds(node: &Node) {
    let file = node.path("snapshot").display().to_string();
    for (args, want) in [
        (&["member", "list"][..], "`etcdctl member list`"),
        (&["member", "remove", "1"], "`etcdctl member list`"),
        (&["snapshot", "save", &file], "`etcdctl snapshot save FILE`"),
        (
            &["token", "create", "--role", "server"],
            "the same --datastore",
        ),
        (&["member", "recover", "--yes"], "etcd's disaster recovery"),
    ] {
        let said = refused(node, args);
        assert!(
            said.contains("etcd://127.0.0.1:2379/pintle") && said.contains(want),
            "{args:?} says {said}"
        );
    }
}

/// The data directory does not change over to another place, and `reset` says what it leaves.
fn stays_where_it_is(node: &mut Node, etcd: Etcd) {
    node.signal(Signal::SIGTERM);
    let kubeconfig = node.path("other").display().to_string();
    let up = ["up", "--node-name", "node1", "--kubeconfig", &kubeconfig];
    let said = refused(node, &up);
    assert!(
        said.contains("pass --datastore etcd://127.0.0.1:2379/pintle"),
        "{said}"
    );
    let elsewhere = "etcd://127.0.0.1:2379/elsewhere";
    let said = refused(node, &[&up[..], &["--datastore", elsewhere]].concat());
    assert!(said.contains("it contains no cluster"), "{said}");
    drop(etcd);
    let reset = run(&mut node.pintle(&["reset", "--yes"]));
    let remains = "remains in etcd://127.0.0.1:2379/pintle, where other servers may use it";
    assert!(
        reset.contains(remains) && !reset.contains("etcdctl"),
        "{reset}"
    );
}
