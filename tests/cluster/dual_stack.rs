//! Pods and Services with IPv6 beside IPv4, on two nodes: first without IPv6 between them, then with it.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::process::Command;
use std::time::Instant;

use pintle_ebpf_abi::Reason;
use pintle_lab::Verdict::Blocked;
use pintle_lab::{Netns, Probe};

use crate::harness::maps;
use crate::harness::node::{Node, Start as _, busybox_pod, cluster, lan, run, text};
use crate::joining::page;
use crate::services::{
    ASKED, BRIEF, answers, names, pages, place_of, set_sources, shares, turns, turns_of_pod,
};
use crate::virtual_machine::datagram;

const CONFIG: &str = "podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108
loadBalancerRanges: [198.18.0.240/30, '2001:db8::f0/126']";

const WORK: &str = "mkdir /www; hostname > /www/index.html; exec httpd -f -p 80 -h /www";

/// All pods, and how often each of them answers in two rounds of the Service `turns`.
const PODS: [&str; 3] = ["web", "friend", "stranger"];
const SHARES: [usize; 3] = [6, 0, 2];

/// The same pod by both families, by either, and by the node's address; and all pods by IPv6.
const SERVICES: &str = r"
apiVersion: v1
kind: Service
metadata: {name: both}
spec:
  type: NodePort
  ipFamilyPolicy: RequireDualStack
  selector: {app: web}
  ports: [{port: 80, nodePort: 30080}]
---
apiVersion: v1
kind: Service
metadata: {name: six}
spec:
  ipFamilies: [IPv6]
  selector: {app: web}
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: usual}
spec:
  selector: {app: web}
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: any}
spec:
  type: NodePort
  ipFamilies: [IPv6]
  selector: {serves: pages}
  externalIPs: ['2001:db8:1::1']
  ports: [{port: 80, nodePort: 30081}]
---
apiVersion: v1
kind: Service
metadata:
  name: brief
  annotations: {pintle.io/load-balancing: round-robin}
spec:
  type: NodePort
  ipFamilies: [IPv6]
  selector: {serves: pages}
  sessionAffinity: ClientIP
  sessionAffinityConfig: {clientIP: {timeoutSeconds: 10}}
  ports: [{port: 80, nodePort: 30082}]
---
apiVersion: v1
kind: Service
metadata:
  name: turns
  annotations: {pintle.io/load-balancing: round-robin, pintle.io/weights: 'web=3,friend=0'}
spec:
  type: NodePort
  ipFamilies: [IPv6]
  selector: {serves: pages}
  ports: [{port: 80, nodePort: 30083}]
---
apiVersion: v1
kind: Service
metadata:
  name: direct
  annotations: {pintle.io/forwarding: dsr}
spec:
  type: NodePort
  ipFamilies: [IPv6]
  selector: {serves: pages}
  ports:
    - {name: pages, port: 80, nodePort: 30084}
    - {name: datagrams, port: 53, protocol: UDP, targetPort: 5353, nodePort: 30085}
---
apiVersion: v1
kind: Service
metadata: {name: deserted}
spec:
  ipFamilies: [IPv6]
  selector: {app: nobody}
  externalIPs: ['2001:db8:1::2']
  ports: [{name: pages, port: 80}, {name: datagrams, port: 53, protocol: UDP}]
";

/// For clients outside, who come by either family.
const BALANCED: &str = r"
apiVersion: v1
kind: Service
metadata: {name: balanced}
spec:
  type: LoadBalancer
  ipFamilyPolicy: RequireDualStack
  externalTrafficPolicy: Local
  healthCheckNodePort: 30090
  selector: {app: web}
  ports: [{port: 80}]
";

/// Lets nobody in but pods with that label, who are known by both addresses, and clients outside by IPv6.
const POLICY: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: friends}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress:
    - from: [{podSelector: {matchLabels: {app: friend}}}]
    - from: [{ipBlock: {cidr: '2001:db8::/64', except: ['2001:db8::8/128']}}]
";

fn start_pod(server: &Node, name: &str, node: &str, host_port: u16) {
    let metadata = serde_json::json!({"name": name, "labels": {"app": name, "serves": "pages"}});
    let mut pod = busybox_pod(&metadata, node, WORK);
    pod["spec"]["containers"][0]["ports"] =
        serde_json::json!([{"containerPort": 80, "hostPort": host_port}]);
    server.create(&pod);
}

/// What a pod gets from there; nothing if that takes too long.
fn ask(server: &Node, pod: &str, to: &str) -> String {
    let mut command = server.kubectl_command(&format!("exec {pod} -- sh -c"));
    let asks = format!("timeout 20 wget -q -O - http://{to}; true");
    let out = command.arg(asks).output().expect("kubectl");
    text(&out.stdout).trim().to_owned()
}

