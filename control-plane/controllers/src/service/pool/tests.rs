//! Tests of allocation, from a Service's fields to its addresses.

use pintle_kube_codec::Codec;
use serde_json::json;

use super::super::request::Surroundings;
use super::*;

/// An address or CIDR, in which a leading dot stands for `192.0.2.`.
fn full(text: &str) -> String {
    text.strip_prefix('.')
        .map_or_else(|| text.to_owned(), |last| format!("192.0.2.{last}"))
}

fn pool(ranges: &str, node: &str) -> AddressPool {
    let parse = |all: &str| {
        all.split_whitespace()
            .map(|it| full(it).parse().unwrap())
            .collect()
    };
    let mut pool = AddressPool {
        nodes: [("n".to_owned(), parse(node))].into(),
        ..AddressPool::default()
    };
    pool.configure(&Spec {
        load_balancer_ranges: parse(ranges),
        ..Spec::default()
    });
    pool
}

fn configured(spec: &serde_json::Value) -> AddressPool {
    let mut pool = AddressPool::default();
    pool.configure(&Spec::from_json(spec));
    pool
}

/// Adds a node that serves its addresses. `fields` are `NAME=VALUE`.
fn add_node(pool: &mut AddressPool, name: &str, fields: &str) {
    let mut node = json!({
        "metadata": {"annotations": {"pintle.io/host-ports": ""}},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    });
    let mut addresses = Vec::new();
    for field in fields.split_whitespace() {
        match field.split_once('=').unwrap() {
            ("used", ports) => {
                node["metadata"]["annotations"]["pintle.io/host-ports"] = ports.into();
            }
            ("ready", value) => node["status"]["conditions"][0]["status"] = value.into(),
            ("reported", "no") => node["metadata"]["annotations"] = json!({}),
            (label, value) if label.contains('/') => {
                node["metadata"]["labels"][label] = value.into();
            }
            (kind, address) => addresses.push(json!({"type": kind, "address": full(address)})),
        }
    }
    node["status"]["addresses"] = addresses.into();
    let host = NodeHost::of(&Codec::from_json_value(&node).unwrap());
    pool.hosts.insert(name.to_owned(), host);
}

/// Runs lines of `NAME FIELD=VALUE... => ADDRESSES[ ! PART OF THE WARNING]`.
fn run(pool: &mut AddressPool, steps: &str) {
    for step in steps.lines() {
        let (service, expected) = step.split_once("=>").unwrap();
        let (expected, warning) = expected.split_once(" ! ").unwrap_or((expected, ""));
        let mut words = service.split_whitespace();
        let key = words.next().unwrap();
        let mut current = pool
            .holders
            .get(key)
            .map_or_default(|it| it.addresses.clone());
        let (mut meta, mut spec) = (
            json!({"namespace": "one"}),
            json!({"ports": [{"port": 53}]}),
        );
        let (mut around, mut endpoints) = (Surroundings::default(), None);
        for word in words {
            match word.split_once('=').unwrap() {
                ("team", value) => {
                    around.namespace_labels = [("team".to_owned(), value.to_owned())].into();
                }
                ("endpoint", node) => endpoints = Some(BTreeSet::from([node.to_owned()])),
                ("label", label) => {
                    let (name, value) = label.split_once('=').unwrap();
                    meta["labels"][name] = value.into();
                }
                ("ports", list) => {
                    let ports = list
                        .split(',')
                        .map(|it| json!({"port": it.parse::<u16>().unwrap()}));
                    spec["ports"] = ports.collect();
                }
                ("status", value) => current = full(value).parse().into_iter().collect(),
                ("namespace", value) => meta["namespace"] = value.into(),
                ("protocol", value) => spec["ports"][0]["protocol"] = value.into(),
                ("port", value) => spec["ports"][0]["port"] = value.parse().unwrap(),
                ("families", value) => spec["ipFamilies"] = value.split(',').collect(),
                ("local", value) => {
                    spec["externalTrafficPolicy"] = "Local".into();
                    spec["selector"] = json!({"app": value});
                }
                (name, value) if name.contains('/') => {
                    meta["annotations"][name] = full(value).into();
                }
                (name, value) => spec[name] = full(value).into(),
            }
        }
        let service = Codec::from_json_value(&json!({"metadata": meta, "spec": spec})).unwrap();
        let mut request = Request::of(&service, around);
        if let Some(before) = pool.holders.get(key) {
            request.on_nodes.clone_from(&before.request.on_nodes);
            request.announced.clone_from(&before.request.announced);
        }
        pool.observe(key, 1, request, &current);
        let demand = Demand {
            is_requested: &|_, _| false,
            endpoints: endpoints.as_ref(),
        };
        let (given, refused) = pool.allocate(key, &current, &demand);
        let modes = pool
            .ingress(key, &given)
            .into_iter()
            .map(|it| it.ip_mode.unwrap());
        let (on_nodes, announced): (Vec<_>, Vec<_>) =
            given.iter().zip(modes).partition(|it| it.1 == "Proxy");
        pool.commit(key, 2, &given);
        let stored = &mut pool.holders.get_mut(key).unwrap().request;
        stored.on_nodes = on_nodes.into_iter().map(|it| *it.0).collect();
        stored.announced = announced.into_iter().map(|it| *it.0).collect();
        let expected: Vec<IpAddr> = expected
            .split_whitespace()
            .map(|it| full(it).parse().unwrap())
            .collect();
        let refused: String = refused.iter().map(ToString::to_string).collect();
        assert_eq!(given, expected, "{step}: {refused}");
        assert!(
            refused.contains(warning) && refused.is_empty() == warning.is_empty(),
            "{step}: {refused}"
        );
    }
}

