//! Table and property tests of the pure parts.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_codec::Codec;
use pintle_view::health::Pressure;
use pintle_view::resources::CRITICAL_PRIORITY;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::ledger::{Account, Ledger};
use super::monitor::{Breach, MAX_INTERVAL, MIN_INTERVAL, Monitor, Observation, Observations};
use super::rank::{self, Usage};
use super::threshold::{Amount, Resource, Signal, Threshold};
use super::{EvictionConfig, EvictionSettings, limits};

const MIB: u64 = 1 << 20;

fn map<T: Clone, U: From<T>>(pairs: &[(&str, T)]) -> BTreeMap<String, U> {
    let own = |(name, value): &(&str, T)| ((*name).to_owned(), value.clone().into());
    pairs.iter().map(own).collect()
}

fn pod(spec: &Value) -> Pod {
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {}, "spec": spec});
    Pod::from_json(pod.to_string().as_bytes()).unwrap()
}

fn requesting(priority: i32, memory: u64) -> Pod {
    let resources = json!({"requests": {"memory": memory.to_string()}});
    pod(&json!({"priority": priority, "containers": [{"name": "app", "resources": resources}]}))
}

fn using(total: u64) -> Usage {
    Usage {
        total,
        containers: map(&[("app", total)]),
        ..Usage::default()
    }
}

fn seen(signals: &[(Signal, u64)]) -> Observations {
    let observation = |available| Observation {
        available,
        capacity: 100_000 * MIB,
    };
    let signals = signals.iter();
    signals.map(|&(it, left)| (it, observation(left))).collect()
}

#[test]
fn settings_are_merged_with_the_defaults() {
    let settings = EvictionSettings {
        hard: map(&[("nodefs.available", "12.5%"), ("pid.available", "100%")]),
        ..EvictionSettings::default()
    };
    let config = settings.parse().unwrap();
    for (signal, withheld) in [
        (Signal::Memory, 100 * MIB),
        (Signal::AllocatableMemory, 100 * MIB),
        (Signal::NodeFs, 125),
        (Signal::ImageFs, 125),
        (Signal::NodeFsInodes, 50),
        (Signal::ImageFsInodes, 50),
        (Signal::Pids, 0),
    ] {
        assert_eq!(config.withheld(signal, 1000), withheld, "{signal:?}");
    }
}

#[test]
fn invalid_settings_are_refused_by_name() {
    let refusal = |change: &dyn Fn(&mut EvictionSettings)| {
        let mut settings = EvictionSettings::default();
        change(&mut settings);
        settings.parse().unwrap_err().to_string()
    };
    for (signal, value) in [
        ("memory.available", "-1Gi"),
        ("memory.available", "much"),
        ("nodefs.available", "101%"),
        ("pid.available", "NaN%"),
        ("containerfs.available", "5%"),
    ] {
        let error = refusal(&|it| it.hard = map(&[(signal, value)]));
        assert!(error.starts_with("evictionHard: invalid ") && error.contains(signal));
    }
    let error = refusal(&|it| it.soft = map(&[("memory.available", "1Gi")]));
    assert!(error.starts_with("evictionSoftGracePeriod: missing memory.available"));
    let error = refusal(&|it| it.soft_grace = map(&[("pid.available", Duration::ZERO)]));
    assert!(error.starts_with("evictionSoftGracePeriod: invalid signal"));
}

