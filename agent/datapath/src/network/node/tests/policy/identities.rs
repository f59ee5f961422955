//! What policies cost in the maps, and the change from entries by address to identities.

use pintle_ebpf_abi::identity::is_indirect;
use pintle_kube_types::cluster_policy::{Addresses, ClusterPolicy};

use super::*;

fn member(namespace: &str, name: &str, number: u32) -> Value {
    json!({
        "metadata": {"name": name, "namespace": namespace, "uid": format!("{namespace}-{name}"),
            "labels": {"app": "db", "statefulset.kubernetes.io/pod-name": name}},
        "status": {"podIPs": [{"ip": Ipv4Addr::from_bits(0x0af4_1000 + number)}]},
    })
}

fn entries(bench: &Bench) -> usize {
    bench.data_path.remotes().unwrap().len() + bench.data_path.ports().unwrap().len()
}

#[test]
fn tenants_cost_their_pods_plus_their_rules() {
    let Some(bench) = Bench::new("policy-tenants", DataPath::open) else {
        return;
    };
    let of = |name: &str| json!({"namespaces": {"matchLabels": {"name": name}}});
    let tenant = |number: u32| {
        let name = format!("t{number}");
        let rules = json!([{"action": "Accept", "from": [of(&name)]}, {"action": "Deny", "from": [of("sandbox")]}]);
        let (policy, errors) =
            ClusterPolicy::read(&json!({"tier": "Admin", "subject": of(&name), "ingress": rules}));
        assert!(errors.is_empty(), "{errors:?}");
        let addresses = Addresses {
            dns: None,
            pod_cidrs: vec!["10.244.0.0/16".to_owned()],
        };
        let mut changes = vec![
            PolicyChange::Namespace(
                name.clone(),
                typed(json!({"metadata": {"labels": {"name": name}}})),
            ),
            PolicyChange::ClusterPolicy(name.clone(), Some((policy.into(), addresses))),
            PolicyChange::Pod(
                format!("{name}/p0"),
                typed(member(&name, "p0", 21 * number)),
            ),
        ];
        changes.extend((0..21).map(|index| {
            let pod = member(&name, &format!("p{index}"), 21 * number + index);
            PolicyChange::Peer(format!("{name}/p{index}"), typed(pod))
        }));
        changes
    };
    bench.apply((0..10).flat_map(tenant).collect());
    let few = entries(&bench);
    bench.apply((10..100).flat_map(tenant).collect());
    let many = entries(&bench);
    assert!(
        (2_100..5_000).contains(&many) && many <= 10 * few,
        "{few} and {many}"
    );
}

#[test]
fn labels_that_no_policy_selects_make_no_identities() {
    let Some(mut bench) = Bench::new("policy-replicas", DataPath::open) else {
        return;
    };
    bench.start("a");
    let from = json!([{"podSelector": {"matchLabels": {"app": "db"}}}]);
    bench.apply(vec![policy(
        json!({"podSelector": {}, "ingress": [{"from": from}]}),
    )]);
    let replica = |namespace: &str, number: u32| {
        let name = format!("db-{number}");
        PolicyChange::Peer(
            format!("{namespace}/{name}"),
            typed(member(namespace, &name, number)),
        )
    };
    bench.apply(vec![replica("d", 0)]);
    let first = entries(&bench);
    bench.apply((1..1_000).map(|number| replica("d", number)).collect());
    assert_eq!(entries(&bench), first + 999);
    bench.apply(
        (1_000..2_000)
            .map(|number| replica("unrelated", number))
            .collect(),
    );
    assert_eq!(entries(&bench), first + 999);
}

/// Runs `work` while one pod's datagrams must all arrive and another's must not.
fn assert_undisturbed(allowed: &Namespace, denied: &Namespace, to: Ipv4Addr, work: impl FnOnce()) {
    let bind = |pod: &Namespace| pod.run(move || Probe::socket_for(to.into()).unwrap());
    let (allowed, denied, is_done) = (bind(allowed), bind(denied), AtomicBool::new(false));
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                // The kernel reports some drops to the sender.
                drop(denied.send_to(b"?", (to, 80)));
                allowed.send_to(b"?", (to, 80)).unwrap();
                allowed.recv(&mut [0; 64]).expect("every allowed datagram");
            }
        });
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        is_done.store(true, Ordering::Relaxed);
        outcome.unwrap();
    });
    denied.set_nonblocking(true).unwrap();
    assert_eq!(
        denied.recv(&mut [0; 64]).unwrap_err().kind(),
        ErrorKind::WouldBlock
    );
}

#[test]
fn neither_edits_nor_restarts_disturb_a_verdict() {
    let Some(mut bench) = Bench::new("policy-switch", DataPath::open) else {
        return;
    };
    let allow = |port: u16| {
        let from = json!([{"podSelector": {"matchLabels": {"name": "b"}}}]);
        let ports = json!([{"protocol": "UDP", "port": 80}, {"port": port}]);
        policy(
            json!({"podSelector": {"matchLabels": {"name": "a"}}, "ingress": [{"from": from, "ports": ports}]}),
        )
    };
    let has_identities = |bench: &Bench| {
        let remotes = bench.data_path.remotes().unwrap();
        remotes.iter().any(|entry| is_indirect(entry.ports))
    };
    let [(_a, a_ip), (b, _), (c, _)] = ["a", "b", "c"].map(|name| bench.start(name));
    // A restart takes over a rule set that selects no pods.
    let by_address = || {
        let from = json!([{"ipBlock": {"cidr": "192.0.2.0/24"}}]);
        policy(json!({"podSelector": {"matchLabels": {"name": "a"}}, "ingress": [{"from": from}]}))
    };
    bench.restart(vec![by_address()]);
    let rules = bench.isolations();
    bench.restart(vec![by_address()]);
    assert!(bench.isolations() == rules && !has_identities(&bench));
    bench.restart(vec![allow(80)]);
    assert!(has_identities(&bench));
    assert_undisturbed(&b, &c, a_ip, || {
        for port in 81..200 {
            bench.apply(vec![allow(port)]);
        }
        bench.restart(vec![allow(80)]);
        assert!(has_identities(&bench));
    });
    bench.check_dropped(&c, (a_ip, 80), a_ip);
}