#[test]
fn an_address_moves_only_on_request_or_if_another_service_had_it_first() {
    let steps = "old status=.240 => .240
        a => .241
        a status= => .241
        b status=.240 => .8
        c => ! all usable IPv4
        a loadBalancerIP=.9 => .241 ! not in `loadBalancerRanges`
        a loadBalancerIP=.8 => .241 ! allocated to Service b
        a loadBalancerIP=x => .241 ! invalid spec.loadBalancerIP";
    let mut pool = pool(".240/31 .8/32", "");
    run(&mut pool, steps);
    assert!(pool.remove("b"));
    run(&mut pool, "a loadBalancerIP=.8 => .8\n a => .8\n c => .241");
}

#[test]
fn overlapping_ranges_hand_out_each_address_once() {
    let ranges = ["192.0.2.241-192.0.2.250", "192.0.2.245-192.0.2.252"];
    let mut pool = pool("", "");
    pool.configure(&Spec {
        load_balancer_ranges: ranges.map(|it| cidr::parse_range(it).unwrap()).concat(),
        ..Spec::default()
    });
    for last in 241..=252 {
        run(&mut pool, &format!("s{last} => .{last}"));
    }
    run(&mut pool, "late => ! all usable IPv4");
    assert!(pool.remove("s247"));
    run(&mut pool, "late => .247\n later => ! all usable IPv4");
}

#[test]
fn addresses_with_another_use_are_skipped() {
    for (ranges, node, steps) in [
        (".254/31", ".1/24", "a => .254\n b => ! all usable"),
        (
            ".254/31",
            "",
            "a => .254\n b => ! all usable\n b loadBalancerIP=.255 => .255",
        ),
        (".254/31", ".1/23", "a => .254\n b => .255"),
        (
            ".254/31",
            ".1/24",
            "upgraded status=.255 => .255 ! broadcast",
        ),
        (".254/31", ".254/31", "a => .255"),
        (".255/32", "", "a => .255"),
        (".62/31", ".1/26", "a loadBalancerIP=.63 => ! broadcast"),
        (".64/30", ".65/26", "a => .66"),
        (
            ".100/31",
            "",
            "a => .101\n b loadBalancerIP=.100 => ! apiAddress",
        ),
        (
            "2001:db8::/64",
            "",
            "a families=IPv6 => 2001:db8::1\n b => ! no IPv4 CIDR",
        ),
        (
            "2001:db8::f0/126",
            "2001:db8::f1/124",
            "a families=IPv6 => 2001:db8::f2",
        ),
    ] {
        let mut pool = pool(ranges, node);
        pool.api_address = Some([192, 0, 2, 100].into());
        run(&mut pool, steps);
    }
}

