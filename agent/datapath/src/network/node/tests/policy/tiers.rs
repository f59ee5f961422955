//! ClusterNetworkPolicies on real packets.

use pintle_kube_types::cluster_policy::{Addresses, ClusterPolicy};
use pintle_view::journal::Changes;
use socket2::{Domain, Socket, Type};

use super::super::ipv6::{FAR_6, second};
use super::own_node::{DNS, GATEWAY, datagram};
use super::*;
use crate::service::MAX_PER_POD;

const DENY: &str = "{action: Deny, to: [{networks: [0.0.0.0/0, '::/0']}]}";
const NAMES: &str = "{action: Accept, to: [{domainNames: ['*.example.com']}]}";

/// The only ClusterNetworkPolicy, for all pods, with what it depends on.
fn egress(tier: &str, rules: &[&str]) -> Vec<PolicyChange> {
    let spec = format!(
        "{{tier: {tier}, subject: {{namespaces: {{}}}}, egress: [{}]}}",
        rules.join(", ")
    );
    let (policy, errors) = ClusterPolicy::read(&pintle_yaml::from_str(&spec).unwrap());
    assert!(errors.is_empty(), "{errors:?}");
    let addresses = Addresses {
        dns: Some(DNS.into()),
        pod_cidrs: vec!["10.244.0.0/16".to_owned()],
    };
    let node = json!({
        "spec": {"podCIDR": "10.244.7.0/24"}, "status": {"addresses": [{"type": "InternalIP", "address": NEAR}]},
    });
    vec![
        PolicyChange::Nodes(typed(node), Changes::complete([])),
        PolicyChange::Namespace("d".to_owned(), typed(json!({}))),
        PolicyChange::ClusterPolicy("p".to_owned(), Some((policy.into(), addresses))),
    ]
}

#[test]
fn tiers_apply_to_the_own_node_and_leave_other_protocols_alone() {
    let Some(mut bench) = Bench::new("policy-tiers", DataPath::open) else {
        return;
    };
    let router = bench.router();
    for port in [80, 81] {
        router.serve(port);
        bench.host.serve(port);
    }
    let (a, a_ip) = bench.start("a");
    let at_81 = "protocols: [{tcp: {destinationPort: {number: 81}}}]";
    let deny =
        format!("{{action: Deny, to: [{{nodes: {{}}}}, {{networks: [{FAR}/32]}}], {at_81}}}");
    let check = |open: &[Ipv4Addr]| {
        for to in [FAR, NEAR, GATEWAY] {
            bench.check_dropped(&a, (to, 81), a_ip);
            assert_eq!(
                bench.data_path.verdict(a.tcp((to, 80)), a_ip) == Passed,
                open.contains(&to),
                "{to}"
            );
        }
        assert!(bench.host.ask((a_ip, 81)).is_ok(), "a probe");
    };
    // Without a receiver, the router would respond with an ICMP error, which is dropped too.
    let _receiver = router.run(|| Socket::new(Domain::IPV4, Type::RAW, Some(47.into())).unwrap());
    let drops_gre = || {
        let before = bench.data_path.drops(a_ip);
        send_raw(&a, 47, (FAR, 0));
        a.ask((NEAR, 80)).unwrap();
        bench.data_path.drops(a_ip) > before
    };
    bench.apply(egress("Admin", &[&deny]));
    assert!(!drops_gre());
    check(&[FAR, NEAR, GATEWAY]);

    // The node stays exempt from a NetworkPolicy, which an Admin rule overrides and which overrides a Baseline rule.
    bench.apply(vec![policy(
        json!({"podSelector": {}, "policyTypes": ["Egress"]}),
    )]);
    assert!(drops_gre());
    check(&[NEAR, GATEWAY]);
    bench.apply(egress("Admin", &[&deny, &DENY.replace("Deny", "Accept")]));
    check(&[FAR, NEAR, GATEWAY]);
    bench.apply(egress("Baseline", &[DENY]));
    assert!(a.ask((NEAR, 81)).is_ok());
    bench.apply(vec![PolicyChange::Policy("d/p".to_owned(), None)]);
    check(&[]);
    bench.apply(vec![PolicyChange::ClusterPolicy("p".to_owned(), None)]);
    assert!(
        bench.data_path.remotes().unwrap().is_empty()
            && bench.data_path.variants().unwrap().is_empty()
    );
}

