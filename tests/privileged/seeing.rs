//! What people see of the data path: Events of denied connections, metrics, `pintle net`.

use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::process::{Output, Stdio};

use nix::sys::signal::Signal;
use pintle_lab::{Probe, Verdict};

use crate::harness::maps;
use crate::harness::node::{Node, text};

pub const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: busybox:1.36
      command: [sh, -c, "mkdir /www; echo hello > /www/index.html; exec httpd -f -p 8080 -h /www"]
      ports: [{name: http, containerPort: 8080}]
      readinessProbe: {httpGet: {port: http}, periodSeconds: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: client, labels: {app: client}}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: main, image: "busybox:1.36", command: [sleep, infinity]}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{port: 80, targetPort: http}]
---
apiVersion: v1
kind: Service
metadata: {name: empty}
spec:
  selector: {app: nobody}
  ports: [{port: 80}]
"#;

pub const DENY: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec:
  podSelector: {matchLabels: {app: web}}
";

/// For pods that there are not.
const MISTYPED: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: mistyped}
spec:
  podSelector: {matchLabels: {app: wbe}}
";

fn net(node: &Node, line: &str) -> Output {
    let mut words = vec!["net"];
    words.extend(line.split(' '));
    node.pintle(&words).output().expect("pintle runs")
}

/// What a command of `pintle net` prints; panics when it fails.
fn shown(node: &Node, line: &str) -> String {
    let out = net(node, line);
    assert!(out.status.success(), "{line}: {}", text(&out.stderr));
    text(&out.stdout)
}

/// Whether the client gets a page.
pub fn asks(node: &Node, name: &str) -> bool {
    let line = format!("exec client -- timeout 30 wget -q -O /dev/null http://{name}");
    node.try_kubectl(&line).status.success()
}

/// Whether a NetworkPolicy drops a connection of the client to the Service `web`.
pub fn is_denied(node: &Node) -> bool {
    let client = node.pod_netns(&node.field("pod/client", "{.metadata.uid}"));
    let to = node.field("service/web", "{.spec.clusterIP}:80");
    let probe = client.run(|| Probe::tcp(to.parse().unwrap()));
    probe.counted_by(maps::drops(&[node], maps::POLICY)) == Verdict::Blocked
}

/// The first line with these words that a command prints which follows what happens.
fn told(node: &Node, line: &str, words: &str, happen: impl FnOnce(&Node)) -> String {
    let mut command = vec!["net"];
    command.extend(line.split(' '));
    let command = node.pintle(&command).stdout(Stdio::piped()).spawn();
    let mut command = command.expect("pintle runs");
    let lines = BufReader::new(command.stdout.take().expect("a pipe")).lines();
    let mut lines = lines.map(|line| line.expect("text"));
    lines
        .next()
        .expect("the columns' names, from which on it follows");
    happen(node);
    let told = lines.find(|line| line.contains(words));
    command.kill().expect("killed");
    command.wait().expect("ended");
    told.expect("such a line")
}

fn metric(node: &Node, line: &str) -> u64 {
    let page = node.kubectl("get --raw /api/v1/nodes/node1/proxy/metrics");
    let found = page.lines().find_map(|own| own.strip_prefix(line));
    found.map_or(0, |value| value.trim().parse().expect("a number"))
}

