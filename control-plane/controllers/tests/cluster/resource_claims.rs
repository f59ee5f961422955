//! The ResourceClaim controller. The tests allocate by hand, so their pods name another scheduler.

use k8s_openapi::api::core::v1::ResourceQuota;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use pintle_kube_types::device_claims::{self, ENTRY_ANNOTATION, FINALIZER};

use super::apps::delete;
use super::*;

const TEMPLATE: &str = "resourceClaimTemplateName";
const SHARED: &str = "resourceClaimName";

fn object(name: &str, spec: &Value) -> Value {
    json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec})
}

fn request() -> Value {
    json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu"}}]}})
}

async fn template(cluster: &Cluster) {
    let spec = json!({"metadata": {"labels": {"a": "b"}}, "spec": request()});
    cluster
        .create::<ResourceClaimTemplate>(object("gpu", &spec))
        .await;
}

/// Creates a pod whose `source` is named `gpu`, and returns its entry for `reservedFor`.
async fn pod(cluster: &Cluster, name: &str, source: &str, node: Option<&str>) -> Value {
    let spec = json!({
        "schedulerName": "manual",
        "nodeName": node,
        "resourceClaims": [{"name": "main", source: "gpu"}],
        "containers": [{"name": "c", "image": "manual"}],
    });
    let pod: Pod = cluster.create(object(name, &spec)).await;
    json!({"resource": "pods", "name": name, "uid": pod.metadata.uid})
}

async fn patch_status<K: Kind>(cluster: &Cluster, name: &str, patch: Value) {
    let patch = Patch::Merge(patch);
    let write = cluster
        .client
        .patch::<K>(Some("default"), name, &patch, Some("status"));
    write.await.unwrap();
}

async fn allocate(cluster: &Cluster, claim: &str, consumers: &[Value]) {
    let node = json!({"key": "metadata.name", "operator": "In", "values": ["node1"]});
    let patch = json!({"metadata": {"finalizers": [FINALIZER]}, "status": {"reservedFor": consumers, "allocation": {
        "devices": {"results": [{"request": "r", "driver": "a.b", "pool": "p", "device": "d"}]},
        "nodeSelector": {"nodeSelectorTerms": [{"matchFields": [node]}]},
    }}});
    patch_status::<ResourceClaim>(cluster, claim, patch).await;
}

async fn finish(cluster: &Cluster, pod: &str) {
    patch_status::<Pod>(cluster, pod, json!({"status": {"phase": "Succeeded"}})).await;
}

fn claim_of(cluster: &Cluster, pod: &str) -> Option<Arc<ResourceClaim>> {
    let pod = cluster.get::<Pod>(&format!("default/{pod}"))?;
    let name = device_claims::of_pod(&pod)[0].1.get()?;
    cluster.get(&format!("default/{name}"))
}

/// Waits for a pod's claim, and returns its name.
async fn generated(cluster: &Cluster, pod: &str) -> String {
    cluster
        .until("a claim", || claim_of(cluster, pod).is_some())
        .await;
    claim_of(cluster, pod)
        .unwrap()
        .metadata
        .name
        .clone()
        .unwrap()
}

async fn reserved_for(cluster: &Cluster, expected: &[&str]) {
    let matches = |claim: Arc<ResourceClaim>| {
        let consumers = claim
            .status
            .iter()
            .flat_map(|it| it.reserved_for.iter().flatten());
        consumers
            .map(|it| it.name.as_str())
            .eq(expected.iter().copied())
    };
    let what = format!("reservations for {expected:?}");
    cluster
        .until(&what, || cluster.get("default/gpu").is_some_and(matches))
        .await;
}

