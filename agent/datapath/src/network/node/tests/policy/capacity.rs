//! Policies that do not fit into the maps.

use ipnet::IpNet;

use super::*;
use crate::service::RemoteRange;

fn smallest(config: &ServiceConfig) -> Result<DataPath, DataPathError> {
    DataPath::open(&ServiceConfig {
        map_memory: 0,
        ..config.clone()
    })
}

fn allow_port(port: u16) -> PolicyChange {
    policy(json!({"ingress": [{"from": [{"podSelector": {}}], "ports": [{"port": port}]}]}))
}

fn problem(bench: &Bench, changes: Vec<PolicyChange>) -> String {
    let policies = bench.policies.clone();
    bench
        .host
        .run(move || policies.lock().apply(changes))
        .unwrap()
}

fn hosts(count: usize) -> impl Iterator<Item = IpNet> {
    (0xc612_0000..)
        .take(count)
        .map(|bits| IpNet::from(IpAddr::V4(Ipv4Addr::from_bits(bits))))
}

#[test]
fn a_namespace_that_fills_the_maps_denies_only_its_own_pods() {
    let Some(mut bench) = Bench::new("policy-shares", smallest) else {
        return;
    };
    let (_a, a_ip) = bench.start("a");
    let (b, _) = bench.start("b");
    let tenant = Namespace::new();
    let tenant_ip = attach(&bench.host, &bench.node, "tenant", &tenant);
    tenant.serve(80);
    let object = json!({"metadata": {"namespace": "large", "uid": "tenant"}});
    bench.apply(vec![PolicyChange::Pod(
        "large/pod".to_owned(),
        typed(object),
    )]);

    // Each of these leaves one entry free.
    let [cidrs, _, ports] = bench.data_path.policy_capacity().unwrap();
    let blocks = hosts(cidrs - 2).chain([crate::cidr::ALL_V4]);
    let blocks: Vec<_> = blocks
        .map(|it| json!({"ipBlock": {"cidr": it.to_string()}}))
        .collect();
    let ports: Vec<_> = (1..ports).map(|at| json!({"port": 2 * at})).collect();
    for rule in [json!({"from": blocks}), json!({"ports": ports})] {
        let object = json!({"metadata": {"namespace": "large"}, "spec": {"ingress": [rule]}});
        bench.apply(vec![PolicyChange::Policy(
            "large/p".to_owned(),
            typed(object),
        )]);
        b.ask((tenant_ip, 80)).unwrap();

        let problem = problem(&bench, vec![allow_port(80)]);
        assert!(problem.starts_with("pods of namespace large"), "{problem}");
        b.ask((a_ip, 80)).unwrap();
        bench.check_dropped(&b, (a_ip, 81), a_ip);
        bench.check_dropped(&b, (tenant_ip, 80), tenant_ip);

        bench.apply(vec![PolicyChange::Policy("d/p".to_owned(), None)]);
        b.ask((tenant_ip, 80)).unwrap();
    }
}

#[test]
fn a_rule_set_that_cannot_be_written_denies_until_it_can() {
    let Some(mut bench) = Bench::new("policy-unwritten", smallest) else {
        return;
    };
    let (_a, a_ip) = bench.start("a");
    let (b, _) = bench.start("b");
    bench.apply(vec![allow_port(80)]);
    let [cidrs, ..] = bench.data_path.policy_capacity().unwrap();
    let filler = |range| RemoteRange {
        rules: u32::MAX,
        range,
        ports: 0,
    };
    let used = bench.data_path.remotes().unwrap();
    let used = used
        .iter()
        .filter(|entry| entry.range.addr().is_ipv4())
        .count();
    let fillers: Vec<_> = hosts(cidrs - used).map(filler).collect();
    for entry in &fillers {
        bench.data_path.put_remote(entry).unwrap();
    }
    let peer = typed(pod("c", Ipv4Addr::new(10, 244, 8, 2)));
    let problem = problem(&bench, vec![PolicyChange::Peer("d/c".to_owned(), peer)]);
    assert!(problem.contains("REMOTES is full"), "{problem}");
    bench.check_dropped(&b, (a_ip, 80), a_ip);
    bench.data_path.remove_remote(&fillers[0]).unwrap();
    bench.apply(Vec::new());
    b.ask((a_ip, 80)).unwrap();
}
