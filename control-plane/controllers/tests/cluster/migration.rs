//! StorageVersionMigrations, judged by the bytes in the store.

use bytes::Bytes;
use k8s_openapi::api::admissionregistration::v1::{
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
};
use k8s_openapi::api::core::v1::Secret;
use pintle_api::storage::encryption::{ACTIVE_KEY, KeyId, RootKey};
use pintle_api::storage::key;
use pintle_api::storage::value::Encoded;
use pintle_kube_types::lookup::{at, items};
use pintle_kube_types::{GroupVersionResource, Object};
use pintle_store::{Op, Txn};

use super::crashing::crash_at_every_write;
use super::*;

const DEFINITIONS: GroupVersionResource =
    GroupVersionResource::of("apiextensions.k8s.io", "v1", "customresourcedefinitions");
const DEFINITION: &str = "widgets.example.com";
const WIDGETS: [&str; 3] = ["a", "b", "c"];

/// Encrypts nothing until a test sets the active key.
pub(super) fn root_key() -> RootKey {
    RootKey::new(b"test")
}

/// All are served. The preferred one, `v2`, lacks the field `size`, which a patch through that version would drop.
fn versions(storage: &str) -> Value {
    let version = |name: &str| {
        let field = if name == "v2" { "other" } else { "size" };
        let schema = json!({"type": "object", "properties": {field: {"type": "integer"}}});
        json!({"name": name, "served": true, "storage": name == storage, "schema": {"openAPIV3Schema": schema}})
    };
    json!([version("v1alpha1"), version("v1"), version("v2")])
}

impl Cluster {
    async fn migrate(&self, name: &str, group: &str, resource: &str) {
        let spec = json!({"resource": {"group": group, "resource": resource}});
        self.create::<StorageVersionMigration>(json!({"metadata": {"name": name}, "spec": spec}))
            .await;
    }

    /// The message of a migration's condition, if that is true.
    fn migration(&self, name: &str, type_: &str) -> Option<String> {
        let conditions = self
            .get::<StorageVersionMigration>(name)?
            .status
            .clone()?
            .conditions?;
        let mut conditions = conditions.into_iter();
        Some(
            conditions
                .find(|it| it.type_ == type_ && it.status == "True")?
                .message,
        )
    }

    /// Waits for the end of a migration. An error has the message of its failure.
    async fn migrated(&self, name: &str) -> Result<(), String> {
        let has_ended = || {
            ["Succeeded", "Failed"]
                .iter()
                .any(|type_| self.migration(name, type_).is_some())
        };
        self.until(&format!("the end of {name}"), has_ended).await;
        assert_eq!(self.migration(name, "Running"), None);
        self.migration(name, "Failed").map_or(Ok(()), Err)
    }

    async fn stored(&self, group: &str, plural: &str, name: &str) -> Bytes {
        let key = key::object(&key::resource(group, plural), Some("default"), name);
        self.election.lock().await.get(&key).unwrap().unwrap().value
    }

    /// The stored `apiVersion` and `size` of each widget.
    async fn stored_widgets(&self) -> Vec<Value> {
        let mut widgets = Vec::new();
        for name in WIDGETS {
            let stored = self.stored("example.com", "widgets", name).await;
            let widget = Encoded::from_stored(stored).unwrap().object().unwrap();
            widgets.push(json!([widget.api_version(), widget.0.get("size")]));
        }
        widgets
    }

    /// Widgets that are stored as `v1alpha1`, while the storage version is `v1`.
    async fn create_outdated_widgets(&self) {
        let create = async |gvr: &GroupVersionResource, object: Value| {
            let object = Object::from_value(object).unwrap();
            self.client
                .dyn_create(gvr, Some("default"), None, None, object)
                .await
                .unwrap();
        };
        let names = json!({"plural": "widgets", "kind": "Widget"});
        let spec = json!({"group": "example.com", "scope": "Namespaced", "names": names, "versions": versions("v1alpha1")});
        create(
            &DEFINITIONS,
            json!({"metadata": {"name": DEFINITION}, "spec": spec}),
        )
        .await;
        let gvr = GroupVersionResource::of("example.com", "v1alpha1", "widgets");
        for name in WIDGETS {
            let widget = json!({"apiVersion": "example.com/v1alpha1", "kind": "Widget", "metadata": {"name": name}, "size": 7});
            create(&gvr, widget).await;
        }
        let patch = Patch::Merge(json!({"spec": {"versions": versions("v1")}}));
        self.client
            .dyn_patch(&DEFINITIONS, None, DEFINITION, &patch, None)
            .await
            .unwrap();
    }

