//! Nodes with a router between them.

use std::sync::Arc;

use super::uplink::{NODE_PORT, changes};
use super::*;
use crate::network::overlay::overlay_name;
use crate::service::Uplink;

/// Bytes of an answer that takes many full packets.
const LONG: usize = 1 << 20;

/// Links a node to the router, which is the way to everybody else.
pub(super) fn connect(
    router: &Namespace,
    host: &Namespace,
    own: Ipv4Addr,
    gateway: Ipv4Addr,
    name: &str,
) {
    router.add_veth(name, host, "uplink", own);
    router.run(|| connect_outside(&mut Netlink::open().unwrap(), name, gateway, own));
    host.run(move || {
        let mut netlink = Netlink::open().unwrap();
        connect_outside(&mut netlink, "uplink", own, gateway);
        let link = netlink.link("uplink").unwrap().unwrap();
        let default = Route {
            destination: Ipv4Addr::UNSPECIFIED.net(0),
            via: Via::Gateway(gateway, link.index),
            source: None,
        };
        netlink.add_route(&default).unwrap();
    });
}

fn answer_at_length(pod: &Namespace, port: u16) {
    pod.run(move || {
        let listener = TcpListener::bind(("0.0.0.0", port)).unwrap();
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.write_all(&vec![b'x'; LONG]).unwrap();
        });
    });
}

#[test]
fn pods_reach_each_other_through_routers() {
    if !is_root() {
        return;
    }
    let states = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let router = Namespace::new();
    router.run(|| set_sysctl(FORWARDING, "1").unwrap());
    let hosts = [Namespace::new(), Namespace::new()];
    let pods = [Namespace::new(), Namespace::new()];
    let addresses = [Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(198, 51, 100, 1)];
    let ranges: [Ipv4Net; 2] = [
        "10.244.7.0/24".parse().unwrap(),
        "10.244.8.0/24".parse().unwrap(),
    ];
    let mut nodes = Vec::new();
    let mut pod_addresses = Vec::new();
    for at in 0..2 {
        let [a, b, c, _] = addresses[at].octets();
        let gateway = Ipv4Addr::new(a, b, c, 254);
        connect(
            &router,
            &hosts[at],
            addresses[at],
            gateway,
            &format!("to{at}"),
        );
        let config = NetworkConfig {
            pod_cidr: ranges[at],
            ..config(states[at].path())
        };
        let node = hosts[at].run(move || Arc::new(Node::build(config, None).unwrap()));
        pod_addresses.push(attach(&hosts[at], &node, "uid", &pods[at]));
        pods[at].serve(80);
        nodes.push(node);
    }
    let set = |at: usize, peers: Vec<PeerRoute>| {
        let node = nodes[at].clone();
        hosts[at].run(move || node.set_peers(&peers).unwrap());
    };
    let peer = |of: usize| PeerRoute {
        name: format!("node{of}"),
        pods: ranges[of],
        address: addresses[of],
        external: None,
        ipv6: None,
    };
    for _ in 0..2 {
        set(0, vec![peer(1)]);
        set(1, vec![peer(0)]);
    }
    for at in 0..2 {
        let other = pod_addresses[1 - at];
        let answer = pods[at].ask((other, 80)).unwrap();
        assert_eq!(answer, pod_addresses[at].to_string(), "not masqueraded");
        let answer = hosts[at].ask((other, 80)).unwrap();
        let gateway = nodes[at].gateway();
        assert_eq!(
            answer,
            gateway.to_string(),
            "host to pod, and back the same way"
        );
        // Packets as long as the pod's interface takes do not fit into another one.
        answer_at_length(&pods[1 - at], 81);
        assert_eq!(pods[at].ask((other, 81)).unwrap().len(), LONG);
        assert_eq!(nodes[at].problem(), None);
    }

    // The other node has moved, then it has gone.
    let moved = PeerRoute {
        address: Ipv4Addr::new(198, 51, 100, 2),
        ..peer(1)
    };
    set(0, vec![moved]);
    set(0, vec![peer(1)]);
    assert!(pods[0].ask((pod_addresses[1], 80)).is_ok());
    let node = nodes[0].clone();
    hosts[0].run(move || {
        node.reconcile(&HashSet::from(["uid".to_owned()]), &[])
            .unwrap();
    });
    assert!(names(&hosts[0]).contains(&overlay_name(INSTANCE)));
    set(0, Vec::new());
    assert!(!names(&hosts[0]).contains(&overlay_name(INSTANCE)));
    let path = states[1].path().to_owned();
    hosts[1].run(move || cleanup(INSTANCE, &path).unwrap());
    assert_eq!(names(&hosts[1]), Vec::<String>::new());
}

