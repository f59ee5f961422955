//! The built-in class with the binder. The tests play the scheduler's and the node's part.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use pintle_kube_types::storage::{
    self, IS_DEFAULT_CLASS, LOCAL_CREATED, LOCAL_DRIVER, LOCAL_FINALIZER, SELECTED_NODE,
};

use super::storage::{merge, until_event};
use super::*;

pub(super) async fn start() -> Cluster {
    let cluster = Cluster::start().await;
    until_default(&cluster, true).await;
    cluster
}

async fn until_default(cluster: &Cluster, expected: bool) {
    let class = || cluster.get::<StorageClass>("local");
    let holds = || class().is_some_and(|class| storage::is_default(&class) == expected);
    cluster.until("the default mark", holds).await;
}

pub(super) async fn delete<K: Kind>(cluster: &Cluster, namespace: Option<&str>, name: &str) {
    let params = DeleteParams::default();
    let deleted = cluster.client.delete::<K>(namespace, name, &params);
    deleted.await.unwrap();
}

pub(super) fn claim(name: &str, node: &str) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "default", "annotations": {SELECTED_NODE: node}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    })
}

/// The name of the volume that the claim was bound to.
pub(super) async fn bound(cluster: &Cluster, name: &str, node: &str) -> String {
    let claim: PersistentVolumeClaim = cluster.create(claim(name, node)).await;
    let volume = format!("pvc-{}", claim.metadata.uid.unwrap());
    let is_bound = || {
        let claim = cluster.get::<PersistentVolumeClaim>(&format!("default/{name}"));
        claim.is_some_and(|claim| {
            claim.status.as_ref().unwrap().phase.as_deref() == Some("Bound")
                && storage::volume_name(&claim) == Some(&*volume)
        })
    };
    cluster.until("the binding", is_bound).await;
    volume
}

