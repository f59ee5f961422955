//! ConfigMaps and Secrets that exist, but of which the node has no version that it can decode.
//!
//! A server sends no JSON for an object that it fails to read. That is not a deletion, so a pod for which the object is
//! optional must not start without it.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use pintle_proto::node::{Change, Delta, Resource};

use super::{ClusterState, Inner, News};
use crate::PodChange;

/// The object exists, but the node does not have its data.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("failed to read {kind} {name:?} from the server; `pintle status` there has the cause")]
pub struct Unreadable {
    kind: &'static str,
    name: String,
}

impl ClusterState {
    /// As [`Self::config_map`], where `None` means that it does not exist.
    pub fn try_config_map(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<ConfigMap>>, Unreadable> {
        let (inner, key) = (self.0.lock(), format!("{namespace}/{name}"));
        inner.check_readable(Resource::ConfigMap, &key, name)?;
        Ok(inner.config_maps.get(&key).cloned())
    }

    /// As [`Self::secret`], where `None` means that it does not exist.
    pub fn try_secret(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Secret>>, Unreadable> {
        let (inner, key) = (self.0.lock(), format!("{namespace}/{name}"));
        inner.check_readable(Resource::Secret, &key, name)?;
        Ok(inner.secrets.get(&key).cloned())
    }
}

impl Inner {
    fn check_readable(&self, resource: Resource, key: &str, name: &str) -> Result<(), Unreadable> {
        if !self.unreadable.contains(&(resource, key.to_owned())) {
            return Ok(());
        }
        let kind = match resource {
            Resource::Secret => "secret",
            _ => "configmap",
        };
        let name = name.to_owned();
        Err(Unreadable { kind, name })
    }

    /// Follows a delta whose objects have been applied.
    pub(super) fn note_unreadable(&mut self, delta: &Delta, news: &mut News) {
        let before = self.unreadable.clone();
        if delta.snapshot {
            self.unreadable.clear();
        }
        for change in &delta.changes {
            let is_present = match change.resource() {
                Resource::ConfigMap => self.config_maps.contains_key(&change.key),
                Resource::Secret => self.secrets.contains_key(&change.key),
                _ => continue,
            };
            let entry = (change.resource(), change.key.clone());
            if is_present || change.object.is_empty() {
                self.unreadable.remove(&entry);
            } else {
                self.unreadable.insert(entry);
            }
        }
        for (resource, key) in before.difference(&self.unreadable) {
            news.pods.push(match resource {
                Resource::Secret => PodChange::Secret(key.clone()),
                _ => PodChange::ConfigMap(key.clone()),
            });
        }
    }

    /// Changes that make a copy of the state know them too.
    pub(super) fn unreadable_changes(&self) -> impl Iterator<Item = Change> {
        self.unreadable.iter().map(|(resource, key)| Change {
            resource: (*resource).into(),
            key: key.clone(),
            object: "unread".into(),
            ..Change::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delta(snapshot: bool, objects: &[(&str, &'static str)]) -> Delta {
        let changes = objects.iter().flat_map(|(name, object)| {
            [Resource::ConfigMap, Resource::Secret].map(|resource| Change {
                resource: resource.into(),
                key: format!("a/{name}"),
                object: (*object).into(),
                ..Change::default()
            })
        });
        Delta {
            snapshot,
            changes: changes.collect(),
            ..Delta::default()
        }
    }

    /// Whether the objects exist; `None` if they are unreadable.
    fn exists(state: &ClusterState, name: &str) -> Option<bool> {
        let map = state.try_config_map("a", name).ok().map(|it| it.is_some());
        let secret = state.try_secret("a", name).ok().map(|it| it.is_some());
        assert_eq!(map, secret);
        map
    }

    #[test]
    fn an_unreadable_object_is_not_a_missing_one() {
        const JSON: &str = r#"{"metadata":{}}"#;
        let state = ClusterState::new();
        state.apply(&delta(true, &[("old", JSON)]));
        let names = ["old", "new", "deleted", "unused"];
        state.apply(&delta(true, &names.map(|name| (name, "unread"))));
        let restarted = ClusterState::new();
        restarted.recall(&state.snapshot());
        for state in [&state, &restarted] {
            let found = names.map(|name| exists(state, name));
            assert_eq!(found, [Some(true), None, None, None]);
        }

        let mut changes = state.subscribe_pods();
        state.apply(&delta(false, &[("deleted", "")]));
        let told = std::iter::from_fn(|| changes.try_recv().ok());
        let is_deleted = |it| matches!(it, PodChange::ConfigMap(key) if key == "a/deleted");
        assert!(told.into_iter().any(is_deleted));
        state.apply(&delta(true, &[("old", JSON), ("new", JSON)]));
        let found = names.map(|name| exists(&state, name));
        assert_eq!(found, [true, true, false, false].map(Some));
    }
}
