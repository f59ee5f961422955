//! Checks a ValidatingAdmissionPolicy's expressions against the schemas of the kinds that it matches.
//!
//! The result is advice in `status.typeChecking`; it has no effect on admission.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_api::registry::{Registry, Resource};
use pintle_cel::Type;
use pintle_kube_types::Object;
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::schema::{self, Schema, Shape};
use pintle_util::sort::{CollectTree as _, Order as _};
use serde_json::{Value, json};

use super::declare_variables;
use super::params::ParamKind;
use crate::admission::expression::{Environment, Purpose};

/// As in Kubernetes.
const MAX_KINDS: usize = 10;

/// The resources whose schemas decide the warnings of a policy.
pub(crate) struct Kinds {
    matched: Vec<Arc<Resource>>,
    params: Option<Arc<Resource>>,
}

impl PartialEq for Kinds {
    fn eq(&self, other: &Self) -> bool {
        let all = |kinds: &Self| {
            let resources = kinds.matched.iter().chain(&kinds.params);
            resources.map(Arc::as_ptr).collect::<Vec<_>>()
        };
        all(self) == all(other)
    }
}

impl Kinds {
    /// The served kinds that the policy's rules name without wildcards.
    pub(crate) fn of(policy: &Object, registry: &Registry) -> Self {
        let mut matched: Vec<Arc<Resource>> = Vec::new();
        for rule in items(at(policy, "/spec/matchConstraints/resourceRules")) {
            let [groups, versions, plurals] = ["apiGroups", "apiVersions", "resources"]
                .map(|field| items(&rule[field]).iter().map(text).collect::<HashSet<_>>());
            let named = registry.resources().filter(|resource| {
                plurals.contains(&*resource.plural)
                    && groups.contains(&*resource.group)
                    && versions.contains(&*resource.version)
            });
            matched.extend(named.cloned());
        }
        matched
            .order_by(|a, b| (&a.group, &a.version, &a.kind).cmp(&(&b.group, &b.version, &b.kind)));
        matched.dedup_by(|a, b| Arc::ptr_eq(a, b));
        matched.truncate(MAX_KINDS);
        let params = ParamKind::of(policy).and_then(|kind| kind.resolve(registry).ok());
        Self { matched, params }
    }

    /// The policy's `expressionWarnings`.
    pub(crate) fn warnings(&self, policy: &Object) -> Vec<Value> {
        let spec = at(policy, "/spec");
        let params =
            ParamKind::of(policy).map(|_| self.params.as_deref().map_or(Type::DYN, declared));
        let environments = self.matched.iter().map(|resource| {
            let mut environment = Environment::typed(declared(resource), params.clone());
            declare_variables(&mut environment, spec);
            (resource, environment)
        });
        let environments: Vec<_> = environments.collect();
        let mut warnings = Vec::new();
        for (index, validation) in items(&spec["validations"]).iter().enumerate() {
            for field in ["expression", "messageExpression"] {
                let Some(source) = validation[field].as_str() else {
                    continue;
                };
                let issues = environments.iter().filter_map(|(resource, environment)| {
                    let error = environment.check(source, Purpose::Condition).err()?;
                    let (group, version) = (&resource.group, &resource.version);
                    let kind = &resource.kind;
                    Some(format!("{group}/{version}, Kind={kind}: {error}\n"))
                });
                let issues: Vec<String> = issues.collect();
                if !issues.is_empty() {
                    warnings.push(json!({
                        "fieldRef": format!("spec.validations[{index}].{field}"),
                        "warning": issues.join("\n"),
                    }));
                }
            }
        }
        warnings
    }
}

/// Times and bytes are strings, as they are when the policy is evaluated.
fn declared(resource: &Resource) -> Type {
    match resource.schema.document() {
        Some(document) => custom_type(&document, &resource.kind, true),
        None => cel_type(resource.schema.get(), &resource.kind),
    }
}

/// The type of a custom resource's OpenAPI schema.
fn custom_type(source: &Value, path: &str, is_root: bool) -> Type {
    let child = |source, name: &str| custom_type(source, &format!("{path}.{name}"), false);
    let values = &source["additionalProperties"];
    match text(&source["type"]) {
        _ if source["x-kubernetes-preserve-unknown-fields"] == true => Type::DYN,
        "object" if !values.is_null() => Type::map(child(values, "@elem")),
        "object" => {
            let properties = entries(&source["properties"]);
            let mut fields: BTreeMap<&str, Type> =
                (properties.map(|(name, source)| (name, child(source, name)))).collect_tree();
            if is_root || source["x-kubernetes-embedded-resource"] == true {
                let metadata = cel_type(&schema::of::<ObjectMeta>(), &format!("{path}.metadata"));
                fields.insert("metadata", metadata);
                fields.extend([("apiVersion", Type::STRING), ("kind", Type::STRING)]);
            }
            Type::object(path, fields)
        }
        "array" => Type::list(child(&source["items"], "@idx")),
        "string" => Type::STRING,
        "integer" => Type::INT,
        "number" => Type::DOUBLE,
        "boolean" => Type::BOOL,
        _ => Type::DYN,
    }
}

/// The type of a built-in schema. An object type is named after its `path`.
fn cel_type(schema: &Schema, path: &str) -> Type {
    match &schema.shape {
        Shape::Struct(fields) => {
            let fields = fields.iter().map(|(name, field)| {
                let declared = cel_type(&field.schema, &format!("{path}.{name}"));
                (name.clone(), declared)
            });
            Type::object(path, fields)
        }
        Shape::Map(values) => Type::map(cel_type(values, &format!("{path}.@elem"))),
        Shape::List(items) => Type::list(cel_type(items, &format!("{path}.@idx"))),
        Shape::String | Shape::Bytes | Shape::Time | Shape::MicroTime => Type::STRING,
        Shape::Int32 | Shape::Int64 => Type::INT,
        Shape::Float => Type::DOUBLE,
        Shape::Bool => Type::BOOL,
        _ => Type::DYN,
    }
}