#[tokio::test]
async fn the_class_yields_to_another_default_and_to_edits() {
    let cluster = start().await;
    let mark = |value: &str| json!({"annotations": {IS_DEFAULT_CLASS: value}});
    let mut other = json!({"metadata": mark("true"), "provisioner": "example.com/other"});
    other["metadata"]["name"] = "other".into();
    cluster.create::<StorageClass>(other.clone()).await;
    until_default(&cluster, false).await;
    delete::<StorageClass>(&cluster, None, "other").await;
    until_default(&cluster, true).await;

    merge::<StorageClass>(&cluster, "local", json!({"metadata": mark("false")})).await;
    let is_left_alone = || {
        let class = cluster.get::<StorageClass>("local").unwrap();
        class.metadata.annotations == Some([(IS_DEFAULT_CLASS.into(), "false".into())].into())
    };
    cluster.until("the hand-over", is_left_alone).await;

    delete::<StorageClass>(&cluster, None, "local").await;
    other["metadata"] = json!({"name": "local"});
    cluster.create::<StorageClass>(other).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_volume_is_provisioned_expanded_and_handed_to_its_node_for_deletion() {
    let cluster = start().await;
    let name = bound(&cluster, "db", "node1").await;
    let volume = || cluster.get::<PersistentVolume>(&name).unwrap();
    assert_eq!(storage::local_node(&volume()), Some("node1"));
    for (node, is_reachable) in [("node1", true), ("node2", false)] {
        // Any node can give itself this label.
        let labels = [("kubernetes.io/hostname".to_owned(), "node1".to_owned())].into();
        let found = storage::is_reachable_from(&volume(), node, Some(&labels));
        assert_eq!(found, is_reachable);
    }

    for (size, bytes) in [("2Gi", 2_i64 << 30), ("3Gi", 3 << 30)] {
        let grow = json!({"spec": {"resources": {"requests": {"storage": size}}}});
        cluster.patch::<PersistentVolumeClaim>("db", grow).await;
        let is_with_node = || {
            let claim = cluster.get::<PersistentVolumeClaim>("default/db").unwrap();
            let status = serde_json::to_value(&claim.status).unwrap();
            status["allocatedResources"]["storage"] == size
                && status["allocatedResourceStatuses"]["storage"] == "NodeResizePending"
                && status["capacity"]["storage"] == "1Gi"
                && storage::capacity(&volume()) == bytes
        };
        cluster.until("the expansion", is_with_node).await;
    }

    delete::<PersistentVolumeClaim>(&cluster, Some("default"), "db").await;
    let waits_for_node = || {
        let meta = &volume().metadata;
        meta.deletion_timestamp.is_some() && meta.finalizers == Some(vec![LOCAL_FINALIZER.into()])
    };
    cluster.until("the deletion", waits_for_node).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_volume_with_data_outlives_its_node() {
    let cluster = start().await;
    cluster.add_node("node2").await;
    let used = bound(&cluster, "used", "node2").await;
    let unused = bound(&cluster, "unused", "node2").await;
    let created = json!({"metadata": {"annotations": {LOCAL_CREATED: "true"}}});
    merge::<PersistentVolume>(&cluster, &used, created).await;
    delete::<Node>(&cluster, None, "node2").await;
    until_event(&cluster, "VolumeNodeNotFound", "backup, or delete the").await;
    for claim in ["used", "unused"] {
        delete::<PersistentVolumeClaim>(&cluster, Some("default"), claim).await;
    }
    until_event(&cluster, "VolumeNodeNotFound", "when it joins again").await;
    let volume = |name: &str| cluster.get::<PersistentVolume>(name);
    cluster
        .until("the unused volume to go", || volume(&unused).is_none())
        .await;
    assert_eq!(volume(&used).unwrap().metadata.deletion_timestamp, None);

    delete::<PersistentVolume>(&cluster, None, &used).await;
    cluster
        .until("the deleted volume to go", || volume(&used).is_none())
        .await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_volume_from_an_export_keeps_its_data_until_this_cluster_has_bound_it() {
    let cluster = start().await;
    let reference = json!({"namespace": "default", "name": "db", "uid": "of-another-cluster"});
    let exported = json!({
        "metadata": {
            "name": "pvc-1", "finalizers": [LOCAL_FINALIZER],
            "annotations": {storage::LOCAL_NODE: "node1", LOCAL_CREATED: "true"},
        },
        "spec": {
            "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "local",
            "csi": {"driver": LOCAL_DRIVER, "volumeHandle": "pvc-1"},
            "persistentVolumeReclaimPolicy": "Retain", "claimRef": reference,
        },
        "status": {"phase": "Bound"},
    });
    cluster.create::<PersistentVolume>(exported).await;
    let is = |phase: &str, is_deleted: bool| {
        cluster.get::<PersistentVolume>("pvc-1").is_some_and(|it| {
            it.status.as_ref().unwrap().phase.as_deref() == Some(phase)
                && it.is_deleting() == is_deleted
        })
    };
    until_event(&cluster, "VolumeFailedDelete", "remove spec.claimRef.uid").await;
    cluster.until("the refusal", || is("Failed", false)).await;
    let policy = json!({"spec": {"persistentVolumeReclaimPolicy": "Delete"}});
    merge::<PersistentVolume>(&cluster, "pvc-1", policy).await;

    let mut own = claim("db", "node1");
    own["spec"]["volumeName"] = "pvc-1".into();
    cluster.create::<PersistentVolumeClaim>(own).await;
    let unbound = json!({"spec": {"claimRef": {"uid": null}}});
    merge::<PersistentVolume>(&cluster, "pvc-1", unbound).await;
    cluster.until("the binding", || is("Bound", false)).await;
    delete::<PersistentVolumeClaim>(&cluster, Some("default"), "db").await;
    cluster.until("the release", || is("Released", true)).await;
    cluster.stop().await;
}

#[tokio::test]
async fn what_a_directory_cannot_provide_is_refused() {
    let cluster = start().await;
    for (name, field, value) in [
        ("parameters", "parameters", json!({"fsType": "xfs"})),
        ("options", "mountOptions", json!(["noatime"])),
        ("immediate", "volumeBindingMode", json!("Immediate")),
    ] {
        let class = json!({"metadata": {"name": name}, "provisioner": LOCAL_DRIVER, field: value});
        cluster.create::<StorageClass>(class).await;
    }
    let source = json!({"apiGroup": "example.com", "kind": "Populator", "name": "other"});
    let cases = [
        ("volumeMode", json!("Block"), "volumeMode Block"),
        ("accessModes", json!(["ReadWriteMany"]), "ReadWriteMany"),
        ("dataSourceRef", source, "dataSource is not"),
        ("selector", json!({"matchLabels": {"a": "b"}}), "selector"),
        ("storageClassName", json!("parameters"), "\"fsType\""),
        ("storageClassName", json!("options"), "mountOptions"),
        ("storageClassName", json!("immediate"), "Immediate"),
    ];
    for (number, (field, value, words)) in cases.into_iter().enumerate() {
        let mut claim = claim(&format!("c{number}"), "node1");
        if field == "storageClassName" {
            claim["metadata"]["annotations"] = Value::Null;
        }
        claim["spec"][field] = value;
        cluster.create::<PersistentVolumeClaim>(claim).await;
        until_event(&cluster, "ProvisioningFailed", words).await;
    }
    let stray = claim("stray", "absent");
    cluster.create::<PersistentVolumeClaim>(stray).await;
    let is_rescheduled = || {
        let claim = cluster.get::<PersistentVolumeClaim>("default/stray");
        claim.is_some_and(|claim| claim.annotation(SELECTED_NODE).is_none())
    };
    cluster.until("no selected node", is_rescheduled).await;
    assert!(cluster.all::<PersistentVolume>().is_empty());
    cluster.stop().await;
}

#[tokio::test]
async fn a_node_that_the_claim_selects_itself_must_suit_it() {
    let cluster = start().await;
    let disk = json!({"metadata": {"annotations": {storage::LOCAL_DISK: "1048576"}}});
    merge::<Node>(&cluster, "node1", disk).await;
    let has_disk = || storage::LocalDisk::of(&cluster.get::<Node>("node1").unwrap()).is_some();
    cluster.until("the disk", has_disk).await;
    let class = json!({
        "metadata": {"name": "zonal"}, "provisioner": LOCAL_DRIVER, "volumeBindingMode": "WaitForFirstConsumer",
        "allowedTopologies": [{"matchLabelExpressions": [{"key": "zone", "values": ["a"]}]}],
    });
    cluster.create::<StorageClass>(class).await;
    for (class, words) in [("local", "a size of 1Mi"), ("zonal", "allowedTopologies")] {
        let mut claim = claim(class, "node1");
        claim["spec"]["storageClassName"] = class.into();
        cluster.create::<PersistentVolumeClaim>(claim).await;
        until_event(&cluster, "ProvisioningFailed", words).await;
    }
    assert!(cluster.all::<PersistentVolume>().is_empty());
    cluster.stop().await;
}

#[tokio::test]
async fn of_two_expansions_only_the_one_that_fits_the_disk_is_carried_out() {
    let cluster = start().await;
    let disk = json!({storage::LOCAL_DISK: (3_i64 << 30).to_string()});
    merge::<Node>(
        &cluster,
        "node1",
        json!({"metadata": {"annotations": disk}}),
    )
    .await;
    for name in ["a", "b"] {
        bound(&cluster, name, "node1").await;
    }
    let grown = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
    let grow = |name| merge::<PersistentVolumeClaim>(&cluster, name, grown.clone());
    tokio::join!(grow("a"), grow("b"));
    until_event(&cluster, "VolumeResizeFailed", "room for a size of 1024Mi").await;
    let total = || -> i64 {
        let volumes = cluster.all::<PersistentVolume>();
        volumes.iter().map(|it| storage::capacity(it)).sum()
    };
    cluster.until("one expansion", || total() == 3 << 30).await;
    cluster.stop().await;
}
