//! Warnings for fields that are stored but have no effect on a node yet, or are about to have none: kubectl
//! prints them, so that nobody waits for what will not come.
//!
//! Watches and changes nothing. Remove an entry when its feature is served.

use pintle_kube_types::lookup::{entries, items, text};
use pintle_kube_types::{Object, Quantity};
use serde_json::Value;

/// The annotation for a Service's topology mode had another name once.
const OLD_TOPOLOGY_MODE: &str = "service.kubernetes.io/topology-aware-hints";

/// The fields of a pod's volume that nodes support.
const VOLUME_FIELDS: [&str; 13] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "hostPath",
    "image",
    "iscsi",
    "name",
    "nfs",
    "persistentVolumeClaim",
    "projected",
    "secret",
];
/// The warning for any other source, in a pod or a PersistentVolume.
pub(super) const UNMOUNTABLE: &str = "no node can mount this type of volume; use a CSI driver";

/// The successor of a deprecated node label, and the version that introduced it.
pub(super) fn successor(label: &str) -> Option<(&'static str, &'static str)> {
    Some(match label {
        "beta.kubernetes.io/arch" => ("kubernetes.io/arch", "1.14"),
        "beta.kubernetes.io/os" => ("kubernetes.io/os", "1.14"),
        "beta.kubernetes.io/instance-type" => ("node.kubernetes.io/instance-type", "1.17"),
        "failure-domain.beta.kubernetes.io/region" => ("topology.kubernetes.io/region", "1.17"),
        "failure-domain.beta.kubernetes.io/zone" => ("topology.kubernetes.io/zone", "1.17"),
        _ => return None,
    })
}

/// The advice for a deprecated node label.
pub(super) fn label(key: &str) -> Option<String> {
    let (key, version) = successor(key)?;
    Some(format!("deprecated since v{version}; use {key:?} instead"))
}

/// The deprecated node labels in the `matchExpressions` of the selector at `at`.
pub(super) fn expressions(at: &str, selector: &Value) -> Vec<String> {
    let expressions = items(&selector["matchExpressions"]).iter().enumerate();
    let warnings = expressions.filter_map(|(i, expression)| {
        let key = text(&expression["key"]);
        let advice = label(key)?;
        Some(format!("{at}.matchExpressions[{i}].key: {key} is {advice}"))
    });
    warnings.collect()
}

/// The sizes in the claim spec at `at` that are not whole bytes: `100m` is a typo for `100M`.
pub(super) fn claim(at: &str, spec: &Value) -> Vec<String> {
    let warnings = ["requests", "limits"].into_iter().filter_map(|list| {
        let size = Quantity::parse(text(&spec["resources"][list]["storage"])).ok()?;
        (!size.is_integer()).then(|| {
            format!(
                "{at}.resources.{list}[storage]: fractional byte value \"{size}\" is invalid, must be an integer"
            )
        })
    });
    warnings.collect()
}

fn volumes(at: &str, spec: &Value) -> Vec<String> {
    let mut found = Vec::new();
    for (i, volume) in items(&spec["volumes"]).iter().enumerate() {
        for (field, source) in entries(volume).filter(|(_, it)| !it.is_null()) {
            if field == "ephemeral" {
                let at = format!("{at}.volumes[{i}].ephemeral.volumeClaimTemplate.spec");
                found.extend(claim(&at, &source["volumeClaimTemplate"]["spec"]));
            } else if !VOLUME_FIELDS.contains(&field) {
                found.push(format!("{at}.volumes[{i}].{field}: {UNMOUNTABLE}"));
            }
        }
    }
    found
}

/// The warnings about the pod template at `spec.template`.
pub(super) fn workload(object: &Object) -> Vec<String> {
    pod(
        "spec.template.spec",
        object.get_path(&["spec", "template", "spec"]),
    )
}

