//! The node authorizer: a node's agent may use what concerns its node.

use async_trait::async_trait;
use serde_json::Value;

use crate::auth::UserInfo;
use crate::auth::authorize::{Access, Authorizer, Decision, RuleSet};
use crate::storage::lister::Lister;

/// Namespace of the nodes' Leases.
const LEASES: &str = "kube-node-lease";

/// Authorizes nodes' agents by the pods bound to them.
pub(crate) struct NodeAuthorizer(pub(crate) Lister);

#[async_trait]
impl Authorizer for NodeAuthorizer {
    async fn authorize(&self, access: &Access<'_>) -> Decision {
        let Some(node) = access.user.node_name() else {
            return Decision::allow_if(false);
        };
        match node_may(&self.0, access, node) {
            Ok(()) => Decision::allow_if(true),
            Err(reason) => Decision::NoOpinion(reason),
        }
    }

    async fn add_rules(&self, user: &UserInfo, _: Option<&str>, set: &mut RuleSet) {
        if user.node_name().is_some() {
            set.incomplete = true;
            set.errors
                .push("node authorizer does not support user rule resolution".to_owned());
        }
    }
}

/// What the agent of `node` may do, or why not: Kubernetes' node authoriser with its
/// reasons (plugin/pkg/auth/authorizer/node).
fn node_may(lister: &Lister, access: &Access<'_>, node: &str) -> Result<(), String> {
    let Access {
        verb,
        field_selector,
        ..
    } = *access;
    let writes = matches!(verb, "create" | "update" | "patch");
    let name = access.name;
    let plain = |allowed: bool| {
        if allowed { Ok(()) } else { Err(String::new()) }
    };
    let related = |is_related: bool| {
        if is_related {
            Ok(())
        } else {
            Err(format!(
                "no relationship found between node '{node}' and this object"
            ))
        }
    };
    match (access.group, access.resource, access.subresource) {
        ("", "nodes", None | Some("status")) => match (verb, name) {
            // Admission sees to it that the new object is this node's.
            ("create", _) => Ok(()),
            ("get" | "update" | "patch", Some(name)) if name == node => Ok(()),
            ("get", Some(other)) => Err(format!(
                "node '{node}' cannot read '{other}', only its own Node object"
            )),
            ("list" | "watch", _) if selects(field_selector, "metadata.name", node) => Ok(()),
            ("list" | "watch", _) => Err(format!(
                "node '{node}' cannot read all nodes, only its own Node object"
            )),
            ("update" | "patch", Some(other)) => Err(format!(
                "node '{node}' cannot modify '{other}', only its own Node object"
            )),
            _ => plain(false),
        },
        ("", "pods", None) => match verb {
            // Only mirror pods of this node pass admission.
            "create" => Ok(()),
            "list" | "watch" if selects(field_selector, "spec.nodeName", node) => Ok(()),
            "list" | "watch" => {
                Err("can only list/watch pods with spec.nodeName field selector".to_owned())
            }
            "get" | "delete" => related(on_node(lister, access, node)),
            _ => plain(false),
        },
        ("", "pods", Some("status")) => {
            plain(matches!(verb, "get" | "update" | "patch"))?;
            related(on_node(lister, access, node))
        }
        ("", "pods", Some("eviction")) => {
            plain(verb == "create")?;
            related(on_node(lister, access, node))
        }
        // What a kube-proxy on the node would read.
        ("", "services" | "endpoints", None) | ("discovery.k8s.io", "endpointslices", None) => {
            plain(access.reads())
        }
        ("" | "events.k8s.io", "events", None) => plain(writes),
        ("coordination.k8s.io", "leases", None) => {
            plain(writes || matches!(verb, "get" | "delete"))?;
            if access.namespace != Some(LEASES) {
                return Err(format!(
                    "can only access leases in the {LEASES:?} system namespace"
                ));
            }
            if name.is_none_or(|name| name == node) {
                Ok(())
            } else {
                Err(
                    "can only access node lease with the same name as the requesting node"
                        .to_owned(),
                )
            }
        }
        ("", "secrets" | "configmaps" | "serviceaccounts", None) => {
            plain(verb == "get")?;
            related(name.is_some_and(|name| used(lister, access, node, name)))
        }
        ("", "serviceaccounts", Some("token")) => {
            plain(verb == "create")?;
            related(name.is_some_and(|name| used(lister, access, node, name)))
        }
        _ => plain(false),
    }
}

