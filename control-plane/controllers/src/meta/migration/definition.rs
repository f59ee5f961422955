//! The status of a CRD whose objects are migrated: the condition `StorageMigrating`, and `storedVersions`.

use pintle_client::{Client, Patch, ResourceInfo};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::time::format_time;
use pintle_kube_types::{GroupVersionResource, Object, Status};
use serde_json::{Value, json};

use super::Header;

const RESOURCE: GroupVersionResource =
    GroupVersionResource::of("apiextensions.k8s.io", "v1", "customresourcedefinitions");
const MIGRATING: &str = "StorageMigrating";

/// One revision of a CRD. Every write is conditional on it.
pub(super) struct Definition(Object);

impl Definition {
    /// `None` unless a CRD object defines the resource.
    pub(super) async fn of(
        client: &Client,
        resource: &ResourceInfo,
    ) -> Result<Option<Self>, Status> {
        // Only custom resources are listed without a version.
        if !resource.gvr.version.is_empty() {
            return Ok(None);
        }
        Self::get(client, &resource.gvr.group_resource().to_string()).await
    }

    async fn get(client: &Client, name: &str) -> Result<Option<Self>, Status> {
        match client.dyn_get(&RESOURCE, None, name).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => found.map(|object| Some(Self(object))),
        }
    }

    pub(super) fn storage_version(&self) -> &str {
        let mut versions = items(at(&self.0, "/spec/versions")).iter();
        let storage = versions.find(|version| version["storage"] == true);
        storage.map_or("", |version| text(&version["name"]))
    }

    /// Whether one of its objects is stored in another version than the storage version.
    pub(super) fn has_outdated(&self, object: &Header) -> bool {
        object.api_version.rsplit('/').next() != Some(self.storage_version())
    }

    fn conditions(&self) -> &[Value] {
        items(at(&self.0, "/status/conditions"))
    }

    /// The condition, if it is true.
    fn migrating(&self) -> Option<&Value> {
        self.conditions().true_condition(MIGRATING)
    }

    pub(super) async fn start(&self, client: &Client, migration: &str) -> Result<(), Status> {
        let message = format!("Migration {migration} is running");
        if self
            .migrating()
            .is_some_and(|condition| condition["message"] == *message)
        {
            return Ok(());
        }
        self.write(client, ["True", "MigrationRunning", &message], json!({}))
            .await
    }

    /// The caller has seen that all objects are in the storage version.
    pub(super) async fn succeed(&self, client: &Client) -> Result<(), Status> {
        let status = json!({"storedVersions": [self.storage_version()]});
        if self.migrating().is_none()
            && *at(&self.0, "/status/storedVersions") == status["storedVersions"]
        {
            return Ok(());
        }
        let message = "The migration has succeeded and the stored versions have been updated";
        self.write(client, ["False", "MigrationSucceeded", message], status)
            .await
    }

    /// Adds the condition to a patch of the status, and sends it.
    async fn write(
        &self,
        client: &Client,
        [holds, reason, message]: [&str; 3],
        mut status: Value,
    ) -> Result<(), Status> {
        let own = json!({
            "type": MIGRATING, "status": holds, "reason": reason, "message": message,
            "lastTransitionTime": format_time(client.now()), "observedGeneration": self.0.generation(),
        });
        let others = self
            .conditions()
            .iter()
            .filter(|condition| condition["type"] != MIGRATING);
        status["conditions"] = others.cloned().chain([own]).collect();
        let metadata = json!({"resourceVersion": self.0.resource_version()});
        let patch = Patch::Merge(json!({"metadata": metadata, "status": status}));
        let name = self.0.name().unwrap_or_default();
        client
            .dyn_patch(&RESOURCE, None, name, &patch, Some("status"))
            .await
            .map(drop)
    }
}

/// Ends the condition of a CRD whose migration has failed or was deleted.
pub(super) async fn abandon(client: &Client, name: &str) -> Result<(), Status> {
    match Definition::get(client, name).await? {
        Some(definition) if definition.migrating().is_some() => {
            let condition = ["False", "MigrationFailed", "The migration has failed"];
            definition.write(client, condition, json!({})).await
        }
        _ => Ok(()),
    }
}