#[test]
fn annotations_request_fixed_addresses() {
    let steps = "a metallb.io/loadBalancerIPs=.20 metallb.universe.tf/loadBalancerIPs=.21 => .20
        b metallb.universe.tf/loadBalancerIPs=.21 loadBalancerIP=.21 => .21
        c lbipam.cilium.io/ips=.22,192.0.2.23 => .22 .23
        d io.cilium/lb-ipam-ips=.24,2001:db8::9 families=IPv6,IPv4 => 2001:db8::9 .24
        e lbipam.cilium.io/ips=.25 families=IPv4,IPv6 => .25 2001:db8::1
        f lbipam.cilium.io/ips=.26 loadBalancerIP=.27 => ! different addresses
        f lbipam.cilium.io/ips=.26,2001:db8::8 => ! ipFamilies
        f lbipam.cilium.io/ips=.26,192.0.2.20 => ! allocated to Service a
        f lbipam.cilium.io/ips=::1,::2,::3,::4,::5 => ! at most 4
        f metallb.io/address-pool=public => .16 ! no named pools";
    run(&mut pool(".16/28 2001:db8::/64", ""), steps);
}

#[test]
fn a_nodes_report_keeps_only_a_few_addresses_from_services() {
    let report = ".1/24 .16/32 .16/30 .17/30 .18/30 .19/30 .20/30 .21/30 .22/30 .23/30";
    run(&mut pool(".16/29", report), "a => .20\n b => .21");
}

#[test]
fn a_holder_in_another_namespace_is_not_named() {
    let steps = "one/a => .16
        one/b loadBalancerIP=.16 => ! allocated to Service one/a,
        two/c loadBalancerIP=.16 => ! allocated to a Service of another namespace,";
    run(&mut pool(".16/30", ".1/24"), steps);
}

#[test]
fn services_share_an_address_by_consent() {
    let steps = "a METALLB=dns => .16
        b metallb.universe.tf/allow-shared-ip=dns protocol=UDP namespace=two => .16
        c METALLB=dns loadBalancerIP=.16 => ! port 53/TCP
        c METALLB=web loadBalancerIP=.16 port=1 => ! sharing key
        c METALLB=dns loadBalancerIP=.16 port=1 local=x => ! externalTrafficPolicy
        c METALLB=dns => .17
        b METALLB=dns protocol=UDP local=x => .16 ! externalTrafficPolicy
        b protocol=UDP => .18
        d CILIUM=k => .19
        e CILIUM=k ACROSS=* namespace=two port=1 loadBalancerIP=.19 => ! namespace
        e METALLB=k namespace=two port=1 loadBalancerIP=.19 => ! namespace
        d CILIUM=k ACROSS=three,two => .19
        e CILIUM=k ACROSS=one namespace=two port=1 => .19
        f CILIUM=l local=x => .20
        g CILIUM=l local=x port=1 => .20
        h CILIUM=l local=y port=2 => .21"
        .replace("METALLB", "metallb.io/allow-shared-ip")
        .replace("CILIUM", "lbipam.cilium.io/sharing-key")
        .replace("ACROSS", "lbipam.cilium.io/sharing-cross-namespace");
    let mut pool = pool(".16/28", "");
    run(&mut pool, &steps);
    pool.remove("f");
    run(&mut pool, "i => .22");
    pool.remove("g");
    run(&mut pool, "j => .20");
}

#[test]
fn a_restored_service_gets_its_former_address_only_if_it_could_request_it() {
    run(
        &mut pool(".16/29", ".23/24"),
        "back backup.pintle.io/addresses=.20 => .20
         copy backup.pintle.io/avoided-addresses=.16 => .17
         taken backup.pintle.io/addresses=.20 => .16
         node backup.pintle.io/addresses=.23 => .18
         foreign backup.pintle.io/addresses=.99 => .19",
    );
}

