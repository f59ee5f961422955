//! Snapshots, restores and clones of the built-in class. The tests play the node's part.

use k8s_openapi::api::core::v1::{PersistentVolume as Volume, PersistentVolumeClaim as Claim};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use pintle_kube_types::snapshot::{self, COPY_BYTES, COPY_ERROR, COPY_METHOD, COPY_TIME, GROUP};
use pintle_kube_types::storage::{self, LOCAL_DISK, LOCAL_DRIVER};
use pintle_kube_types::{GroupVersionResource as Resource, Object, time};

use super::local::{bound, claim, delete};
use super::storage::{merge, until_event};
use super::*;

const SNAPSHOTS: Resource = Resource::of(GROUP, "v1", "volumesnapshots");
const CONTENTS: Resource = Resource::of(GROUP, "v1", "volumesnapshotcontents");
const CLASSES: Resource = Resource::of(GROUP, "v1", "volumesnapshotclasses");
const CRDS: Resource = Resource::of("apiextensions.k8s.io", "v1", "customresourcedefinitions");

/// A cluster with the claim `db` on node2, and that claim's volume.
async fn start() -> (Cluster, String) {
    let cluster = local::start().await;
    cluster.add_node("node2").await;
    until(&cluster, &CLASSES, "local", Value::is_object).await;
    let volume = bound(&cluster, "db", "node2").await;
    (cluster, volume)
}

/// Waits for a state of an object, which is null if absent.
async fn until(
    cluster: &Cluster,
    resource: &Resource,
    key: &str,
    test: impl Fn(&Value) -> bool,
) -> Value {
    let informer = cluster.client.dyn_informer(resource);
    let mut events = informer.subscribe();
    loop {
        let object = informer
            .get(key)
            .map_or(Value::Null, |it| it.object.0.clone().into());
        if informer.has_synced() && test(&object) {
            return object;
        }
        let changed = tokio::time::timeout(Duration::from_secs(30), events.next()).await;
        assert!(changed.is_ok(), "{key} is still {object:#}");
    }
}

async fn create(
    cluster: &Cluster,
    resource: &Resource,
    kind: &str,
    mut object: Value,
) -> Result<Object, Status> {
    object["apiVersion"] = format!("{}/v1", resource.group).into();
    object["kind"] = kind.into();
    let (namespace, object) = (
        (*resource == SNAPSHOTS).then_some("default"),
        Object::from_value(object).unwrap(),
    );
    (cluster
        .client
        .dyn_create(resource, namespace, None, None, object))
    .await
}

async fn take(cluster: &Cluster, name: &str, spec: Value) -> Object {
    let object = json!({"metadata": {"name": name}, "spec": spec});
    create(cluster, &SNAPSHOTS, "VolumeSnapshot", object)
        .await
        .unwrap()
}

async fn remove(cluster: &Cluster, resource: &Resource, key: &str) {
    let (name, params) = (key.trim_start_matches("default/"), DeleteParams::default());
    let namespace = (name != key).then_some("default");
    cluster
        .client
        .dyn_delete(resource, namespace, name, &params)
        .await
        .unwrap();
    until(cluster, resource, key, Value::is_null).await;
}

fn of(claim: &str) -> Value {
    json!({"source": {"persistentVolumeClaimName": claim}})
}

fn is_ready(snapshot: &Value) -> bool {
    snapshot["status"]["readyToUse"] == true
}

async fn until_error(cluster: &Cluster, name: &str, words: &str) {
    let has = |it: &Value| it["status"]["error"].to_string().contains(words) && !is_ready(it);
    until(cluster, &SNAPSHOTS, &format!("default/{name}"), has).await;
}

async fn restore(cluster: &Cluster, name: &str, source: &str, size: &str) {
    let mut claim = claim(name, "");
    claim["metadata"]["annotations"] = Value::Null;
    claim["spec"]["resources"]["requests"]["storage"] = size.into();
    claim["spec"]["dataSource"] = match source.strip_prefix("pvc/") {
        Some(name) => json!({"kind": "PersistentVolumeClaim", "name": name}),
        None => json!({"apiGroup": GROUP, "kind": "VolumeSnapshot", "name": source}),
    };
    cluster.create::<Claim>(claim).await;
}

/// Annotates the volume that waits for a copy of `source`, and returns its name.
async fn report(cluster: &Cluster, source: &str, annotations: Value) -> String {
    let find = || {
        let mut all = cluster.all::<Volume>().into_iter();
        all.find(|it| snapshot::source(it) == Some(source) && snapshot::is_unpopulated(it))
    };
    cluster
        .until("a volume to populate", || find().is_some())
        .await;
    let name = find().unwrap().metadata.name.clone().unwrap();
    merge::<Volume>(
        cluster,
        &name,
        json!({"metadata": {"annotations": annotations}}),
    )
    .await;
    name
}