async fn no_claims(cluster: &Cluster) {
    cluster
        .until("no claims", || cluster.all::<ResourceClaim>().is_empty())
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_pod_gets_one_claim_across_changes_of_leader() {
    let mut cluster = Cluster::start().await;
    template(&cluster).await;
    let names: Vec<_> = (0..24).map(|it| format!("p{it}")).collect();
    for batch in names.chunks(4) {
        for name in batch {
            pod(&cluster, name, TEMPLATE, None).await;
        }
        cluster.restart_controllers();
    }
    for name in &names {
        generated(&cluster, name).await;
    }
    let first = claim_of(&cluster, "p0").unwrap().metadata.clone();
    assert_eq!(first.labels.unwrap()["a"], "b");
    assert_eq!(first.annotations.unwrap()[ENTRY_ANNOTATION], "main");
    delete::<ResourceClaim>(&cluster, &first.name.unwrap(), None).await;
    let is_new = || claim_of(&cluster, "p0").is_some_and(|it| it.metadata.uid != first.uid);
    cluster.until("a replacement", is_new).await;

    // As if a leader had died between its two writes, and the template were deleted meanwhile.
    delete::<ResourceClaimTemplate>(&cluster, "gpu", None).await;
    let outdated = json!([{"name": "main", SHARED: "deleted"}]);
    let forget = json!({"status": {"resourceClaimStatuses": outdated, "message": "lost"}});
    patch_status::<Pod>(&cluster, "p1", forget).await;
    let is_seen = || json!(cluster.get::<Pod>("default/p1").unwrap().status)["message"] == "lost";
    cluster.until("the patch", is_seen).await;
    generated(&cluster, "p1").await;
    assert_eq!(cluster.all::<ResourceClaim>().len(), names.len());
    for name in &names {
        delete::<Pod>(&cluster, name, None).await;
    }
    no_claims(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_waits_for_its_template_and_for_the_quota_of_a_finished_pod() {
    let cluster = Cluster::start().await;
    let hard = json!({"hard": {"gpu.deviceclass.resource.k8s.io/devices": "1"}});
    cluster.create::<ResourceQuota>(object("q", &hard)).await;
    let says = |part: &str| {
        let messages = cluster.messages("FailedResourceClaimCreation");
        messages.iter().any(|it| it.contains(part))
    };
    let first = pod(&cluster, "first", TEMPLATE, Some("node1")).await;
    cluster
        .until("an Event", || says("template \"gpu\" does not exist"))
        .await;
    template(&cluster).await;
    allocate(&cluster, &generated(&cluster, "first").await, &[first]).await;
    pod(&cluster, "second", TEMPLATE, None).await;
    cluster
        .until("an Event", || says("exceeded quota: q"))
        .await;
    finish(&cluster, "first").await;
    generated(&cluster, "second").await;
    assert!(claim_of(&cluster, "first").is_none());
    cluster.stop().await;
}

/// kubernetes#141274 reserved a finished pod again, and kubernetes#136406 stopped at a consumer that is no pod.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shared_claim_follows_the_pods_that_can_use_it() {
    let cluster = Cluster::start().await;
    cluster.add_node("node2").await;
    cluster
        .create::<ResourceClaim>(object("gpu", &request()))
        .await;
    pod(&cluster, "elsewhere", SHARED, Some("node2")).await;
    pod(&cluster, "thief", TEMPLATE, Some("node1")).await;
    let statuses = json!([{"name": "main", SHARED: "gpu"}]);
    patch_status::<Pod>(
        &cluster,
        "thief",
        json!({"status": {"resourceClaimStatuses": statuses}}),
    )
    .await;
    pod(&cluster, "a", SHARED, Some("node1")).await;
    let foreign = json!({"apiGroup": "a.b", "resource": "pods", "name": "foreign", "uid": "f"});
    let predecessor = json!({"resource": "pods", "name": "elsewhere", "uid": "old"});
    allocate(&cluster, "gpu", &[foreign, predecessor]).await;
    reserved_for(&cluster, &["foreign", "a"]).await;
    finish(&cluster, "a").await;
    reserved_for(&cluster, &["foreign"]).await;
    let last = pod(&cluster, "b", SHARED, Some("node1")).await;
    reserved_for(&cluster, &["foreign", "b"]).await;
    allocate(&cluster, "gpu", &[last]).await;
    delete::<Pod>(&cluster, "b", None).await;
    let claim = || cluster.get::<ResourceClaim>("default/gpu").unwrap();
    cluster
        .until("no finalizer", || claim().metadata.finalizers.is_none())
        .await;
    assert_eq!(json!(claim().status), json!({}));
    cluster.stop().await;
}

/// kubernetes#132334 overlooked a claim whose pod ended while no controller ran.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_claim_stays_until_its_terminating_pod_has_ended() {
    let mut cluster = Cluster::start().await;
    cluster
        .create::<ResourceClaim>(object("gpu", &request()))
        .await;
    let pods = [
        pod(&cluster, "bound", SHARED, Some("node1")).await,
        pod(&cluster, "unbound", SHARED, None).await,
    ];
    allocate(&cluster, "gpu", &pods).await;
    delete::<ResourceClaim>(&cluster, "gpu", None).await;
    for name in ["bound", "unbound"] {
        cluster
            .patch::<Pod>(name, json!({"metadata": {"finalizers": ["a.b/c"]}}))
            .await;
        delete::<Pod>(&cluster, name, None).await;
    }
    reserved_for(&cluster, &["bound"]).await;
    cluster.controllers.cancel();
    cluster
        .patch::<Pod>("bound", json!({"metadata": {"finalizers": null}}))
        .await;
    cluster
        .until("its removal", || {
            cluster.get::<Pod>("default/bound").is_none()
        })
        .await;
    cluster.restart_controllers();
    no_claims(&cluster).await;
    cluster.stop().await;
}