#[test]
fn a_service_gets_its_address_from_a_pool_that_admits_it() {
    let mut spec = json!({"loadBalancerRanges": ["192.0.2.100/31"], "loadBalancerPools": [
        {"name": "open", "addresses": ["192.0.2.90/32"]},
        {"name": "manual", "addresses": ["192.0.2.10-192.0.2.13"], "autoAssign": false},
        {"name": "team", "addresses": ["192.0.2.20/30"], "namespaces": ["two"], "namespaceSelectors": [{"matchLabels": {"team": "a"}}]},
        {"name": "first", "addresses": ["192.0.2.30/32"], "priority": 1, "serviceSelectors": [{"matchLabels": {"tier": "edge"}}]},
        {"name": "buggy", "addresses": ["192.0.2.255/32"], "avoidBuggyIPs": true, "autoAssign": false},
        {"name": "off", "addresses": ["192.0.2.40/30"], "disabled": true},
    ]});
    let mut pool = configured(&spec);
    let steps = "a team=a label=tier=edge => .30
        b team=a label=tier=edge => .20
        c namespace=two => .21
        d => .90
        e => .100
        e POOL=manual => .10
        e POOL=nowhere => .10 ! \"nowhere\" is not in `loadBalancerPools`
        e => .10
        f POOL=nowhere => ! \"nowhere\" is not in
        f POOL=team => ! the pool team is limited
        f loadBalancerIP=.22 => ! the pool team is limited
        f backup.pintle.io/addresses=.22 POOL=off => ! the pool off is disabled
        f POOL=buggy => ! all usable IPv4 addresses in the pool buggy
        f POOL=manual loadBalancerIP=.101 => ! not in the requested pool
        f POOL=manual families=IPv6 => ! no IPv6 CIDR in the pool manual
        f loadBalancerIP=.11 metallb.io/allow-shared-ip=k => .11
        g metallb.io/allow-shared-ip=k port=1 => .100
        h status=.40 => .40
        i backup.pintle.io/addresses=.13 => .13
        c => .101
        b => .20 ! the pool team is limited";
    run(&mut pool, &steps.replace("POOL", "metallb.io/address-pool"));
    spec["loadBalancerPools"] =
        json!([{"name": "renamed", "addresses": ["192.0.2.100/31"], "autoAssign": false}]);
    spec["loadBalancerRanges"] = json!([]);
    pool.configure(&Spec::from_json(&spec));
    run(&mut pool, "c => .101\n d => ! no pool assigns");
}

#[test]
fn a_held_address_goes_to_no_service_until_all_its_sharers_are_released() {
    let steps = "a HOLD OLD=.16 KEY =>
        b HOLD OLD=.16 KEY port=1 =>
        c => .17
        d loadBalancerIP=.16 => ! reserved for Service a
        a OLD=.16 KEY => ! reserved for Service b
        b OLD=.16 KEY port=1 => .16
        a OLD=.16 KEY => .16
        c HOLD loadBalancerIP=.17 =>
        e => .18"
        .replace("HOLD", "pintle.io/hold-address=true")
        .replace("OLD", "backup.pintle.io/addresses")
        .replace("KEY", "metallb.io/allow-shared-ip=k");
    run(&mut pool(".16/30", ""), &steps);
}

