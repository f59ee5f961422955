//! Allocation rules and messages, on the cache alone.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use pintle_client::Cacheable;
use pintle_client::transport::Body;
use pintle_kube_types::device_claims::FINALIZER;
use serde_json::{Value, json};

use super::cache::Cache;
use crate::pod::PodInfo;
use crate::test_objects::node;

mod drivers;
mod faults;
mod oracle;
mod preemption;

fn decode<K: Cacheable>(object: &Value) -> Arc<K> {
    Arc::new(K::decode(Body::from(object.to_string())).unwrap())
}

fn selectors(expression: &str) -> Value {
    json!([{"cel": {"expression": expression.replace('@', "device.attributes['gpu.io'].")}}])
}

/// The devices `d0`, `d1` and so on, in a pool that is named after the node. `numa` alternates.
fn slice(node: &str, devices: usize) -> Value {
    let device = |i| json!({"name": format!("d{i}"), "attributes": {"index": {"int": i}, "numa": {"int": i % 2}}});
    json!({"metadata": {"name": node}, "spec": {
        "driver": "gpu.io", "nodeName": node, "devices": (0..devices).map(device).collect::<Value>(),
        "pool": {"name": node, "generation": 1, "resourceSliceCount": 1},
    }})
}

/// A count of 0 asks for all devices.
fn choice(name: &str, count: usize, expression: &str) -> Value {
    let mode = if count == 0 { "All" } else { "ExactCount" };
    json!({"name": name, "deviceClassName": "gpu", "allocationMode": mode, "count": count, "selectors": selectors(expression)})
}

fn exactly(name: &str, count: usize, expression: &str) -> Value {
    json!({"name": name, "exactly": choice(name, count, expression)})
}

fn one(count: usize, expression: &str) -> Value {
    json!({"requests": [exactly("r", count, expression)]})
}

fn claim(name: &str, devices: &Value) -> Value {
    json!({"metadata": {"name": name, "namespace": "default", "resourceVersion": "1"}, "spec": {"devices": devices}})
}

fn pod(name: &str, claims: &[&str]) -> PodInfo {
    let entries = claims
        .iter()
        .map(|it| json!({"name": it, "resourceClaimName": it}));
    PodInfo::new(decode(&json!({
        "metadata": {"name": name, "namespace": "default", "uid": name},
        "spec": {"containers": [], "resourceClaims": entries.collect::<Value>()},
    })))
}

fn opaque(value: &str) -> Value {
    json!({"driver": "gpu.io", "parameters": {"from": value}})
}

impl Cache {
    fn with(slices: &[Value]) -> Self {
        let mut cache = Self::default();
        let spec = json!({"selectors": selectors("device.driver == 'gpu.io'"), "config": [{"opaque": opaque("class")}]});
        cache.set_class(
            &decode(&json!({"metadata": {"name": "gpu"}, "spec": spec})),
            true,
        );
        for slice in slices {
            cache.publish(slice);
        }
        cache
    }

    fn publish(&mut self, slice: &Value) {
        self.set_slice(&decode(slice), true);
        assert!(self.refresh());
    }

    fn place(&mut self, pod: &PodInfo, node: &Node) -> Result<(), String> {
        let plan = self.plan(pod)?.unwrap();
        self.filter(&plan, node)
            .map_err(|it| it.reasons.join(", "))?;
        self.reserve(&plan, pod, node)
    }

    fn allocation(&self, claim: &str) -> Value {
        json!(
            self.ledger
                .get(&format!("default/{claim}"))
                .unwrap()
                .allocation()
        )
    }