    /// The CRD's `storedVersions`, and the reason of its condition `StorageMigrating`.
    async fn definition_status(&self) -> Value {
        let definition = self
            .client
            .dyn_get(&DEFINITIONS, None, DEFINITION)
            .await
            .unwrap();
        let mut conditions = items(at(&definition, "/status/conditions")).iter();
        let migrating = conditions.find(|condition| condition["type"] == "StorageMigrating");
        json!([
            at(&definition, "/status/storedVersions"),
            migrating.map(|condition| &condition["reason"])
        ])
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn custom_resources_reach_the_storage_version_though_every_write_kills_the_leader() {
    let mut cluster = Cluster::start().await;
    cluster.create_outdated_widgets().await;
    assert_eq!(
        cluster.stored_widgets().await,
        vec![json!(["example.com/v1alpha1", 7]); 3]
    );
    let crashes = crash_at_every_write(&mut cluster);
    cluster.migrate("widgets", "example.com", "widgets").await;
    assert_eq!(cluster.migrated("widgets").await, Ok(()));
    assert_eq!(
        cluster.stored_widgets().await,
        vec![json!(["example.com/v1", 7]); 3]
    );
    assert_eq!(
        cluster.definition_status().await,
        json!([["v1"], "MigrationSucceeded"])
    );
    assert!(crashes.load(Ordering::Relaxed) > WIDGETS.len());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_object_fails_the_migration_and_its_version_stays_listed() {
    let cluster = Cluster::start().await;
    // A migration waits for its CRD.
    cluster.migrate("first", "example.com", "widgets").await;
    let is_waiting = || {
        cluster
            .migration("first", "Running")
            .is_some_and(|it| it.contains("discovery"))
    };
    cluster.until("the wait for the CRD", is_waiting).await;
    cluster.delete::<StorageVersionMigration>("first").await;

    cluster.create_outdated_widgets().await;
    let rule = json!({"apiGroups": ["example.com"], "apiVersions": ["*"], "operations": ["UPDATE"], "resources": ["*"]});
    let validation = json!({"expression": "request.name != 'b'", "message": "b is frozen"});
    let policy =
        json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [validation]});
    let binding = json!({"policyName": "freeze", "validationActions": ["Deny"]});
    let named = |spec: Value| json!({"metadata": {"name": "freeze"}, "spec": spec});
    cluster
        .create::<ValidatingAdmissionPolicy>(named(policy))
        .await;
    cluster
        .create::<ValidatingAdmissionPolicyBinding>(named(binding))
        .await;
    cluster.migrate("second", "example.com", "widgets").await;
    let failure = cluster.migrated("second").await.unwrap_err();
    assert!(failure.contains("b is frozen"), "{failure}");
    assert_eq!(
        cluster.definition_status().await,
        json!([["v1alpha1", "v1"], "MigrationFailed"])
    );

    cluster
        .delete::<ValidatingAdmissionPolicyBinding>("freeze")
        .await;
    // A later write of a policy returns once admission has seen both changes.
    let label = Patch::Merge(json!({"metadata": {"labels": {"bound": "no"}}}));
    cluster
        .client
        .patch::<ValidatingAdmissionPolicy>(None, "freeze", &label, None)
        .await
        .unwrap();
    for name in ["third", "fourth"] {
        cluster.migrate(name, "example.com", "widgets").await;
    }
    for name in ["third", "fourth"] {
        assert_eq!(cluster.migrated(name).await, Ok(()));
    }
    assert_eq!(
        cluster.definition_status().await,
        json!([["v1"], "MigrationSucceeded"])
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_stored_resource_migrates_and_secrets_get_the_active_key() {
    let cluster = Cluster::start().await;
    cluster.create_web(1).await;
    // The large one is not in the watch cache.
    let secrets = [("small", 4), ("large", 100_000)];
    for (name, size) in secrets {
        let metadata = json!({"name": name, "namespace": "default"});
        cluster
            .create::<Secret>(json!({"metadata": metadata, "stringData": {"a": "x".repeat(size)}}))
            .await;
    }
    let active = KeyId::generate(root_key().fingerprint());
    let rotation = Txn {
        success: vec![Op::put(ACTIVE_KEY, active.to_vec())],
        ..Txn::default()
    };
    cluster.election.lock().await.txn(rotation).await.unwrap();
    let account = cluster.stored("", "serviceaccounts", "default").await;

    let mut resources = cluster.client.resources();
    resources.retain(|resource| resource.verbs.contains(&"patch"));
    for (index, resource) in resources.iter().enumerate() {
        cluster
            .migrate(
                &format!("m{index}"),
                &resource.gvr.group,
                &resource.gvr.resource,
            )
            .await;
    }
    for (index, resource) in resources.iter().enumerate() {
        assert_eq!(
            cluster.migrated(&format!("m{index}")).await,
            Ok(()),
            "{:?}",
            resource.gvr
        );
    }
    for (name, size) in secrets {
        assert_eq!(
            KeyId::of(&cluster.stored("", "secrets", name).await),
            Some(active)
        );
        let secret: Secret = cluster.client.get(Some("default"), name).await.unwrap();
        assert_eq!(secret.data.unwrap()["a"].0.len(), size);
    }
    assert_eq!(
        cluster.stored("", "serviceaccounts", "default").await,
        account
    );

    cluster.migrate("virtual", "", "bindings").await;
    let failure = cluster.migrated("virtual").await.unwrap_err();
    assert!(failure.contains("does not support"), "{failure}");
    cluster.stop().await;
}