#[test]
fn services_share_the_nodes_addresses_by_port_and_leave_the_hosts_ports() {
    let mut spec = json!({"loadBalancerNodeAddresses": true});
    let mut pool = configured(&spec);
    add_node(&mut pool, "silent", "InternalIP=.9 reported=no");
    run(&mut pool, "a ports=80,443 => ! no node serves");
    add_node(
        &mut pool,
        "n1",
        "InternalIP=.1 InternalIP=2001:db8::1 used=22/TCP,25/TCP,53/UDP",
    );
    add_node(&mut pool, "n2", "InternalIP=.2 used=22/TCP");
    add_node(&mut pool, "down", "InternalIP=.3 ready=Unknown used=22/TCP");
    run(
        &mut pool,
        "a ports=80,443 => .1 .2
         b ports=443,8443 namespace=two => ! port 443/TCP of the nodes' addresses belongs to
         c port=8443 families=IPv4,IPv6 => .1 .2 2001:db8::1
         d port=22 => ! port 22/TCP is in use on the host of node n1
         d ports=22,23 => .1 .2 ! port 22/TCP
         e port=25 => .2 ! node n1
         f port=53 endpoint=n2 => .2
         f port=53 endpoint=gone => .1 .2
         g port=1 loadBalancerIP=.1 => .1
         h port=1 loadBalancerIP=.2 => .2
         i port=2 loadBalancerIP=.77 => ! no node serves",
    );
    add_node(&mut pool, "n2", "InternalIP=.2 ExternalIP=198.51.100.2");
    run(&mut pool, "a ports=80,443 => 198.51.100.2");
    spec["loadBalancerRanges"] = json!(["192.0.2.16/30"]);
    pool.configure(&Spec::from_json(&spec));
    run(
        &mut pool,
        "a ports=80,443 => 198.51.100.2\n j port=3 => .16",
    );
    pool.configure(&Spec::default());
    run(
        &mut pool,
        "a => ! loadBalancerNodeAddresses\n j => .16 ! loadBalancerNodeAddresses",
    );
}

#[test]
fn a_service_leaves_the_nodes_only_for_a_pool_that_gives_it_an_address() {
    let one = json!({"name": "one", "addresses": ["192.0.2.16/32"], "autoAssign": false});
    let mut pool =
        configured(&json!({"loadBalancerNodeAddresses": true, "loadBalancerPools": [one]}));
    add_node(&mut pool, "n1", "InternalIP=.1");
    let steps = "a port=1 => .1
        b port=2 => .1
        a port=1 POOL=noe => .1 ! \"noe\" is not in
        a port=1 POOL=one => .16
        a port=1 POOL=one => .16
        b port=2 POOL=one => .1 ! are allocated
        c port=3 POOL=noe => ! \"noe\" is not in";
    run(&mut pool, &steps.replace("POOL", "metallb.io/address-pool"));
}

#[test]
fn labels_select_the_nodes() {
    const K3S: &str = "svccontroller.k3s.cattle.io";
    let mut pool = configured(&json!({"loadBalancerNodeAddresses": true}));
    add_node(&mut pool, "n1", "InternalIP=.1");
    add_node(
        &mut pool,
        "n2",
        "InternalIP=.2 node.kubernetes.io/exclude-from-external-load-balancers=",
    );
    run(&mut pool, "c port=1 => .1");
    add_node(
        &mut pool,
        "n3",
        &format!("InternalIP=.3 {K3S}/enablelb=true {K3S}/lbpool=x"),
    );
    add_node(
        &mut pool,
        "n4",
        &format!("InternalIP=.4 {K3S}/enablelb=true {K3S}/lbpool=y"),
    );
    run(
        &mut pool,
        &format!("a label={K3S}/lbpool=x => .3\n b label={K3S}/lbpool=y => .4\n c port=1 => .3 .4"),
    );
    add_node(
        &mut pool,
        "n5",
        "InternalIP=.5 node-restriction.kubernetes.io/announcer=",
    );
    run(&mut pool, "c port=1 => .5");
}

#[test]
fn a_pool_may_name_a_nodes_address_but_no_node_takes_an_announced_one() {
    let mut pool = pool(".1/32 .9/32", "");
    add_node(&mut pool, "n1", "InternalIP=.1 used=22/TCP");
    run(
        &mut pool,
        "a port=80 => .1
         b port=443 namespace=two => .1
         c port=80 => .9
         d port=22 => ! port 22/TCP is in use on the host
         d port=443 => ! both use port 443/TCP",
    );
    add_node(&mut pool, "liar", "InternalIP=.9");
    pool.hosts.remove("n1");
    run(
        &mut pool,
        "a port=80 => .1 ! no node serves\n c port=80 => .9",
    );
    for (key, mode) in [("a", "Proxy"), ("c", "VIP")] {
        let ingress = pool.ingress(key, &pool.holders[key].addresses);
        assert_eq!(ingress[0].ip_mode.as_deref(), Some(mode));
    }
}
