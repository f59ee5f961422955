//! `pintle why --from` on two dual-stack nodes. Each verdict on an HTTP URL is compared with a real request.

use std::net::{TcpListener, UdpSocket};
use std::process::Command;

use pintle_lab::Wait;
use serde_json::{Value, json};

use crate::harness::node::{Node, PATIENCE, Start as _, cluster, lan, run, text};

/// Nothing listens there, so names outside the cluster fail at once.
const UPSTREAM: &str = "dns: {upstreams: ['127.0.0.1:53']}";
const CONFIG: &str = "podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108";
const SERVE: &str =
    "echo >index.html; httpd -p 127.0.0.1:81; httpd -p 0.0.0.0:82; exec httpd -f -p 8080";

/// The arguments after `pintle why`, the exit status, and parts of the text.
type Case = (&'static str, i32, &'static [&'static str]);

#[rustfmt::skip]
const WITHOUT_POLICIES: &[Case] = &[
    ("--from client http://web", 0, &["web.default.svc.cluster.local is", "to node node2", "[::]:8080"]),
    ("--from pod/client web:http", 0, &[]),
    ("--from svc/web http://web.default.svc.cluster.local.", 0, &["pod/web →"]),
    ("--from client kubernetes", 0, &[":6443"]),
    ("--from web https://kubernetes.default", 0, &[":6443"]),
    ("--from client udp://10.96.0.10:53", 0, &[]),
    ("--from client udp://WEB4:90", 0, &[]),
    ("--from client http://WEB4:8080", 0, &[]),
    ("--from client http://[WEB6]:8080", 0, &[]),
    ("--from client http://six", 0, &["fd00:96:"]),
    ("--from client http://alias", 0, &["web.default.svc"]),
    ("--from client http://headless:8080", 0, &[]),
    ("--from client http://localhost:8080", 0, &["/etc/hosts"]),
    ("--from client localhost:81", 1, &["only one IP family"]),
    ("--from client http://198.18.0.1:30080", 0, &["node server1 forwards"]),
    ("--from client http://198.18.0.2:30080", 0, &["node server1 forwards"]),
    ("--from web http://198.18.0.1:30080", 0, &["node node2 forwards"]),
    ("--from client http://198.18.0.2:8000", 0, &["a hostPort"]),
    ("--from web http://198.18.0.1:8080", 0, &[]),
    ("--from host http://web", 0, &[]),
    ("--from web http://local", 0, &[]),
    ("--from client http://local", 3, &["NoLocalEndpoints", "internalTrafficPolicy"]),
    ("--from client http://db", 3, &["NameNotResolved", "db.shop"]),
    ("--from client http://db.shop", 3, &["SelectorMatchesNothing"]),
    ("--from client http://dangling", 3, &["alias of web.shop"]),
    ("--from client http://empty", 3, &["headless Service empty has no ready"]),
    ("--from client http://web:8080", 3, &["WrongPort", "targetPort 8080"]),
    ("--from client web:https", 3, &["WrongPort"]),
    ("--from client udp://web:80", 3, &["WrongPort"]),
    ("--from client http://headless", 3, &["NotListening", "port 80 is closed"]),
    ("--from client http://loopback", 3, &["only on loopback"]),
    ("--from client http://[WEB6]:82", 3, &["only for IPv4"]),
    ("--from client http://WEB4:83", 3, &["only for IPv6"]),
    ("--from web http://198.18.0.1:8000", 3, &["NotListening"]),
    ("--from web http://198.18.0.1:82", 3, &["firewall", "nft "]),
    ("--from client http://10.244.1.200", 3, &["no running pod has"]),
    ("--from client http://10.96.0.200", 3, &["Unreachable"]),
    ("--from client 198.18.0.77:443", 1, &["outside the cluster"]),
    ("svc/no-ipv6", 3, &["WrongTargetPort", "IPv6 address"]),
    ("svc/no-ipv4", 3, &["WrongTargetPort", "IPv4 address"]),
    ("svc/web", 0, &[]),
    ("node/node2", 0, &[]),
    ("--from client web:0", 2, &["invalid URL"]),
];

#[rustfmt::skip]
const WITH_POLICIES: &[Case] = &[
    ("--from client http://web", 3, &["Isolated", "UDP port 53", "kube-dns"]),
    ("netpol/client", 3, &["query cluster DNS"]),
    ("--from client http://WEB4:8080", 3, &["isolated for ingress", "allows 80/TCP", "{app=client}"]),
    ("--from client http://[WEB6]:8080", 3, &["isolated for ingress"]),
    ("--from client http://WEB4:82", 0, &["rule of NetworkPolicy client", "rule of NetworkPolicy web"]),
    ("--from client 198.18.0.77:443", 3, &["isolated for egress", "ipBlock"]),
    ("--from host http://WEB4:82", 3, &["only by ipBlock"]),
    ("--from host http://[WEB6]:8080", 3, &["fd00:244::"]),
    ("svc/web", 3, &["Isolated", "policies see the targetPort 8080"]),
];

fn create(server: &Node, kind: &str, key: &str, spec: &Value) {
    let version = if kind == "NetworkPolicy" {
        "networking.k8s.io/v1"
    } else {
        "v1"
    };
    let (namespace, name) = key.split_once('/').unwrap_or(("default", key));
    let metadata = json!({"name": name, "namespace": namespace, "labels": {"app": name}});
    let object = json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec});
    server.apply(&object);
}

