//! The StorageVersionMigration controller: sends an empty patch to each object of a resource, on which the API server
//! rewrites an object that has an outdated storage version or encryption key.
//!
//! Watches: StorageVersionMigrations. Changes: their status, the objects, and the status of a CRD ([`definition`]).
//!
//! The migrations of one resource run one at a time, oldest first. `status.resourceVersion` is the checkpoint: an
//! object that was written later needs no patch, so a new leader continues with the others.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration as Migration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use parking_lot::Mutex;
use pintle_client::{Client, Informer, ListParams, Patch, ResourceInfo};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::{GroupVersionResource, Status};
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::definition::Definition;
use crate::runtime::harness::{Host, Reconcile, ReconcileError, synced};
use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;

mod definition;

const ACCOUNT: &str = "storage-version-migrator-controller";
const RUNNING: &str = "Running";
const SUCCEEDED: &str = "Succeeded";
const FAILED: &str = "Failed";
/// The index of the migrations that have not ended, by [`resource_key`].
const UNFINISHED: &str = "unfinished";
/// How long after its creation a migration waits for its resource, whose CRD may be applied with it.
const DISCOVERY_TIMEOUT: Duration = Duration::from_mins(1);
/// After this time a sync reports its progress and ends, so that it notices a deletion and delays no shutdown.
const SYNC_DURATION: Duration = Duration::from_secs(1);
/// Concurrent writes share the store's syncs.
const CONCURRENT_PATCHES: usize = 16;
const WORKERS: usize = 2;

/// The controller. Its keys are resources.
pub(crate) struct Migrations {
    client: Client,
    cached: Informer<Migration>,
    /// By key. A worker takes the entry out while it syncs.
    passes: Mutex<HashMap<String, Pass>>,
    queue: WorkQueue,
}

/// The objects that a migration has listed.
struct Pass {
    /// Of the migration.
    uid: String,
    /// The version through which they are patched.
    gvr: GroupVersionResource,
    remaining: Vec<Identity>,
    total: usize,
}

/// What a migration reads of an object.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Header {
    #[serde(default)]
    api_version: String,
    metadata: Identity,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Identity {
    namespace: Option<String>,
    name: String,
    resource_version: Option<String>,
}

