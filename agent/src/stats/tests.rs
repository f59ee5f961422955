//! The pages of one snapshot.

use std::sync::Arc;

use pintle_proto::admin::PodSummary;
use serde_json::json;

use super::files::{Files, PodFiles, Space};
use super::rate::Rate;
use super::sampler::{Container, Measured, Pod, Snapshot};
use super::{cadvisor, resource, summary, usage};
use crate::pod::PodEntry;
use crate::runtime::stats::{BlockIo, Interface};

const TIME: &str = "1970-01-01T00:01:40Z";

fn measured(cgroup: &str) -> Measured {
    let mut it = Measured {
        started_at: 40_000_000_000,
        cgroup: cgroup.to_owned(),
        rate: Some(Rate {
            nano_cores: 250_000_000,
            window_nanos: 15_000_000_000,
        }),
        ..Measured::default()
    };
    it.usage.timestamp = 100_000_000_000;
    it.usage.cpu.usage_nanos = Some(1_500_000_000);
    it.usage.cpu.periods = Some(0);
    it.usage.memory.working_set = Some(4096);
    it.usage.processes = Some(2);
    it
}

fn snapshot() -> Snapshot {
    let mut container = measured("/p/c1");
    container.usage.io.devices.push(BlockIo {
        major: 4000,
        written_bytes: 512,
        ..BlockIo::default()
    });
    let mut eth0 = Interface {
        name: "eth0".to_owned(),
        ..Interface::default()
    };
    (eth0.rx.bytes, eth0.tx.bytes) = (7, 9);
    let mut object = k8s_openapi::api::core::v1::Pod::default();
    object.metadata.uid = Some("u".to_owned());
    let pod = Pod {
        entry: PodEntry {
            summary: PodSummary {
                namespace: "shop".to_owned(),
                name: "web".to_owned(),
                ..PodSummary::default()
            },
            pod: Arc::new(object),
            ..PodEntry::default()
        },
        measured: Measured {
            network: vec![eth0],
            ..measured("/p")
        },
        containers: vec![Container {
            id: "c1".to_owned(),
            name: "app".to_owned(),
            image: "nginx".to_owned(),
            measured: container,
        }],
    };
    Snapshot {
        node: measured("/"),
        all_pods: None,
        pods: vec![pod],
    }
}

#[test]
fn the_summary_has_only_known_figures() {
    let cpu =
        json!({"time": TIME, "usageNanoCores": 250_000_000, "usageCoreNanoSeconds": 1_500_000_000});
    let memory = json!({"time": TIME, "workingSetBytes": 4096});
    let start = "1970-01-01T00:00:40Z";
    let expected = json!({
        "node": {"nodeName": "n", "startTime": start, "cpu": cpu, "memory": memory},
        "pods": [{
            "podRef": {"name": "web", "namespace": "shop", "uid": "u"},
            "startTime": start, "cpu": cpu, "memory": memory,
            "containers": [{"name": "app", "startTime": start, "cpu": cpu, "memory": memory}],
        }],
    });
    assert_eq!(summary::page("n", &snapshot(), None), expected);

    let (mut used, mut pod, mut files) = (Space::default(), PodFiles::default(), Files::default());
    (used.timestamp, used.stats.used_bytes) = (100_000_000_000, Some(5));
    let volume = (used, Some("db".to_owned()));
    pod.volumes.insert("data".to_owned(), volume);
    files.pods.insert("u".to_owned(), pod);
    let page = summary::page("n", &snapshot(), Some(&files));
    let pod = &page["pods"][0];
    let claim = json!({"name": "db", "namespace": "shop"});
    let volume = json!([{"name": "data", "time": TIME, "usedBytes": 5, "pvcRef": claim}]);
    assert_eq!(pod["volume"], volume);
    assert_eq!(pod["network"]["rxBytes"], 7);
    assert_eq!(pod["network"]["interfaces"][0]["txBytes"], 9);
    assert_eq!(pod["process_stats"]["process_count"], 2);
    assert_eq!(page["node"].get("fs"), None);
}

