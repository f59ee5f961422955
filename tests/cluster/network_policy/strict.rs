//! `strictNetworkPolicy`, set on the server and enforced by another node.

use super::*;

const DNS: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: dns}
spec:
  podSelector: {}
  egress:
    - ports: [{port: dns-tcp}]
      to:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
          podSelector: {matchLabels: {k8s-app: kube-dns}}
";

#[test]
#[ignore = "full: restarts the server of two nodes"]
fn the_servers_setting_closes_dns_and_the_node_on_an_agent() {
    let Some(lan) = lan() else { return };
    let [mut server, mut other] = cluster(&lan).servers(1).workers(1).busybox().up();
    other.enter();
    let host = Netns::current();
    let _listener = std::net::TcpListener::bind("0.0.0.0:90").unwrap();
    server.enter();
    let deny = CLOSED.replace(
        "namespace: ops",
        "annotations: {pintle.io/strict-egress: 'off'}",
    );
    let warning = text(&server.kubectl_stdin("apply -f -", &deny).stderr);
    assert!(warning.contains("strictNetworkPolicy"), "{warning}");
    start_pod(&server, ("web", "default", "web", "node2"), WORK);
    server.wait_ready("pod/web");
    let pod = other.pod_netns(&server.field("pod/web", "{.metadata.uid}"));
    host.run(|| {
        let words = ["address", "add", "198.19.0.2", "dev", "lo"];
        crate::harness::node::run(std::process::Command::new("ip").args(words))
    });
    // The data path and `pintle net trace` agree.
    let expect = |to: &str, is_open: bool| {
        other.enter();
        other.wait(&format!("{to} is open: {is_open}"), |other| {
            let trace = other.pintle(&["net", "trace", "web", to]).output().unwrap();
            let verdict = tcp(&pod, to).counted_by(maps::drops(&[other], maps::POLICY));
            trace.status.success() == is_open && verdict == if is_open { Passed } else { Blocked }
        });
    };
    let targets = [
        "10.96.0.10:53",
        "10.96.0.10:90",
        "198.18.0.2:90",
        "198.19.0.2:90",
    ];
    for to in targets {
        expect(to, true);
    }

    server.enter();
    server.signal(nix::sys::signal::Signal::SIGTERM);
    server.configure("bind: 198.18.0.1\nstrictNetworkPolicy: true");
    server.up();
    expect(targets[0], false);
    server.enter();
    server.apply(DNS);
    for to in targets {
        expect(to, to.ends_with(":53"));
    }
    server.enter();
    start_pod(&server, ("probed", "default", "web", "node2"), WORK);
    server.wait_ready("pod/probed");
    for node in [&mut other, &mut server] {
        node.enter();
        assert!(node.down().status.success());
    }
}