async fn populate(cluster: &Cluster, source: &str) -> String {
    let done = json!({COPY_METHOD: "reflink", COPY_BYTES: "3000000", COPY_TIME: "2026-01-01T00:00:00Z", COPY_ERROR: null});
    report(cluster, source, done).await
}

async fn until_reclaimed(cluster: &Cluster, volume: &str) {
    let is_deleted = || cluster.get::<Volume>(volume).unwrap().is_deleting();
    cluster.until("the volume's deletion", is_deleted).await;
}

#[tokio::test]
async fn a_restore_is_bound_once_copied_and_takes_its_pod_to_the_data() {
    let (cluster, volume) = start().await;
    restore(&cluster, "new", "daily", "1Gi").await;
    let pod = json!({"metadata": {"name": "p", "namespace": "default"}, "spec": {
        "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "new"}}],
    }});
    cluster.create::<Pod>(pod).await;
    until_event(&cluster, "DataSourceNotReady", "\"daily\" does not exist").await;
    take(&cluster, "daily", of("db")).await;
    report(&cluster, &volume, json!({COPY_ERROR: "the disk is full"})).await;
    until_error(&cluster, "daily", "node node2: the disk is full").await;
    delete::<Claim>(&cluster, Some("default"), "db").await;
    let data = populate(&cluster, &volume).await;
    let daily = until(&cluster, &SNAPSHOTS, "default/daily", is_ready).await;
    let content = format!("snapcontent-{}", daily["metadata"]["uid"].as_str().unwrap());
    let expected = json!({
        "boundVolumeSnapshotContentName": content, "readyToUse": true,
        "creationTime": "2026-01-01T00:00:00Z", "restoreSize": "1Gi",
    });
    assert_eq!(daily["status"], expected);
    assert_eq!(daily["metadata"]["annotations"][COPY_METHOD], "reflink");

    until_event(&cluster, "Provisioning", "node2 is copying").await;
    assert_eq!(storage::capacity(&cluster.get(&data).unwrap()), 3 << 20);
    remove(&cluster, &SNAPSHOTS, "default/daily").await;
    until(&cluster, &CONTENTS, &content, Value::is_null).await;
    until_reclaimed(&cluster, &data).await;
    assert_eq!(
        storage::volume_name(&cluster.get("default/new").unwrap()),
        None
    );
    populate(&cluster, &data).await;
    until_event(&cluster, "ProvisioningSucceeded", "by reflink").await;
    until_event(&cluster, "Scheduled", "default/p to node2").await;
    cluster.stop().await;
}

#[tokio::test]
async fn what_cannot_be_copied_says_why() {
    let (cluster, volume) = start().await;
    let disk = json!({"metadata": {"annotations": {LOCAL_DISK: "3000000000"}}});
    merge::<Node>(&cluster, "node2", disk).await;
    take(&cluster, "good", of("db")).await;
    let data = populate(&cluster, &volume).await;
    let good = until(&cluster, &SNAPSHOTS, "default/good", is_ready).await;
    let taken =
        json!({"volumeSnapshotContentName": good["status"]["boundVolumeSnapshotContentName"]});
    for (name, spec, words) in [
        ("empty", of(""), "does not exist"),
        ("path", of("../db"), "does not exist"),
        ("taken", json!({"source": taken}), "another VolumeSnapshot"),
        (
            "class",
            json!({"source": of("db")["source"], "volumeSnapshotClassName": "x"}),
            "no VolumeSnapshotClass",
        ),
    ] {
        take(&cluster, name, spec).await;
        until_error(&cluster, name, words).await;
        remove(&cluster, &SNAPSHOTS, &format!("default/{name}")).await;
    }
    let invalid = json!({"metadata": {"name": "x"}, "spec": {"source": {}}});
    let refused = create(&cluster, &SNAPSHOTS, "VolumeSnapshot", invalid).await;
    assert!(refused.unwrap_err().to_string().contains("exactly one of"));
    restore(&cluster, "small", "good", "1Mi").await;
    until_event(&cluster, "ProvisioningFailed", "the source's 1Gi").await;
    restore(&cluster, "large", "pvc/db", "2Gi").await;
    until_event(&cluster, "ProvisioningFailed", "has room for").await;
    let mut direct = claim("direct", "node2");
    direct["spec"]["volumeName"] = data.as_str().into();
    cluster.create::<Claim>(direct).await;
    until_event(&cluster, "FailedBinding", "a different claim").await;
    // It is not taken again, from newer data.
    delete::<Volume>(&cluster, None, &data).await;
    until_error(&cluster, "good", "does not exist").await;
    cluster.stop().await;
}

