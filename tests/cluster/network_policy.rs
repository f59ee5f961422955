//! NetworkPolicies as users write them, between pods of two nodes and from outside.

mod strict;

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use pintle_lab::Netns;

use crate::harness::node::{Node, lan, text};
use crate::joining::page;
use crate::node_failure::agent;
use crate::servers::prepare;
use crate::traffic::{DATAGRAMS, STREAMS, Traffic, in_vain};

/// Longest wait for an answer that is not to come.
const MOMENT: Duration = Duration::from_millis(500);

/// Serves at three ports; the first one has a name.
const WORK: &str = "mkdir /www; hostname > /www/index.html; \
    for port in 81 85; do httpd -p $port -h /www; done; exec httpd -f -p 80 -h /www";

/// Name, namespace, labels and node of each pod.
const PODS: [(&str, &str, &str, &str); 6] = [
    ("web", "default", "web", "server1"),
    ("friend", "default", "friend", "server1"),
    ("distant", "default", "friend", "node2"),
    ("stranger", "default", "stranger", "node2"),
    ("admin", "ops", "admin", "node2"),
    ("guest", "ops", "guest", "server1"),
];

const BEFORE: &str = r"
apiVersion: v1
kind: Namespace
metadata: {name: ops, labels: {team: ops}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  externalTrafficPolicy: Local
  selector: {app: web}
  ports: [{port: 80, targetPort: http, nodePort: 30080}]
";

const DENY: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec:
  podSelector: {matchLabels: {app: web}}
";

const ALLOW: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: allow}
spec:
  podSelector: {matchLabels: {app: web}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: friend}}}]
      ports: [{port: http}]
    - from:
        - namespaceSelector: {matchLabels: {team: ops}}
          podSelector: {matchExpressions: [{key: app, operator: In, values: [admin]}]}
      ports: [{protocol: TCP, port: 81, endPort: 90}, {port: 7001}, {protocol: UDP, port: 7002}]
    - from: [{ipBlock: {cidr: 198.18.0.0/24}}]
";

const EXCEPT: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: allow}
spec:
  podSelector: {matchLabels: {app: web}}
  policyTypes: [Ingress]
  ingress:
    - from: [{namespaceSelector: {}}]
    - from: [{ipBlock: {cidr: 198.18.0.0/24, except: [198.18.0.9/32]}}]
";

const EGRESS: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: egress}
spec:
  podSelector: {matchLabels: {app: friend}}
  policyTypes: [Egress]
  egress:
    - to: [{podSelector: {matchLabels: {app: web}}}]
      ports: [{port: http}]
";

/// What lies outside of the cluster but for the server, at some ports, a whole namespace, and datagrams to each other.
const BEYOND: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: egress}
spec:
  podSelector: {matchLabels: {app: friend}}
  policyTypes: [Egress]
  egress:
    - to: [{ipBlock: {cidr: 198.18.0.0/24, except: [198.18.0.1/32]}}]
      ports: [{port: 6443, endPort: 7001}]
    - to: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: ops}}}]
    - to: [{podSelector: {matchLabels: {app: friend}}}]
      ports: [{protocol: UDP, port: 7002}]
";

/// Nothing for nobody.
const CLOSED: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed, namespace: ops}
spec: {podSelector: {}, policyTypes: [Ingress, Egress]}
";

fn start_pod(server: &Node, (name, namespace, app, node): (&str, &str, &str, &str), work: &str) {
    let pod = serde_json::json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "namespace": namespace, "labels": {"app": app}},
        "spec": {
            "nodeName": node,
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "main",
                "image": "busybox:1.36",
                "ports": [{"name": "http", "containerPort": 80}],
                "command": ["sh", "-c", work],
                "readinessProbe": {
                    "httpGet": {"port": "http"}, "periodSeconds": 1, "failureThreshold": 1,
                },
            }],
        },
    });
    let out = server.kubectl_stdin("create -f -", &pod.to_string());
    assert!(out.status.success(), "{}", text(&out.stderr));
}

pub(crate) fn apply(server: &Node, objects: &str) {
    let applied = server.kubectl_stdin("apply -f -", objects);
    assert!(applied.status.success(), "{}", text(&applied.stderr));
}