#[test]
fn a_name_allows_its_addresses_for_one_pod_until_the_ttl_ends() {
    let Some(mut bench) = Bench::new("policy-names", DataPath::open) else {
        return;
    };
    let router = bench.router();
    router.serve(80);
    router.serve(81);
    let earlier = "{action: Deny, to: [{networks: [192.0.2.0/24]}], protocols: [{tcp: {destinationPort: {number: 81}}}]}";
    let rules = [earlier, NAMES, DENY];
    assert!(!bench.data_path.may_allow_resolved());
    bench.apply(egress("Admin", &rules));
    let (a, a_ip) = bench.start("a");
    let (b, b_ip) = bench.start("b");
    let resolve = |bench: &Bench, pod, name, ttl| {
        assert!(bench.data_path.may_allow_resolved());
        let addresses = [FAR.into(), FAR_6.into()];
        bench
            .data_path
            .allow_resolved(pod, name, &addresses, ttl)
            .unwrap();
    };
    let over_ipv6 = || datagram((&a, second(a_ip).into()), (&router, FAR_6.into()));
    resolve(&bench, a_ip, "example.org.", 600);
    bench.check_dropped(&a, (FAR, 80), a_ip);
    bench.check_blocked(over_ipv6(), a_ip);

    resolve(&bench, a_ip, "www.example.com.", 3);
    let open = Echo::open(&a, &router, FAR, 90);
    resolve(&bench, a_ip, "www.example.com.", 3);
    assert!(over_ipv6().passes());
    bench.check_dropped(&b, (FAR, 80), b_ip);
    let has_expired = || bench.data_path.verdict(a.tcp((FAR, 80)), a_ip) == Blocked;
    Wait::default().until("the TTL ends", has_expired).unwrap();

    // The connection outlives the TTL, the agent, and more addresses than a pod may have.
    bench.restart(egress("Admin", &rules));
    for first in (0..2 * MAX_PER_POD).step_by(128) {
        let address =
            |at| Ipv4Addr::from_bits(0xc612_0000 + u32::try_from(first + at).unwrap()).into();
        let addresses: Vec<IpAddr> = (0..128).map(address).collect();
        bench
            .data_path
            .allow_resolved(a_ip, "cdn.example.com.", &addresses, 600)
            .unwrap();
    }
    assert!((MAX_PER_POD / 2..=MAX_PER_POD).contains(&bench.data_path.resolved_count()));
    bench.data_path.judge_again().unwrap();
    assert!(open.answers());
    bench.check_dropped(&a, (FAR, 80), a_ip);

    // It does not outlive its rule. Another pod's address survives an edit that keeps the name.
    resolve(&bench, b_ip, "www.example.com.", 600);
    bench.check_dropped(&b, (FAR, 81), b_ip);
    bench.apply(egress("Baseline", &[NAMES, DENY]));
    assert!(open.answers() && b.ask((FAR, 81)).is_ok());
    bench.apply(egress("Baseline", &[DENY]));
    bench.check_blocked(open.probe(), a_ip);
    bench.check_dropped(&b, (FAR, 80), b_ip);
}

#[test]
fn an_address_stays_allowed_while_any_pattern_accepts_its_name() {
    let Some(mut bench) = Bench::new("policy-patterns", DataPath::open) else {
        return;
    };
    let router = bench.router();
    router.serve(80);
    let accept = |name: &str| egress("Admin", &[&NAMES.replace("*.example.com", name), DENY]);
    bench.apply(accept("db.eu.example.com"));
    let (a, a_ip) = bench.start("a");
    let resolved = bench
        .data_path
        .allow_resolved(a_ip, "db.eu.example.com.", &[FAR.into()], 600);
    resolved.unwrap();
    let open = Echo::open(&a, &router, FAR, 90);
    for name in [
        "*.eu.example.com",
        "*.example.com",
        "*.com",
        "db.eu.example.com",
    ] {
        bench.apply(accept(name));
        assert!(open.answers() && a.ask((FAR, 80)).is_ok(), "{name}");
        bench.restart(accept(name));
    }
    bench.apply(accept("*.us.example.com"));
    bench.check_blocked(open.probe(), a_ip);
    bench.check_dropped(&a, (FAR, 80), a_ip);
}
