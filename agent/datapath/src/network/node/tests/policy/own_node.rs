//! Which addresses count as the pod's own node, and what stays out of a pod's reach there.

use pintle_kube_types::cluster_dns::ClusterDns;

use super::super::ipv6::{FAR_6, NEAR_6, second};
use super::*;
use crate::network::way_to;

pub(super) const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 244, 7, 1);
pub(super) const DNS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);

fn deny_all() -> Value {
    json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]})
}

fn strict() -> PolicyChange {
    PolicyChange::Strict(Some(ClusterDns {
        address: DNS.into(),
        pods: "10.244.0.0/16".parse().unwrap(),
    }))
}

/// One datagram of a new flow.
pub(super) fn datagram(
    (from, source): (&Namespace, IpAddr),
    (to, address): (&Namespace, IpAddr),
) -> Probe {
    let receiver = to.run(move || UdpSocket::bind((address, 0)).unwrap());
    let sender = from.run(move || UdpSocket::bind((source, 0)).unwrap());
    Probe::one_way(&sender, &receiver)
}

impl Bench {
    /// As the agent does on a notification.
    pub(super) fn sync_addresses(&self) {
        let node = self.node.clone();
        self.host.run(move || node.sync_addresses().unwrap());
    }

    /// A machine on the link that routes both pod CIDRs to the node.
    pub(super) fn router(&self) -> Namespace {
        let router = Namespace::new();
        link(&self.host, &router);
        ip(&self.host, "address add 2001:db8::1/64 dev uplink nodad");
        ip(&router, "address add 2001:db8::2/64 dev eth0 nodad");
        // Neighbour discovery for a forwarded packet needs a link-local address that is not tentative.
        ip(&self.host, "address add fe80::1/64 dev uplink nodad");
        ip(&router, "route add 10.244.7.0/24 via 192.0.2.1");
        ip(&router, "route add fd00:244::/48 via 2001:db8::1");
        self.sync_addresses();
        assert!(datagram((&router, FAR_6.into()), (&self.host, NEAR_6.into())).passes());
        router
    }
}

fn check_source_routing(name: &str, far: &str, via: IpAddr) {
    let Some(mut bench) = Bench::new(name, DataPath::open) else {
        return;
    };
    let router = bench.router();
    let (a, a_ip) = bench.start("a");
    let (family, own, flag): (_, IpAddr, _) = match via {
        IpAddr::V4(_) => ("-4", a_ip.into(), ""),
        IpAddr::V6(_) => ("-6", second(a_ip).into(), " nodad"),
    };
    let far: IpAddr = far.parse().unwrap();
    ip(&router, format!("address add {far} dev eth0{flag}"));
    ip(
        &bench.host,
        format!("route add default via {via} table 100"),
    );
    ip(
        &bench.host,
        format!("{family} rule add from {own} table 100 priority 100"),
    );
    let verdicts = || {
        [
            datagram((&a, own), (&router, far)),
            datagram((&router, far), (&a, own)),
        ]
        .map(|probe| bench.data_path.verdict(probe, a_ip))
    };
    assert_eq!(verdicts(), [Passed; 2]);
    let (_, input) = bench.data_path.pods().unwrap()[0];
    let route = bench
        .host
        .run(move || way_to(far, Some((own, Some(input)))));
    assert_eq!(route.unwrap().unwrap().gateway, Some(via));

    bench.apply(vec![policy(deny_all())]);
    assert_eq!(verdicts(), [Blocked; 2], "no route in the main table");
    for kind in ["blackhole", "unreachable", "prohibit", "throw"] {
        ip(&bench.host, format!("route replace {kind} {far}"));
        assert_eq!(verdicts(), [Blocked; 2], "{kind}");
    }
}

#[test]
fn source_routing_does_not_open_a_policy() {
    check_source_routing("policy-routed", "198.51.100.1", FAR.into());
}

#[test]
fn source_routing_does_not_open_a_policy_over_ipv6() {
    check_source_routing("policy-routed-6", "2001:db8:1::1", FAR_6.into());
}