#[test]
fn soft_thresholds_minimum_reclaim_and_the_transition_period() {
    let settings = EvictionSettings {
        soft: map(&[("memory.available", "1000Mi")]),
        soft_grace: map(&[("memory.available", Duration::from_mins(1))]),
        min_reclaim: map(&[("memory.available", "200Mi")]),
        ..EvictionSettings::default()
    };
    let mut monitor = Monitor::new(&settings.parse().unwrap());
    let start = Instant::now();
    // Seconds, MiB available → the condition, and whether a breach is hard.
    for (at, available, condition, is_hard) in [
        (0, 1000, false, None),
        (10, 999, true, None),
        (20, 1100, true, None),
        (30, 900, true, None),
        (89, 900, true, None),
        (90, 900, true, Some(false)),
        (100, 99, true, Some(true)),
        (110, 299, true, Some(true)),
        (120, 1199, true, Some(false)),
        (130, 1200, true, None),
        (419, 1100, true, None),
        (420, 1100, false, None),
    ] {
        let observations = seen(&[(Signal::Memory, available * MIB)]);
        let verdict = monitor.update(start + Duration::from_secs(at), &observations);
        let found = (verdict.pressure.memory, verdict.breach.map(|it| it.is_hard));
        assert_eq!(found, (condition, is_hard), "at {at} s");
    }
}

#[test]
fn memory_is_reclaimed_first_and_observed_more_often_near_its_threshold() {
    let config = EvictionSettings::default().parse().unwrap();
    let verdict = |signals: &[_]| Monitor::new(&config).update(Instant::now(), &seen(signals));
    for (available, interval) in [
        (20_000, MAX_INTERVAL),
        (2100, Duration::from_secs(2)),
        (101, MIN_INTERVAL),
    ] {
        let verdict = verdict(&[(Signal::Memory, available * MIB)]);
        assert_eq!(verdict.interval, interval);
    }
    let both = verdict(&[(Signal::NodeFsInodes, 0), (Signal::Memory, 60 * MIB)]);
    assert_eq!(
        both.pressure.conditions(),
        ["MemoryPressure", "DiskPressure"]
    );
    assert_eq!(
        rank::notice(
            &both.breach.unwrap(),
            &requesting(0, 1000),
            Some(&using(3 * MIB))
        )
        .message,
        "The node was low on resource: memory. Threshold quantity: 100Mi, available: 60Mi. \
         Container app was using 3Mi, request is 1k, has larger consumption of memory. "
    );
}

#[test]
fn pods_are_evicted_in_the_kubelets_order() {
    // Priority, request, usage.
    let pods = [
        (CRITICAL_PRIORITY, 0, Some(9000)),
        (-5, 500, Some(500)),
        (100, 0, Some(800)),
        (0, 600, Some(700)),
        (0, 0, Some(200)),
        (1000, 0, None),
    ];
    let pods = pods.map(|(priority, request, used)| (requesting(priority, request), used));
    let order = |resource| {
        let mut left: Vec<_> = pods.iter().map(|it| (&it.0, it.1.map(using))).collect();
        let next = || Some(left.remove(rank::victim(resource, &left)?).1);
        let evicted = std::iter::from_fn(next);
        evicted
            .map(|usage| usage.map_or(0, |it| it.total))
            .collect::<Vec<u64>>()
    };
    assert_eq!(order(Resource::Memory), [0, 200, 700, 800, 500]);
    assert_eq!(order(Resource::Storage), [0, 500, 700, 200, 800]);
    assert_eq!(order(Resource::Pids), [500, 700, 200, 800, 0]);
}

#[test]
fn small_pods_are_spared_only_while_built_in_volumes_hold_the_missing_space() {
    let breach = Breach {
        signal: Signal::NodeFs,
        threshold: 100 * MIB,
        available: 90 * MIB,
        deficit: 10 * MIB,
        is_hard: true,
    };
    let slow_writer = Usage {
        claims: map(&[("data", 4096_u64)]),
        ..using(4096)
    };
    for (in_volumes, usage, is_spared) in [
        (10 * MIB, Some(using(4096)), true),
        (10 * MIB, None, true),
        (10 * MIB, Some(using(MIB)), false),
        (10 * MIB, Some(slow_writer), false),
        (9 * MIB, Some(using(4096)), false),
    ] {
        let verdict = rank::is_bystander(&breach, in_volumes, usage.as_ref());
        assert_eq!(verdict, is_spared, "{in_volumes} {usage:?}");
    }
}

