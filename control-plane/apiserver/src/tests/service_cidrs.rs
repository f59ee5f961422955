//! Added ServiceCIDRs, and IPAddresses that a backup tool restores.

use std::sync::atomic::{AtomicI64, Ordering};

use pintle_api::clock::Clock;

use super::networking::{MERGE, row};
use super::rbac::assert_refused;
use super::*;

const CIDRS: &str = "/apis/networking.k8s.io/v1/servicecidrs";
const ADDRESSES: &str = "/apis/networking.k8s.io/v1/ipaddresses";
const NODES: &str = "/api/v1/nodes";
const CONFIGS: &str = "/apis/config.pintle.io/v1alpha1/clusterconfigs";

async fn start(adjust: impl FnOnce(&mut ApiConfig)) -> Api {
    let mut api = Api::start().await;
    let mut config = api.server.config().clone();
    adjust(&mut config);
    api.server = ApiServer::build(config).await.unwrap();
    api
}

fn cidr(name: &str, cidrs: &[&str]) -> Value {
    json!({"metadata": {"name": name}, "spec": {"cidrs": cidrs}})
}

fn with(name: &str, field: &str, value: Value) -> Value {
    let mut service = service(name);
    service["spec"][field] = value;
    service
}

async fn pin(api: &Api, name: &str, address: &str) -> Answer {
    api.post(SERVICES, with(name, "clusterIP", address.into()))
        .await
}

async fn add_node(api: &Api, name: &str, address: &str) {
    let status = json!({
        "addresses": [{"type": "InternalIP", "address": address}],
    });
    api.create(NODES, json!({"metadata": {"name": name}, "status": status}))
        .await;
    let nodes = api
        .server
        .client(UserInfo::apiserver())
        .informer::<k8s_openapi::api::core::v1::Node>();
    pintle_wait::until(|| nodes.get(name).is_some()).await;
}

#[tokio::test]
async fn a_full_cidr_is_extended_and_a_terminating_one_allocates_nothing() {
    let api = start(|config| config.service_cidr = "10.96.0.0/28".to_owned()).await;
    for number in 0..12 {
        api.create(SERVICES, service(&format!("s{number}"))).await;
    }
    assert_refused(
        &api.post(SERVICES, service("a")).await,
        500,
        "range is full",
    );
    let mut more = cidr("more", &["10.97.0.0/29"]);
    more["metadata"]["finalizers"] = json!(["example.com/hold"]);
    api.create(CIDRS, more).await;
    for address in ["10.97.0.0", "10.97.0.7", "10.97.0.8"] {
        assert_refused(&pin(&api, "a", address).await, 422, "does not match");
    }
    assert_eq!(pin(&api, "a", "10.97.0.1").await.code, 201);
    assert_refused(&pin(&api, "b", "10.97.0.1").await, 422, "already allocated");
    let allocated = api.create(SERVICES, service("b")).await["spec"]["clusterIP"].take();
    let allocated = allocated.as_str().unwrap();
    assert!(allocated.starts_with("10.97.0."), "{allocated}");
    assert_eq!(
        row(&api, &format!("{ADDRESSES}/{allocated}"), 2).await[1],
        "services/default/b"
    );

    api.delete(&format!("{CIDRS}/more")).await;
    assert_refused(
        &api.post(SERVICES, service("c")).await,
        500,
        "range is full",
    );
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    assert_eq!(
        api.patch(&format!("{SERVICES}/a"), MERGE, label).await.code,
        200
    );
    // One that overlaps both hands out neither their addresses in use nor that of cluster DNS.
    api.create(CIDRS, cidr("all", &["10.96.0.0/15"])).await;
    for address in ["10.97.0.1", "10.96.0.10"] {
        assert_refused(&pin(&api, "c", address).await, 422, "already allocated");
    }
    assert_eq!(pin(&api, "c", "10.97.0.7").await.code, 201);
}

#[tokio::test]
async fn ipv6_cidrs_need_a_dual_stack_cluster() {
    let both = ["10.97.0.0/24", "fd00:97::/64"];
    let api = Api::start().await;
    let created = api.post(CIDRS, cidr("more", &both)).await;
    assert!(
        created.headers["warning"]
            .to_str()
            .unwrap()
            .contains("not dual-stack")
    );
    assert_eq!(pin(&api, "a", "fd00:97::1").await.code, 422);

    let api = start(|config| {
        config.service_cidr = "10.96.0.0/16,fd00:96::/108".to_owned();
        config.pod_cidr = "10.244.0.0/16,fd00:244::/48".to_owned();
    })
    .await;
    api.create(CIDRS, cidr("more", &both[..1])).await;
    let patch = json!({"spec": {"cidrs": both}});
    assert_eq!(
        api.patch(&format!("{CIDRS}/more"), MERGE, patch).await.code,
        200
    );
    assert_eq!(pin(&api, "a", "fd00:97::1:2:3:4").await.code, 201);
    for taken in ["fd00:244::/64", "241.0.0.0/16"] {
        assert_refused(
            &api.post(CIDRS, cidr("x", &[taken])).await,
            403,
            "belongs to pods",
        );
    }
}