    /// Places a pod with a new claim on `n`. Returns its requests and devices, or the end of the message.
    fn ask(&mut self, name: &str, devices: &Value) -> String {
        self.set_claim(&decode(&claim(name, devices)), true);
        if let Err(message) = self.place(&pod(name, &[name]), &node("n").label("rack", "1").build())
        {
            self.ledger.remove(&format!("default/{name}"));
            return message.split_once(": ").unwrap().1.to_owned();
        }
        let allocation = self.allocation(name);
        let results = allocation["devices"]["results"]
            .as_array()
            .into_iter()
            .flatten();
        let results: Vec<_> = results
            .map(|it| format!("{}={}", it["request"], it["device"]))
            .collect();
        results.join(" ").replace('"', "")
    }
}

#[test]
fn a_message_tells_no_match_from_devices_in_use() {
    let mut cache = Cache::with(&[]);
    assert_eq!(
        cache.ask("x", &one(1, "true")),
        "no device is published for the node"
    );
    let mut other = slice("n", 1);
    other["metadata"]["name"] = "other".into();
    other["spec"]["driver"] = "nic.io".into();
    cache.publish(&other);
    let by_class =
        "selector 0 of DeviceClass \"gpu\" matches no device (device.driver == 'gpu.io')";
    assert_eq!(cache.ask("x", &one(1, "true")), by_class);
    cache.publish(&slice("n", 4));
    assert_eq!(cache.ask("a", &one(2, "@numa == 1")), "r=d1 r=d3");
    for (count, expression, message) in [
        (
            1,
            "1 >\n  2",
            "selector 0 of the request matches no device (1 > 2)",
        ),
        (
            0,
            "false",
            "selector 0 of the request matches no device (false)",
        ),
        (
            1,
            "@typo",
            "selector 0 of the request failed: no such key: typo",
        ),
        (
            1,
            "device.typo",
            "selector 0 of the request failed: compilation failed",
        ),
        (1, "@numa == 1", "all matching devices are in use"),
        (5, "true", "needs 5 devices but only 4 match"),
        (
            0,
            "true",
            "needs 4 devices but only 2 of the 4 that match are free",
        ),
        (33, "true", "a claim can have at most 32 devices"),
    ] {
        let found = cache.ask("x", &one(count, expression));
        assert!(found.starts_with(message), "{found}");
    }
    assert_eq!(cache.ask("b", &one(0, "@numa == 0")), "r=d0 r=d2");
    assert_eq!(cache.ask("empty", &json!({})), "");
}

#[test]
fn a_request_that_no_device_can_meet_says_why() {
    for (field, value, message) in [
        (
            "deviceClassName",
            json!("tpu"),
            "device class tpu does not exist",
        ),
        (
            "capacity",
            json!({"requests": {"a": "1"}}),
            "no matching device has the requested capacity",
        ),
        (
            "capacity",
            json!({"requests": {"a": "-1"}}),
            "the request for capacity a is negative",
        ),
    ] {
        let mut devices = one(1, "true");
        devices["requests"][0]["exactly"][field] = value;
        let found = Cache::with(&[slice("n", 1)]).ask("x", &devices);
        assert!(found.starts_with(message), "{found}");
    }
}

/// kubernetes#134434 did not copy the tolerations, so the pod was evicted.
#[test]
fn a_tainted_device_goes_only_to_a_request_that_tolerates_it() {
    let mut slice = slice("n", 3);
    for (index, effect) in ["NoExecute", "NoSchedule", "None"].into_iter().enumerate() {
        slice["spec"]["devices"][index]["taints"] =
            json!([{"key": "k", "value": "v", "effect": effect}]);
    }
    let mut cache = Cache::with(&[slice]);
    assert!(
        cache
            .ask("x", &one(0, "true"))
            .ends_with("they are tainted")
    );
    assert_eq!(cache.ask("a", &one(1, "true")), "r=d2");
    for (name, toleration, outcome) in [
        (
            "x",
            json!({"key": "k", "value": "other"}),
            "all matching devices are in use",
        ),
        (
            "b",
            json!({"key": "k", "value": "v", "effect": "NoSchedule"}),
            "r=d1",
        ),
        (
            "c",
            json!({"operator": "Exists", "tolerationSeconds": 5}),
            "r=d0",
        ),
    ] {
        let mut devices = one(1, "true");
        devices["requests"][0]["exactly"]["tolerations"] = json!([toleration]);
        assert_eq!(cache.ask(name, &devices), outcome);
    }
    let result = &cache.allocation("c")["devices"]["results"][0];
    assert_eq!(result["tolerations"][0]["tolerationSeconds"], 5);
}

