//! Objects that another one names, and that must exist for it to have an effect.

use std::collections::BTreeSet;

use pintle_kube_types::lookup::{items, text};
use pintle_rest::Resource;
use pintle_util::sort::CollectTree as _;
use serde_json::Value;

use super::document::Document;
use super::inquiry::{Inquiry, Need};
use super::{Cause, Code, Link, references};

/// The cause for an object that `field` of `user` names, and that does not exist.
pub(super) fn missing(user: &Document, field: &str, link: Link) -> Cause {
    let code = match link.kind.as_str() {
        "ConfigMap" => Code::ConfigMapMissing,
        "Secret" => Code::SecretMissing,
        "PersistentVolumeClaim" | "ResourceClaim" => Code::ClaimMissing,
        "ServiceAccount" => Code::ServiceAccountMissing,
        _ => Code::ReferenceMissing,
    };
    let place = match link.namespace.as_str() {
        "" => String::new(),
        namespace => format!(" in namespace {namespace}"),
    };
    let advice = match link.kind.as_str() {
        // A claim's spec is immutable, as is a template's.
        "DeviceClass" => "Install the DRA driver that provides it, or recreate the claim and its template with another class".to_owned(),
        _ => format!("Create it{place}, or correct {field}"),
    };
    Cause::problem(code, format!("{} {} does not exist", link.kind, link.name))
        .fact(format!("{} names it in {field}", user.link()))
        .advise(advice)
        .at(link)
}

/// The cause, if an object in the user's namespace, or a cluster-scoped one, does not exist. An empty name is none.
pub(super) async fn check(
    inquiry: &mut Inquiry<'_>,
    user: &Document,
    field: &str,
    resource: &Resource,
    name: &str,
) -> Option<Cause> {
    let namespace = if resource.namespaced {
        user.namespace()
    } else {
        ""
    };
    // Those who may view a namespace may read neither its Secrets nor cluster-scoped objects.
    let need = if *resource == Resource::SECRET || namespace != user.namespace() {
        Need::Detail
    } else {
        Need::Verdict
    };
    if name.is_empty() || inquiry.exists(resource, namespace, name, need).await? {
        return None;
    }
    Some(missing(
        user,
        field,
        Link::new(&resource.kind, namespace, name),
    ))
}

/// The values at a path such as `spec.tls.secretName`, through any lists on it.
pub(super) fn values<'a>(value: &'a Value, path: &str) -> Vec<&'a Value> {
    path.split('.').fold(vec![value], |parents, field| {
        let children = parents.into_iter().flat_map(|it| match &it[field] {
            Value::Array(list) => list.as_slice(),
            Value::Null => &[],
            child => std::slice::from_ref(child),
        });
        children.collect()
    })
}

/// A kind, a field of it that holds names, and the resource that they name.
#[rustfmt::skip]
static FIELDS: [(&str, &str, Resource); 11] = [
    ("Ingress", "spec.tls.secretName", Resource::SECRET),
    ("ServiceAccount", "imagePullSecrets.name", Resource::SECRET),
    ("VolumeAttachment", "spec.nodeName", Resource::NODE),
    ("VolumeAttachment", "spec.source.persistentVolumeName", Resource::PERSISTENT_VOLUME),
    ("ValidatingAdmissionPolicyBinding", "spec.policyName", Resource::VALIDATING_POLICY),
    ("MutatingAdmissionPolicyBinding", "spec.policyName", Resource::MUTATING_POLICY),
    ("FlowSchema", "spec.priorityLevelConfiguration.name", Resource::PRIORITY_LEVEL),
    ("ResourceClaim", "spec.devices.requests.exactly.deviceClassName", Resource::DEVICE_CLASS),
    ("ResourceClaimTemplate", "spec.spec.devices.requests.exactly.deviceClassName", Resource::DEVICE_CLASS),
    ("ResourceClaim", "spec.devices.requests.firstAvailable.deviceClassName", Resource::DEVICE_CLASS),
    ("ResourceClaimTemplate", "spec.spec.devices.requests.firstAvailable.deviceClassName", Resource::DEVICE_CLASS),
];

/// What is missing of the objects that a built-in kind names in [`FIELDS`].
pub(super) async fn of_object(inquiry: &mut Inquiry<'_>, object: &Document) -> Vec<Cause> {
    let mut causes = Vec::new();
    for (kind, field, resource) in &FIELDS {
        if *kind == object.kind() {
            let names: BTreeSet<&str> = values(&object.json, field)
                .into_iter()
                .map(text)
                .collect_tree();
            for name in names {
                causes.extend(check(inquiry, object, field, resource, name).await);
            }
        }
    }
    causes
}

/// The objects without which a pod of this spec does not start.
pub(super) fn named_by(spec: &Value) -> Vec<(Resource, &str)> {
    let mut named = Vec::new();
    for (field, resource) in [
        ("serviceAccountName", Resource::SERVICE_ACCOUNT),
        ("priorityClassName", Resource::PRIORITY_CLASS),
        ("runtimeClassName", Resource::RUNTIME_CLASS),
        ("resourceClaims.resourceClaimName", Resource::RESOURCE_CLAIM),
        (
            "resourceClaims.resourceClaimTemplateName",
            Resource::RESOURCE_CLAIM_TEMPLATE,
        ),
        (
            "volumes.persistentVolumeClaim.claimName",
            Resource::PERSISTENT_VOLUME_CLAIM,
        ),
    ] {
        named.extend(
            values(spec, field)
                .into_iter()
                .map(|it| (resource.clone(), text(it))),
        );
    }
    for (field, resource) in [
        ("configMap", Resource::CONFIG_MAP),
        ("secret", Resource::SECRET),
    ] {
        let sources = items(&spec["volumes"])
            .iter()
            .flat_map(|it| references::sources(it, field));
        named.extend(sources.map(|(name, _)| (resource.clone(), name)));
        for list in ["initContainers", "containers"] {
            let mut sources = values(spec, &format!("{list}.envFrom.{field}Ref"));
            sources.extend(values(spec, &format!("{list}.env.valueFrom.{field}KeyRef")));
            sources.retain(|it| it["optional"] != true);
            named.extend(
                sources
                    .into_iter()
                    .map(|it| (resource.clone(), text(&it["name"]))),
            );
        }
    }
    named.retain(|(_, name)| !name.is_empty());
    named
}

/// What is missing for a pod of this spec to start, when no such pod exists to report it.
pub(super) async fn of_template(
    inquiry: &mut Inquiry<'_>,
    owner: &Document,
    spec: &Value,
) -> Vec<Cause> {
    let mut causes = Vec::new();
    for (resource, name) in named_by(spec) {
        causes.extend(check(inquiry, owner, "its pod template", &resource, name).await);
    }
    causes
}
