//! Reads the fields that objects of many kinds share.

use std::collections::BTreeMap;

pub(crate) use pintle_kube_types::foreign::{IMPORT_ID, IMPORT_REPLICAS as REPLICAS};
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::{LabelSelector, Object};
use pintle_util::sort::CollectTree as _;
use serde::Deserialize;
use serde_json::Value;

/// An API group and a kind.
pub(crate) type Kind<'a> = (&'a str, &'a str);

pub(crate) const NAMESPACE: Kind<'_> = ("", "Namespace");
pub(crate) const NODE: Kind<'_> = ("", "Node");
pub(crate) const POD: Kind<'_> = ("", "Pod");
pub(crate) const SERVICE: Kind<'_> = ("", "Service");
pub(crate) const CLAIM: Kind<'_> = ("", "PersistentVolumeClaim");
pub(crate) const VOLUME: Kind<'_> = ("", "PersistentVolume");
pub(crate) const CLASS: Kind<'_> = ("storage.k8s.io", "StorageClass");
pub(crate) const DEFINITION: Kind<'_> = ("apiextensions.k8s.io", "CustomResourceDefinition");
pub(crate) const STATEFUL_SET: Kind<'_> = ("apps", "StatefulSet");
pub(crate) const DAEMON_SET: Kind<'_> = ("apps", "DaemonSet");
pub(crate) const JOB: Kind<'_> = ("batch", "Job");
pub(crate) const CONFIG_MAP: Kind<'_> = ("", "ConfigMap");
pub(crate) const SECRET: Kind<'_> = ("", "Secret");
pub(crate) const ACCOUNT: Kind<'_> = ("", "ServiceAccount");
pub(crate) const QUOTA: Kind<'_> = ("", "ResourceQuota");
pub(crate) const NETWORK_POLICY: Kind<'_> = ("networking.k8s.io", "NetworkPolicy");
pub(crate) const RBAC: &str = "rbac.authorization.k8s.io";
pub(crate) const NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// The label that a stopped DaemonSet selects, and no node has.
pub(crate) const STOPPED: &str = "import.pintle.io/stopped";

pub(crate) fn group_of(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |it| it.0)
}

pub(crate) fn kind(object: &Object) -> Kind<'_> {
    (group_of(object.api_version()), object.kind())
}

pub(crate) fn name(object: &Object) -> &str {
    object.name().unwrap_or_default()
}

pub(crate) fn namespace(object: &Object) -> &str {
    object.namespace().unwrap_or_default()
}

/// `KIND/NAMESPACE/NAME` or `KIND/NAME`, as the flags name an object.
pub(crate) fn subject(object: &Object) -> String {
    match namespace(object) {
        "" => format!("{}/{}", object.kind(), name(object)),
        namespace => format!("{}/{namespace}/{}", object.kind(), name(object)),
    }
}

/// What tells an object from all others of its cluster.
pub(crate) fn key(object: &Object) -> (Kind<'_>, &str, &str) {
    (kind(object), namespace(object), name(object))
}

pub(crate) fn new(api_version: &str, kind: &str, namespace: &str, name: &str) -> Object {
    let mut object = Object::default();
    object.set_path(&["apiVersion"], api_version.into());
    object.set_path(&["kind"], kind.into());
    object.set_name(name);
    object.set_namespace(Some(namespace).filter(|it| !it.is_empty()));
    object
}

/// Whether an API group is outside Kubernetes' own.
pub(crate) fn is_custom(group: &str) -> bool {
    group.contains('.') && group.strip_suffix(".k8s.io").is_none()
}

pub(crate) fn owners(object: &Object) -> &[Value] {
    items(at(object, "/metadata/ownerReferences"))
}

/// The reference to an object's controller, or null.
pub(crate) fn controller(object: &Object) -> &Value {
    let found = owners(object).iter().find(|it| it["controller"] == true);
    found.unwrap_or(&Value::Null)
}

/// The API group of a custom resource that owns the object.
pub(crate) fn custom_owner(object: &Object) -> Option<&str> {
    let groups = owners(object).iter();
    (groups.map(|it| group_of(text(&it["apiVersion"])))).find(|it| is_custom(it))
}

/// Whether the object creates pods and is not a revision of a Deployment.
pub(crate) fn is_workload(object: &Object) -> bool {
    match kind(object) {
        ("apps", "ReplicaSet") => controller(object)["kind"] != "Deployment",
        ("apps", "Deployment" | "StatefulSet" | "DaemonSet")
        | ("batch", "Job" | "CronJob")
        | ("", "ReplicationController") => true,
        _ => false,
    }
}