#[test]
fn only_the_complete_newest_generation_of_a_pool_counts() {
    let mut cache = Cache::with(&[slice("n", 3)]);
    let mut forged = slice("evil", 1);
    forged["spec"]["pool"] = json!({"name": "n", "generation": 9, "resourceSliceCount": 1});
    cache.publish(&forged);
    assert_eq!(cache.ask("a", &one(1, "true")), "r=d0");
    cache.set_slice(&decode(&forged), false);
    for (name, device, outcome) in [
        ("first", "d0", "a pool of driver gpu.io is incomplete"),
        (
            "second",
            "d0",
            "a pool of driver gpu.io has duplicate device names",
        ),
        ("second", "d7", "r=d7"),
    ] {
        let mut next = slice("n", 1);
        next["metadata"]["name"] = name.into();
        next["spec"]["pool"] = json!({"name": "n", "generation": 2, "resourceSliceCount": 2});
        next["spec"]["devices"][0]["name"] = device.into();
        cache.publish(&next);
        assert_eq!(cache.ask("b", &one(1, "true")), outcome);
    }
}

#[test]
fn a_device_stays_held_while_its_driver_restarts() {
    let mut cache = Cache::with(&[slice("n", 128)]);
    let last = one(1, "@index == 127");
    assert_eq!(cache.ask("a", &last), "r=d127");
    cache.set_slice(&decode(&slice("n", 128)), false);
    cache.refresh();
    cache.publish(&slice("n", 128));
    assert_eq!(cache.ask("b", &last), "all matching devices are in use");
    cache.ledger.unreserve(&pod("a", &["a"]));
    assert!(!cache.refresh(), "the end of a trial requeues nothing");
    assert_eq!(cache.ask("b", &last), "r=d127");
}

#[test]
fn admin_access_neither_needs_nor_takes_a_free_device() {
    let mut cache = Cache::with(&[slice("n", 2)]);
    let mut admin = one(0, "true");
    admin["requests"][0]["exactly"]["adminAccess"] = true.into();
    assert_eq!(cache.ask("a", &one(1, "true")), "r=d0");
    assert_eq!(cache.ask("monitor", &admin), "r=d0 r=d1");
    assert_eq!(cache.ask("b", &one(1, "true")), "r=d1");
}

#[test]
fn the_chosen_alternative_decides_the_score_and_the_configuration() {
    let mut cache = Cache::with(&[slice("n", 1), slice("m", 2)]);
    let config = ["r", "r/two", "r/one"].map(|it| json!({"requests": [it], "opaque": opaque(it)}));
    let request = json!({"name": "r", "firstAvailable": [choice("two", 2, "true"), choice("one", 1, "true")]});
    let devices = json!({"requests": [request], "config": config});
    cache.set_claim(&decode(&claim("a", &devices)), true);
    let plan = cache.plan(&pod("a", &["a"])).unwrap().unwrap();
    assert_eq!(
        ["m", "n"].map(|it| cache.score(&plan, &node(it).build())),
        [Some(8), Some(7)]
    );
    assert_eq!(cache.ask("a", &devices), "r/one=d0");
    let expected = json!([
        {"source": "FromClass", "requests": ["r/one"], "opaque": opaque("class")},
        {"source": "FromClaim", "requests": ["r"], "opaque": opaque("r")},
        {"source": "FromClaim", "requests": ["r/one"], "opaque": opaque("r/one")},
    ]);
    assert_eq!(cache.allocation("a")["devices"]["config"], expected);
}