#[test]
fn a_volumes_excess_and_the_reserve_set_no_condition_while_pods_can_start() {
    let config = EvictionSettings::default().parse().unwrap();
    let account = |reserve, left, excess, is_exhausted| Account {
        reserve: reserve * MIB,
        left: left * MIB,
        excess: excess * MIB,
        is_short: true,
        is_exhausted,
        last_hold: None,
    };
    // MiB free against a threshold of 5000 → whether it is met, and whether that is a condition.
    for (free, account, expected) in [
        (4500, account(1000, 5500, 0, false), [false, false]),
        (0, Account::PENDING, [false, false]),
        (0, account(1000, 9000, 0, false), [false, false]),
        (700, account(300, 1000, 8000, false), [true, false]),
        (700, account(300, 1000, 3000, false), [true, true]),
        (1, account(0, 1, 8000, true), [true, true]),
    ] {
        let ledger = Ledger([(Signal::NodeFs, account)].into());
        let both = ledger.apply(seen(&[(Signal::NodeFs, free * MIB)]));
        let is_met = both.map(|it| {
            Monitor::new(&config)
                .update(Instant::now(), &it)
                .pressure
                .disk
        });
        assert_eq!(is_met, expected, "{account:?}");
    }
}

#[test]
fn beside_a_volume_beyond_its_size_only_a_pod_that_fills_the_rest_is_evicted() {
    let breach = Breach {
        signal: Signal::NodeFs,
        threshold: 500 * MIB,
        available: 40 * MIB,
        deficit: 460 * MIB,
        is_hard: true,
    };
    let plain = pod(&json!({"containers": []}));
    let sized = pod(
        &json!({"containers": [], "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "1Gi"}}]}),
    );
    for (pod, before, used, is_spared) in [
        (&plain, 0, 30, true),
        (&plain, 0, 50, false),
        (&plain, 900, 930, true),
        (&plain, 900, 950, false),
        (&sized, 0, 900, true),
    ] {
        let verdict = rank::is_within_sizes(&breach, pod, Some(&using(used * MIB)), before * MIB);
        assert_eq!(verdict, is_spared, "{used}");
    }
}

#[test]
fn pressure_refuses_new_pods() {
    let tolerant = pod(&json!({"containers": [], "tolerations": [{"operator": "Exists"}]}));
    let pressure = |memory, disk| Pressure {
        memory,
        disk,
        pids: false,
    };
    // Refused under memory pressure, and under disk pressure.
    for (pod, refused) in [
        (requesting(0, 0), [true, true]),
        (requesting(0, 1), [false, true]),
        (tolerant, [false, true]),
        (requesting(CRITICAL_PRIORITY, 0), [false, false]),
    ] {
        let refusals = [pressure(true, false), pressure(false, true)];
        let refusals = refusals.map(|it| rank::refusal(it, &pod).is_some());
        assert_eq!(refusals, refused);
        assert_eq!(rank::refusal(pressure(false, false), &pod), None);
    }
    assert_eq!(
        rank::refusal(pressure(true, true), &requesting(0, 1)).unwrap(),
        "The node had condition: [MemoryPressure DiskPressure]. "
    );
}

#[test]
fn storage_limits_of_volumes_the_pod_and_containers() {
    let limit = |amount| json!({"limits": {"ephemeral-storage": amount}});
    let limited = pod(&json!({
        "containers": [
            {"name": "app", "resources": limit("1Mi")},
            {"name": "other", "resources": limit("3Mi")},
        ],
        "volumes": [{"name": "v", "emptyDir": {"sizeLimit": "2Mi"}}],
    }));
    let exceeded = |app: u64, volume: u64, total| {
        let usage = Usage {
            total,
            containers: map(&[("app", app)]),
            volumes: map(&[("v", volume)]),
            ..Usage::default()
        };
        limits::exceeded(&limited, &usage).unwrap_or_default().1
    };
    assert_eq!(exceeded(MIB, 2 * MIB, 4 * MIB), "");
    assert_eq!(
        exceeded(0, 2 * MIB + 1, 9 * MIB),
        "Usage of EmptyDir volume \"v\" exceeds the limit \"2Mi\". "
    );
    assert_eq!(
        exceeded(0, 0, 4 * MIB + 1),
        "Pod ephemeral local storage usage exceeds the total limit of containers 4Mi. "
    );
    assert_eq!(
        exceeded(MIB + 1, 0, MIB + 1),
        "Container app exceeded its local ephemeral storage limit \"1Mi\". "
    );
    assert!(limits::has_any(&limited));
    assert!(!limits::has_any(&pod(&json!({
        "containers": [{"name": "app", "resources": limit("0")}],
        "volumes": [{"name": "v", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}}],
    }))));
}

#[test]
fn storage_limits_of_init_containers_sidecars_and_overhead() {
    let limit = |amount| json!({"limits": {"ephemeral-storage": amount}});
    let limited = pod(&json!({
        "initContainers": [
            {"name": "sidecar", "restartPolicy": "Always", "resources": limit("2Mi")},
            {"name": "init", "resources": limit("1Mi")},
        ],
        "containers": [{"name": "app", "resources": limit("4Mi")}],
        "overhead": {"ephemeral-storage": "1Mi"},
    }));
    let exceeded = |name, total: u64| {
        let usage = Usage {
            containers: map(&[(name, total)]),
            ..using(total)
        };
        limits::exceeded(&limited, &usage).unwrap_or_default().1
    };
    assert_eq!(exceeded("init", 7 * MIB), "");
    assert!(exceeded("init", 7 * MIB + 1).ends_with("total limit of containers 7Mi. "));
    assert!(exceeded("sidecar", 3 * MIB).starts_with("Container sidecar exceeded"));
}

#[test]
fn a_notice_names_the_pod_and_the_containers_above_their_requests() {
    let request = |amount| json!({"requests": {"memory": amount}});
    let mut pod = pod(&json!({
        "resources": request("8Mi"),
        "containers": [{"name": "a"}, {"name": "b", "resources": request("4Mi")}, {"name": "c"}],
    }));
    pod.metadata.name = Some("web".to_owned());
    let usage = Usage {
        containers: map(&[("a", 2 * MIB), ("b", 4 * MIB), ("c", 3 * MIB)]),
        ..using(9 * MIB)
    };
    let breach = |signal| Breach {
        signal,
        threshold: 2,
        available: 1,
        deficit: 1,
        is_hard: true,
    };
    let notice = rank::notice(&breach(Signal::Memory), &pod, Some(&usage));
    let of_pod =
        "1. Pod web was using 9Mi, request is 8Mi, has larger consumption of memory. Container a ";
    assert!(notice.message.contains(of_pod), "{notice:?}");
    let expected = json!({
        "starved_resource": "memory", "offending_pod": "web", "offending_pod_usage": "9Mi",
        "offending_containers": "a,c", "offending_containers_usage": "2Mi,3Mi",
    });
    assert_eq!(json!(notice.annotations), expected);
    let of_pids = |usage| json!(rank::notice(&breach(Signal::Pids), &pod, usage).annotations);
    let expected = json!({"starved_resource": "pids", "offending_containers": "", "offending_containers_usage": ""});
    assert_eq!(of_pids(Some(&usage)), expected);
    assert_eq!(of_pids(None), json!({}));
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(21),
        ..ProptestConfig::default()
    })]

    /// Checked against the whole history, which the monitor does not keep.
    #[test]
    fn verdicts_follow_from_the_history(
        (amount, reclaim, grace, transition) in (0..10_u64, 0..4_u64, 0..20_u64, 0..30_u64),
        steps in prop::collection::vec((1..10_u64, prop::option::weighted(0.9, 0..16_u64)), 1..60),
    ) {
        let mut monitor = Monitor::new(&EvictionConfig {
            thresholds: vec![Threshold {
                signal: Signal::NodeFs,
                amount: Amount::Units(amount),
                grace: Duration::from_secs(grace),
                min_reclaim: Amount::Units(reclaim),
            }],
            transition: Duration::from_secs(transition),
            ..EvictionConfig::default()
        });
        let (start, mut now) = (Instant::now(), 0);
        // Time, whether the threshold was met, whether it was breached.
        let mut history: Vec<(u64, bool, bool)> = Vec::new();
        for (pause, available) in steps {
            now += pause;
            let signal = available.map(|left| (Signal::NodeFs, left));
            let verdict = monitor.update(start + Duration::from_secs(now), &seen(signal.as_slice()));
            let was_breached = history.last().is_some_and(|it| it.2);
            let is_met = available
                .is_some_and(|left| left < amount || (was_breached && left < amount + reclaim));
            history.push((now, is_met, verdict.breach.is_some()));
            let mut streak = history.iter().rev().take_while(|it| it.1);
            prop_assert_eq!(verdict.breach.is_some(), streak.any(|it| now - it.0 >= grace));
            let is_recent = history.iter().any(|it| it.1 && now - it.0 < transition);
            prop_assert_eq!(verdict.pressure.disk, is_met || is_recent);
            prop_assert!(!verdict.pressure.memory && !verdict.pressure.pids);
            prop_assert!((MIN_INTERVAL..=MAX_INTERVAL).contains(&verdict.interval));
            if let Some(breach) = verdict.breach {
                prop_assert_eq!(breach.available + breach.deficit, amount + reclaim);
            }
        }
    }

    #[test]
    fn no_pod_deserves_eviction_more_than_the_victim(
        pods in prop::collection::vec(
            (prop::sample::select(vec![-1, 0, 7, CRITICAL_PRIORITY]), 0..5_u64, 0..5_u64),
            0..8,
        ),
    ) {
        let objects: Vec<Pod> = pods.iter().map(|it| requesting(it.0, it.1)).collect();
        let usages = pods.iter().map(|it| Some(using(it.2)));
        let candidates: Vec<_> = objects.iter().zip(usages).collect();
        let victim = rank::victim(Resource::Memory, &candidates).map(|index| pods[index]);
        prop_assert!(victim.is_none_or(|it| it.0 < CRITICAL_PRIORITY));
        for other in pods.iter().filter(|it| it.0 < CRITICAL_PRIORITY) {
            let (priority, request, used) = victim.unwrap();
            prop_assert!(used > request || other.2 <= other.1);
            if (used > request) == (other.2 > other.1) {
                prop_assert!(priority <= other.0);
                prop_assert!(priority < other.0 || used + other.1 >= other.2 + request);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_next_eviction_waits_while_a_cleanup_frees_the_scarce_resource() {
    type Available = fn(u64) -> u64;
    let cases: [(&str, Signal, Available, u64); 4] = [
        (
            "ten minutes of deleting",
            Signal::NodeFs,
            |second| second.min(600),
            630,
        ),
        ("a cleanup that hangs", Signal::NodeFs, |_| 5, 30),
        (
            "another pod fills the disk",
            Signal::NodeFs,
            |second| 999 - second,
            30,
        ),
        ("memory runs out too", Signal::Memory, |second| second, 30),
    ];
    for (name, signal, available, seconds) in cases {
        let began = tokio::time::Instant::now();
        let observe = || {
            Some(Breach {
                signal,
                threshold: 1000,
                available: available(began.elapsed().as_secs()),
                deficit: 1,
                is_hard: true,
            })
        };
        super::cleanup_stalled(Duration::ZERO, Signal::NodeFs, observe).await;
        assert_eq!(began.elapsed().as_secs(), seconds, "{name}");
    }
}
