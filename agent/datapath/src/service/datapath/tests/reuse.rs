//! Which programs a start verifies, and which it takes from the last one.

use std::collections::BTreeSet;

use aya::maps::MapInfo;
use aya::programs::ProgramInfo;

use super::*;
use crate::service::sizes::UNUSED;

/// The IDs of the loaded programs.
fn programs(data_path: &DataPath) -> BTreeSet<u32> {
    let loaded = data_path.inner.loaded.lock();
    let infos = loaded
        .ebpf
        .programs()
        .filter_map(|(_, program)| program.info().ok());
    infos.map(|info| info.id()).collect()
}

/// The one directory of pinned programs.
fn pinned(node: &TestNode) -> PathBuf {
    let directories: Vec<_> = pins::named(&node.bpffs_dir.join("programs")).collect();
    let [(_, directory)] = directories.try_into().unwrap();
    directory
}

fn assert_serves(node: &TestNode, data_path: DataPath) {
    let backend = tcp_backend("127.0.0.1");
    let mut changes = web(&[("127.0.0.1", true)], backend.port());
    changes.push(ClusterChange::Synced);
    assert_eq!(node.synchroniser(data_path).apply(changes).problem, None);
    assert_eq!(ask(vip(80)).unwrap().0, "127.0.0.1");
}

#[test]
fn a_restart_takes_all_programs_and_reads_their_samples() {
    let Some(node) = TestNode::new("reuse") else {
        return;
    };
    let config = ServiceConfig {
        dual_stack: false,
        ..node.config()
    };
    let open = || DataPath::open_with(&config, true, OBJECT, &verify::CLASSIFIERS).unwrap();
    let first = programs(&open());
    assert_eq!(
        first.len(),
        verify::CLASSIFIERS.len() + program::CGROUP.len()
    );
    // The reused programs can also get new links.
    bpffs::remove(&node.bpffs_dir.join("links")).unwrap();

    let second = open();
    assert_eq!(programs(&second), first);
    let connect = ProgramInfo::from_pin(pinned(&node).join("connect4")).unwrap();
    let written = connect.map_ids().unwrap().unwrap();
    let read = second.duplicate(pintle_ebpf_abi::sample::SAMPLED).unwrap();
    assert!(written.contains(&read.info().unwrap().id()));
    assert_serves(&node, second);
}

#[test]
fn other_builds_settings_or_maps_and_incomplete_pins_are_verified_again() {
    let Some(node) = TestNode::new("stale") else {
        return;
    };
    let mut config = ServiceConfig {
        dual_stack: false,
        ..node.config()
    };
    let mut last = programs(&DataPath::open(&config).unwrap());
    let mut assert_new = |cause: &str, config: &ServiceConfig, object: &[u8]| {
        let classifiers = [program::POD_INGRESS];
        let open = || programs(&DataPath::open_with(config, true, object, &classifiers).unwrap());
        let new = open();
        assert!(new.is_disjoint(&last), "{cause}");
        assert_eq!(open(), new, "{cause}");
        last = new;
    };
    config.cluster_ips = "10.96.0.0/17".parse().unwrap();
    assert_new("another CIDR", &config, OBJECT);
    config.map_memory *= 2;
    assert_new("resized maps", &config, OBJECT);
    for pin in ["getpeername6", "maps/SAMPLED"] {
        std::fs::remove_file(pinned(&node).join(pin)).unwrap();
        assert_new(pin, &config, OBJECT);
    }
    std::fs::remove_file(pins::of(&node.bpffs_dir, map::PODS)).unwrap();
    assert_new("a recreated map", &config, OBJECT);
    assert_new("another build", &config, &[OBJECT, &[0]].concat());
    assert_serves(&node, DataPath::open(&config).unwrap());
}

#[test]
fn a_preload_is_pinned_only_when_it_is_adopted() {
    let Some(node) = TestNode::new("preload") else {
        return;
    };
    let config = ServiceConfig {
        dual_stack: false,
        ..node.config()
    };
    let preload = Preload::start(&config).unwrap();
    assert!(!node.bpffs_dir.exists());
    let (data_path, preload) = preload.open(&config).unwrap();
    preload.unwrap().finish(&data_path).unwrap();
    let preloaded = programs(&data_path);
    assert_serves(&node, data_path);
    assert!(Preload::start(&config).is_none());
    let restarted = DataPath::open_with(
        &config,
        true,
        &probe::object().unwrap(),
        &verify::CLASSIFIERS,
    );
    assert_eq!(programs(&restarted.unwrap()), preloaded);

    remove_pins(&node.bpffs_dir).unwrap();
    let (_, preload) = Preload::start(&config)
        .unwrap()
        .open(&node.config())
        .unwrap();
    assert!(preload.is_none());
    let aliases = MapInfo::from_pin(pins::of(&node.bpffs_dir, map::ALIASES)).unwrap();
    assert!(
        aliases.max_entries() > UNUSED,
        "the preload was for other settings"
    );
}