#[tokio::test]
async fn a_cidr_captures_no_address_in_use_and_is_then_reserved() {
    let api = Api::start().await;
    add_node(&api, "n", "192.0.2.1").await;
    let ranges = json!({"loadBalancerRanges": ["198.51.100.0/28"]});
    api.create(
        CONFIGS,
        json!({"metadata": {"name": "cluster"}, "spec": ranges}),
    )
    .await;
    api.create(SERVICES, with("a", "externalIPs", json!(["203.0.113.9"])))
        .await;
    let services = api
        .server
        .client(UserInfo::apiserver())
        .informer::<k8s_openapi::api::core::v1::Service>();
    pintle_wait::until(|| services.get("default/a").is_some()).await;
    for (text, why) in [
        (
            "10.0.0.0/8",
            "overlaps 10.244.0.0/16, which belongs to pods",
        ),
        (
            "192.0.2.0/24",
            "contains 192.0.2.1, which belongs to node n",
        ),
        ("198.51.100.0/24", "belongs to loadBalancerRanges"),
        ("203.0.113.0/24", "belongs to Service default/a"),
        ("127.0.0.0/24", "loopback"),
        ("10.97.0.0/31", "expected a prefix"),
    ] {
        assert_refused(&api.post(CIDRS, cidr("x", &[text])).await, 403, why);
    }
    let default = format!("{CIDRS}/kubernetes");
    assert_eq!(api.delete(&default).await.code, 403);
    let patch = json!({"spec": {"cidrs": ["10.96.0.0/16", "fd00::/108"]}});
    assert_refused(
        &api.patch(&default, MERGE, patch).await,
        403,
        "create another",
    );

    api.create(CIDRS, cidr("more", &["10.97.0.0/24"])).await;
    let external = with("b", "externalIPs", json!(["10.97.0.9"]));
    assert_refused(
        &api.post(SERVICES, external).await,
        403,
        "reserved for pods and ClusterIPs",
    );
    let patch = json!({"spec": {"loadBalancerRanges": ["10.97.0.0/28"]}});
    assert_refused(
        &api.patch(&format!("{CONFIGS}/cluster"), MERGE, patch).await,
        403,
        "ClusterIPs",
    );
    let status = json!({"addresses": [{"type": "InternalIP", "address": "10.97.0.9"}]});
    let node = json!({"metadata": {"name": "m"}, "status": status});
    assert_refused(
        &api.as_user("node:m").post(NODES, node).await,
        403,
        "in the ServiceCIDR",
    );
}

/// Ahead by some seconds.
#[derive(Debug, Default)]
struct Ahead(AtomicI64);

impl Clock for Ahead {
    fn now(&self) -> jiff::Timestamp {
        jiff::Timestamp::now() + jiff::SignedDuration::from_secs(self.0.load(Ordering::Relaxed))
    }
}

#[tokio::test]
async fn a_restored_ip_address_passes_to_its_service_or_is_freed() {
    let clock = Arc::new(Ahead::default());
    let api = start(|config| config.clock = clock.clone()).await;
    for (address, service, manager) in [
        ("10.96.0.70", "other", "example.com"),
        ("10.96.0.71", "web", "ipallocator.k8s.io"),
        ("10.96.0.72", "gone", "ipallocator.k8s.io"),
        ("10.96.0.73", "kubernetes", "ipallocator.k8s.io"),
    ] {
        let labels = json!({"ipaddress.kubernetes.io/managed-by": manager});
        let parent = json!({"resource": "services", "namespace": "default", "name": service});
        let metadata = json!({"name": address, "labels": labels});
        api.create(
            ADDRESSES,
            json!({"metadata": metadata, "spec": {"parentRef": parent}}),
        )
        .await;
    }
    assert_eq!(pin(&api, "web", "10.96.0.71").await.code, 201);
    assert_refused(
        &pin(&api, "new", "10.96.0.72").await,
        422,
        "already allocated",
    );
    clock.0.store(61, Ordering::Relaxed);
    let names = async || {
        let list = api.get(ADDRESSES).await.body;
        let items = list["items"].as_array().unwrap().iter();
        items
            .map(|it| it["metadata"]["name"].clone())
            .collect::<Vec<_>>()
    };
    pintle_wait::eventually("the orphans are freed", async || names().await.len() <= 3).await;
    assert_eq!(names().await, ["10.96.0.1", "10.96.0.70", "10.96.0.71"]);
    assert_eq!(pin(&api, "new", "10.96.0.72").await.code, 201);
}