/// kubernetes#137617 could not share an allocation in flight, and kubernetes#139016 not mix it with a new one.
#[test]
fn pods_share_a_network_attached_device_from_the_nodes_that_reach_it() {
    let rack = json!({"nodeSelectorTerms": [{"matchExpressions": [{"key": "rack", "operator": "Exists"}]}]});
    let mut fabric = slice("fabric", 1);
    fabric["spec"]["nodeName"].take();
    fabric["spec"]["nodeSelector"] = rack.clone();
    let mut cache = Cache::with(&[fabric, slice("m", 1)]);
    assert_eq!(cache.ask("shared", &one(1, "true")), "r=d0");
    assert_eq!(cache.allocation("shared")["nodeSelector"], rack);
    cache.set_claim(&decode(&claim("own", &one(1, "true"))), true);
    let (both, near) = (
        pod("b", &["shared", "own", "own"]),
        node("m").label("rack", "2").build(),
    );
    let far = cache.place(&both, &node("m").build());
    assert_eq!(far.unwrap_err(), "resourceclaim not available on the node");
    cache.place(&both, &near).unwrap();
    let mut more = (2..300).map(|i| cache.place(&pod(&format!("p{i}"), &["shared"]), &near));
    assert_eq!(more.position(|it| it.is_err()), Some(254));
}

#[test]
fn a_pod_waits_for_its_claim() {
    let (mut cache, pod) = (Cache::with(&[slice("n", 1)]), pod("a", &["a"]));
    let node = node("n").build();
    assert_eq!(
        cache.place(&pod, &node).unwrap_err(),
        "could not find ResourceClaim \"default/a\""
    );
    for (name, helps) in [("unrelated", false), ("a", true)] {
        cache.set_claim(&decode(&claim(name, &one(1, "true"))), true);
        assert_eq!(cache.refresh(), helps);
    }
    cache.place(&pod, &node).unwrap();
}

#[test]
fn an_unused_allocation_is_released_only_if_a_scheduler_made_it() {
    for finalizers in [vec![], vec![FINALIZER]] {
        let (mut cache, mut claim) = (Cache::with(&[]), claim("a", &one(1, "true")));
        claim["metadata"]["finalizers"] = json!(finalizers);
        claim["status"] = json!({"allocation": {}});
        cache.set_claim(&decode(&claim), true);
        cache.ledger.release(&pod("a", &["a"]));
        let writes = cache.ledger.take_writes();
        assert_eq!(writes.len(), finalizers.len());
        assert!(
            writes
                .iter()
                .all(|it| super::ledger::stored(&it.claim).is_none())
        );
    }
}

/// kubernetes#130593 tried every order of equal devices.
#[test]
fn the_work_for_a_claim_is_bounded() {
    let mut cache = Cache::with(&[slice("n", 20)]);
    let requests = |count| {
        (0..count)
            .map(|i| exactly(&format!("r{i}"), 1, "true"))
            .collect::<Vec<_>>()
    };
    let crowded = cache.ask("x", &json!({"requests": requests(21)}));
    assert_eq!(
        crowded,
        "the pod's other requests need the matching devices that are free"
    );

    let same_index = |names: &[&str]| json!({"requests": names, "matchAttribute": "gpu.io/index"});
    let mut constraints = vec![same_index(&["r18", "r19"])];
    let impossible = cache.ask(
        "x",
        &json!({"requests": requests(20), "constraints": constraints}),
    );
    assert_eq!(
        impossible,
        "no free devices agree on matchAttribute gpu.io/index"
    );
    constraints.extend((0..18).map(|i| same_index(&[&format!("r{i}")])));
    let costly = one(1, "lists.range(400).all(a, lists.range(400).all(b, true))");
    for devices in [
        json!({"requests": requests(20), "constraints": constraints}),
        costly,
    ] {
        assert!(
            cache
                .ask("x", &devices)
                .starts_with("the work limit was reached")
        );
    }
    assert_eq!(cache.ask("a", &one(1, "true")), "r=d0");
}
