//! Slices in the shapes that NVIDIA's and Intel's drivers publish, and the claim for extended resources.

use futures_util::FutureExt;

use super::*;
use crate::devices::ledger::Verb;

/// The profiles of an A100 with 40 GB: name, multiprocessors, memory slices, and the slices at which one can start.
const PROFILES: [(&str, usize, usize, &[usize]); 5] = [
    ("1g", 14, 1, &[0, 1, 2, 3, 4, 5, 6]),
    ("2g", 28, 2, &[0, 2, 4]),
    ("3g", 42, 4, &[0, 4]),
    ("4g", 56, 4, &[0]),
    ("7g", 98, 8, &[0]),
];

/// A pool with one slice of counters, and one slice of overlapping MIG partitions for each GPU.
fn mig(gpus: usize) -> Vec<Value> {
    let counters = |processors: usize, slices: std::ops::Range<usize>| {
        let mut counters = json!({"multiprocessors": {"value": processors.to_string()}});
        for index in slices {
            counters[format!("memory-slice-{index}")] = json!({"value": "1"});
        }
        counters
    };
    let part = |name: &str, field: &str, content: Value| {
        let mut part = slice("n", 0);
        part["metadata"]["name"] = name.into();
        part["spec"]["pool"]["resourceSliceCount"] = (gpus + 1).into();
        part["spec"][field] = content;
        part
    };
    let sets =
        (0..gpus).map(|it| json!({"name": format!("gpu{it}"), "counters": counters(98, 0..8)}));
    let mut slices = vec![part("counters", "sharedCounters", sets.collect())];
    for gpu in (0..gpus).map(|it| format!("gpu{it}")) {
        let mut devices = Vec::new();
        for (profile, processors, size, starts) in PROFILES {
            devices.extend(starts.iter().map(|start| json!({
                "name": format!("{gpu}-{profile}-{start}"),
                "attributes": {"profile": {"string": profile}, "parent": {"string": gpu}},
                "consumesCounters": [{"counterSet": gpu, "counters": counters(processors, *start..start + size)}],
            })));
        }
        slices.push(part(&gpu, "devices", devices.into()));
    }
    slices
}

fn profiles(names: &[&str]) -> Value {
    let requests = (names.iter().enumerate())
        .map(|(i, it)| exactly(&format!("r{i}"), 1, &format!("@profile == '{it}'")));
    json!({"requests": requests.collect::<Value>()})
}

fn constrained(mut devices: Value, kind: &str) -> Value {
    devices["constraints"] = json!([{kind: "gpu.io/parent"}]);
    devices
}

#[test]
fn mig_partitions_of_one_gpu_do_not_overlap() {
    let mut cache = Cache::with(&mig(2));
    let balanced = constrained(profiles(&["1g", "1g", "2g", "3g"]), "matchAttribute");
    assert_eq!(
        cache.ask("a", &balanced),
        "r0=gpu0-1g-2 r1=gpu0-1g-3 r2=gpu0-2g-0 r3=gpu0-3g-4"
    );
    assert!(
        cache
            .ask("x", &profiles(&["7g", "1g"]))
            .contains("lack the shared counters")
    );
    assert_eq!(cache.ask("b", &profiles(&["7g"])), "r0=gpu1-7g-0");
    assert_eq!(
        cache.ask("x", &profiles(&["1g"])),
        "all matching devices are in use"
    );
    cache.ledger.unreserve(&pod("a", &["a"]));
    let apart = constrained(profiles(&["1g", "1g"]), "distinctAttribute");
    assert!(
        cache
            .ask("x", &apart)
            .contains("differ in distinctAttribute gpu.io/parent")
    );
    cache.ledger.unreserve(&pod("b", &["b"]));
    assert_eq!(cache.ask("c", &apart), "r0=gpu0-1g-0 r1=gpu1-1g-0");
}