fn create_pods_and_services(server: &Node) {
    server.kubectl("create namespace shop");
    for (name, node) in [("client", "server1"), ("host", "server1"), ("web", "node2")] {
        let ports = (name == "web")
            .then(|| json!([{"name": "www", "containerPort": 8080, "hostPort": 8000}]));
        let spec = json!({"nodeName": node, "hostNetwork": name == "host",
            "dnsPolicy": "ClusterFirstWithHostNet", "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "main", "image": "busybox:1.36", "command": ["sh", "-c", SERVE], "ports": ports,
                "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1}}]});
        create(server, "Pod", name, &spec);
    }
    let alias =
        |name| json!({"type": "ExternalName", "externalName": format!("{name}.svc.cluster.local")});
    for (name, own) in [
        (
            "web",
            json!({"type": "NodePort", "ports": [{"name": "http", "port": 80, "targetPort": 8080, "nodePort": 30080}]}),
        ),
        ("six", json!({"ipFamilies": ["IPv6"]})),
        (
            "no-ipv6",
            json!({"ipFamilies": ["IPv6"], "ports": [{"port": 82}]}),
        ),
        ("no-ipv4", json!({"ports": [{"port": 83}]})),
        ("local", json!({"internalTrafficPolicy": "Local"})),
        ("headless", json!({"clusterIP": "None"})),
        (
            "empty",
            json!({"clusterIP": "None", "selector": {"app": "none"}}),
        ),
        (
            "loopback",
            json!({"ports": [{"port": 80, "targetPort": 81}]}),
        ),
        ("alias", alias("web.default")),
        ("dangling", alias("web.shop")),
        ("shop/db", json!({})),
    ] {
        let mut spec =
            json!({"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "www"}]});
        spec.as_object_mut()
            .unwrap()
            .extend(own.as_object().unwrap().clone());
        create(server, "Service", name, &spec);
    }
    server.wait_ready("pods --all");
}

fn why(server: &Node, args: &str) -> (Option<i32>, String) {
    let mut command = server.pintle(&["why"]);
    command.arg("--kubeconfig");
    command.arg(server.path("kubeconfig")).args(args.split(' '));
    let output = command.output().unwrap();
    (
        output.status.code(),
        text(&output.stdout) + &text(&output.stderr),
    )
}

/// Returns the cases that are wrong.
fn check(server: &Node, cases: &[Case]) -> Vec<String> {
    let addresses = server.field("pod/web", "{.status.podIPs[*].ip}");
    let (ipv4, ipv6) = addresses.split_once(' ').unwrap();
    let deadline = Wait::up_to(PATIENCE);
    let results = cases.iter().map(|(args, status, parts)| {
        let args = args.replace("WEB4", ipv4).replace("WEB6", ipv6);
        deadline.retry(&args, || {
            let (code, output) = why(server, &args);
            let is_right = code == Some(*status) && parts.iter().all(|it| output.contains(it));
            anyhow::ensure!(is_right, "{code:?}\n{output}");
            if let ["--from", pod, url] = args.split(' ').collect::<Vec<_>>()[..]
                && url.starts_with("http:")
            {
                let real = server.try_kubectl(&format!("exec {pod} -- timeout 2 wget -qO- {url}"));
                anyhow::ensure!(
                    real.status.success() == (*status == 0),
                    "{real:?}\n{output}"
                );
            }
            println!("{output}");
            Ok(())
        })
    });
    results
        .filter_map(|it| it.err().map(|error| format!("{error:#}")))
        .collect()
}

#[test]
#[ignore = "full: waits for blocked connections on two nodes"]
fn each_verdict_agrees_with_a_real_connection() {
    let Some(lan) = lan() else { return };
    let nodes = cluster(&lan).servers(1).workers(1).config(UPSTREAM);
    let [mut server, mut other] = nodes.server_config(CONFIG).busybox().up();
    let rules = "add table ip host; add chain ip host input { type filter hook input priority 0; }; \
        add rule ip host input tcp dport 82 drop";
    run(Command::new("nft").arg(rules));
    create_pods_and_services(&server);
    let web = other.pod_netns(&server.field("pod/web", "{.metadata.uid}"));
    let _sockets = web.run(|| {
        std::fs::write("/proc/sys/net/ipv6/bindv6only", "1").unwrap();
        let ipv6_only = TcpListener::bind("[::]:83").unwrap();
        (ipv6_only, UdpSocket::bind("0.0.0.0:90").unwrap())
    });
    let mut wrong = check(&server, WITHOUT_POLICIES);

    let answer: Value = serde_json::from_str(&why(&server, "--from client web -o json").1).unwrap();
    let stages = answer["steps"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| &it["stage"]);
    assert!(
        stages.eq(["dns", "service", "egress", "route", "ingress", "socket"]),
        "{answer:#}"
    );
    assert_eq!(answer["steps"][5]["node"], "node2");
    assert_eq!(answer["verdict"], "healthy");

    let pods = |app| json!({"matchLabels": {"app": app}});
    let egress =
        json!({"podSelector": pods("client"), "egress": [{"to": [{"podSelector": pods("web")}]}]});
    create(&server, "NetworkPolicy", "client", &egress);
    let ingress = json!({"podSelector": pods("web"),
        "ingress": [{"from": [{"podSelector": {}}], "ports": [{"port": 80}, {"port": 82}]}]});
    create(&server, "NetworkPolicy", "web", &ingress);
    wrong.extend(check(&server, WITH_POLICIES));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    for node in [&mut other, &mut server] {
        node.enter();
        assert!(node.down().status.success());
    }
}
