//! The ControllerRevisions of a workload: one per pod template it has had.
//!
//! A revision's data is the strategic merge patch that restores its template, which `kubectl rollout
//! undo` applies unchanged. kubectl finds revisions by the workload's selector and owner reference.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use pintle_client::{Client, Informer, PodView, object_key};
use pintle_kube_codec::Codec;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::{Status, hash, selector};
use pintle_util::sort::Order as _;
use serde_json::json;

use super::deployment::template::equal;
use crate::runtime::adoption::{self, Owner};
use crate::runtime::expectations::Expectations;
use crate::runtime::harness::ReconcileError;
use crate::runtime::{objects, writes};

/// The label by which a pod names its revision.
pub(crate) const REVISION_LABEL: &str = "controller-revision-hash";
/// The part of a workload's name that is kept in the names of its revisions.
const MAX_PREFIX: usize = 223;

/// One controller's access to revisions.
pub(crate) struct History {
    client: Client,
    pub(crate) revisions: Informer<ControllerRevision>,
    hash_label: &'static str,
    written: Expectations,
}

/// The revisions of one workload.
pub(crate) struct Revisions {
    /// The revision of the present template. It has the highest number.
    pub(crate) newest: Arc<ControllerRevision>,
    /// The others, oldest first.
    pub(crate) older: Vec<Arc<ControllerRevision>>,
    /// The value for `status.collisionCount`.
    pub(crate) collisions: i32,
}

impl History {
    /// New revisions carry their hash in the label `hash_label`.
    pub(crate) fn new(client: &Client, hash_label: &'static str) -> Self {
        Self {
            client: client.clone(),
            revisions: client.informer(),
            hash_label,
            written: Expectations::default(),
        }
    }

    /// Drops the state of a workload that is gone.
    pub(crate) fn forget(&self, key: &str) {
        self.written.forget(key);
    }

    /// Makes `template` the newest revision: creates one, or renumbers an earlier one after a rollback.
    pub(crate) async fn record(
        &self,
        owner: &Owner<'_>,
        selector: &LabelSelector,
        template: &PodTemplateSpec,
        mut collisions: i32,
    ) -> Result<Revisions, ReconcileError> {
        // A cache without our last write would yield the same revision number twice.
        if !self
            .written
            .satisfied(&owner.key, self.revisions.resource_version(), |_| None)
        {
            return Err(ReconcileError::Stale);
        }
        let selects = |revision: &ControllerRevision| {
            Some(selector::matches(
                selector,
                revision.metadata.labels.as_ref(),
            ))
        };
        let mut older =
            adoption::claim(&self.client, &self.revisions, owner, &selects, None).await?;
        older.order_by_key(|revision| revision.revision);
        let known = older.iter().rposition(|revision| holds(revision, template));
        let known = known.map(|index| older.remove(index));
        let last = older.last().and_then(|last| last.revision);
        let next = last.unwrap_or(0).saturating_add(1);
        let newest = match known {
            Some(known) if known.revision >= Some(next) => known,
            Some(known) => {
                let mut renumbered = Arc::unwrap_or_clone(known);
                renumbered.revision = Some(next);
                self.wrote(owner, self.client.update(&renumbered).await?)
            }
            None => loop {
                let snapshot =
                    self.snapshot(owner, template, next, collisions)
                        .map_err(|source| ReconcileError::Encode {
                            what: "a pod template",
                            source,
                        })?;
                let stored = self.create_or_get(&snapshot).await?;
                if stored.data == snapshot.data {
                    break self.wrote(owner, stored);
                }
                collisions = collisions.wrapping_add(1);
            },
        };
        Ok(Revisions {
            newest,
            older,
            collisions,
        })
    }