/// An address of IPv6 as a URL has it.
fn host(address: &str) -> String {
    assert!(address.starts_with("fd00:"), "{address}");
    format!("[{address}]")
}

/// What the machine that the thread is on, outside the cluster, reaches by IPv6.
fn check_outside(server: &Node) {
    let all = names(&PODS);
    run(Command::new("ip").args("route add 2001:db8:1::1 via 2001:db8::2".split(' ')));
    for (address, port) in [("2001:db8::1", 30_081), ("2001:db8:1::1", 80)] {
        server.wait("every endpoint answers clients outside", |_| {
            pages(address, port) == all
        });
    }
    server.wait("every endpoint has its turns", |_| {
        shares(&turns("2001:db8::1", 30_083), PODS) == SHARES
    });
    run(Command::new("ip").args("route add 2001:db8:1::2 via 2001:db8::2".split(' ')));
    let is_refused = |error: io::Error| error.kind() == ErrorKind::ConnectionRefused;
    server.wait("clients of a Service without endpoints are refused", |_| {
        page("2001:db8:1::2", 80).is_err_and(is_refused)
            && datagram("[2001:db8:1::2]:53".parse().unwrap()).is_err_and(is_refused)
    });
    for (node, port, pod) in [
        ("2001:db8::2", 8080, "web"),
        ("2001:db8::1", 8081, "friend"),
    ] {
        server.wait("a port of its node leads to the pod", |_| {
            pages(node, port) == names(&[pod])
        });
    }
}

/// Has a pod answer datagrams with its name and whom it sees.
fn tell_clients(pod: &Netns, name: &'static str) {
    let socket = pod.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 5_353)).unwrap());
    std::thread::spawn(move || {
        while let Ok((_, from)) = socket.recv_from(&mut [0; 8]) {
            let answer = format!("{name} sees {}", from.ip());
            // Who asked may be gone.
            let _answered = socket.send_to(answer.as_bytes(), from);
        }
    });
}

/// With direct server return every endpoint sees the client, whichever node that asks.
fn check_direct(server: &Node, client: &Node) {
    client.enter();
    let seen = PODS.map(|pod| format!("{pod} sees 2001:db8::9"));
    let seen = BTreeSet::from(seen);
    for node in ["2001:db8::1", "2001:db8::2"] {
        server.wait("every endpoint answers itself", |_| {
            pages(node, 30_084) == names(&PODS)
        });
        let to = SocketAddr::new(node.parse().unwrap(), 30_085);
        server.wait("every endpoint answers datagrams itself", |_| {
            let answers: Vec<String> = (0..ASKED).map_while(|_| datagram(to).ok()).collect();
            answers.len() == ASKED && answers.into_iter().collect::<BTreeSet<_>>() == seen
        });
    }
    server.enter();
}

/// Who answers clients of the Service that keeps them for a while: one outside, and a pod of each node.
fn kept(server: &Node, client: &Node) -> [BTreeSet<String>; 3] {
    client.enter();
    let outside = pages("2001:db8::1", 30_082);
    server.enter();
    let [near, far] = ["friend", "web"].map(|pod| answers(server, pod, "brief"));
    let kept = [outside, near, far];
    assert!(kept.iter().all(|answers| answers.len() == 1), "{kept:?}");
    kept
}

