//! The list of formats against the samples, the tests and the manual; and the formats that need no private code.

mod annotations;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::panic::catch_unwind;
use std::time::Duration;

use pintle_kube_types::cluster_config::{self, Scoring, Spec};
use pintle_kube_types::dns_rules::DnsRules;
use pintle_util::formats::{ALL, BPF_MAPS, CLUSTER_CONFIG, CONNECTION_TABLES, JOINED};
use serde::Deserialize;

use super::*;
use crate as samples;

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    entries.map(|it| it.unwrap().path())
}

/// The constants that sources pass to [`of`], in lower case and without underscores.
fn find_tested(path: &Path, tested: &mut BTreeSet<String>) {
    if path.extension().is_some_and(|it| it == "rs") {
        for call in fs::read_to_string(path)
            .unwrap()
            .split("samples::of(")
            .skip(1)
        {
            let argument = call.split(',').next().unwrap().trim();
            let constant = argument.rsplit("::").next().unwrap();
            tested.insert(constant.replace('_', "").to_lowercase());
        }
    } else if !path.ends_with("target") && !path.ends_with("node_modules") {
        entries(path).for_each(|it| find_tested(&it, tested));
    }
}

#[test]
fn every_format_has_samples_and_a_test() {
    let (root, mut tested) = (workspace().join("tests/formats"), BTreeSet::new());
    for directory in ["agent", "control-plane", "tests/formats/src"] {
        find_tested(&workspace().join(directory), &mut tested);
    }
    for Format { name, version, .. } in ALL {
        assert!(tested.contains(&name.to_lowercase()), "{name} has no test");
        let versions = entries(&root.join(name)).map(|path| {
            let parsed = parse_name(path.file_name().unwrap().to_str().unwrap());
            parsed.expect("a name such as v1-0.3.0.json").0[0]
        });
        let (newest, version) = (versions.max(), u32::from(*version));
        assert_eq!(newest, Some(version), "the samples of {name}. {ADVICE}");
    }
    for directory in entries(&root).filter(|it| it.is_dir() && !it.ends_with("src")) {
        let formats = ALL.iter().filter(|it| directory.ends_with(it.name));
        assert_eq!(formats.count(), 1, "{}", directory.display());
    }
}

#[test]
fn the_readme_lists_every_format() {
    let mut table = String::from("|---|---|---|---|\n");
    for it in ALL {
        let (name, version, place, marker) = (it.name, it.version, it.place, it.marker);
        writeln!(table, "| `{name}` | {version} | {place} | {marker} |").unwrap();
    }
    let page = fs::read_to_string(workspace().join("tests/formats/README.md")).unwrap();
    let is_listed = page.contains(&format!("{table}\n"));
    assert!(is_listed, "README.md needs this table:\n{table}");
}

#[test]
fn a_change_fails_and_no_sample_is_overwritten() {
    let directory = tempfile::tempdir().unwrap();
    let passes = |version, release: Option<&str>, written: &str| {
        let samples = Samples {
            directory: directory.path().to_owned(),
            write_as: release.map(str::to_owned),
            ..of(Format { version, ..JOINED }, "txt")
        };
        catch_unwind(|| samples.assert_written(written.as_bytes())).is_ok()
    };
    assert!(!passes(1, None, "old"));
    assert!(passes(1, Some("0.9.0"), "old"));
    assert!(passes(1, Some("0.10.0"), "old"));
    assert!(!passes(1, None, "new"));
    assert!(!passes(1, Some("0.9.0"), "new"));
    assert!(passes(1, None, "old"));
    assert!(!passes(2, None, "old"));
    assert!(passes(1, Some("0.10.0"), "new"));
    assert!(passes(1, None, "new"));
}

#[test]
fn a_field_that_is_left_out_while_empty_is_noticed() {
    #[derive(Serialize, Deserialize)]
    struct Tree {
        children: Option<Vec<Tree>>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        claims: Vec<u8>,
    }

    let missing = fields::missing::<BTreeMap<String, Tree>>;
    let without = json!({"a": {"children": [{"children": null}]}});
    assert_eq!(missing(without), [("Tree", "claims")]);
    let with = json!({"a": {"children": [{"children": null, "claims": [1]}]}});
    assert!(missing(with).is_empty());
}