#[test]
fn the_exemption_follows_the_nodes_addresses() {
    let Some(mut bench) = Bench::new("policy-addresses", DataPath::open) else {
        return;
    };
    let router = bench.router();
    bench.apply(vec![policy(deny_all())]);
    let (a, a_ip) = bench.start("a");
    let families: [(IpAddr, IpAddr, _, _); 2] = [
        (a_ip.into(), FAR.into(), "198.51.100.1", ""),
        (second(a_ip).into(), FAR_6.into(), "2001:db8:1::1", " nodad"),
    ];
    for (own, via, floating, flag) in families {
        let floating: IpAddr = floating.parse().unwrap();
        ip(
            &bench.host,
            format!("address add {floating} dev uplink{flag}"),
        );
        ip(&router, format!("address add {floating} dev eth0{flag}"));
        bench.sync_addresses();
        assert!(datagram((&a, own), (&bench.host, floating)).passes());
        assert!(datagram((&bench.host, floating), (&a, own)).passes());
        // Another host uses that source address.
        let control = datagram((&bench.host, floating), (&a, own));
        let verdict = datagram((&router, floating), (&a, own)).controlled_by(control);
        assert_eq!(verdict, Blocked);

        // The address fails over to the router while a flow uses it.
        let sender = a.run(move || UdpSocket::bind((own, 0)).unwrap());
        let towards = |holder: &Namespace| {
            let receiver = holder.run(move || UdpSocket::bind((floating, 90)).unwrap());
            Probe::one_way(&sender, &receiver)
        };
        assert!(towards(&bench.host).passes());
        let cidr = ipnet::IpNet::from(floating);
        ip(&bench.host, format!("address del {cidr} dev uplink"));
        ip(&bench.host, format!("route add {floating} via {via}"));
        bench.sync_addresses();
        bench.check_blocked(towards(&router), a_ip);
        bench.check_blocked(datagram((&a, own), (&router, floating)), a_ip);
    }
}

#[test]
fn strict_egress_covers_the_node_but_not_its_probes() {
    let Some(mut bench) = Bench::new("policy-strict", DataPath::open_without_tcx) else {
        return;
    };
    bench.host.serve(53);
    bench.apply(vec![policy(deny_all())]);
    let (a, a_ip) = bench.start("a");
    let outbound = Echo::open(&a, &bench.host, GATEWAY, 90);
    let probe = Echo::open(&bench.host, &a, a_ip, 90);
    bench.apply(vec![strict()]);
    bench.check_blocked(outbound.probe(), a_ip);
    assert!(probe.answers());
    bench.check_dropped(&a, (DNS, 53), a_ip);
    let gateway = (&bench.host, second(GATEWAY).into());
    bench.check_blocked(datagram((&a, second(a_ip).into()), gateway), a_ip);
    bench.host.ask((a_ip, 80)).unwrap();

    // A new agent adopts the pod before it knows the policies.
    let config = bench.test.config();
    let data_path = bench
        .host
        .run(move || DataPath::open_without_tcx(&config).unwrap());
    build(&bench.host, bench.state.path(), Some(data_path));
    bench.check_dropped(&a, (GATEWAY, 53), a_ip);

    let mut spec = deny_all();
    spec["egress"] = json!([
        {"ports": [{"port": "dns-tcp"}]},
        {"to": [{"ipBlock": {"cidr": "10.244.7.1/32"}}], "ports": [{"port": 90}]},
    ]);
    bench.restart(vec![strict(), policy(spec)]);
    a.ask((DNS, 53)).unwrap();
    assert!(outbound.answers());
    bench.check_dropped(&a, (GATEWAY, 53), a_ip);
    bench.apply(vec![PolicyChange::Strict(None), policy(deny_all())]);
    a.ask((GATEWAY, 53)).unwrap();
}

#[test]
fn a_host_port_on_loopback_is_only_for_the_node() {
    let Some(mut bench) = Bench::new("loopback-port", DataPath::open) else {
        return;
    };
    let (a, a_ip) = bench.start("a");
    let (b, _) = bench.start("b");
    a.serve_6(90);
    let loopbacks = ["127.0.0.1", "::1"];
    let ports = loopbacks.map(|ip| json!({"containerPort": 90, "hostPort": 9090, "hostIP": ip}));
    let mut object = pod("a", a_ip);
    object["spec"]["containers"][0]["ports"] = json!(ports);
    object["status"]["podIPs"] = json!([{"ip": a_ip}, {"ip": second(a_ip)}]);
    let changes = [
        ClusterChange::Pod("d/a".to_owned(), typed(object)),
        ClusterChange::Synced,
    ];
    let mut services = bench.test.synchroniser(bench.data_path.clone());
    assert_eq!(
        bench.host.run(move || services.apply(changes).problem),
        None
    );
    for address in loopbacks {
        let connect = move || {
            TcpStream::connect((address, 9090))
                .map(drop)
                .map_err(|it| it.kind())
        };
        assert_eq!(bench.host.run(connect), Ok(()), "{address}");
        assert_eq!(
            b.run(connect),
            Err(ErrorKind::ConnectionRefused),
            "{address}"
        );
    }
}