/// Whether it is a workload, or a pod that no built-in controller has made.
pub(crate) fn defines_pods(object: &Object) -> bool {
    is_workload(object)
        || (kind(object) == POD && (controller(object).is_null() || custom_owner(object).is_some()))
}

/// The field managers of a control plane, by their first letters.
const SYSTEM_MANAGERS: [&str; 10] = [
    "kube-apiserver",
    "kube-controller-manager",
    "kubeadm",
    "kubelet",
    "clusterrole-aggregation-controller",
    "api-priority-and-fairness",
    "k3s",
    "deploy@",
    "helm-controller@",
    "pintle",
];
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

pub(crate) fn managers(object: &Object) -> impl Iterator<Item = &str> {
    let entries = items(at(object, "/metadata/managedFields")).iter();
    entries.map(|entry| text(&entry["manager"]))
}

/// Whether it is a manifest, or another client than the control plane has written it.
pub(crate) fn is_authored(object: &Object) -> bool {
    let is_system = |manager: &str| {
        manager != "pintle-import" && SYSTEM_MANAGERS.iter().any(|own| manager.starts_with(own))
    };
    object.uid().is_none()
        || object.annotation(LAST_APPLIED).is_some()
        || !managers(object).all(is_system)
}

/// Whether a client has set this field of the spec. The scheduler's choice of a node has no manager.
pub(crate) fn has_field(object: &Object, field: &str) -> bool {
    let mut entries = items(at(object, "/metadata/managedFields")).iter();
    entries.any(|entry| !entry["fieldsV1"]["f:spec"][format!("f:{field}")].is_null())
}

/// Whether a manifest that will be applied again sets this field of the spec.
pub(crate) fn is_applied(object: &Object, field: &str) -> bool {
    let is_hook = object.annotation("helm.sh/hook").is_some();
    let is_applier = |entry: &&Value| {
        let manager = text(&entry["manager"]);
        entry["operation"] == "Apply"
            || manager.ends_with("-apply")
            || ["helm", "argocd", "deploy@"]
                .iter()
                .any(|tool| manager.starts_with(tool))
    };
    let mut entries = items(at(object, "/metadata/managedFields"))
        .iter()
        .filter(is_applier);
    !is_hook && entries.any(|entry| !entry["fieldsV1"]["f:spec"][format!("f:{field}")].is_null())
}

pub(crate) fn labels(value: &Value) -> BTreeMap<String, String> {
    let pairs = entries(value).map(|(key, it)| (key.to_owned(), text(it).to_owned()));
    pairs.collect_tree()
}

/// Whether a label selector matches. An absent or invalid one matches nothing.
pub(crate) fn selects(selector: &Value, of: &Value) -> bool {
    let typed =
        Option::<k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector>::deserialize(
            selector,
        );
    let parsed = typed
        .ok()
        .and_then(|it| LabelSelector::from_typed(it.as_ref()).ok());
    parsed.is_some_and(|it| it.matches_labels(Some(&labels(of))))
}

/// The Services, as references with `namespace` and `name`, that the API server calls because of this object.
pub(crate) fn backends(object: &Object) -> Vec<&Value> {
    let mut found = match kind(object) {
        ("admissionregistration.k8s.io", _) => {
            let webhooks = items(at(object, "/webhooks")).iter();
            webhooks.map(|it| &it["clientConfig"]["service"]).collect()
        }
        ("apiregistration.k8s.io", _) => vec![at(object, "/spec/service")],
        DEFINITION => vec![at(object, "/spec/conversion/webhook/clientConfig/service")],
        _ => Vec::new(),
    };
    found.retain(|it| it.is_object());
    found
}

/// The addresses of a Service's load balancer.
pub(crate) fn addresses(service: &Object) -> Vec<&str> {
    let all = items(at(service, "/status/loadBalancer/ingress")).iter();
    all.filter_map(|it| it["ip"].as_str()).collect()
}

/// The addresses of a node, and its name.
pub(crate) fn node_addresses(node: &Object) -> impl Iterator<Item = &str> {
    let all = items(at(node, "/status/addresses")).iter();
    all.map(|it| text(&it["address"]))
}

/// Drops the fields that are null or an empty list.
pub(crate) fn pruned(mut value: Value) -> Value {
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|_, it| !it.is_null() && it.as_array().is_none_or(|it| !it.is_empty()));
    }
    value
}

/// The first field that is set and not among the known ones.
pub(crate) fn unknown_field<'a>(value: &'a Value, known: &[&str]) -> Option<&'a str> {
    let mut fields = entries(value).filter(|it| !it.1.is_null());
    fields.find(|it| !known.contains(&it.0)).map(|it| it.0)
}