/// Which of the addresses answer a pod.
fn reached(server: &Node, pod: &str, targets: &[String]) -> BTreeSet<String> {
    let namespace = PODS.iter().find(|(name, ..)| *name == pod).unwrap().1;
    let asks = format!(
        "for to in {}; do timeout 1 wget -q -O /dev/null http://$to && echo $to & done; wait",
        targets.join(" ")
    );
    let mut command = server.kubectl_command(&format!("exec -n {namespace} {pod} -- sh -c"));
    let out = command.arg(asks).output().expect("kubectl");
    assert!(out.status.success(), "{}", text(&out.stderr));
    text(&out.stdout).lines().map(str::to_owned).collect()
}

/// Whether what is said on a connection comes back; what was dropped before is sent again, and comes late.
fn goes_on(mut connection: &TcpStream, word: &mut u8) -> bool {
    *word += 1;
    connection.write_all(&[*word]).unwrap();
    let mut heard = [0; 64];
    while let Ok(length @ 1..) = connection.read(&mut heard) {
        if heard[..length].contains(word) {
            return true;
        }
    }
    false
}

/// Whether somebody takes a connection there.
fn connects(from: &Netns, to: SocketAddr) -> bool {
    from.run(move || TcpStream::connect_timeout(&to, MOMENT).is_ok())
}

/// Whether a datagram comes back.
fn comes_back(from: &Netns, to: SocketAddr) -> bool {
    let exchange = move || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.set_read_timeout(Some(MOMENT))?;
        socket.connect(to)?;
        socket.send(b"hi")?;
        socket.recv(&mut [0; 8])
    };
    from.run(exchange).is_ok()
}

/// What `pintle net trace` says there of a connection to the Service `web`, and whether it gets through.
fn trace(node: &Node, pod: &str) -> (bool, String) {
    let out = node.pintle(&["net", "trace", pod, "web"]).output();
    let out = out.expect("pintle runs");
    (out.status.success(), text(&out.stdout))
}

/// Pods of both nodes that ask there from their first moment on, until they get an answer.
fn start_newcomers(server: &Node, to: &str) -> [&'static str; 2] {
    let asks = format!(
        "until timeout 1 wget -q -O /dev/null http://{to}; do echo denied; done; echo reached; {WORK}"
    );
    [("newcomer-1", "server1"), ("newcomer-2", "node2")].map(|(name, node)| {
        start_pod(server, (name, "default", "friend", node), &asks);
        name
    })
}

/// Datagrams get from one pod to the other at the port that the rule for what they send names, and at no other one.
fn check_datagrams(server: &Node, from: &Netns, (pod, address): (&Netns, IpAddr)) {
    let (allowed, denied) = ((address, DATAGRAMS), (address, STREAMS));
    let silent = pod.run(move || UdpSocket::bind(("0.0.0.0", denied.1)).unwrap());
    silent.set_nonblocking(true).unwrap();
    server.wait("datagrams are allowed", |_| {
        comes_back(from, allowed.into())
    });
    // To who sends it, it may have failed.
    let _denied = from.run(move || UdpSocket::bind("0.0.0.0:0")?.send_to(b"hi", denied));
    server.wait("they still are", |_| comes_back(from, allowed.into()));
    assert!(silent.recv(&mut [0]).is_err(), "one comes to another port");
}

/// The address that the next pod of a node gets. They are given one after the other.
fn next_address(server: &Node, node: &str) -> IpAddr {
    let pods = format!("pods -A --field-selector spec.nodeName={node}");
    let addresses = server.fields(&pods, "{.items[*].status.podIP}");
    let addresses = addresses.iter().map(|address| address.parse().unwrap());
    let last: Ipv4Addr = addresses.max().unwrap();
    Ipv4Addr::from_bits(last.to_bits() + 1).into()
}

/// Starts pods that the policy `closed` is for, each while somebody on the other node tries all the time to get in. He
/// does when the policy is gone, and not before.
fn check_closed_from_the_start(server: &Node, pods: [(&str, &str, &Netns); 2]) {
    let mut callers = Traffic::default();
    let addresses = pods.map(|(name, node, caller)| {
        let address = SocketAddr::new(next_address(server, node), 80);
        callers.add(name, caller, in_vain, address);
        address
    });
    callers.goes_on();
    for (name, node, _) in pods {
        start_pod(server, (name, "ops", "late", node), WORK);
    }
    server.kubectl("wait -n ops --for=condition=Ready pod -l app=late --timeout=60s");
    callers.goes_on();
    callers.end();
    for ((name, _, _), address) in pods.iter().zip(addresses) {
        let own = server.field(&format!("pod/{name} -n ops"), "{.status.podIP}");
        assert_eq!(own, address.ip().to_string(), "{name}");
    }
    server.kubectl("delete networkpolicy closed -n ops");
    for ((name, _, caller), address) in pods.iter().zip(addresses) {
        server.wait(&format!("{name} is open"), |_| connects(caller, address));
    }
}

