//! Says of which ports of a Service no node takes care, so that nobody waits for what will not come.
//!
//! Looks at a Service that appears or whose ports change, and records an Event about it; the API warns
//! who writes it.

use k8s_openapi::api::core::v1::{Service, ServicePort};
use pintle_client::{EventRecorder, InformerEvent};

use super::membership;
use crate::runtime::objects;

/// Records what is not served of the Service that the event is about.
pub(super) fn report(recorder: &EventRecorder, event: &InformerEvent<Service>) {
    let (old, new) = objects::sides(event);
    let Some(service) = new else { return };
    let ports = unserved(service);
    if ports.is_empty() || old.is_some_and(|old| unserved(old) == ports) {
        return;
    }
    recorder.record(
        objects::reference(service),
        "Warning",
        "UnsupportedProtocol",
        format!(
            "SCTP is not served at port {}; a headless Service gives the pods' addresses",
            ports.join(", ")
        ),
    );
}

/// The numbers of its ports that the nodes' data path does not carry. Without a cluster address it has
/// nothing to carry.
fn unserved(service: &Service) -> Vec<String> {
    let spec = service.spec.as_ref();
    let spec = spec.filter(|spec| spec.type_.as_deref() != Some("ExternalName"));
    if membership::is_headless(service) {
        return Vec::new();
    }
    let ports = spec
        .into_iter()
        .flat_map(|spec| spec.ports.iter().flatten());
    let is_sctp = |port: &&ServicePort| membership::protocol(port) == "SCTP";
    ports
        .filter(is_sctp)
        .map(|port| port.port.to_string())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_has_a_cluster_address_lacks_sctp() {
        let ports = |spec: serde_json::Value| {
            let service = serde_json::from_value(serde_json::json!({"spec": spec}));
            unserved(&service.unwrap())
        };
        let all = serde_json::json!([{"port": 53}, {"port": 9, "protocol": "SCTP"}]);
        let with = |address: &str| serde_json::json!({"clusterIP": address, "ports": all});
        assert_eq!(ports(with("10.96.0.9")), ["9"]);
        assert!(ports(with("None")).is_empty());
        assert!(ports(serde_json::json!({"ports": [{"port": 53}]})).is_empty());
    }
}