#[test]
fn series_have_the_kubelets_names_and_labels() {
    let page = resource::page(&snapshot()) + &cadvisor::page(&snapshot(), 2);
    for expected in [
        r#"container_cpu_usage_seconds_total{container="app",namespace="shop",pod="web"} 1.500000000 100000"#,
        r#"container_start_time_seconds{container="app",namespace="shop",pod="web"} 40.000000000"#,
        r#"pod_memory_working_set_bytes{namespace="shop",pod="web"} 4096 100000"#,
        "node_memory_working_set_bytes 4096 100000",
        r#"container_cpu_usage_seconds_total{container="app",cpu="total",id="/p/c1",image="nginx",name="c1",namespace="shop",pod="web"} 1.500000000"#,
        r#"container_memory_working_set_bytes{container="",id="/",image="",name="",namespace="",pod=""} 4096"#,
        r#"container_fs_writes_bytes_total{container="app",device="4000:0",id="/p/c1",image="nginx",name="c1",namespace="shop",pod="web"} 512"#,
        r#"container_network_receive_bytes_total{container="",id="/p",image="",interface="eth0",name="",namespace="shop",pod="web"} 7"#,
        "machine_cpu_cores 2",
    ] {
        let is_there = page.lines().any(|line| line == expected);
        assert!(is_there, "{expected} in {page}");
    }
    for unknown in ["swap", "memory_cache", "cfs_periods"] {
        assert!(!page.contains(unknown), "{unknown} in {page}");
    }
}

#[test]
fn limits_swap_and_the_cgroup_of_all_pods_are_reported() {
    let mut snapshot = snapshot();
    snapshot.all_pods = Some(measured("/all"));
    let usage = &mut snapshot.pods[0].containers[0].measured.usage;
    (usage.cpu.weight, usage.cpu.period) = (Some(39), Some(100_000));
    (usage.memory.usage, usage.memory.page_faults) = (Some(8192), Some(6));
    (usage.memory.swap, usage.memory.swap_limit) = (Some(24), Some(1024));
    usage.threads = Some(3);
    let page = resource::page(&snapshot) + &cadvisor::page(&snapshot, 2);
    for (name, expected) in [
        ("container_spec_cpu_shares", &["998"][..]),
        ("container_spec_cpu_period", &["100000"]),
        ("container_spec_cpu_quota", &[]),
        ("container_spec_memory_limit_bytes", &["0"]),
        ("container_spec_memory_swap_limit_bytes", &["1024"]),
        ("container_memory_failures_total", &["6", "6"]),
        ("container_threads_max", &["0"]),
        ("container_swap_limit_bytes", &["1024"]),
        ("resource_scrape_error", &["0"]),
    ] {
        let samples = page.lines().filter(|line| line.starts_with(name));
        let values: Vec<_> = samples.filter_map(|it| it.split(' ').nth(1)).collect();
        assert_eq!(values, expected, "{name}");
    }
    assert!(page.contains(r#"id="/all""#), "{page}");
    let page = summary::page("n", &snapshot, None);
    let swap = &page["pods"][0]["containers"][0]["swap"];
    assert_eq!(swap["swapAvailableBytes"], 1000);
    let all = &page["node"]["systemContainers"][0];
    assert_eq!(all["name"], "pods");
    assert_eq!(all["memory"]["workingSetBytes"], 4096);
}

#[test]
fn a_pod_has_usage_only_if_all_its_containers_have() {
    let mut snapshot = snapshot();
    let figures = json!({
        "timestampNanos": 100_000_000_000_u64, "windowNanos": 15_000_000_000_u64,
        "nanoCores": 250_000_000, "workingSetBytes": 4096,
    });
    let expected = json!({"node": figures, "pods": {"shop/web": {"app": figures}}});
    assert_eq!(usage::page(&snapshot), expected);
    let mut new = snapshot.pods[0].containers[0].clone();
    (new.name, new.measured.rate) = ("new".to_owned(), None);
    snapshot.pods[0].containers.push(new);
    assert_eq!(usage::page(&snapshot)["pods"], json!({}));
}