/// Why a sync has not completed its migration. The messages of failures are Kubernetes'.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("resource does not exist in discovery")]
    NoResource,
    #[error("resource {0:?} does not support discovery operations: [list patch]")]
    Unsupported(String),
    #[error("latest resourceVersion for {0} is not valid")]
    NoCheckpoint(String),
    #[error("migration encountered unhandled error: {0}")]
    Api(#[from] Status),
    /// The migration continues in a later sync.
    #[error("waiting for {0}")]
    Waiting(&'static str),
}

impl Error {
    fn is_transient(&self) -> bool {
        match self {
            // A resource that has just gone is not found in the next sync's discovery.
            Self::Api(status) => matches!(status.code, 404 | 409 | 429 | 500..),
            Self::Waiting(_) => true,
            Self::NoResource | Self::Unsupported(_) | Self::NoCheckpoint(_) => false,
        }
    }
}

/// `PLURAL.GROUP`, which is also the name of a CRD.
fn resource_key(migration: &Migration) -> String {
    let resource = migration.spec.as_ref().map(|spec| &spec.resource);
    resource.map_or_else(String::new, |resource| {
        format!("{}.{}", resource.resource, resource.group)
    })
}

fn has_ended(migration: &Migration) -> bool {
    migration.has_condition(SUCCEEDED) || migration.has_condition(FAILED)
}

/// The objects of a resource, and the revision of the list. Those of a CRD have the version that they are stored in.
async fn list(client: &Client, resource: &ResourceInfo) -> Result<(Vec<Header>, u64), Status> {
    let params = ListParams::without_data();
    let (items, revision) = client.list_raw(&resource.gvr, None, &params).await?;
    let mut headers = Vec::new();
    for json in items {
        headers.push(serde_json::from_slice(&json).map_err(Status::internal_error)?);
        tokio::task::coop::consume_budget().await;
    }
    Ok((headers, revision))
}

impl Migrations {
    pub(crate) fn start(host: &mut Host) {
        let client = host.client(ACCOUNT);
        let this = Arc::new(Self {
            cached: client.informer(),
            passes: Mutex::default(),
            queue: WorkQueue::new(),
            client,
        });
        this.cached.add_index(UNFINISHED, |migration| {
            Vec::from_iter((!has_ended(migration)).then(|| resource_key(migration)))
        });
        let (queue, needed) = (this.queue.clone(), CancellationToken::new());
        host.work_once_needed(
            &this,
            &queue,
            WORKERS,
            needed.clone(),
            synced(&[&this.cached]),
        );
        host.watch(&this.cached, move |event| {
            let (old, new) = objects::sides(&event);
            // The reports of progress must not cut short the backoff of a failing migration.
            let [before, after] =
                [old, new].map(|side| side.map(|it| (&it.metadata.uid, has_ended(it))));
            for migration in old.into_iter().chain(new).filter(|_| before != after) {
                queue.add(resource_key(migration));
                needed.cancel();
            }
        });
    }

    /// The migration whose turn it is, as it is stored: a cached one may have ended.
    async fn current(&self, key: &str) -> Result<Option<Migration>, ReconcileError> {
        let unfinished = self.cached.by_index(UNFINISHED, key);
        let Some(first) = unfinished.iter().min_by_key(|migration| {
            let meta = &migration.metadata;
            let created = meta.creation_timestamp.as_ref().map(|time| time.0);
            (!migration.has_condition(RUNNING), created, meta.name())
        }) else {
            return Ok(None);
        };
        // The role allows no `get`.
        let name = first.name();
        let params = ListParams::default().fields(format!("metadata.name={name}"));
        let (mut stored, _) = self.client.list::<Migration>(None, &params).await?;
        let is_current =
            |live: &Migration| live.metadata.uid == first.metadata.uid && !has_ended(live);
        stored
            .pop()
            .filter(is_current)
            .map(Some)
            .ok_or(ReconcileError::Stale)
    }

    /// Whether an extension server serves a group, while the resources of some extension server are unknown.
    fn may_be_undiscovered(&self, group: &str) -> bool {
        let services = self.client.informer::<APIService>().list();
        let mut specs = services.iter().filter_map(|service| service.spec.as_ref());
        specs.any(|spec| spec.service.is_some() && spec.group.as_deref() == Some(group))
            && !self.client.discovery_failures().is_empty()
    }

    fn resource(&self, key: &str, migration: &Migration) -> Result<ResourceInfo, Error> {
        let (plural, group) = key.split_once('.').unwrap_or_default();
        let mut served = self.client.resources().into_iter();
        match served.find(|resource| resource.gvr.group == group && resource.gvr.resource == plural)
        {
            Some(found) if found.verbs.contains(&"list") && found.verbs.contains(&"patch") => {
                Ok(found)
            }
            Some(found) => Err(Error::Unsupported(found.gvr.group_resource().to_string())),
            None => {
                if self.may_be_undiscovered(group) {
                    return Err(Error::Waiting("the resource's extension server"));
                }
                let created = migration.metadata.creation_timestamp.as_ref();
                let age =
                    created.map(|time| self.client.now().duration_since(time.0).unsigned_abs());
                let left = age.and_then(|age| DISCOVERY_TIMEOUT.checked_sub(age));
                self.queue
                    .add_after(key.to_owned(), left.ok_or(Error::NoResource)?);
                Err(Error::Waiting("the resource to appear in discovery"))
            }
        }
    }

    /// Lists the objects that need a patch. Sets the checkpoint, unless the migration has one.
    async fn begin(
        &self,
        resource: &ResourceInfo,
        migration: &mut Migration,
    ) -> Result<Pass, Error> {
        let definition = Definition::of(&self.client, resource).await?;
        let status = migration.status.get_or_insert_default();
        if let (Some(definition), None) = (&definition, &status.resource_version) {
            definition
                .start(&self.client, migration.metadata.name())
                .await?;
        }
        let storage = definition.as_ref().map(Definition::storage_version);
        let gvr = if resource.gvr.version.is_empty() {
            // A conversion to another version and back can drop fields.
            let mut served = self
                .client
                .mappings(&resource.gvr.group, &resource.kind)
                .into_iter();
            let same = served.clone().find(|gvr| Some(&*gvr.version) == storage);
            same.or_else(|| served.next()).ok_or(Error::NoResource)?
        } else {
            resource.gvr.clone()
        };
        let (mut headers, revision) = list(&self.client, resource).await?;
        if revision == 0 {
            return Err(Error::NoCheckpoint(gvr.group_resource().to_string()));
        }
        let checkpoint = status
            .resource_version
            .get_or_insert_with(|| revision.to_string());
        let (checkpoint, total) = (checkpoint.parse().unwrap_or(u64::MAX), headers.len());
        headers.retain(|object| {
            let version = object.metadata.resource_version.as_deref();
            let revision: Option<u64> = version.and_then(|version| version.parse().ok());
            revision.is_none_or(|revision| revision <= checkpoint)
                || definition
                    .as_ref()
                    .is_some_and(|definition| definition.has_outdated(object))
        });
        Ok(Pass {
            uid: migration.uid().to_owned(),
            gvr,
            remaining: headers.into_iter().map(|object| object.metadata).collect(),
            total,
        })
    }

    /// Patches objects for [`SYNC_DURATION`].
    async fn rewrite(&self, pass: &mut Pass) -> Result<(), Status> {
        let (began, empty) = (Instant::now(), Patch::Merge(json!({})));
        while !pass.remaining.is_empty() && began.elapsed() < SYNC_DURATION {
            let first = pass.remaining.len().saturating_sub(CONCURRENT_PATCHES);
            let batch = pass.remaining[first..].iter();
            let patches: Vec<_> = batch
                .map(|object| self.patch(&pass.gvr, object, &empty))
                .collect();
            try_join_all(patches).await?;
            pass.remaining.truncate(first);
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    async fn patch(
        &self,
        gvr: &GroupVersionResource,
        object: &Identity,
        patch: &Patch,
    ) -> Result<(), Status> {
        let namespace = object.namespace.as_deref();
        match self
            .client
            .dyn_patch(gvr, namespace, &object.name, patch, None)
            .await
        {
            // A CRD whose version is no longer served keeps its outdated objects, which the final check finds.
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns whether the migration is complete. `pass` is left with the work that remains.
    async fn advance(
        &self,
        key: &str,
        migration: &mut Migration,
        pass: &mut Option<Pass>,
    ) -> Result<bool, Error> {
        let resource = self.resource(key, migration)?;
        let Some(current) = pass else {
            // The checkpoint is stored before the first patch.
            *pass = Some(self.begin(&resource, migration).await?);
            return Ok(false);
        };
        self.rewrite(current).await?;
        if !current.remaining.is_empty() {
            return Ok(false);
        }
        if let Some(definition) = Definition::of(&self.client, &resource).await? {
            // Read after the CRD, on whose revision the write is conditional.
            let (headers, _) = list(&self.client, &resource).await?;
            if headers.iter().any(|object| definition.has_outdated(object)) {
                *current = self.begin(&resource, migration).await?;
                return Err(Error::Waiting(
                    "a further pass, because objects have another version",
                ));
            }
            definition.succeed(&self.client).await?;
        }
        Ok(true)
    }

    fn set(
        &self,
        migration: &mut Migration,
        type_: &str,
        holds: bool,
        reason: &str,
        message: String,
    ) {
        let condition = Condition {
            type_: type_.to_owned(),
            status: if holds { "True" } else { "False" }.to_owned(),
            reason: reason.to_owned(),
            message,
            observed_generation: None,
            last_transition_time: Time(self.client.now()),
        };
        let conditions = &mut migration.status.get_or_insert_default().conditions;
        *conditions = Some(objects::with_condition(
            conditions.take().unwrap_or_default(),
            condition,
        ));
    }

    fn end(&self, migration: &mut Migration, type_: &str, message: String) {
        self.set(
            migration,
            RUNNING,
            false,
            "MigrationCompleted",
            "Migration completed".to_owned(),
        );
        self.set(
            migration,
            type_,
            true,
            &format!("StorageVersionMigration{type_}"),
            message,
        );
    }
}

impl Reconcile for Migrations {
    const NAME: &'static str = "storage-version-migrator";

    async fn reconcile(&self, key: &str) -> Result<(), ReconcileError> {
        let Some(stored) = self.current(key).await? else {
            self.passes.lock().remove(key);
            return Ok(definition::abandon(&self.client, key).await?);
        };
        let mut migration = stored.clone();
        let pass = self.passes.lock().remove(key);
        let mut pass = pass.filter(|pass| pass.uid == stored.uid());
        let outcome = Box::pin(self.advance(key, &mut migration, &mut pass)).await;
        let progress = pass
            .iter()
            .map(|pass| format!("{}/{} not yet migrated", pass.remaining.len(), pass.total));
        let problem = outcome.as_ref().err().map(ToString::to_string);
        let message = progress.chain(problem).collect::<Vec<_>>().join(". ");
        match &outcome {
            Ok(true) => self.end(&mut migration, SUCCEEDED, "Migration completed".to_owned()),
            Err(error) if !error.is_transient() => {
                definition::abandon(&self.client, key).await?;
                self.end(&mut migration, FAILED, message);
            }
            _ => self.set(&mut migration, RUNNING, true, "MigrationRunning", message),
        }
        let written = if migration == stored {
            Ok(())
        } else {
            self.client.update_status(&migration).await.map(drop)
        };
        // A pass whose checkpoint was not stored begins again.
        let has_checkpoint = stored
            .status
            .is_some_and(|status| status.resource_version.is_some());
        if written.is_ok() || has_checkpoint {
            self.passes
                .lock()
                .extend(pass.map(|pass| (key.to_owned(), pass)));
        }
        written?;
        match outcome {
            Ok(false) => self.queue.add(key.to_owned()),
            Err(error) if error.is_transient() => {
                return Err(ReconcileError::Waiting {
                    what: error.to_string(),
                });
            }
            _ => {}
        }
        Ok(())
    }
}