/// Whether a field selector lets only objects pass whose `field` is `value`.
fn selects(field_selector: &str, field: &str, value: &str) -> bool {
    field_selector.split(',').any(|term| {
        term.trim()
            .strip_prefix(field)
            .and_then(|rest| rest.strip_prefix("==").or_else(|| rest.strip_prefix('=')))
            == Some(value)
    })
}

fn on_node(lister: &Lister, access: &Access<'_>, node: &str) -> bool {
    let Some(name) = access.name else {
        return false;
    };

    // A pod that is gone concerns nobody: let the request find that out.
    match lister.get("", "pods", access.namespace, name) {
        Ok(Some(pod)) => pod.str_at(&["spec", "nodeName"]) == Some(node),
        Ok(None) => true,
        Err(_) => false,
    }
}

/// Whether a pod on the node uses the object the request names.
fn used(lister: &Lister, access: &Access<'_>, node: &str, name: &str) -> bool {
    let kind = match access.resource {
        "secrets" => "Secret",
        "configmaps" => "ConfigMap",
        _ => "ServiceAccount",
    };
    lister
        .list("", "pods", access.namespace)
        .iter()
        .filter_map(|entry| entry.value().object().ok())
        .filter(|pod| pod.str_at(&["spec", "nodeName"]) == Some(node))
        .any(|pod| {
            pod_uses(
                &pod.get_path(&["spec"]).cloned().unwrap_or_default(),
                kind,
                name,
            )
        })
}

/// Whether a pod's spec names an object: where does not matter, for every place a Secret,
/// ConfigMap or ServiceAccount can be named in is one the kubelet reads.
fn pod_uses(spec: &Value, kind: &str, name: &str) -> bool {
    let references: &[(&str, &str)] = match kind {
        "Secret" => &[
            ("secretRef", "name"),
            ("secretKeyRef", "name"),
            ("secret", "secretName"),
            ("secret", "name"),
            ("imagePullSecrets", "name"),
        ],
        "ConfigMap" => &[
            ("configMapRef", "name"),
            ("configMapKeyRef", "name"),
            ("configMap", "name"),
        ],
        _ => return spec.get("serviceAccountName").and_then(Value::as_str) == Some(name),
    };
    walk(spec, "", references, name)
}

fn walk(value: &Value, under: &str, references: &[(&str, &str)], name: &str) -> bool {
    match value {
        Value::Object(map) => map.iter().any(|(field, value)| {
            (value.as_str() == Some(name)
                && references
                    .iter()
                    .any(|(parent, child)| *parent == under && child == field))
                || walk(value, field, references, name)
        }),
        Value::Array(list) => list.iter().any(|item| walk(item, under, references, name)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_selector_has_to_name_the_node() {
        for (selector, wanted) in [
            ("spec.nodeName=a", true),
            ("status.phase=Running,spec.nodeName==a", true),
            ("spec.nodeName!=a", false),
            ("spec.nodeName=ab", false),
            ("spec.nodeNames=a", false),
            ("", false),
        ] {
            assert_eq!(
                selects(selector, "spec.nodeName", "a"),
                wanted,
                "{selector}"
            );
        }
    }

    #[test]
    fn a_pod_uses_what_its_spec_names() {
        let spec = json!({
            "serviceAccountName": "builder",
            "imagePullSecrets": [{"name": "registry"}],
            "volumes": [
                {"name": "a", "configMap": {"name": "settings"}},
                {"name": "b", "projected": {"sources": [{"secret": {"name": "projected"}}]}},
            ],
            "containers": [{"name": "c", "env": [
                {"name": "X", "valueFrom": {"secretKeyRef": {"name": "keys", "key": "x"}}},
            ]}],
        });
        for (kind, name, used) in [
            ("Secret", "registry", true),
            ("Secret", "projected", true),
            ("Secret", "keys", true),
            ("Secret", "settings", false),
            ("ConfigMap", "settings", true),
            ("ConfigMap", "a", false),
            ("ServiceAccount", "builder", true),
            ("ServiceAccount", "default", false),
        ] {
            assert_eq!(pod_uses(&spec, kind, name), used, "{kind} {name}");
        }
    }
}