/// A line for each map: its pin, type, key size and value size.
#[test]
fn samples_of_the_bpf_maps() {
    assert_eq!(pintle_ebpf_abi::VERSION, u32::from(BPF_MAPS.version));
    let object = read(&workspace().join("agent-ebpf/pintle.bpf.o"));
    let mut shapes = BTreeMap::new();
    for (name, map) in aya_obj::Object::parse(&object).unwrap().maps {
        if !name.starts_with('.') {
            let shape = format!("{} {} {}", map.map_type(), map.key_size(), map.value_size());
            shapes.insert(pintle_ebpf_abi::Pin(&name).to_string(), shape);
        }
    }
    let mut written = String::new();
    for (pin, shape) in &shapes {
        writeln!(written, "{pin} {shape}").unwrap();
    }
    let samples = samples::of(BPF_MAPS, "txt");
    samples.assert_written(written.as_bytes());
    for sample in samples.read() {
        for line in String::from_utf8(sample).unwrap().lines() {
            let (pin, shape) = line.split_once(' ').unwrap();
            let is_kept = shapes.get(pin).is_none_or(|it| it == shape);
            assert!(is_kept, "{pin} has another layout and needs a new version");
        }
    }
}

/// The slots of each table, and how each key and value reads the bytes 0, 1, 2 and so on.
#[test]
fn samples_of_the_connection_tables() {
    use pintle_ebpf_abi::kept::{KeptAffinity, KeptAlias, PolicyFlow, SocketEntry};
    use pintle_ebpf_abi::table::{TABLES, Table, Tracked};
    use pintle_ebpf_abi::{Address6, AffinityKey, Entry, Flow, FlowKey, Pin, UdpFlowKey};

    fn layout<K, V>(table: Table) -> String
    where
        K: Entry<Bytes = [u8; 16]> + Debug,
        V: Entry<Bytes = [u8; 16]> + Debug,
    {
        let byte = |at: usize| u8::try_from(at).unwrap();
        let key = K::from_bytes(std::array::from_fn(byte));
        let value = Tracked::<V>::from_bytes(std::array::from_fn(byte));
        format!(
            "{} {} {key:x?} {value:x?}\n",
            table.current(),
            table.previous()
        )
    }

    let pin = format!("lasting/TABLES-{}", CONNECTION_TABLES.version);
    assert_eq!(Pin(TABLES).to_string(), pin);
    let layouts = [
        layout::<FlowKey, Flow>(Table::Connections),
        layout::<UdpFlowKey, SocketEntry>(Table::Sockets),
        layout::<FlowKey, PolicyFlow>(Table::Policies),
        layout::<AffinityKey, KeptAffinity>(Table::Affinities),
        layout::<Address6, KeptAlias>(Table::Clients),
    ];
    samples::of(CONNECTION_TABLES, "txt").assert_written(layouts.concat().as_bytes());
}

/// What each combination of a record's flags means, in bits and bytes, so that no name or constant can change unnoticed.
#[test]
fn samples_of_the_connection_flags() {
    use pintle_ebpf_abi::conntrack::{self, Pair, Segment};
    use pintle_ebpf_abi::{ESTABLISHED, FINISHED, MOVED, OF_POD, OPENING, THROUGH, UNTOUCHED};

    let names = [
        ("THROUGH", THROUGH),
        ("UNTOUCHED", UNTOUCHED),
        ("OF_POD", OF_POD),
        ("OPENING", OPENING),
        ("ESTABLISHED", ESTABLISHED),
        ("FINISHED", FINISHED),
        ("AWAITING", conntrack::AWAITING),
        ("MOVED", MOVED),
        ("MARK", conntrack::MARK),
        ("EVICTABLE", conntrack::EVICTABLE),
        ("RESET", conntrack::RESET),
        ("REPLY", conntrack::REPLY),
        ("CURRENT", conntrack::CURRENT),
    ];
    let mut written = String::new();
    for (name, bits) in names {
        writeln!(written, "{name} {bits:08x}").unwrap();
    }
    let describe = |pair: Pair| {
        let is_steady = conntrack::is_steady(pair.own, conntrack::ACK, u32::MAX);
        let timeouts = [pair.tcp_timeout(), pair.udp_timeout(0), pair.udp_timeout(9)];
        format!(
            "{:08x} {:08x} {:?} {timeouts:?} {is_steady}",
            pair.own,
            pair.other,
            pair.phase()
        )
    };
    // One bit of an established connection's first entry is flipped.
    for bit in 0..u32::BITS {
        let pair = Pair {
            own: 0x8000_0010 ^ 1 << bit,
            other: 0xc000_0010,
        };
        writeln!(written, "bit {bit}: {}", describe(pair)).unwrap();
    }
    let (client, server) = (0x1234_5678_u32, 0x9abc_def0_u32);
    let segments = [
        ("SYN", true, 0x02, 1),
        ("SYN-ACK", false, 0x12, 1),
        ("ACK", true, 0x10, 1),
        ("data", true, 0x18, 1),
        ("FIN", false, 0x11, 2),
        ("FIN", true, 0x11, 2),
        ("RST", true, 0x04, 2),
    ];
    let mut flags = [0xc000_0018, 0x8000_0018];
    for (name, is_client, control, sent) in segments {
        let (own, other) = (usize::from(is_client), usize::from(!is_client));
        let starts = [server, client];
        let segment = Segment {
            control,
            end: starts[own] + sent,
            ack: starts[other] + 1,
        };
        let pair = Pair {
            own: flags[own],
            other: flags[other],
        }
        .after(segment);
        (flags[own], flags[other]) = (pair.own, pair.other);
        writeln!(written, "{name}: {}", describe(pair)).unwrap();
    }
    samples::of(CONNECTION_TABLES, "flags.txt").assert_written(written.as_bytes());
}