/// In kubernetes#140802 a device gave its counters back when the driver withdrew it.
#[test]
fn counters_are_not_trusted_while_the_pool_is_inconsistent() {
    let slices = mig(1);
    let mut cache = Cache::with(&slices);
    assert_eq!(cache.ask("a", &profiles(&["7g"])), "r0=gpu0-7g-0");
    let mut without = slices[1].clone();
    without["spec"]["devices"].as_array_mut().unwrap().pop();
    cache.publish(&without);
    assert!(
        cache
            .ask("x", &profiles(&["1g"]))
            .ends_with("no longer published")
    );
    cache.ledger.unreserve(&pod("a", &["a"]));
    assert_eq!(cache.ask("b", &profiles(&["1g"])), "r0=gpu0-1g-0");
    let mut renamed = slices[0].clone();
    renamed["spec"]["sharedCounters"][0]["name"] = "other".into();
    cache.publish(&renamed);
    assert!(
        cache
            .ask("x", &profiles(&["1g"]))
            .ends_with("an undefined counter")
    );
}

#[test]
fn the_work_for_partitions_is_bounded() {
    let mut cache = Cache::with(&mig(8));
    let full = [["4g"; 8], ["3g"; 8]].concat();
    let crowded = [&full[..], &["3g"]].concat();
    assert!(
        cache
            .ask("x", &profiles(&crowded))
            .contains("lack the shared counters")
    );
    let mut hostile = one(25, "@profile != '1g'");
    assert!(
        cache
            .ask("x", &hostile)
            .starts_with("the work limit was reached")
    );
    hostile["requests"][0]["exactly"]["count"] = 8.into();
    assert!(cache.ask("a", &hostile).starts_with("r=gpu0-2g-0"));
    cache.ledger.unreserve(&pod("a", &["a"]));
    assert_eq!(cache.ask("b", &profiles(&full)).split(' ').count(), 16);
}

#[test]
fn shares_of_a_gpu_follow_its_request_policies() {
    let mut intel = slice("n", 1);
    intel["spec"]["devices"][0] = json!({"name": "0000-03-00-0-0x56a0", "allowMultipleAllocations": true, "capacity": {
        "memory": {"value": "16Gi", "requestPolicy": {"default": "2Gi", "validRange": {"min": "1Gi", "max": "12Gi", "step": "1Gi"}}},
        "millicores": {"value": "1k", "requestPolicy": {"default": "100", "validValues": ["100", "250", "500"]}},
    }});
    let mut cache = Cache::with(&[intel.clone()]);
    let mut ids = std::collections::BTreeSet::new();
    for (name, requests, expected) in [
        ("a", json!({}), "2Gi 100"),
        (
            "b",
            json!({"gpu.io/memory": "2049Mi", "millicores": "101"}),
            "3Gi 250",
        ),
        ("x", json!({"memory": "13Gi"}), "no matching device has"),
        ("x", json!({"millicores": "501"}), "no matching device has"),
        (
            "x",
            json!({"memory": "12Gi"}),
            "all matching devices are in use",
        ),
        ("c", json!({"memory": "1"}), "1Gi 100"),
    ] {
        let mut devices = one(1, "true");
        devices["requests"][0]["exactly"]["capacity"] = json!({"requests": requests});
        let mut found = cache.ask(name, &devices);
        if found.starts_with("r=") {
            let result = &cache.allocation(name)["devices"]["results"][0];
            assert!(ids.insert(result["shareID"].as_str().unwrap().to_owned()));
            let consumed = &result["consumedCapacity"];
            found = format!("{} {}", consumed["memory"], consumed["millicores"]).replace('"', "");
        }
        assert!(found.starts_with(expected), "{name}: {found}");
    }
    assert_eq!(
        cache.ask("x", &one(2, "true")),
        "needs 2 devices but only 1 match"
    );
    // A device that the driver no longer shares stays with the claims that have it.
    intel["spec"]["devices"][0]["allowMultipleAllocations"] = false.into();
    cache.publish(&intel);
    assert_eq!(
        cache.ask("x", &one(1, "true")),
        "all matching devices are in use"
    );
}

