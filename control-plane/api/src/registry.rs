//! The registry: which resources are served, and what is particular to each.
//!
//! A [`Resource`] is data (names, scope, verbs, subresources, selectable fields) plus a
//! [`strategy::Strategy`] for what Kubernetes does to that kind alone. Everything else about
//! a request is the same for every kind.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::RwLock;
use pintle_kube_types::gvk::{GroupVersionKind, GroupVersionResource};
use pintle_kube_types::status::Status;
use tokio::sync::watch;

mod attributes;
mod resource;
pub mod strategy;
mod subresource;
mod versioned;

pub use attributes::Attributes;
pub(crate) use attributes::Verb;
pub use resource::Resource;
pub use subresource::{
    Action, Connect, Context, GET_PATCH_UPDATE, Handler, Part, ScalePaths, Subresource,
};

/// A snapshot of the served resources.
#[derive(Debug, Default)]
pub struct Registry {
    ordered: Vec<Arc<Resource>>,
    by_name: HashMap<(String, String, String), Arc<Resource>>,
}

impl Registry {
    /// A registry of these resources, in the order that discovery lists them.
    pub fn new(resources: Vec<Resource>) -> Self {
        Self::indexed(resources.into_iter().map(Arc::new).collect())
    }

    fn indexed(ordered: Vec<Arc<Resource>>) -> Self {
        let by_name = ordered
            .iter()
            .map(|resource| {
                let name = (
                    resource.group.to_string(),
                    resource.version.to_string(),
                    resource.plural.to_string(),
                );
                (name, resource.clone())
            })
            .collect();
        Self { ordered, by_name }
    }

    /// The schema of a kind that a resource or subresource takes as a body.
    pub fn schema(&self, gvk: &GroupVersionKind) -> Option<Arc<pintle_kube_types::schema::Schema>> {
        let own = self.ordered.iter().map(|resource| &resource.schema);
        let others = self
            .ordered
            .iter()
            .flat_map(|resource| &resource.subresources)
            .filter_map(|subresource| subresource.schema.as_ref());
        own.chain(others)
            .find(|schema| schema.gvk == *gvk)
            .map(|schema| schema.get().clone())
    }

    /// Every resource, in the order discovery lists them.
    pub fn resources(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.ordered.iter()
    }

    /// The resource that a request is for, or 404.
    pub(crate) fn find(
        &self,
        group: &str,
        version: &str,
        plural: &str,
    ) -> Result<Arc<Resource>, Status> {
        self.lookup(group, version, plural)
            .ok_or_else(Status::no_such_resource)
    }

    /// The resource of a group, version and plural name.
    pub fn lookup(&self, group: &str, version: &str, plural: &str) -> Option<Arc<Resource>> {
        self.by_name
            .get(&(group.to_owned(), version.to_owned(), plural.to_owned()))
            .cloned()
    }

    /// The resource of a kind.
    pub fn lookup_kind(&self, group: &str, version: &str, kind: &str) -> Option<Arc<Resource>> {
        self.ordered
            .iter()
            .find(|resource| {
                resource.group == group && resource.version == version && resource.kind == kind
            })
            .cloned()
    }

    /// Every group and version, in the order of first appearance.
    pub fn group_versions(&self) -> Vec<(String, String)> {
        let mut found: Vec<(String, String)> = Vec::new();
        for resource in &self.ordered {
            let gv = (resource.group.to_string(), resource.version.to_string());
            if !found.contains(&gv) {
                found.push(gv);
            }
        }
        found
    }
}

/// The current [`Registry`]. A request keeps the descriptor it started with.
#[derive(Debug)]
pub struct SharedRegistry {
    current: RwLock<Arc<Registry>>,
    changed: watch::Sender<()>,
}

impl SharedRegistry {
    pub(crate) fn new(registry: Registry) -> Self {
        Self {
            current: RwLock::new(Arc::new(registry)),
            changed: watch::Sender::new(()),
        }
    }

    /// The resources that are served now.
    pub fn snapshot(&self) -> Arc<Registry> {
        self.current.read().clone()
    }

    /// Notifies of every later change.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Serves a resource. A descriptor with the same group, version and plural is replaced, which ends its watches.
    pub fn register(&self, resource: Resource) {
        self.swap(&resource.gvr(), Some(Arc::new(resource)));
    }

    /// Stops serving a resource and ends its watches. Its objects stay in the store.
    pub fn unregister(&self, gvr: &GroupVersionResource) {
        self.swap(gvr, None);
    }

    fn swap(&self, gvr: &GroupVersionResource, new: Option<Arc<Resource>>) {
        let mut current = self.current.write();
        let mut ordered = current.ordered.clone();
        match ordered.iter().position(|known| known.gvr() == *gvr) {
            Some(index) => {
                for old in ordered.splice(index..=index, new) {
                    old.retired.cancel();
                }
            }
            None => ordered.extend(new),
        }
        *current = Arc::new(Registry::indexed(ordered));
        self.changed.send_replace(());
    }
}
