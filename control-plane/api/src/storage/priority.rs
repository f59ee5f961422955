//! Which updates the store accepts on a full disk. Most deletions are a series of updates.

use pintle_kube_types::Object;
use pintle_kube_types::access::is_terminal;
use pintle_store::Priority;

use super::value::Encoded;

/// Enough for a status with termination messages. An update that adds more is new data.
const MAX_GROWTH: usize = 16 << 10;

/// The priority of replacing `old` with `new`, which encodes `object`.
pub(super) fn of_update(old: &Encoded, new: &Encoded, object: &Object) -> Priority {
    if new.len() > old.len() + MAX_GROWTH {
        Priority::Normal
    } else if object.deletion_timestamp().is_some()
        || unblocks_deletion(object)
        || (new.len() < old.len() && releases(old, new))
    {
        Priority::Cleanup
    } else {
        Priority::Update
    }
}

/// Whether the deletion of another object may wait for this write.
fn unblocks_deletion(object: &Object) -> bool {
    match object.kind() {
        // Reclaiming, counting a pod before its finalizer goes, and the Eviction API.
        "PersistentVolume" | "Job" | "PodDisruptionBudget" => true,
        // Eviction by the node.
        "Pod" => object.str_at(&["status", "phase"]).is_some_and(is_terminal),
        _ => object
            .get_path(&["spec", "replicas"])
            .is_some_and(|replicas| *replicas == 0),
    }
}

/// Whether the object loses an owner, as when it is orphaned, or a Node loses a volume.
fn releases(old: &Encoded, new: &Encoded) -> bool {
    // Counted in the text, because decoding would slow down every update that shrinks an object.
    let marker = if new.is_of("v1", "Node") {
        "\"kubernetes.io/csi/"
    } else {
        "\"uid\":"
    };
    let count = |text: &str| text.matches(marker).count();
    old.text().map(count) > new.text().map(count)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn the_steps_of_a_deletion_come_first_and_new_data_last() {
        let priority = |old: Value, new: Value| {
            let [old, new] = [old, new].map(|it| Object::from_value(it).unwrap());
            of_update(&Encoded::encode(&old), &Encoded::encode(&new), &new)
        };
        let deleted = json!({"deletionTimestamp": "2026-01-01T00:00:00Z"});
        let large = "x".repeat(2 * MAX_GROWTH);
        for (new, expected) in [
            (json!({"metadata": deleted}), Priority::Cleanup),
            (json!({"kind": "PersistentVolume"}), Priority::Cleanup),
            (json!({"spec": {"replicas": 0}}), Priority::Cleanup),
            (
                json!({"kind": "Pod", "status": {"phase": "Failed"}}),
                Priority::Cleanup,
            ),
            (
                json!({"kind": "Pod", "status": {"phase": "Running"}}),
                Priority::Update,
            ),
            (json!({"spec": {"replicas": 2}}), Priority::Update),
            (
                json!({"metadata": deleted, "data": large}),
                Priority::Normal,
            ),
        ] {
            assert_eq!(priority(json!({}), new.clone()), expected, "{new}");
        }
        let node = |used: &[&str]| json!({"apiVersion": "v1", "kind": "Node", "status": {"volumesInUse": used}});
        assert_eq!(
            priority(node(&["kubernetes.io/csi/a^b"]), node(&[])),
            Priority::Cleanup
        );
        let owned = json!({"metadata": {"uid": "a", "ownerReferences": [{"uid": "b"}]}});
        assert_eq!(
            priority(owned, json!({"metadata": {"uid": "a"}})),
            Priority::Cleanup
        );
    }
}