#[test]
fn each_device_of_a_slice_can_have_its_own_nodes() {
    let rack = |it: &str| json!({"nodeSelectorTerms": [{"matchExpressions": [{"key": "rack", "operator": "In", "values": [it]}]}]});
    let mut fabric = slice("fabric", 4);
    fabric["spec"]["nodeName"].take();
    fabric["spec"]["perDeviceNodeSelection"] = true.into();
    let devices = &mut fabric["spec"]["devices"];
    (devices[0]["nodeName"], devices[1]["nodeName"]) = ("m".into(), "n".into());
    (devices[2]["nodeSelector"], devices[3]["nodeSelector"]) = (rack("2"), rack("1"));
    let mut cache = Cache::with(&[fabric]);
    assert_eq!(cache.ask("a", &one(1, "true")), "r=d1");
    assert_eq!(
        cache.allocation("a")["nodeSelector"]["nodeSelectorTerms"][0]["matchFields"][0]["values"],
        json!(["n"])
    );
    assert_eq!(cache.ask("b", &one(1, "true")), "r=d3");
    assert_eq!(cache.allocation("b")["nodeSelector"], rack("1"));
    assert_eq!(
        cache.ask("x", &one(1, "true")),
        "all matching devices are in use"
    );
}

impl Cache {
    /// Stores the one write that is due, with `edit` applied.
    fn store(&mut self, verb: Verb, version: &str, edit: impl FnOnce(&mut Value)) -> Value {
        let writes = self.ledger.take_writes();
        assert!(writes.len() == 1 && writes[0].verb == verb);
        let mut claim = json!(*writes[0].claim);
        claim["metadata"]["resourceVersion"] = version.into();
        edit(&mut claim);
        self.set_claim(&decode(&claim), true);
        claim
    }
}

#[test]
fn a_pod_is_bound_only_once_the_binding_conditions_are_true() {
    for (condition, outcome) in [
        ("Attached", "Some(Ok(()))"),
        ("Failed", "d0 is Failed (Why: so)"),
    ] {
        let mut fabric = slice("n", 2);
        fabric["spec"]["devices"][0]["bindingConditions"] = json!(["Attached"]);
        fabric["spec"]["devices"][0]["bindingFailureConditions"] = json!(["Failed"]);
        let mut cache = Cache::with(&[fabric]);
        assert_eq!(cache.ask("ready", &one(1, "true")), "r=d1");
        assert_eq!(cache.ask("a", &one(1, "true")), "r=d0");
        let mut pre_bind = cache.ledger.commit(&pod("a", &["a"]));
        let mut claim = cache.store(Verb::Allocate, "2", |_| {});
        assert!(cache.ledger.take_writes().is_empty());
        assert_eq!((&mut pre_bind).now_or_never(), None);
        claim["metadata"]["resourceVersion"] = "3".into();
        claim["status"]["devices"] = json!([{"driver": "gpu.io", "pool": "n", "device": "d0", "conditions": [
            {"type": condition, "status": "True", "reason": "Why", "message": "so", "lastTransitionTime": "2020-01-01T00:00:00Z"},
        ]}]);
        cache.set_claim(&decode(&claim), true);
        assert!(cache.ledger.take_writes().is_empty());
        let found = format!("{:?}", pre_bind.now_or_never());
        assert!(found.contains(outcome), "{found}");
        assert_eq!(
            cache.plan(&pod("b", &["a"])).is_err(),
            condition == "Failed"
        );
    }
}

const GPU: &str = "nvidia.com/gpu";

/// Init containers come first. Each has its number of GPUs, and is a sidecar if its name says so.
fn gpu_pod(init: &[(&str, u8)], regular: &[(&str, u8)]) -> PodInfo {
    let [init, regular] = [init, regular].map(|all| {
        let containers = all.iter().map(|(name, count)| {
            json!({
                "name": name, "restartPolicy": (*name == "sidecar").then_some("Always"),
                "resources": {"requests": {"cpu": "1", GPU: count.to_string()}},
            })
        });
        containers.collect::<Value>()
    });
    PodInfo::new(decode(&json!({
        "metadata": {"name": "p", "namespace": "default", "uid": "u"},
        "spec": {"initContainers": init, "containers": regular},
    })))
}