#[test]
fn a_denied_connection_is_explained() {
    let Some(mut node) = Node::start() else {
        return;
    };
    node.import_busybox();
    node.apply(PODS);
    node.wait_ready("pod --all");
    node.wait("the Service answers", |node| asks(node, "web"));
    let trace = shown(&node, "trace client web");
    for words in [
        "Service default/web forwards to Pod default/web",
        "no NetworkPolicy isolates Pod default/web for ingress",
        "local delivery to the pod's interface",
    ] {
        assert!(trace.contains(words), "{words}: {trace}");
    }
    let served = r#"pintle_net_service_connections_total{namespace="default",service="web",port="80",protocol="TCP"}"#;
    assert!(metric(&node, served) > 0);
    assert!(!asks(&node, "empty"));
    let refused = r#"pintle_net_service_refused_total{namespace="default",service="empty",port="80",protocol="TCP"}"#;
    assert!(metric(&node, refused) > 0);
    let opened = told(
        &node,
        "flows --follow default/web",
        "default/client",
        |node| {
            assert!(asks(node, "web"));
        },
    );
    for words in [
        "opened    TCP",
        "(Pod default/client) → ",
        ":80 (Service default/web) → ",
        ":8080 (Pod default/web)",
    ] {
        assert!(opened.contains(words), "{words}: {opened}");
    }
    let refused = told(&node, "flows --follow refused", "default/empty", |node| {
        assert!(!asks(node, "empty"));
    });
    assert!(refused.ends_with("(Service default/empty): no-endpoints"));
    let empty = net(&node, "trace client empty");
    assert!(!empty.status.success());
    assert!(text(&empty.stderr).contains("has no ready endpoints"));

    node.apply(DENY);
    node.apply(MISTYPED);
    let line = "drops --follow --reason policy-ingress";
    let denied = told(&node, line, "default/web", |node| {
        node.wait("the policy is enforced", is_denied);
    });
    assert!(denied.contains("(Pod default/client)"), "{denied}");

    node.wait("an Event says so", |node| {
        let events = node.kubectl("get events --field-selector involvedObject.name=web");
        events.contains("NetworkPolicyDenied")
    });
    let described = node.kubectl("describe pod web");
    let words =
        "to port 8080 of Service default/web: no ingress rule of NetworkPolicy deny allows it";
    assert!(described.contains(words), "{described}");
    assert!(
        metric(
            &node,
            r#"pintle_net_dropped_total{reason="policy-ingress"}"#
        ) > 0
    );
    let room = metric(&node, r#"pintle_net_map_capacity{map="BACKENDS"}"#);
    let used = metric(&node, r#"pintle_net_map_entries{map="BACKENDS"}"#);
    assert!(used > 0 && used < room, "{used} of {room}");

    // A policy admits the node, and the data path tracks that connection.
    let to = node.field("service/web", "{.spec.clusterIP}:80");
    let open = node.machine().netns().run(|| TcpStream::connect(&to));
    let open = open.expect("the node reaches the Service");
    let port = format!(":{}", open.local_addr().expect("an address").port());
    let blocked = "isolated for ingress by NetworkPolicy deny, and no rule allows TCP port 8080";
    let check = |node: &Node| {
        let trace = net(node, "trace client web");
        assert!(!trace.status.success(), "{}", text(&trace.stdout));
        assert!(
            text(&trace.stderr).contains(blocked),
            "{}",
            text(&trace.stderr)
        );
        assert!(shown(node, "services default/web").contains("80/TCP"));
        assert!(shown(node, "backends").contains("default/web"));
        assert!(shown(node, "policy default/web").contains("ingress"));
        assert!(shown(node, "drops").contains("policy-ingress"));
        let flows: Vec<serde_json::Value> =
            serde_json::from_str(&shown(node, "flows -o json")).expect("JSON");
        let is_open = |flow: &serde_json::Value| {
            let from = flow["from"].as_str().expect("a source");
            flow["kind"] == "policy" && from.split(' ').any(|word| word.ends_with(&port))
        };
        assert!(flows.iter().any(is_open), "{port}: {flows:?}");
    };
    check(&node);
    let policies = shown(&node, "policy");
    let idle = "NetworkPolicy default/mistyped selects no pod";
    assert!(
        policies.contains(idle) && !policies.contains("default/deny selects"),
        "{policies}"
    );
    node.wait("an Event says so too", |node| {
        let events = node.kubectl("get events --field-selector involvedObject.name=mistyped");
        events.contains("NoPodSelected")
    });
    let status = text(&node.pintle(&["status"]).output().expect("runs").stdout);
    assert!(status.contains("programs attached via"), "{status}");
    // The kernel goes on without the agent, and so does what is seen of it.
    node.signal(Signal::SIGTERM);
    check(&node);
    let error = net(&node, "drops --follow");
    assert!(text(&error.stderr).contains("no instance is running"));
    node.up();
}
