//! Small questions about any object: its key, its uid, a reference to it for events, and the
//! metadata on either side of an informer event.

use k8s_openapi::Metadata;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use pintle_client::{InformerEvent, Kind, View, object_key};
use pintle_kube_types::access::Meta;

/// The key of a name in the same namespace as `meta`.
pub(crate) fn sibling(meta: &impl Meta, name: &str) -> String {
    match meta.namespace() {
        "" => name.to_owned(),
        namespace => format!("{namespace}/{name}"),
    }
}

/// The revision the object was last changed at.
pub(crate) fn revision(meta: &impl Meta) -> u64 {
    meta.resource_version().parse().unwrap_or(0)
}

/// What an event says it is about.
pub(crate) fn reference<K>(object: &K) -> ObjectReference
where
    K: k8s_openapi::Resource + Metadata<Ty: Meta>,
{
    let meta = object.metadata();
    let unless_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    ObjectReference {
        api_version: Some(K::API_VERSION.to_owned()),
        kind: Some(K::KIND.to_owned()),
        name: unless_empty(meta.name()),
        namespace: unless_empty(meta.namespace()),
        uid: unless_empty(meta.uid()),
        resource_version: unless_empty(meta.resource_version()),
        field_path: None,
    }
}

/// The object before and after the change.
pub(crate) fn sides<K: View>(event: &InformerEvent<K>) -> (Option<&K>, Option<&K>) {
    match event {
        InformerEvent::Added(object) => (None, Some(object.as_ref())),
        InformerEvent::Updated { old, new } => (Some(old.as_ref()), Some(new.as_ref())),
        InformerEvent::Deleted(object) => (Some(object.as_ref()), None),
        InformerEvent::Synced => (None, None),
    }
}

/// The object as it is now, or was last.
pub(crate) fn latest<K: View>(event: &InformerEvent<K>) -> Option<&K> {
    let (old, new) = sides(event);
    new.or(old)
}

/// The key of the object that changed.
pub(crate) fn latest_key<K: View>(event: &InformerEvent<K>) -> Option<String> {
    latest(event).map(|object| object_key(object.metadata()))
}

/// The key of the object that changed, unless it was deleted.
pub(crate) fn current_key<K: View>(event: &InformerEvent<K>) -> Option<String> {
    sides(event).1.map(|object| object_key(object.metadata()))
}

/// The object with the finalizer added, or, if it is being deleted, removed. `None` if that is how it is.
pub(crate) fn toggled<K: Kind>(object: &K, finalizer: &str) -> Option<K> {
    let meta = object.metadata();
    let has = meta.finalizers.iter().flatten().any(|it| it == finalizer);
    if has != meta.deletion_timestamp.is_some() {
        return None;
    }
    let mut next = object.clone();
    let finalizers = next.metadata_mut().finalizers.get_or_insert_default();
    if has {
        finalizers.retain(|it| it != finalizer);
    } else {
        finalizers.push(finalizer.to_owned());
    }
    Some(next)
}

/// The conditions with one of them renewed; its time changes only with its status.
pub(crate) fn with_condition(
    mut conditions: Vec<Condition>,
    mut fresh: Condition,
) -> Vec<Condition> {
    match conditions
        .iter_mut()
        .find(|condition| condition.type_ == fresh.type_)
    {
        Some(condition) => {
            if condition.status == fresh.status {
                fresh.last_transition_time = condition.last_transition_time.clone();
            }
            *condition = fresh;
        }
        None => conditions.push(fresh),
    }
    conditions
}