fn with_gpu_class(devices: usize) -> Cache {
    let mut cache = Cache::with(&[slice("n", devices)]);
    for (name, year) in [("old", 2020), ("second", 2021), ("first", 2021)] {
        let metadata =
            json!({"name": name, "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
        cache.set_class(
            &decode(&json!({"metadata": metadata, "spec": {"extendedResourceName": GPU}})),
            true,
        );
    }
    cache.refresh();
    cache
}

#[test]
fn init_containers_borrow_the_devices_of_later_containers() {
    let mut cache = with_gpu_class(4);
    assert!(
        cache
            .take_resources()
            .unwrap()
            .contains("deviceclass.resource.kubernetes.io/old")
    );
    let pod = gpu_pod(
        &[("one", 1), ("sidecar", 1), ("three", 3), ("two", 2)],
        &[("main", 1), ("none", 0)],
    );
    assert_eq!(pod.requests.scalar[GPU], 4);
    let (plan, node) = (cache.plan(&pod).unwrap().unwrap(), node("n").build());
    let needs = cache.needs(&plan, &node).unwrap();
    let mappings = needs.extended.iter().flat_map(|it| &it.request_mappings);
    let mut mappings: Vec<_> = mappings
        .map(|it| format!("{}:{}", it.container_name, &it.request_name[10..11]))
        .collect();
    mappings.sort();
    assert_eq!(
        mappings.join(" "),
        "main:4 one:1 sidecar:1 three:2 three:4 two:2 two:4"
    );
    cache.place(&pod, &node).unwrap();
    let _pre_bind = cache.ledger.commit(&pod);
    let created = cache.store(Verb::Create, "1", |_| {});
    let exactly = json!({"allocationMode": "ExactCount", "count": 2, "deviceClassName": "first"});
    assert_eq!(
        created["spec"]["devices"]["requests"][1],
        json!({"name": "container-2-request-1", "exactly": exactly})
    );
    assert_eq!(
        cache.ask("x", &one(1, "true")),
        "all matching devices are in use"
    );
    let allocated = cache.store(Verb::Allocate, "2", |_| {});
    assert_eq!(allocated["status"]["reservedFor"][0]["uid"], "u");
}

#[test]
fn a_node_serves_an_extended_resource_by_its_plugin_or_by_a_claim() {
    let (mut cache, pod) = (with_gpu_class(1), gpu_pod(&[], &[("main", 1)]));
    let plugin = node("m").allocatable(GPU, "1").build();
    // A trial leaves nothing behind.
    cache
        .place(&pod, &node("n").allocatable(GPU, "0").build())
        .unwrap();
    cache.ledger.unreserve(&pod);
    assert!(cache.ledger.keys(&pod).is_empty() && cache.ledger.take_writes().is_empty());

    // The devices were not chosen for the selector that a webhook adds.
    cache.place(&pod, &node("n").build()).unwrap();
    let pre_bind = cache.ledger.commit(&pod);
    let claim = cache.store(Verb::Create, "1", |it| {
        it["spec"]["devices"]["requests"][0]["exactly"]["selectors"] = selectors("false");
    });
    assert!(cache.ledger.take_writes().is_empty());
    assert!(pre_bind.now_or_never().unwrap().is_err());
    assert!(
        cache
            .place(&pod, &node("n").build())
            .unwrap_err()
            .contains("matches no device")
    );

    assert!(
        cache
            .place(&pod, &plugin)
            .unwrap_err()
            .ends_with("is being deleted")
    );
    cache.store(Verb::Delete, "1", |_| {});
    cache.set_claim(&decode(&claim), false);
    cache.place(&pod, &plugin).unwrap();
    assert_eq!(cache.ledger.commit(&pod).now_or_never(), Some(Ok(())));

    let mut foreign = claim;
    foreign["metadata"]["ownerReferences"][0]["uid"] = "other".into();
    cache.set_claim(&decode(&foreign), true);
    assert!(
        cache
            .place(&pod, &plugin)
            .unwrap_err()
            .ends_with("was not created for the pod")
    );
}
