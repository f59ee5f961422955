//! One verdict for a pair of pods at every address of a Service: real packets and `pintle why` against a plain evaluator.

mod model;

use std::net::TcpListener;
use std::ops::Range;

use fastrand::Rng;
use pintle_lab::{Api, Request, Wait};
use serde_json::{Value, json};

use self::model::{LABELS, NAMESPACES, PORTS, World, pick};
use super::*;

const CONFIG: &str = "podCidr: 10.244.0.0/16,fd00:244::/48
serviceCidr: 10.96.0.0/16,fd00:96::/108";
const POOL: [&str; 2] = ["198.18.0.240/29", "2001:db8::f0/125"];
const NODE_IPS: [[&str; 2]; 2] = [["198.18.0.1", "2001:db8::1"], ["198.18.0.2", "2001:db8::2"]];
/// The namespace and the node of each pod.
const PLACES: [(usize, usize); 4] = [(0, 0), (0, 1), (1, 1), (1, 0)];
/// The names of the policies, each with its namespace if it has one.
const SLOTS: [(&str, Option<&str>); 5] = [
    ("c0", None),
    ("c1", None),
    ("c2", None),
    ("n", Some("a")),
    ("n", Some("b")),
];

/// One way to dial a pod: its name, an address in each family, and a port for each of [`PORTS`].
type Form = (&'static str, Vec<IpAddr>, [u16; 3]);

struct Pod {
    name: String,
    netns: Netns,
    node: usize,
    forms: Vec<Form>,
}

#[derive(Debug)]
struct Dial {
    from: usize,
    form: &'static str,
    to: SocketAddr,
    is_udp: bool,
    /// Outside its node's cgroup, the client is translated per packet.
    is_at_socket: bool,
    is_allowed: bool,
}

struct Site {
    nodes: [Node; 2],
    api: Api,
    pods: Vec<Pod>,
    /// A pod on each node whose policy shows that the node has a seed's edits.
    markers: Vec<(Netns, IpAddr)>,
}

fn addresses<'a>(texts: impl IntoIterator<Item = &'a str>) -> Vec<IpAddr> {
    texts
        .into_iter()
        .map(|text| text.parse().unwrap())
        .collect()
}

fn echo_datagrams(netns: &Netns) {
    let socket = netns.run(|| UdpSocket::bind(("::", PORTS[2].1)).unwrap());
    std::thread::spawn(move || {
        while let Ok((_, client)) = socket.recv_from(&mut [0]) {
            drop(socket.send_to(&[0], client));
        }
    });
}

/// Creates the Services of a pod, and returns all its addresses once they have them.
fn expose(server: &Node, index: usize, name: &str) -> Vec<Form> {
    let (namespace, node) = (NAMESPACES[PLACES[index].0], PLACES[index].1);
    let ports =
        |first: u16| [0, 1, 2].map(|port| first + 10 * u16::try_from(index).unwrap() + port);
    let external = [
        format!("198.19.7.{}", index + 1),
        format!("2001:db8:7::{}", index + 1),
    ];
    let create = |kind: &str, node_ports: u16, metadata: Value, mut spec: Value| {
        let numbers = ports(8_000).into_iter().zip(ports(node_ports)).zip(PORTS);
        spec["ports"] = numbers
            .map(|((port, node_port), (protocol, target))| {
                json!({"name": format!("p{port}"), "port": port, "nodePort": node_port, "protocol": protocol, "targetPort": target})
            })
            .collect();
        (spec["selector"], spec["ipFamilyPolicy"]) =
            (json!({"name": name}), json!("RequireDualStack"));
        let metadata = json!({"name": format!("{name}-{kind}"), "namespace": namespace, "annotations": metadata});
        server.create(
            &json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}),
        );
    };
    create(
        "pool",
        30_000,
        json!({"metallb.io/address-pool": "p"}),
        json!({"type": "LoadBalancer", "externalIPs": external}),
    );
    create("nodes", 30_100, json!({}), json!({"type": "LoadBalancer"}));
    create(
        "local",
        30_200,
        json!({}),
        json!({"type": "NodePort", "externalTrafficPolicy": "Local"}),
    );
    let listed = |object: &str, path: &str| {
        let mut found = Vec::new();
        server.wait(path, |server| {
            found = server.fields(&format!("{object} -n {namespace}"), path);
            found.len() == 2
        });
        addresses(found.iter().map(String::as_str))
    };
    let pool = format!("service/{name}-pool");
    let mut forms = vec![
        (
            "pod",
            listed(&format!("pod/{name}"), "{.status.podIPs[*].ip}"),
            PORTS.map(|(_, port)| port),
        ),
        (
            "ClusterIP",
            listed(&pool, "{.spec.clusterIPs[*]}"),
            ports(8_000),
        ),
        (
            "pool",
            listed(&pool, "{.status.loadBalancer.ingress[*].ip}"),
            ports(8_000),
        ),
        (
            "external IP",
            addresses(external.iter().map(String::as_str)),
            ports(8_000),
        ),
        ("local NodePort", addresses(NODE_IPS[node]), ports(30_200)),
    ];
    for node in NODE_IPS {
        forms.push(("NodePort", addresses(node), ports(30_000)));
        forms.push(("node's load balancer", addresses(node), ports(8_000)));
    }
    forms
}