pub(super) fn service(object: &Object) -> Vec<String> {
    let text = |field: &str| object.get_path(&["spec", field]).and_then(Value::as_str);
    let mut found = Vec::new();
    let annotation = |name: &str| {
        let value = object.get_path(&["metadata", "annotations", name]);
        value.and_then(Value::as_str)
    };
    if annotation(OLD_TOPOLOGY_MODE).is_some() {
        found.push(format!(
            "annotation {OLD_TOPOLOGY_MODE} is deprecated, please use service.kubernetes.io/topology-mode instead"
        ));
    }
    let ports = object
        .get_path(&["spec", "ports"])
        .and_then(Value::as_array);
    let is_headless = text("clusterIP") == Some("None");
    for (number, port) in ports.into_iter().flatten().enumerate() {
        if port["protocol"] == "SCTP" && !is_headless {
            found.push(format!(
                "spec.ports[{number}].protocol: SCTP is not served; a headless Service gives the \
                 pods' addresses"
            ));
        }
    }
    found
}

/// The data path carries TCP and UDP.
pub(super) fn pod(at: &str, spec: Option<&Value>) -> Vec<String> {
    let Some(spec) = spec else { return Vec::new() };
    let mut found = volumes(at, spec);
    if spec["hostNetwork"] == true {
        // Such a pod's ports are the host's without any help.
        return found;
    }
    for list in ["initContainers", "containers"] {
        for (index, container) in spec[list].as_array().into_iter().flatten().enumerate() {
            let ports = container["ports"].as_array().into_iter().flatten();
            for (number, port) in ports.enumerate() {
                let has_host_port = port["hostPort"].as_u64().is_some_and(|port| port != 0);
                if has_host_port && port["protocol"] == "SCTP" {
                    found.push(format!(
                        "{at}.{list}[{index}].ports[{number}].hostPort: not served for SCTP"
                    ));
                }
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(value: Value) -> Vec<String> {
        let object = Object::from_value(value).unwrap();
        let registry = crate::kinds::registry();
        let resource = registry
            .resources()
            .find(|resource| resource.kind == object.kind());
        resource.unwrap().strategy.warnings(&object)
    }

    #[test]
    fn a_host_port_without_a_data_path_is_named_wherever_it_stands() {
        let spec = serde_json::json!({"containers": [
            {"name": "a", "ports": [{"hostPort": 80}]},
            {"ports": [{"hostPort": 80, "protocol": "SCTP"}]},
        ]});
        assert_eq!(
            of(serde_json::json!({"kind": "Pod", "spec": spec})),
            ["spec.containers[1].ports[0].hostPort: not served for SCTP"]
        );
        assert_eq!(
            of(serde_json::json!({"kind": "Deployment", "spec": {"template": {"spec": spec}}})),
            ["spec.template.spec.containers[1].ports[0].hostPort: not served for SCTP"]
        );
        assert!(of(serde_json::json!({"kind": "Pod", "spec": {"hostNetwork": true}})).is_empty());
    }

    #[test]
    fn a_service_says_what_it_lacks_and_a_plain_one_nothing() {
        let service = |spec| of(serde_json::json!({"kind": "Service", "spec": spec}));
        assert!(
            service(serde_json::json!({"type": "ClusterIP", "sessionAffinity": "None"})).is_empty()
        );
        assert!(service(serde_json::json!({"type": "NodePort"})).is_empty());
        let sctp = serde_json::json!({"ports": [{"port": 9, "protocol": "SCTP"}]});
        assert_eq!(service(sctp).len(), 1);
        let annotated =
            |all| of(serde_json::json!({"kind": "Service", "metadata": {"annotations": all}}));
        let mode = serde_json::json!({"service.kubernetes.io/topology-mode": "Auto"});
        assert!(annotated(mode).is_empty());
        assert_eq!(
            annotated(serde_json::json!({OLD_TOPOLOGY_MODE: "auto"})).len(),
            1
        );
    }
}
