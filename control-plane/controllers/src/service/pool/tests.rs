//! Tests of allocation, from a Service's fields to its addresses.

use pintle_kube_codec::Codec;
use serde_json::json;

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
    AddressPool {
        ranges: parse(ranges),
        nodes: [("n".to_owned(), parse(node))].into(),
        ..AddressPool::default()
    }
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
            .map(|it| it.addresses.clone())
            .unwrap_or_default();
        let (mut meta, mut spec) = (
            json!({"namespace": "one"}),
            json!({"ports": [{"port": 53}]}),
        );
        for word in words {
            match word.split_once('=').unwrap() {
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
        pool.observe(key, 1, Request::of(&service), &current);
        let (given, refused) = pool.allocate(key, &current, &|_| false);
        pool.commit(key, 2, &given);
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
    pool.ranges = ranges.map(|it| cidr::parse_range(it).unwrap()).concat();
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
