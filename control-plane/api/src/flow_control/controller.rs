//! Follows the two kinds: reloads the configuration, keeps the default objects, and sets `Dangling`.
//!
//! Every server runs it. Its writes are conditional and bypass the pipeline, so no webhook can block them.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::{Object, Status};
use pintle_supervisor::work;
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use super::FlowControl;
use super::defaults::{self, AUTO_UPDATE};
use super::{GROUP, LEVELS, SCHEMAS};
use crate::clock::rfc3339;
use crate::storage::hub::Change;
use crate::storage::key;
use crate::storage::persist::{Effects, Storage};

/// Servers of different versions may disagree about the defaults, so these are written at most this often.
const RESTORE_INTERVAL: Duration = Duration::from_mins(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The stored objects of both kinds.
pub(super) struct Objects {
    pub(super) schemas: Vec<Object>,
    pub(super) levels: Vec<Object>,
}

impl Objects {
    pub(super) fn read(storage: &Storage) -> Self {
        let [schemas, levels] = [SCHEMAS, LEVELS].map(|plural| {
            let cache = storage.hub().resource(&key::resource(GROUP, plural));
            let entries = cache.snapshot("").entries.into_iter();
            entries
                .flat_map(|entry| entry.object_with_version())
                .collect()
        });
        Self { schemas, levels }
    }

    /// The writes that restore the default objects.
    fn restorations(&self, now: &str) -> Vec<Object> {
        let mut writes = Vec::new();
        for (stored, defaults, is_mandatory) in [
            (&self.levels, defaults::mandatory_levels(), true),
            (&self.levels, defaults::suggested_levels(), false),
            (&self.schemas, defaults::mandatory_schemas(), true),
            (&self.schemas, defaults::suggested_schemas(), false),
        ] {
            for mut default in defaults {
                if let Some(stored) = stored.iter().find(|it| it.name() == default.name()) {
                    writes.extend(restored(stored, &default, is_mandatory));
                    continue;
                }
                default.set_uid(Some(&uuid::Uuid::new_v4().to_string()));
                default.set_creation_timestamp(Some(now));
                if default.kind() == "FlowSchema" {
                    default = with_condition(&default, true, now).unwrap_or(default);
                }
                writes.push(default);
            }
        }
        writes
    }

    /// The writes that correct `Dangling` conditions.
    fn conditions(&self, now: &str) -> Vec<Object> {
        let changed = self.schemas.iter().filter_map(|schema| {
            let exists = (self.levels.iter()).any(|it| it.name() == Some(level_of(schema)));
            with_condition(schema, exists, now)
        });
        changed.collect()
    }
}

fn level_of(schema: &Object) -> &str {
    text(at(schema, "/spec/priorityLevelConfiguration/name"))
}

/// A default object after its automatic update, if that changes it.
fn restored(stored: &Object, default: &Object, is_mandatory: bool) -> Option<Object> {
    let annotated = match stored.annotation(AUTO_UPDATE) {
        Some("1" | "t" | "T" | "true" | "True" | "TRUE") => true,
        Some("0" | "f" | "F" | "false" | "False" | "FALSE") => false,
        _ => stored.generation() == 1,
    };
    let updates = is_mandatory || annotated;
    let mut new = stored.clone();
    new.set_annotation(AUTO_UPDATE, &updates.to_string());
    // The shares of the exempt level are the operator's, and validation fixes the rest of it.
    let spec = at(default, "/spec");
    if updates && at(stored, "/spec") != spec && spec["type"] != "Exempt" {
        new.set_path(&["spec"], spec.clone());
        new.set_generation(stored.generation() + 1);
    }
    (new != *stored).then_some(new)
}

/// A schema with the right `Dangling` condition, if it lacks that.
fn with_condition(schema: &Object, level_exists: bool, now: &str) -> Option<Object> {
    let (status, reason, end) = if level_exists {
        ("False", "Found", "and it exists")
    } else {
        ("True", "NotFound", "but there is no such object")
    };
    let message = format!(
        "This FlowSchema references the PriorityLevelConfiguration object named {:?} {end}",
        level_of(schema)
    );
    let wanted = json!({
        "type": "Dangling", "status": status, "reason": reason, "message": message, "lastTransitionTime": now,
    });
    let mut conditions = items(at(schema, "/status/conditions")).to_vec();
    match conditions.iter_mut().find(|it| it["type"] == "Dangling") {
        Some(found)
            if ["status", "reason", "message"]
                .iter()
                .all(|it| found[it] == wanted[it]) =>
        {
            return None;
        }
        Some(found) => *found = wanted,
        None => conditions.push(wanted),
    }
    let mut schema = schema.clone();
    schema.set_path(&["status", "conditions"], conditions.into());
    Some(schema)
}

/// Writes objects over the revisions that they carry. A conflict is no error: its cause wakes the controller.
async fn write(storage: &Storage, objects: Vec<Object>) -> Result<(), Status> {
    let writes = objects.into_iter().map(|mut object| async move {
        let plural = if object.kind() == "FlowSchema" {
            SCHEMAS
        } else {
            LEVELS
        };
        let key = key::object(
            &key::resource(GROUP, plural),
            None,
            object.name().unwrap_or_default(),
        );
        let revision = object
            .resource_version()
            .and_then(|it| it.parse::<u64>().ok());
        object.set_resource_version(None);
        match (storage.read(&key)?, revision) {
            (None, None) => {
                storage
                    .insert(None, &key, &object, Effects::default(), false)
                    .await
            }
            (Some(current), Some(revision)) if current.revision == revision => {
                storage
                    .replace(None, &current, &object, Effects::default(), false)
                    .await
            }
            _ => Ok(None),
        }
    });
    try_join_all(writes.collect::<Vec<_>>()).await.map(drop)
}

impl FlowControl {
    /// Writes the default objects before the server handles its first request.
    pub async fn bootstrap(&self, storage: &Storage) -> Result<(), Status> {
        let now = rfc3339(storage.now());
        write(storage, Objects::read(storage).restorations(&now)).await?;
        storage.catch_up().await?;
        self.load(&Objects::read(storage));
        Ok(())
    }

    /// Runs until the watch cache closes.
    pub async fn run(self: Arc<Self>, storage: Arc<Storage>) {
        let cache = |plural| storage.hub().resource(&key::resource(GROUP, plural));
        let [mut schemas, mut levels] = [SCHEMAS, LEVELS].map(|plural| cache(plural).cursor());
        let mut next_restore = Instant::now();
        loop {
            // Moves the cursors past what is read next.
            schemas.snapshot();
            levels.snapshot();
            let objects = Objects::read(&storage);
            self.load(&objects);
            let now = rfc3339(storage.now());
            let (mut writes, mut due) = (objects.restorations(&now), None);
            let restores = !writes.is_empty() && Instant::now() >= next_restore;
            if !writes.is_empty() {
                // Even after a restoration, a conflict may have left something to do.
                due = Some(if restores {
                    Instant::now() + RESTORE_INTERVAL
                } else {
                    next_restore
                });
            }
            if !restores {
                writes = objects.conditions(&now);
            }
            drop(objects);
            match work(write(&storage, writes)).await {
                Ok(()) => next_restore = due.unwrap_or(next_restore),
                Err(status) => {
                    tracing::debug!(%status, "failed to write flow control objects; retrying");
                    due = Some(Instant::now() + RETRY_INTERVAL);
                }
            }
            let change = tokio::select! {
                change = schemas.next_batch() => change,
                change = levels.next_batch() => change,
                () = sleep_until(due.unwrap_or(next_restore)), if due.is_some() => continue,
            };
            if matches!(change, Change::Closed) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_annotation_or_else_the_generation_decides_on_an_update() {
        let default = defaults::suggested_schemas().remove(0);
        for (annotation, generation, is_mandatory, updates) in [
            (Some("true"), 2, false, true),
            (Some("false"), 1, false, false),
            (Some("false"), 2, true, true),
            (None, 1, false, true),
            (None, 2, false, false),
            (Some("perhaps"), 2, false, false),
        ] {
            let mut stored = default.clone();
            stored.metadata_mut().remove("annotations");
            if let Some(value) = annotation {
                stored.set_annotation(AUTO_UPDATE, value);
            }
            stored.set_generation(generation);
            stored.set_path(&["spec", "matchingPrecedence"], 77.into());
            let new = restored(&stored, &default, is_mandatory).unwrap_or(stored);
            assert_eq!(new.annotation(AUTO_UPDATE), Some(&*updates.to_string()));
            assert_eq!(at(&new, "/spec") == at(&default, "/spec"), updates);
            assert_eq!(new.generation(), generation + i64::from(updates));
            assert_eq!(restored(&new, &default, is_mandatory), None);
        }
    }
}