/// As Velero moves a snapshot to its own namespace.
#[tokio::test]
async fn retained_data_can_be_imported() {
    let (cluster, volume) = start().await;
    let default = json!({"snapshot.storage.kubernetes.io/is-default-class": "true"});
    let class = json!({"metadata": {"name": "keep", "annotations": default}, "driver": LOCAL_DRIVER, "deletionPolicy": "Retain"});
    create(&cluster, &CLASSES, "VolumeSnapshotClass", class)
        .await
        .unwrap();
    take(&cluster, "first", of("db")).await;
    let data = populate(&cluster, &volume).await;
    let first = until(&cluster, &SNAPSHOTS, "default/first", is_ready).await;
    remove(&cluster, &SNAPSHOTS, "default/first").await;
    let content = first["status"]["boundVolumeSnapshotContentName"].as_str();
    remove(&cluster, &CONTENTS, content.unwrap()).await;

    take(
        &cluster,
        "second",
        json!({"source": {"volumeSnapshotContentName": "c"}}),
    )
    .await;
    create_content(&cluster, json!({"snapshotHandle": data}), None).await;
    until(&cluster, &SNAPSHOTS, "default/second", is_ready).await;
    remove(&cluster, &SNAPSHOTS, "default/second").await;
    until_reclaimed(&cluster, &data).await;
    cluster.stop().await;
}

/// Creates the content `c` for the snapshot `second`.
async fn create_content(cluster: &Cluster, source: Value, uid: Option<&str>) {
    let content = json!({"metadata": {"name": "c"}, "spec": {
        "driver": LOCAL_DRIVER, "deletionPolicy": "Delete", "source": source,
        "volumeSnapshotRef": {"namespace": "default", "name": "second", "uid": uid},
    }});
    create(cluster, &CONTENTS, "VolumeSnapshotContent", content)
        .await
        .unwrap();
}

#[tokio::test]
async fn a_users_crds_keep_the_objects_and_their_controller_takes_over() {
    let (cluster, volume) = start().await;
    take(&cluster, "first", of("db")).await;
    for (resource, kind, scope) in [
        (SNAPSHOTS, "VolumeSnapshot", "Namespaced"),
        (CONTENTS, "VolumeSnapshotContent", "Cluster"),
        (CLASSES, "VolumeSnapshotClass", "Cluster"),
    ] {
        let name = format!("{}.{GROUP}", resource.resource);
        let crd = json!({
            "metadata": {"name": name, "annotations": {"api-approved.kubernetes.io": "unapproved"}},
            "spec": {"group": GROUP, "scope": scope, "names": {"plural": resource.resource, "kind": kind}, "versions": [{
                "name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}},
            }]},
        });
        create(&cluster, &CRDS, "CustomResourceDefinition", crd)
            .await
            .unwrap();
        until(&cluster, &CRDS, &name, |it| {
            it.to_string().contains("InitialNamesAccepted")
        })
        .await;
    }
    // Neither the CRDs nor a tenant's Lease stop anything, but what may be another driver's is left alone.
    let lease = json!({
        "metadata": {"name": "snapshot-controller-leader", "namespace": "default"},
        "spec": {"renewTime": time::format_micro_time(cluster.client.now())},
    });
    cluster.create::<Lease>(lease).await;
    let foreign = take(&cluster, "foreign", json!({"theirs": "kept"})).await;
    assert_eq!(foreign.str_at(&["spec", "theirs"]), Some("kept"));
    populate(&cluster, &volume).await;
    until(&cluster, &SNAPSHOTS, "default/first", is_ready).await;

    // With a controller's role in its namespace, the Lease counts.
    let rule =
        json!({"apiGroups": [GROUP], "resources": ["volumesnapshotcontents"], "verbs": ["create"]});
    let role = json!({"metadata": {"name": "runner"}, "rules": [rule]});
    cluster.create::<ClusterRole>(role).await;
    let binding = json!({
        "metadata": {"name": "runner"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "runner"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "controller"}],
    });
    cluster.create::<ClusterRoleBinding>(binding).await;
    let is_cached = || {
        cluster.get::<ClusterRole>("runner").is_some()
            && cluster.get::<ClusterRoleBinding>("runner").is_some()
    };
    cluster.until("the role", is_cached).await;
    let second = take(&cluster, "second", of("db")).await;
    let uid = second.str_at(&["metadata", "uid"]);
    create_content(&cluster, json!({"volumeHandle": volume}), uid).await;
    populate(&cluster, &volume).await;
    until(&cluster, &CONTENTS, "c", is_ready).await;
    for key in ["default/second", "default/foreign"] {
        let it = until(&cluster, &SNAPSHOTS, key, Value::is_object).await;
        assert!(
            it["status"].is_null() && it["metadata"]["finalizers"].is_null(),
            "{it}"
        );
    }

    delete::<Lease>(&cluster, Some("default"), "snapshot-controller-leader").await;
    remove(&cluster, &CRDS, &format!("volumesnapshots.{GROUP}")).await;
    take(&cluster, "first", of("db")).await;
    cluster.stop().await;
}
