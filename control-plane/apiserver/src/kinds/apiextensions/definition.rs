//! The CustomResourceDefinition kind.
//!
//! The transaction that writes a definition also claims its names and sets its conditions, so the response to a
//! create is already established ([`naming`]). [`lifecycle`] does what has to wait: it establishes a definition whose
//! names become free, and deletes the objects of one that is terminating.
//!
//! `openAPIV3Schema` is opaque to the kind's schema; `pintle-structural` decodes and validates it.

use std::collections::BTreeSet;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use pintle_api::clock::rfc3339;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy, Termination};
use pintle_api::storage::key;
use pintle_api::storage::persist::{Effects, Storage};
use pintle_api::table::format::{object_list, object_text};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::defaults::{default, default_absent, each, object_at, str_of};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::schema::SchemaReport;
use pintle_kube_types::{ErrorList, Object, Status};
use pintle_structural::props;
use pintle_util::sort::CollectTree as _;
use serde_json::{Map, Value, json};

use self::condition::{Condition, ESTABLISHED, TERMINATING};

mod approval;
mod condition;
pub(crate) mod lifecycle;
mod naming;
mod table;
mod validation;

/// The finalizer that holds a definition until its objects are gone.
const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";
/// Where a version has its schema.
const SCHEMA: &str = "/schema/openAPIV3Schema";

pub(crate) fn resource() -> Resource {
    Resource::of::<CustomResourceDefinition>(DefinitionStrategy, table::TABLE)
        .short_name("crd")
        .short_name("crds")
        .category("api-extensions")
        .table_reads(table::READS, None)
        .with_status()
        .with_generation()
        .require_resource_version()
}

/// Prefix of the definitions' keys in the store.
pub(crate) fn prefix() -> String {
    key::resource("apiextensions.k8s.io", "customresourcedefinitions")
}

struct DefinitionStrategy;

impl Strategy for DefinitionStrategy {
    fn check_opaque(&self, value: &Value, report: &mut SchemaReport) {
        let versions = value["spec"]["versions"].as_array().into_iter().flatten();
        for (i, version) in versions.enumerate() {
            if let Some(schema) = version.pointer(SCHEMA) {
                let path = format!("spec.versions[{i}].schema.openAPIV3Schema");
                props::check(schema, &path, report);
            }
        }
    }

    fn defaults(&self, root: &mut Map<String, Value>) {
        let spec = object_entry(root, "spec");
        let names = object_entry(spec, "names");
        let kind = str_of(names, "kind").to_owned();
        if !kind.is_empty() {
            default(names, "singular", kind.to_lowercase());
            default(names, "listKind", format!("{kind}List"));
        }
        default_absent(spec, "conversion", json!({"strategy": "None"}));
        let service = ["conversion", "webhook", "clientConfig", "service"]
            .into_iter()
            .try_fold(&mut *spec, object_at);
        if let Some(service) = service {
            default_absent(service, "port", 443);
        }
        let mut storage = None;
        for version in each(spec, "versions") {
            let schema = object_at(version, "schema");
            if let Some(schema) = schema.and_then(|it| it.get_mut("openAPIV3Schema")) {
                props::normalise(schema);
            }
            if storage.is_none() && version.get("storage") == Some(&Value::Bool(true)) {
                storage = Some(json!([str_of(version, "name")]));
            }
        }
        if let Some(stored) = storage {
            default_absent(object_entry(root, "status"), "storedVersions", stored);
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        match change {
            Change::Create => validation::definition(new, None, errors),
            Change::Update(old) => validation::definition(new, Some(old), errors),
            Change::Status(_) => validation::accepted_names(new, errors),
        }
    }

    fn validate_and_warn(
        &self,
        new: &Object,
        change: Change<'_>,
        errors: &mut ErrorList,
    ) -> Vec<String> {
        self.validate(new, change, errors);
        let mut formats = unrecognized_formats(new);
        if let Change::Update(old) | Change::Status(old) = change
            && !formats.is_empty()
        {
            formats = &formats - &unrecognized_formats(old);
        }
        let warning = |format: &String| format!("unrecognized format {format:?}");
        formats.iter().map(warning).collect()
    }

    fn requires_qualified_finalizers(&self) -> bool {
        false
    }

    fn prepare_create(&self, object: &mut Object, caller: Caller<'_>) {
        let status = json!({"acceptedNames": {"kind": "", "plural": ""}});
        object.set_path(&["status"], status);
        record_storage_version(object);
        approval::update(object, &rfc3339(caller.now));
    }

    fn prepare_update(&self, new: &mut Object, _: &Object, caller: Caller<'_>) {
        record_storage_version(new);
        approval::update(new, &rfc3339(caller.now));
    }

    fn prepare_status(&self, new: &mut Object, old: &Object, caller: Caller<'_>) {
        // The accepted names stand for claims in the store. Malformed ones stay, to be refused.
        let mut errors = ErrorList::new();
        validation::accepted_names(new, &mut errors);
        if let Some(names) = old.pointer("/status/acceptedNames")
            && errors.is_empty()
        {
            new.set_path(&["status", "acceptedNames"], names.clone());
        }
        condition::keep_own(new, old);
        approval::update(new, &rfc3339(caller.now));
    }

    fn allocate(
        &self,
        storage: &Storage,
        new: &mut Object,
        _: Option<&Object>,
    ) -> Result<Effects, Status> {
        naming::accept(storage, new)
    }

    fn release(&self, object: &Object) -> Effects {
        // Objects are left only if a client removed the finalizer. They stay for the next definition of this name.
        naming::release(object)
    }

    fn termination(&self, object: &Object, _: Option<i64>) -> Termination {
        Termination::Finalizing {
            done: object.deletion_timestamp().is_some(),
        }
    }

    fn prepare_finalizing(&self, object: &mut Object) {
        let mut finalizers: Vec<String> =
            object.finalizers().into_iter().map(str::to_owned).collect();
        if !finalizers.iter().any(|name| name == CLEANUP) {
            finalizers.push(CLEANUP.to_owned());
        }
        object.set_finalizers(&finalizers);
        let now = object.deletion_timestamp().unwrap_or_default().to_owned();
        Condition::new(
            TERMINATING,
            true,
            "InstanceDeletionPending",
            "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon",
        )
        .set(object, &now);
    }
}

fn unrecognized_formats(definition: &Object) -> BTreeSet<String> {
    let versions = object_list(definition, "/spec/versions").iter();
    let schemas = versions.filter_map(|version| version.pointer(SCHEMA));
    schemas
        .flat_map(pintle_structural::unrecognized_formats)
        .collect_tree()
}

/// Adds the storage version to `status.storedVersions`.
fn record_storage_version(definition: &mut Object) {
    let mut versions = object_list(definition, "/spec/versions").iter();
    let Some(storage) = versions.find(|version| version["storage"] == true) else {
        return;
    };
    let mut stored = object_list(definition, "/status/storedVersions").to_vec();
    if !stored.contains(&storage["name"]) {
        stored.push(storage["name"].clone());
        definition.set_path(&["status", "storedVersions"], stored.into());
    }
}

/// Prefix of the keys of a definition's objects. `None` if it was never established, or if a later release made
/// the resource built-in.
fn objects_prefix(definition: &Object) -> Option<String> {
    let group = object_text(definition, "/spec/group");
    let plural = object_text(definition, "/spec/names/plural");
    (definition.has_condition(ESTABLISHED) && !naming::is_built_in(group, plural))
        .then(|| key::resource(group, plural))
}