/// A load balancer's addresses of both families.
fn check_balanced(client: &Node, server: &Node, other: &Node) {
    server.enter();
    server.apply(BALANCED);
    let ips = "{.status.loadBalancer.ingress[*].ip}";
    server.wait("the load balancer has its addresses", |server| {
        server.field("service/balanced", ips).contains(' ')
    });
    let ips = server.field("service/balanced", ips);
    let (first, second) = ips.split_once(' ').unwrap();
    assert!(
        first.starts_with("198.18.0.24") && second.starts_with("2001:db8::f"),
        "{ips}"
    );
    client.enter();
    for address in [first, second] {
        server.wait("clients outside to reach it", |_| {
            page(address, 80).is_ok_and(|page| page.ends_with("web\n"))
        });
    }
    // The only endpoint is on the second node.
    server.wait("a load balancer to learn that by IPv6", |_| {
        page("2001:db8::2", 30_090).is_ok() && page("2001:db8::1", 30_090).is_err()
    });
    // Ranges of one family are for those who come by it.
    let to = SocketAddr::new(second.parse().unwrap(), 80);
    server.enter();
    set_sources(server, r#"["2001:db8:2::/64"]"#);
    client.enter();
    server.wait("nobody else to come by IPv6", |_| {
        Probe::tcp(to).counted_by(maps::drops(&[other], &[Reason::SourceRange])) == Blocked
    });
    assert!(page(first, 80).is_ok());
    server.enter();
    set_sources(server, r#"["2001:db8::9/128"]"#);
    client.enter();
    server.wait("the client to be let in", |_| page(second, 80).is_ok());
    server.enter();
    let addresses = server.field("node/server1", "{.status.addresses[*].address}");
    assert!(!addresses.contains(second), "{addresses}");
    server.kubectl("delete service balanced");
}

#[test]
fn pods_and_services_have_both_families() {
    let Some(lan) = lan() else { return };
    let [server, other] = cluster(&lan)
        .servers(1)
        .workers(1)
        .server_config(CONFIG)
        .busybox()
        .up();
    let ranges = server.field("node/node2", "{.spec.podCIDRs}");
    assert!(
        ranges.contains("10.244.") && ranges.contains("fd00:244:"),
        "{ranges}"
    );
    for (name, node, host_port) in [
        ("web", "node2", 8080),
        ("friend", "server1", 8081),
        ("stranger", "server1", 8082),
    ] {
        start_pod(&server, name, node, host_port);
    }
    server.apply(SERVICES);
    server.wait_ready("pod --all");

    let second = host(&server.field("pod/web", "{.status.podIPs[1].ip}"));
    let service = host(&server.field("service/both", "{.spec.clusterIPs[1]}"));
    assert_eq!(
        server.field("service/both", "{.spec.ipFamilies}"),
        r#"["IPv4","IPv6"]"#
    );
    assert_eq!(
        server.field("service/usual", "{.spec.ipFamilies}"),
        r#"["IPv4"]"#
    );
    let ways = [second.as_str(), service.as_str(), "both", "six", "usual"];
    let reaches_all = |server: &Node| ways.iter().all(|to| ask(server, "friend", to) == "web");
    server.wait("a pod to be reached by all its addresses", reaches_all);
    let found = server.kubectl("exec friend -- nslookup -type=AAAA both.default.svc.cluster.local");
    assert!(found.contains(service.trim_matches(['[', ']'])), "{found}");

    // The nodes get addresses too: pods go by these, and clients outside come there.
    for (node, address) in [(&other, "2001:db8::2"), (&server, "2001:db8::1")] {
        node.enter();
        run(Command::new("ip").args([
            "address",
            "add",
            &format!("{address}/64"),
            "dev",
            "up0",
            "nodad",
        ]));
    }
    let addresses = r#"{.status.addresses[?(@.type=="InternalIP")].address}"#;
    server.wait("both nodes to tell of their new addresses", |server| {
        let tells = |node| server.field(node, addresses).contains("2001:db8::");
        tells("node/node2") && tells("node/server1")
    });
    server.wait("the short way", |_| {
        let routes = run(Command::new("ip").args(["-6", "route", "show", "via", "2001:db8::2"]));
        routes.contains("fd00:244:")
    });
    assert!(reaches_all(&server));
    other.enter();
    server.wait("the node port", |_| {
        page("2001:db8::1", 30_080).is_ok_and(|page| page.ends_with("web\n"))
    });
    let client = Node::prepare_on(&lan, "client", 9, "");
    run(Command::new("ip").args("address add 2001:db8::9/64 dev up0 nodad".split(' ')));
    check_outside(&server);
    server.enter();
    for (pod, node) in PODS.into_iter().zip([&other, &server, &server]) {
        tell_clients(&place_of(&server, pod, node), pod);
    }
    check_direct(&server, &client);
    for pod in ["friend", "web"] {
        server.wait("every endpoint answers pods", |server| {
            answers(server, pod, "any") == names(&PODS)
        });
        server.wait("each has its turns", |server| {
            shares(&turns_of_pod(server, pod, "turns"), PODS) == SHARES
        });
    }
    let before = kept(&server, &client);
    let asked = Instant::now();
    check_balanced(&client, &server, &other);
    server.wait("the clients are forgotten", |_| asked.elapsed() > BRIEF);
    // Who comes back late has the next turn.
    let next = kept(&server, &client);
    let mut both = next.iter().zip(&before);
    assert!(
        both.all(|(next, before)| next != before),
        "{before:?}, {next:?}"
    );

    server.apply(POLICY);
    let drops = maps::drops(&[&other], maps::POLICY);
    let stranger = place_of(&server, "stranger", &server);
    let verdict = |host: &str| {
        let to = format!("{host}:80").parse().unwrap();
        stranger.run(|| Probe::tcp(to)).counted_by(&drops)
    };
    server.wait("the policy to hold", |_| verdict(&service) == Blocked);
    let usual = server.field("service/usual", "{.spec.clusterIP}");
    assert_eq!([verdict(&second), verdict(&usual)], [Blocked; 2]);
    assert!(reaches_all(&server), "a friend may");
    client.enter();
    let probe = || Probe::tcp("[2001:db8::2]:30080".parse().unwrap());
    assert!(probe().passes(), "so may a client outside");
    server.enter();
    server.apply(&POLICY.replace("::8/128", "::9/128"));
    client.enter();
    server.wait("but for that one", |_| {
        probe().counted_by(&drops) == Blocked
    });
    drop(client);
    server.enter();
}
