//! What serving needs of a stored CRD. Its schemas, which are most of it, are decoded only on demand.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::schema::KindSchema;
use pintle_kube_types::{GroupVersionKind, GroupVersionResource, Object, json};
use pintle_structural::{Malformed, Structural};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::table::ColumnSpec;
use super::webhook::Webhook;
use crate::outbound::Outbound;
use crate::storage::hub::Entry;
use crate::storage::value::Encoded;

/// A stored CRD without its schemas.
#[derive(Deserialize)]
pub(super) struct Parsed {
    metadata: Metadata,
    spec: Spec,
    #[serde(default)]
    status: Status,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    uid: String,
    #[serde(default)]
    generation: i64,
    deletion_timestamp: Option<String>,
}

#[derive(Deserialize)]
struct Spec {
    group: String,
    scope: String,
    versions: Vec<VersionSpec>,
    #[serde(default)]
    conversion: Value,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    accepted_names: AcceptedNames,
    conditions: Option<Vec<Value>>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct AcceptedNames {
    pub(super) plural: String,
    pub(super) singular: String,
    pub(super) kind: String,
    pub(super) list_kind: String,
    pub(super) short_names: Vec<String>,
    pub(super) categories: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct VersionSpec {
    pub(super) name: String,
    pub(super) served: bool,
    storage: bool,
    pub(super) deprecated: bool,
    pub(super) deprecation_warning: Option<String>,
    pub(super) subresources: Subresources,
    pub(super) additional_printer_columns: Vec<ColumnSpec>,
    pub(super) selectable_fields: Vec<FieldSpec>,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct Subresources {
    pub(super) status: Option<IgnoredAny>,
    pub(super) scale: Option<ScaleSpec>,
}

/// Paths with a leading dot.
#[derive(Debug, Deserialize)]
pub(super) struct ScaleSpec {
    #[serde(rename = "specReplicasPath")]
    pub(super) spec_replicas: String,
    #[serde(rename = "statusReplicasPath")]
    pub(super) status_replicas: String,
    #[serde(default, rename = "labelSelectorPath")]
    pub(super) selector: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct FieldSpec {
    pub(super) json_path: String,
}

impl Parsed {
    /// `None` unless the CRD is established.
    pub(super) fn established(entry: &Entry) -> Option<Self> {
        let crd: Self = serde_json::from_slice(&entry.resident().json_unversioned())
            .inspect_err(|error| {
                tracing::error!(name = entry.object_key(), %error, "failed to decode CustomResourceDefinition");
            })
            .ok()?;
        let is_established = crd.status.conditions.or_zero().has_condition("Established");
        is_established.then_some(crd)
    }

    pub(super) fn group(&self) -> &str {
        &self.spec.group
    }

    pub(super) fn plural(&self) -> &str {
        &self.status.accepted_names.plural
    }
}

/// One generation of a CRD.
#[derive(Debug)]
pub(super) struct Definition {
    pub(super) name: String,
    pub(super) uid: String,
    generation: i64,
    /// Objects with a later revision were written under this generation or a newer one.
    since: u64,
    terminating: AtomicBool,
    pub(super) group: String,
    pub(super) namespaced: bool,
    pub(super) names: AcceptedNames,
    pub(super) versions: Vec<Arc<Version>>,
    /// The `apiVersion` in which objects are written.
    pub(super) storage_version: String,
    pub(super) webhook: Option<Webhook>,
    /// The CRD's bytes in the watch cache.
    stored: Arc<Mutex<Encoded>>,
}

#[derive(Debug)]
#[expect(clippy::struct_field_names, reason = "named as in the API")]
pub(super) struct Version {
    pub(super) spec: VersionSpec,
    pub(super) api_version: String,
    pub(super) schema: KindSchema,
    structural: OnceLock<Box<Structural>>,
}

impl Definition {
    pub(super) fn new(crd: Parsed, entry: &Entry, outbound: &Outbound) -> Self {
        let Parsed {
            metadata,
            spec,
            status,
        } = crd;
        let stored = Arc::new(Mutex::new(entry.resident().into_owned()));
        let revision = format!("{}/{}", metadata.uid, metadata.generation);
        let version = |(index, version): (usize, VersionSpec)| {
            let kind = status.accepted_names.kind.clone();
            let gvk = GroupVersionKind::new(spec.group.clone(), version.name.clone(), kind);
            let stored = stored.clone();
            let load = move || {
                let json = stored.lock().json_unversioned();
                schema(&json, index).unwrap_or_else(open_schema)
            };
            Version::new(version, KindSchema::on_demand(gvk, revision.clone(), load))
        };
        let versions: Vec<_> = spec.versions.into_iter().enumerate().map(version).collect();
        let storage = versions.iter().find(|version| version.spec.storage);
        let has_webhook = spec.conversion["strategy"] == "Webhook";
        Self {
            name: entry.object_key().to_owned(),
            uid: metadata.uid,
            generation: metadata.generation,
            since: entry.revision(),
            terminating: metadata.deletion_timestamp.is_some().into(),
            group: spec.group,
            namespaced: spec.scope == "Namespaced",
            names: status.accepted_names,
            storage_version: storage.map_or_default(|it| it.api_version.clone()),
            versions,
            webhook: has_webhook.then(|| Webhook::new(&spec.conversion["webhook"], outbound)),
            stored,
        }
    }

    /// Whether a later revision of the CRD is served alike. If so, its bytes replace the former ones.
    pub(super) fn adopt(&self, crd: &Parsed, entry: &Entry) -> bool {
        let is_same = crd.metadata.uid == self.uid
            && crd.metadata.generation == self.generation
            && crd.status.accepted_names == self.names;
        if is_same {
            *self.stored.lock() = entry.resident().into_owned();
            let terminating = crd.metadata.deletion_timestamp.is_some();
            self.terminating.store(terminating, Ordering::Relaxed);
        }
        is_same
    }

    pub(super) fn is_terminating(&self) -> bool {
        self.terminating.load(Ordering::Relaxed)
    }

    /// Whether an object of this revision was pruned and defaulted when it was written. The cleanup of a
    /// terminating CRD writes objects without doing so.
    pub(super) fn has_conformed(&self, revision: u64) -> bool {
        revision > self.since && !self.is_terminating()
    }

    pub(super) fn gvr(&self, version: &str) -> GroupVersionResource {
        GroupVersionResource::new(
            self.group.clone(),
            version.to_owned(),
            self.names.plural.clone(),
        )
    }

    pub(super) fn version(&self, api_version: &str) -> Option<&Arc<Version>> {
        self.versions
            .iter()
            .find(|it| it.api_version == api_version)
    }

    /// A version that the CRD does not list accepts any content.
    pub(super) fn version_or_open(&self, api_version: &str) -> Arc<Version> {
        self.version(api_version).cloned().unwrap_or_else(|| {
            let name = api_version.rsplit('/').next().unwrap_or_default();
            let gvk =
                GroupVersionKind::new(self.group.clone(), name.to_owned(), self.names.kind.clone());
            let schema = KindSchema::on_demand(gvk, String::new(), open_schema);
            Version::new(VersionSpec::default(), schema)
        })
    }
}

impl Version {
    fn new(spec: VersionSpec, schema: KindSchema) -> Arc<Self> {
        Arc::new(Self {
            spec,
            api_version: schema.gvk.api_version(),
            schema,
            structural: OnceLock::new(),
        })
    }

    pub(super) fn structural(&self) -> &Structural {
        let compile = || Box::new(Structural::new(&self.schema.document().unwrap_or_default()));
        self.structural.get_or_init(compile)
    }

    /// Prunes an object that is not a request body. Returns whether it changed.
    pub(super) fn prune(&self, object: &mut Object) -> bool {
        object
            .0
            .values_mut()
            .for_each(json::whole_floats_to_integers);
        let pruned = self.structural().prune(object, Malformed::Drop);
        pruned.is_ok_and(|pruned| pruned.changed)
    }

    /// Prunes an object and fills in defaults. Returns whether it changed.
    pub(super) fn conform(&self, object: &mut Object) -> bool {
        self.prune(object) | self.structural().apply_defaults(object)
    }
}

fn open_schema() -> Value {
    json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true})
}

/// The `openAPIV3Schema` of one version of a CRD.
fn schema(crd: &[u8], index: usize) -> Option<Value> {
    #[derive(Deserialize)]
    struct Crd<'a> {
        #[serde(borrow)]
        spec: Versions<'a>,
    }
    #[derive(Deserialize)]
    struct Versions<'a> {
        #[serde(borrow)]
        versions: Vec<Unparsed<'a>>,
    }
    #[derive(Deserialize)]
    struct Unparsed<'a> {
        #[serde(borrow)]
        schema: Option<&'a RawValue>,
    }
    let crd: Crd<'_> = serde_json::from_slice(crd).ok()?;
    let mut schema: Value =
        serde_json::from_str(crd.spec.versions.get(index)?.schema?.get()).ok()?;
    schema.get_mut("openAPIV3Schema").map(Value::take)
}
