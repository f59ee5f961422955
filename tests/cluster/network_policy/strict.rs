//! `strictNetworkPolicy`, and what a server with default settings opens to its pods and its neighbours.

use std::net::TcpListener;
use std::process::Command;

use pintle_lab::{Machine, Nic};

use super::*;
use crate::harness::node::run;

const LOOPBACK: &str = "bind: 127.0.0.1
etcdListen: 127.0.0.1:2379
podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108";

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

/// Runs the first command that `pintle why ARGS` prints, once it names what the pod cannot reach.
fn follow_advice(server: &Node, args: &str, missing: &str) {
    let mut command = String::new();
    server.wait(&format!("`pintle why {args}` names {missing}"), |server| {
        let mut why = server.pintle(&["why"]);
        why.args(args.split(' ')).arg("--kubeconfig");
        let said = text(&why.arg(server.path("kubeconfig")).output().unwrap().stdout);
        let line = said.lines().find(|it| it.trim().starts_with("kubectl "));
        line.unwrap_or_default().clone_into(&mut command);
        said.contains(missing)
    });
    let kubectl = server.kubectl_command("");
    let mut shell = Command::new("sh");
    let script = format!(
        "program=$1; shift; flags=$*; kubectl() {{ \"$program\" $flags \"$@\"; }}; {command}"
    );
    shell.args(["-c", &script, "sh"]).arg(kubectl.get_program());
    shell.args(kubectl.get_args().filter(|it| !it.is_empty()));
    shell.envs(
        kubectl
            .get_envs()
            .filter_map(|(name, value)| Some((name, value?))),
    );
    run(&mut shell);
}

/// The host answers for the pods' gateway on every link, and with `route_localnet` for 127.0.0.1 too.
fn check_neighbour(server: &Netns, neighbour: &Netns) {
    let _control = server.run(|| TcpListener::bind("[::]:90").unwrap());
    let routes = "address flush dev lo
        route add 127.0.0.1 via 198.18.0.1
        route add 10.244.0.0/16 via 198.18.0.1
        route add 10.96.0.0/16 via 198.18.0.1
        route add fd00:244::/48 via 2001:db8::1";
    for netns in [server, neighbour] {
        netns.sysctl("ipv4/conf/all/route_localnet", "1").unwrap();
    }
    neighbour.ip(routes).unwrap();
    for host in [
        "127.0.0.1",
        "10.244.0.1",
        "[fd00:244::1]",
        "10.96.0.10",
        "198.18.0.1",
    ] {
        let control = || tcp(neighbour, &format!("{host}:90"));
        assert!(control().passes(), "{host}");
        for port in [2379, 2380, 6443, 10250] {
            let verdict = tcp(neighbour, &format!("{host}:{port}")).controlled_by(control());
            assert_ne!(verdict, Passed, "{host}:{port}");
        }
    }
    let control = tcp(neighbour, "10.244.0.1:90");
    assert_eq!(
        tcp(neighbour, "10.96.0.1:443").controlled_by(control),
        Blocked
    );
    for own in ["127.0.0.1:6443", "127.0.0.1:2379", "10.244.0.1:6443"] {
        assert!(tcp(server, own).passes(), "{own}");
    }
}

#[test]
fn by_default_only_allowed_pods_reach_dns_and_a_loopback_api() {
    let Some(lan) = lan() else { return };
    let neighbour = Machine::on(&lan, "neighbour", [Nic::dual_stack(0, 9)]).unwrap();
    let nodes = cluster(&lan).servers(1).dual_stack();
    let [mut server] = nodes.server_config(LOOPBACK).busybox().up();
    start_pod(&server, ("web", "default", "web", "server1"), WORK);
    server.wait_ready("pod/web");
    let pod = server.pod_netns(&server.field("pod/web", "{.metadata.uid}"));
    let expect = |to: &str, verdict| {
        server.wait(&format!("{to} is {verdict:?}"), |server| {
            tcp(&pod, to).counted_by(maps::drops(&[server], maps::POLICY)) == verdict
        });
    };
    let (dns, api) = ("10.96.0.10:53", "10.96.0.1:443");
    expect(api, Passed);
    check_neighbour(server.machine().netns(), neighbour.netns());

    server.apply(&CLOSED.replace("namespace: ops", "namespace: default"));
    expect(dns, Blocked);
    expect(api, Blocked);
    let query = pod.run(|| Probe::udp(dns.parse().unwrap()));
    assert_eq!(
        query.counted_by(maps::drops(&[&server], maps::POLICY)),
        Blocked
    );
    follow_advice(&server, "pod/web", "reach cluster DNS and the API");
    expect(dns, Passed);
    expect(api, Passed);

    // One rule after the other, each for a connection.
    server.kubectl(r#"patch networkpolicy/closed --type=merge -p {"spec":{"egress":null}}"#);
    expect(dns, Blocked);
    let connection = "--from web https://kubernetes.default";
    follow_advice(&server, connection, "port 53 of cluster DNS");
    server.wait("the name resolves", |server| {
        let lookup = "exec web -- nslookup -type=a kubernetes.default.svc.cluster.local";
        server.try_kubectl(lookup).status.success()
    });
    expect(api, Blocked);
    follow_advice(&server, connection, "the API's endpoints (10.244.0.1:6443)");
    expect(api, Passed);
    expect(dns, Passed);
    assert!(server.down().status.success());
}

#[test]
#[ignore = "full: starts two nodes"]
fn the_clusters_setting_closes_dns_and_the_node_on_an_agent() {
    let Some(lan) = lan() else { return };
    let nodes = cluster(&lan).servers(1).workers(1).busybox();
    let [mut server, mut other] = nodes.server_config("strictNetworkPolicy: false").up();
    other.enter();
    let host = Netns::current();
    let _listener = TcpListener::bind("0.0.0.0:90").unwrap();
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
        run(Command::new("ip").args(words))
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
    server.kubectl(
        r#"patch clusterconfig cluster --type=merge -p {"spec":{"strictNetworkPolicy":true}}"#,
    );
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