    /// Fails while the cache lacks a revision that exists, as it may right after a restore.
    pub(crate) async fn check_cached(
        &self,
        owner: &Owner<'_>,
        name: &str,
    ) -> Result<(), ReconcileError> {
        if name.is_empty()
            || self
                .revisions
                .get(&objects::sibling(owner.meta, name))
                .is_some()
        {
            return Ok(());
        }
        match self
            .client
            .get::<ControllerRevision>(owner.meta.namespace.as_deref(), name)
            .await
        {
            Ok(_) => Err(ReconcileError::Stale),
            Err(status) if status.is_not_found() => Ok(()),
            Err(status) => Err(status.into()),
        }
    }

    /// Deletes the oldest revisions that are not in use, beyond `limit`. A negative limit keeps all.
    pub(crate) async fn truncate(
        &self,
        revisions: &Revisions,
        limit: Option<i32>,
        in_use: &(dyn Fn(&ObjectMeta) -> bool + Sync),
    ) -> Result<(), Status> {
        let limit = limit.and_then(|limit| usize::try_from(limit).ok());
        let Some(limit) = limit.filter(|limit| revisions.older.len() > *limit) else {
            return Ok(());
        };
        let newest_first = revisions.older.iter().rev();
        let excess: Vec<&ObjectMeta> = newest_first
            .map(|revision| &revision.metadata)
            .filter(|meta| !in_use(meta))
            .skip(limit)
            .collect();
        for meta in excess {
            writes::delete::<ControllerRevision>(&self.client, meta).await?;
        }
        Ok(())
    }

    async fn create_or_get(
        &self,
        revision: &ControllerRevision,
    ) -> Result<ControllerRevision, Status> {
        let meta = &revision.metadata;
        match self.client.create(revision).await {
            Err(error) if error.is_already_exists() => {
                self.client
                    .get(meta.namespace.as_deref(), meta.name())
                    .await
            }
            result => result,
        }
    }

    fn wrote(&self, owner: &Owner<'_>, revision: ControllerRevision) -> Arc<ControllerRevision> {
        let meta = &revision.metadata;
        let uid = meta.uid().to_owned();
        self.written
            .created(&owner.key, object_key(meta), uid, objects::revision(meta));
        Arc::new(revision)
    }

    fn snapshot(
        &self,
        owner: &Owner<'_>,
        template: &PodTemplateSpec,
        revision: i64,
        collisions: i32,
    ) -> serde_json::Result<ControllerRevision> {
        let mut patch = template.to_json_value()?;
        // With the kind, a StatefulSet and a DaemonSet of one name and template do not share a revision.
        let hash = hash::template_hash(&(&owner.reference.kind, &patch), Some(collisions))?;
        patch["$patch"] = json!("replace");
        // kubectl compares the bytes with its own encoding to skip a rollback that changes nothing.
        patch.sort_all_objects();
        let prefix: String = owner.reference.name.chars().take(MAX_PREFIX).collect();
        let name = format!("{}-{hash}", prefix.trim_end_matches('.'));
        let mut labels = labels(template).cloned().unwrap_or_default();
        labels.insert(self.hash_label.to_owned(), hash);
        Ok(ControllerRevision {
            metadata: ObjectMeta {
                name: Some(name),
                namespace: owner.meta.namespace.clone(),
                labels: Some(labels),
                annotations: owner.meta.annotations.clone(),
                owner_references: Some(vec![owner.reference.clone()]),
                ..ObjectMeta::default()
            },
            data: RawExtension(json!({"spec": {"template": patch}})),
            revision: Some(revision),
        })
    }
}

/// The template that a revision restores, unless its data is something else.
pub(crate) fn template_of(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    PodTemplateSpec::from_json_value(revision.data.0.pointer("/spec/template")?).ok()
}

/// Whether the pod's [`REVISION_LABEL`] is `revision`.
pub(crate) fn is_at(pod: &PodView, revision: &str) -> bool {
    pod.label(REVISION_LABEL) == Some(revision)
}

fn labels(template: &PodTemplateSpec) -> Option<&selector::Labels> {
    template.metadata.as_ref()?.labels.as_ref()
}

fn holds(revision: &ControllerRevision, template: &PodTemplateSpec) -> bool {
    template_of(revision)
        .is_some_and(|held| labels(&held) == labels(template) && equal(&held, template))
}
