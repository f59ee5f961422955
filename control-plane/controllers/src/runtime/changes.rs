//! The changes of every resource, for controllers that wait for objects of any kind. The garbage collector watches
//! them all, and publishes its events here.
//!
//! They are hints: a deletion between two watches is not published.

use std::sync::Arc;

use parking_lot::RwLock;
use pintle_client::{ObjectEvent, ResourceInfo};

type Handler = Box<dyn Fn(&ResourceInfo, &ObjectEvent) + Send + Sync>;

/// Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Changes(Arc<RwLock<Vec<Handler>>>);

impl Changes {
    /// `handler` runs for each write in the cluster, so it must be cheap.
    pub(crate) fn subscribe(
        &self,
        handler: impl Fn(&ResourceInfo, &ObjectEvent) + Send + Sync + 'static,
    ) {
        self.0.write().push(Box::new(handler));
    }

    pub(crate) fn publish(&self, resource: &ResourceInfo, event: &ObjectEvent) {
        for handler in self.0.read().iter() {
            drop(pintle_supervisor::contain_sync(&event.key, || {
                handler(resource, event);
            }));
        }
    }
}

/// The namespace of the object that changed.
pub(crate) fn namespace(event: &ObjectEvent) -> Option<&str> {
    Some(event.key.split_once('/')?.0)
}

/// If admission reads the object that changed: the namespace in which it may now accept what it refused, empty for all.
pub(crate) fn admission_scope<'a>(
    resource: &ResourceInfo,
    event: &'a ObjectEvent,
) -> Option<&'a str> {
    match (&*resource.gvr.group, &*resource.gvr.resource) {
        ("", "limitranges" | "resourcequotas" | "serviceaccounts") => namespace(event),
        ("", "namespaces") => Some(&event.key),
        ("admissionregistration.k8s.io", _)
        | ("node.k8s.io", "runtimeclasses")
        | ("scheduling.k8s.io", "priorityclasses") => Some(""),
        _ => None,
    }
}