impl Site {
    fn start(lan: &pintle_lab::Lan) -> Self {
        let builder = cluster(lan).servers(1).workers(1).dual_stack();
        let nodes: [Node; 2] = builder.server_config(CONFIG).busybox().up();
        let server = &nodes[0];
        server.enter();
        let mut api = server.lab().api().unwrap();
        let pools = json!([{"name": "p", "addresses": POOL, "autoAssign": false}]);
        let settings =
            json!({"spec": {"loadBalancerNodeAddresses": true, "loadBalancerPools": pools}});
        api.call(&Request::patch(
            "/apis/config.pintle.io/v1alpha1/clusterconfigs/cluster",
            &settings,
        ))
        .unwrap();
        for name in NAMESPACES {
            server.create(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": {"team": LABELS[0]}}}));
            server.kubectl(&format!(
                "wait --for create -n {name} serviceaccount/default"
            ));
        }
        for (index, (namespace, node)) in PLACES.into_iter().enumerate() {
            let (name, namespace) = (format!("p{index}"), NAMESPACES[namespace]);
            start_pod(
                server,
                (&name, namespace, LABELS[0], nodes[node].name()),
                WORK,
            );
            server.kubectl(&format!("label -n {namespace} pod {name} name={name}"));
        }
        for node in &nodes {
            start_pod(
                server,
                (node.name(), "default", "marker", node.name()),
                WORK,
            );
        }
        server.wait_ready("pod --all -A");
        let netns = |pod: &str, node: &Node| {
            node.pod_netns(&server.field(&format!("pod/{pod}"), "{.metadata.uid}"))
        };
        let pod = |(index, (namespace, node)): (usize, (usize, usize))| {
            let name = format!("p{index}");
            let netns = netns(
                &format!("{name} -n {}", NAMESPACES[namespace]),
                &nodes[node],
            );
            echo_datagrams(&netns);
            Pod {
                forms: expose(server, index, &name),
                name,
                netns,
                node,
            }
        };
        let marker = |node: &Node| {
            let address = server.field(&format!("pod/{}", node.name()), "{.status.podIP}");
            (netns(node.name(), node), address.parse().unwrap())
        };
        Self {
            pods: PLACES.into_iter().enumerate().map(pod).collect(),
            markers: nodes.iter().map(marker).collect(),
            api,
            nodes,
        }
    }

    /// Replaces or deletes a policy.
    fn store(&mut self, (name, namespace): (&str, Option<&str>), existed: bool, policy: &Value) {
        let collection = match namespace {
            Some(namespace) => {
                format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies")
            }
            None => "/apis/policy.networking.k8s.io/v1alpha2/clusternetworkpolicies".to_owned(),
        };
        let path = format!("{collection}/{name}");
        let request = match (existed, policy.is_null()) {
            (false, true) => return,
            (false, false) => Request::post(&collection, policy),
            (true, true) => Request::delete(&path),
            (true, false) => {
                let mut policy = policy.clone();
                policy["metadata"] = self.api.get(&path).unwrap()["metadata"].take();
                Request::put(&path, &policy)
            }
        };
        self.api.call(&request).unwrap();
    }

    /// Changes two policies and two labels.
    fn edit(&mut self, world: &mut World, rng: &mut Rng) {
        for slot in [rng.usize(..SLOTS.len()), rng.usize(..SLOTS.len())] {
            let policy = match SLOTS[slot] {
                _ if rng.u8(..4) == 0 => Value::Null,
                (name, Some(namespace)) => model::policy(rng, name, namespace),
                (name, None) => model::cluster_policy(rng, name),
            };
            self.store(SLOTS[slot], !world.policies[slot].is_null(), &policy);
            world.policies[slot] = policy;
        }
        let index = rng.usize(..PLACES.len());
        let pod = &mut world.pods[index];
        (pod.app, world.teams[pod.namespace]) = (pick(rng, &LABELS), pick(rng, &LABELS));
        let namespace = format!("/api/v1/namespaces/{}", NAMESPACES[pod.namespace]);
        for (path, labels) in [
            (
                format!("{namespace}/pods/p{index}"),
                json!({"app": pod.app}),
            ),
            (namespace, json!({"team": world.teams[pod.namespace]})),
        ] {
            self.api
                .call(&Request::patch(
                    &path,
                    &json!({"metadata": {"labels": labels}}),
                ))
                .unwrap();
        }
    }

    /// Waits until both nodes enforce a policy that is written last.
    fn synchronize(&mut self, round: u16) {
        let port = 1_000 + round;
        let marker = json!({"metadata": {"name": "marker"}, "spec": {"podSelector": {}, "ingress": [{"ports": [{"port": port}]}]}});
        self.store(("marker", Some("default")), round > 0, &marker);
        let drops = maps::drops(&self.nodes.each_ref(), maps::POLICY);
        for ((netns, address), (client, _)) in self.markers.iter().zip(self.markers.iter().rev()) {
            let _listener = netns.run(|| TcpListener::bind(("0.0.0.0", port)).unwrap());
            let at = |port| {
                client
                    .run(|| Probe::tcp((*address, port).into()))
                    .counted_by(&drops)
            };
            Wait::default()
                .until("the marker", || at(port) == Passed && at(80) == Blocked)
                .unwrap();
        }
    }

    /// Each form of address between each pair of pods, with a random family and port.
    fn dials(&self, world: &World, rng: &mut Rng) -> Vec<Dial> {
        let mut dials = Vec::new();
        for from in 0..PLACES.len() {
            let is_at_socket = rng.bool();
            for (to, pod) in self.pods.iter().enumerate().filter(|(to, _)| *to != from) {
                for (form, addresses, ports) in &pod.forms {
                    let port = rng.usize(..PORTS.len());
                    dials.push(Dial {
                        from,
                        form,
                        to: (pick(rng, addresses), ports[port]).into(),
                        is_udp: PORTS[port].0 == "UDP",
                        is_at_socket,
                        is_allowed: world.allows(world.pods[from], world.pods[to], PORTS[port]),
                    });
                }
            }
        }
        dials
    }

    fn packets_agree(&self, dial: &Dial, drops: &dyn Fn() -> u64) -> bool {
        let pod = &self.pods[dial.from];
        let probe = pod.netns.run(|| {
            if dial.is_udp {
                Probe::udp(dial.to)
            } else {
                Probe::tcp(dial.to)
            }
        });
        probe.counted_by(drops) == if dial.is_allowed { Passed } else { Blocked }
    }

    /// Returns what `pintle why` says, if that is wrong.
    fn wrong_explanation(&self, dial: &Dial) -> Option<String> {
        let url = format!("{}://{}", if dial.is_udp { "udp" } else { "tcp" }, dial.to);
        let (namespace, pod) = (NAMESPACES[PLACES[dial.from].0], &self.pods[dial.from].name);
        let output = self.nodes[0]
            .pintle(&["why", "-n", namespace, "--from", pod, &url])
            .output()
            .unwrap();
        let said = text(&output.stdout) + &text(&output.stderr);
        let is_right = match output.status.code() {
            Some(0) => dial.is_allowed,
            Some(3) => !dial.is_allowed && said.contains("Isolated"),
            _ => false,
        };
        (!is_right).then(|| format!("{dial:?}\n{said}"))
    }
}

/// Each seed edits what the one before has left.
fn check(seeds: Range<u64>) {
    let Some(lan) = lan() else { return };
    let mut site = Site::start(&lan);
    let mut world = World {
        teams: [LABELS[0]; 2],
        pods: PLACES
            .map(|(namespace, _)| model::Pod {
                namespace,
                app: LABELS[0],
            })
            .into(),
        policies: vec![Value::Null; SLOTS.len()],
    };
    let drops = maps::drops(&site.nodes.each_ref(), maps::POLICY);
    let (mut counts, mut repeated) = ([0_u32; 2], 0);
    for (round, seed) in (0..).zip(seeds) {
        let rng = &mut Rng::with_seed(seed);
        site.edit(&mut world, rng);
        site.synchronize(round);
        let dials = site.dials(&world, rng);
        let state = || {
            format!(
                "seed {seed}: {:?} {:?} {}",
                world.teams,
                world.pods,
                json!(world.policies)
            )
        };
        for own in dials.chunk_by(|one, other| one.from == other.from) {
            let node = site.pods[own[0].from].node;
            site.nodes[if own[0].is_at_socket { node } else { 1 - node }].enter();
            for dial in own {
                counts[usize::from(dial.is_allowed)] += 1;
                if site.packets_agree(dial, &drops) {
                    continue;
                }
                // The marker does not wait for edits of other kinds, and a slow response can count as blocked.
                repeated += 1;
                let agreed = Wait::default().until(dial.form, || site.packets_agree(dial, &drops));
                assert!(agreed.is_ok(), "{dial:?}\n{}", state());
            }
        }
        site.nodes[0].enter();
        if let Some(said) = site.wrong_explanation(&dials[rng.usize(..dials.len())]) {
            panic!("{said}\n{}", state());
        }
    }
    let [denied, allowed] = counts;
    println!("{allowed} connections were allowed, and {denied} denied; {repeated} were repeated");
    assert!(denied.min(allowed) * 10 > denied + allowed);
}

#[test]
fn a_pair_of_pods_has_one_verdict_at_every_address() {
    check(0..8);
}

#[test]
#[ignore = "full: sends 108 packets after each of 500 edits"]
fn five_hundred_edits_leave_one_verdict_at_every_address() {
    check(1_000..1_500);
}
