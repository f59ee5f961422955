//! The copies of a volume that has moved, when it is deleted.

use pintle_kube_types::storage::LOCAL_FINALIZER;
use pintle_kube_types::volume_move::nodes_with_copies;

use super::*;

impl Fixture {
    /// Both volumes have moved from `a` via `b` to `c`.
    async fn moved_twice() -> Self {
        let this = Self::new().await;
        this.node("c", json!({})).await;
        for to in ["b", "c"] {
            // The scheduler's informers may lag.
            pintle_wait::retry(async || this.ask(Command::Start, to).await).await;
            this.drive().await;
        }
        this
    }

    async fn patch_x(&self, patch: Value, subresource: Option<&str>) {
        let (client, patch) = (&self.moves.client, Patch::Merge(patch));
        let patched = client.patch_raw::<PersistentVolume>(None, "x", &patch, subresource);
        patched.await.unwrap();
    }

    async fn delete_x(&self, phase: &str, policy: &str) {
        let spec = json!({"persistentVolumeReclaimPolicy": policy, "claimRef": {"uid": "u"}});
        let patch = json!({"metadata": {"finalizers": [LOCAL_FINALIZER]}, "spec": spec});
        self.patch_x(patch, None).await;
        self.patch_x(json!({"status": {"phase": phase}}), Some("status"))
            .await;
        let (client, params) = (&self.moves.client, DeleteParams::default());
        let deleted = client.delete::<PersistentVolume>(None, "x", &params);
        deleted.await.unwrap();
    }

    fn directories(&self) -> String {
        let disks = self.machines.disks.lock();
        disks.keys().cloned().collect::<Vec<_>>().join(" ")
    }

    async fn listed(&self) -> String {
        nodes_with_copies(&self.moves.volume("x").await.unwrap()).join(",")
    }
}

#[tokio::test]
async fn every_copy_goes_with_its_volume_and_an_offline_node_is_awaited() {
    let it = Fixture::moved_twice().await;
    assert_eq!(it.listed().await, "a,b");
    *it.machines.offline.lock() = "a";
    it.delete_x("Released", "Delete").await;
    let checks = async {
        pintle_wait::eventually("node b", async || it.listed().await == "a").await;
        assert_eq!(it.directories(), "a/x a/y b/y c/x c/y");
        *it.machines.offline.lock() = "";
        pintle_wait::eventually("node a", async || it.listed().await.is_empty()).await;
    };
    tokio::select! {
        () = Box::pin(it.moves.lead()) => panic!("the leader has ended"),
        () = Box::pin(checks) => {}
    }
    assert_eq!(it.directories(), "a/y b/y c/x c/y");
}

#[tokio::test]
async fn a_deleted_node_is_not_awaited() {
    let it = Fixture::moved_twice().await;
    *it.machines.offline.lock() = "a";
    let (client, params) = (&it.moves.client, DeleteParams::default());
    client.delete::<Node>(None, "a", &params).await.unwrap();
    it.delete_x("Released", "Delete").await;
    it.drive().await;
    assert_eq!(it.listed().await, "");
    assert_eq!(it.directories(), "a/x a/y b/y c/x c/y");
}

#[tokio::test]
async fn the_copies_of_a_volume_that_is_bound_retained_or_absent_stay() {
    let it = Fixture::moved_twice().await;
    for (phase, policy) in [("Bound", "Delete"), ("Released", "Retain")] {
        it.delete_x(phase, policy).await;
        it.drive().await;
    }
    it.patch_x(json!({"metadata": {"finalizers": null}}), None)
        .await;
    assert!(it.moves.volume("x").await.unwrap_err().is_not_found());
    it.drive().await;
    assert_eq!(it.directories(), "a/x a/y b/x b/y c/x c/y");
}

#[tokio::test]
async fn a_move_that_is_cancelled_lists_its_new_node_too() {
    let it = Fixture::new().await;
    it.ask(Command::Start, "b").await.unwrap();
    it.ask(Command::Cancel, "").await.unwrap();
    it.drive().await;
    assert_eq!(it.listed().await, "b");
}