/// Packets that the node's network stack has sent on.
fn forwarded(host: &Namespace) -> u64 {
    let counters = host.run(|| std::fs::read_to_string("/proc/thread-self/net/snmp").unwrap());
    let mut lines = counters.lines().filter(|line| line.starts_with("Ip: "));
    let (names, values) = (lines.next().unwrap(), lines.next().unwrap());
    let mut counts = names.split(' ').zip(values.split(' '));
    let (_, count) = counts.find(|(name, _)| *name == "ForwDatagrams").unwrap();
    count.parse().unwrap()
}

/// A client behind the router asks one node for a pod of the other, and so does a pod of the node.
#[test]
fn the_data_path_leads_through_routers() {
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new("uplink-overlay") else {
        return;
    };
    let states = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let router = Namespace::new();
    router.run(|| set_sysctl(FORWARDING, "1").unwrap());
    let hosts = [Namespace::new(), Namespace::new()];
    let (client, pod) = (Namespace::new(), Namespace::new());
    let addresses = [Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(198, 51, 100, 1)];
    let ranges: [Ipv4Net; 2] = [
        "10.244.7.0/24".parse().unwrap(),
        "10.244.8.0/24".parse().unwrap(),
    ];
    let asks = Ipv4Addr::new(203, 0, 113, 1);
    for (at, (machine, own)) in [
        (&hosts[0], addresses[0]),
        (&hosts[1], addresses[1]),
        (&client, asks),
    ]
    .into_iter()
    .enumerate()
    {
        let [a, b, c, _] = own.octets();
        let gateway = Ipv4Addr::new(a, b, c, 254);
        connect(&router, machine, own, gateway, &format!("to{at}"));
    }
    let config_of = test.config();
    let data_path = hosts[0].run(move || DataPath::open(&config_of).unwrap());
    let mut nodes = Vec::new();
    for (at, data_path) in [Some(data_path.clone()), None].into_iter().enumerate() {
        let config = NetworkConfig {
            pod_cidr: ranges[at],
            ..config(states[at].path())
        };
        let peer = PeerRoute {
            name: format!("node{}", 1 - at),
            pods: ranges[1 - at],
            address: addresses[1 - at],
            external: None,
            ipv6: None,
        };
        nodes.push(hosts[at].run(move || {
            let node = Arc::new(Node::build(config, data_path).unwrap());
            node.set_peers(&[peer]).unwrap();
            node
        }));
    }
    let pod_ip = attach(&hosts[1], &nodes[1], "uid", &pod);
    pod.serve(80);
    let gateway = nodes[0].gateway();
    let mut services = test.synchroniser(data_path);
    let _services = hosts[0].run(move || {
        let uplink = Uplink::of(addresses[0].into()).unwrap();
        services.set_uplink(Some(uplink.with_overlay(
            &overlay_name(INSTANCE),
            gateway,
            None,
        )));
        assert_eq!(services.apply(changes(&[pod_ip])).problem, None);
        services
    });
    let answer = client.ask((addresses[0], NODE_PORT)).unwrap();
    assert_eq!(answer, gateway.to_string(), "by way of the node");

    let near = Namespace::new();
    let near_ip = attach(&hosts[0], &nodes[0], "uid", &near);
    near.serve(80);
    let before = forwarded(&hosts[0]);
    assert_eq!(near.ask((pod_ip, 80)).unwrap(), near_ip.to_string());
    assert_eq!(pod.ask((near_ip, 80)).unwrap(), pod_ip.to_string());
    assert_eq!(forwarded(&hosts[0]), before, "past the node's stack");
    // That has to tell the sender of packets that are too long for the way.
    answer_at_length(&near, 81);
    assert_eq!(pod.ask((near_ip, 81)).unwrap().len(), LONG);
}