#[test]
fn pods_are_reached_by_those_whom_policies_allow() {
    let Some(lan) = lan() else { return };
    let Some(mut server) = prepare(&lan, 1, "") else {
        return;
    };
    server.up();
    server.import_busybox();
    let Some(mut other) = agent(&lan, &server, 2) else {
        return;
    };
    let Some(client) = Node::prepare_on(&lan, "client", 9, "") else {
        return;
    };
    let outside = Netns::current();
    server.enter();
    apply(&server, BEFORE);
    server.wait("the namespace has its service account", |server| {
        let accounts = server.kubectl("get serviceaccounts -n ops -o name");
        accounts.contains("serviceaccount/default")
    });
    for pod in PODS {
        start_pod(&server, pod, WORK);
    }
    server.kubectl("wait --for=condition=Ready pod --all -A --timeout=60s");
    let ip = |pod: &str| server.field(&format!("pod/{pod}"), "{.status.podIP}");
    let web = ip("web");
    let at = |port: u16| format!("{web}:{port}");
    let ports = [at(80), at(81), at(85)];
    let check = |expected: [&[String]; 5]| {
        let pods = ["friend", "distant", "stranger", "admin", "guest"];
        for (pod, expected) in pods.into_iter().zip(expected) {
            let expected: BTreeSet<String> = expected.iter().cloned().collect();
            server.wait(&format!("{pod} reaches {expected:?}"), |server| {
                reached(server, pod, &ports) == expected
            });
        }
    };
    let from_outside = || {
        client.enter();
        let page = page("198.18.0.1", 30_080);
        server.enter();
        page.is_ok()
    };
    check([&ports; 5]);
    assert!(from_outside());
    let place = |node: &Node, pod: &str| {
        node.pod_netns(&server.field(&format!("pod/{pod}"), "{.metadata.uid}"))
    };
    let mut echo = Traffic::default();
    echo.serve(&place(&server, "web"));
    echo.serve(&outside);
    let to = SocketAddr::new(web.parse().unwrap(), STREAMS);
    let (admin, distant) = (place(&other, "admin -n ops"), place(&other, "distant"));
    let friend = place(&server, "friend");
    echo.serve(&friend);
    echo.serve(&distant);
    let connection = admin.run(move || TcpStream::connect(to).unwrap());
    connection.set_read_timeout(Some(MOMENT)).unwrap();
    let mut word = 0;
    server.wait("the web to answer", |_| goes_on(&connection, &mut word));

    apply(&server, DENY);
    check([&[]; 5]);
    assert!(!from_outside());
    let own = [at(80), "web".to_owned()];
    assert_eq!(reached(&server, "web", &own).len(), 2, "itself");
    let ready = "{.status.conditions[?(@.type==\"Ready\")].status}";
    assert_eq!(server.field("pod/web", ready), "True", "probes pass");

    assert!(!goes_on(&connection, &mut word), "one from before");

    apply(&server, ALLOW);
    server.wait("it goes on", |_| goes_on(&connection, &mut word));
    let (friends, admins) = ([at(80)], [at(81), at(85)]);
    check([&friends, &friends, &[], &admins, &[]]);
    let datagrams = SocketAddr::new(to.ip(), DATAGRAMS);
    server.wait("datagrams are allowed", |_| comes_back(&admin, datagrams));
    assert!(!comes_back(&distant, datagrams), "a friend's are not");
    server.wait("the client is in the block", |_| from_outside());
    let service = ["web".to_owned()];
    assert_eq!(reached(&server, "distant", &service).len(), 1);
    assert_eq!(reached(&server, "stranger", &service).len(), 0);
    let (is_through, steps) = trace(&other, "distant");
    assert!(is_through, "{steps}");
    for words in [
        "on this node",
        "Service default/web forwards to Pod default/web",
        "an ingress rule of NetworkPolicy allow allows Pod default/web",
        "to node server1 via 198.18.0.1 on up0",
    ] {
        assert!(steps.contains(words), "{words}: {steps}");
    }
    let (is_through, steps) = trace(&other, "stranger");
    let words = "is isolated for ingress by NetworkPolicy allow, deny, and no rule allows";
    assert!(!is_through && steps.contains(words), "{steps}");

    apply(&server, EXCEPT);
    check([&ports; 5]);
    server.wait("the client is excepted", |_| !from_outside());

    // Labels of pods and namespaces decide, as they are now.
    apply(&server, ALLOW);
    server.kubectl("label pod stranger app=friend --overwrite");
    server.kubectl("label namespace ops team-");
    check([&friends, &friends, &friends, &[], &[]]);
    assert!(!goes_on(&connection, &mut word), "the admin's");
    drop(connection);

    apply(&server, EGRESS);
    let all = [at(80), ip("stranger"), ip("distant")];
    // Itself everybody reaches.
    let expected = [vec![at(80)], vec![at(80), ip("distant")]];
    for (pod, expected) in ["friend", "distant"].into_iter().zip(expected) {
        server.wait("friends reach only the web", |server| {
            reached(server, pod, &all) == BTreeSet::from_iter(expected.clone())
        });
    }
    assert_eq!(reached(&server, "friend", &service).len(), 1, "by its name");
    server.wait("an Event of a pod of the other node", |server| {
        let events = "events --field-selector involvedObject.name=distant";
        let messages = server.field(events, "{.items[*].message}");
        messages.contains("no egress rule of NetworkPolicy egress allows it")
    });
    let metrics = server.kubectl("get --raw /api/v1/nodes/node2/proxy/metrics");
    let denied = r#"pintle_net_pod_policy_dropped_total{namespace="default",pod="distant"}"#;
    assert!(metrics.contains(denied), "{metrics}");
    for (list, name) in [
        ("services", "default/web"),
        ("backends", "default/web"),
        ("flows", "default/distant"),
        ("policy", "default/distant"),
        ("drops", "default/distant"),
    ] {
        let shown = other.pintle(&["net", list]).output().expect("pintle runs");
        let shown = text(&shown.stdout);
        assert!(shown.contains(name), "{list}: {shown}");
    }

    // One that is let through at first never says that it was denied.
    let newcomers = start_newcomers(&server, &ip("stranger"));
    let says = |pod: &str| text(&server.try_kubectl(&format!("logs {pod}")).stdout);
    for pod in newcomers {
        server.wait("a new pod asks in vain", |_| says(pod).contains("denied"));
    }

    apply(&server, BEYOND);
    let both = [at(80), format!("{}:80", ip("admin -n ops"))];
    server.wait("of the pods only those of a namespace", |server| {
        reached(server, "distant", &both) == BTreeSet::from([both[1].clone()])
    });
    server.wait("a machine outside", |_| {
        connects(&distant, "198.18.0.9:7001".parse().unwrap())
    });
    assert!(!connects(&distant, "198.18.0.1:6443".parse().unwrap()));
    let [near, far] = ["friend", "distant"].map(|pod| ip(pod).parse().unwrap());
    check_datagrams(&server, &friend, (&distant, far));
    check_datagrams(&server, &distant, (&friend, near));
    echo.end();

    let shown = server.kubectl("get netpol deny");
    let words: Vec<&str> = shown.split_whitespace().take(5).collect();
    assert_eq!(words, ["NAME", "POD-SELECTOR", "AGE", "deny", "app=web"]);
    let shown = server.kubectl("describe networkpolicy allow");
    for line in [
        "To Port: http/TCP",
        "CIDR: 198.18.0.0/24",
        "Policy Types: Ingress",
    ] {
        assert!(shown.contains(line), "{line}: {shown}");
    }
    let refused = server.kubectl_stdin(
        "create -f -",
        &ALLOW
            .replace("name: allow", "name: bad")
            .replace("0/24", "0/33"),
    );
    let refused = text(&refused.stderr);
    assert!(refused.contains("must be a valid CIDR value"), "{refused}");

    server.kubectl("delete networkpolicy --all");
    check([&ports; 5]);
    assert!(from_outside());
    for pod in newcomers {
        server.wait("it is allowed to", |_| says(pod).contains("reached"));
    }

    apply(&server, CLOSED);
    for (pod, to) in [("admin", &both[..1]), ("distant", &both[1..])] {
        server.wait("a namespace is closed, both ways", |server| {
            reached(server, pod, to).is_empty()
        });
    }
    let others = reached(&server, "distant", &both[..1]);
    assert_eq!(others.len(), 1, "they go on");
    let late = [
        ("late-1", "server1", &distant),
        ("late-2", "node2", &friend),
    ];
    check_closed_from_the_start(&server, late);
    drop(client);
    for node in [&mut other, &mut server] {
        node.enter();
        let down = node.down();
        assert!(down.status.success(), "{}", text(&down.stderr));
    }
}