#[test]
fn samples_of_the_cluster_config() {
    let spec = Spec {
        api_address: Some([192, 0, 2, 10].into()),
        load_balancer_ranges: vec!["192.0.2.128/25".parse().unwrap()],
        load_balancer_pools: serde_json::from_value(json!([{
            "name": "public", "addresses": ["198.51.100.0/24"], "autoAssign": false, "avoidBuggyIPs": true,
            "disabled": true, "priority": 1, "namespaces": ["shop"],
            "namespaceSelectors": [{"matchLabels": {"team": "a"}}],
            "serviceSelectors": [{"matchExpressions": [{"key": "public", "operator": "Exists"}]}],
        }]))
        .unwrap(),
        load_balancer_classes: vec!["example.com/lb".to_owned()],
        load_balancer_node_addresses: Some(true),
        dns: DnsRules::from_json(&json!({
            "hosts": [{"ip": "192.0.2.7", "hostnames": ["nas.example.com"]}],
            "stubDomains": [{"domain": "consul", "nameservers": ["192.0.2.53:8600"]}],
            "rewrites": [{"from": "*.example.com", "to": "web.default.svc.cluster.local"}],
        })),
        scoring: Some(Scoring::MostAllocated),
        grace: Some(Duration::from_secs(50)),
        startup_grace: Some(Duration::from_millis(90_500)),
        eviction_rate: Some(0.5),
        secondary_eviction_rate: Some(0.25),
        unhealthy_zone_threshold: Some(0.75),
        large_zone: Some(20),
        terminated_pods: Some(100),
        event_ttl: Some(Duration::from_hours(3)),
        not_ready_seconds: Some(30),
        unreachable_seconds: Some(40),
        anonymous_auth: Some(false),
        cluster_name: Some("staging".to_owned()),
        service_account_issuer: Some("https://oidc.example.com/staging".to_owned()),
        pod_security: serde_json::from_value(json!({
            "defaults": {"enforce": "baseline"}, "exemptions": {"namespaces": ["kube-system"]},
        }))
        .unwrap(),
        traffic_failover: Some(false),
        image_sharing: Some(true),
        history_retention: Some(Duration::from_secs(3600)),
        fencing: Some(true),
        wireguard: Some(true),
        traefik: Some(true),
        traefik_image: Some("registry.example.com/traefik:v3".to_owned()),
        local_path_class: Some(true),
        default_kubelet_port: Some(10250),
        strict_network_policy: Some(false),
        deny_external_ips: Some(true),
    };
    let written = json!({
        "apiVersion": format!("{}/{}", cluster_config::GROUP, cluster_config::VERSION),
        "kind": cluster_config::KIND,
        "metadata": {"name": cluster_config::NAME},
        "spec": spec.to_json(),
    });
    let samples = samples::of(CLUSTER_CONFIG, "json");
    samples.assert_written_json(written.to_string().as_bytes());
    for sample in samples.read() {
        let (sample, mut expected) = (value(&sample), spec.clone());
        // 0.3.0 has no such setting.
        if sample["spec"][cluster_config::DNS].is_null() {
            expected.dns = DnsRules::default();
            expected.pod_security = None;
            expected.fencing = None;
            expected.traffic_failover = None;
        }
        if sample["spec"][cluster_config::CLUSTER_NAME].is_null() {
            expected.cluster_name = None;
            expected.history_retention = None;
            expected.service_account_issuer = None;
        }
        if sample["spec"][cluster_config::IMAGE_SHARING].is_null() {
            expected.image_sharing = None;
        }
        if sample["spec"][cluster_config::TRAEFIK].is_null() {
            (expected.traefik, expected.traefik_image) = (None, None);
            (expected.local_path_class, expected.default_kubelet_port) = (None, None);
        }
        if sample["spec"][cluster_config::POOLS].is_null() {
            expected.load_balancer_pools.clear();
            expected.load_balancer_classes.clear();
            expected.load_balancer_node_addresses = None;
        }
        if sample["spec"][cluster_config::STRICT_NETWORK_POLICY].is_null() {
            (expected.strict_network_policy, expected.deny_external_ips) = (None, None);
        }
        if sample["spec"][cluster_config::EVENT_TTL].is_null() {
            expected.event_ttl = None;
        }
        assert_eq!(Spec::from_json(&sample["spec"]), expected);
    }
}
