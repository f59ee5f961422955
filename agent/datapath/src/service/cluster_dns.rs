//! When a Service takes the queries at the cluster DNS address from the node's own DNS server: only while it has backends.
//!
//! Without a frontend, the queries reach the node's sockets, so no state of a Service leaves pods without a nameserver.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

/// The key of the built-in Service.
pub(super) const KUBE_DNS: &str = "kube-system/kube-dns";
const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const SLICE_CONTROLLER: &str = "endpointslice-controller.k8s.io";
const MIRRORING_CONTROLLER: &str = "endpointslicemirroring-controller.k8s.io";

/// Whether a slice is left from a selector that the Service has lost. As in Kubernetes, no controller updates or deletes
/// it, and the Endpoints of that selector are mirrored, so its pods would stay ready after they are gone.
pub(super) fn is_leftover(service: &Service, slice: &EndpointSlice) -> bool {
    let selector = service.spec.iter().flat_map(|spec| &spec.selector);
    let manager = (slice.metadata.labels.as_ref()).and_then(|labels| labels.get(MANAGED_BY));
    let mut endpoints = slice.endpoints.iter().flatten();
    selector.flatten().next().is_none()
        && manager.is_some_and(|it| it == SLICE_CONTROLLER || it == MIRRORING_CONTROLLER)
        && endpoints.any(|endpoint| endpoint.target_ref.is_some())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pintle_kube_types::cluster_dns::{NAMESPACE, SERVICE};
    use pintle_kube_types::external::Reserved;
    use pintle_view::ClusterChange;
    use serde_json::{Value, json};

    use super::*;
    use crate::service::cluster::ClusterServices;
    use crate::service::desired::{self, Site, UDP};

    /// The ports of the DNS address that node `here` translates, with these changes to a working Service and its slice.
    fn translated(edit: impl FnOnce(&mut Value, &mut Value)) -> Vec<u16> {
        let ports = json!([{"name": "dns", "port": 53, "protocol": "UDP"}, {"name": "metrics", "port": 9153}]);
        let mut spec = json!({"clusterIP": "10.96.0.10", "selector": {"a": "b"}, "ports": ports});
        let labels = json!({"kubernetes.io/service-name": SERVICE, MANAGED_BY: SLICE_CONTROLLER});
        let mut slice = json!({
            "metadata": {"namespace": NAMESPACE, "labels": labels},
            "addressType": "IPv4",
            "ports": ports,
            "endpoints": [{"addresses": ["10.244.1.2"], "nodeName": "there", "targetRef": {"name": "p"}}],
        });
        edit(&mut spec, &mut slice);
        let mut cluster = ClusterServices::default();
        cluster.reserve(Reserved::of_cidrs("10.244.0.0/16", "10.96.0.0/16"));
        let service = serde_json::from_value(json!({"spec": spec})).unwrap();
        cluster.apply(ClusterChange::Service(
            KUBE_DNS.into(),
            Some(Arc::new(service)),
        ));
        let slice = Some(Arc::new(serde_json::from_value(slice).unwrap()));
        cluster.apply(ClusterChange::EndpointSlice(format!("{KUBE_DNS}-1"), slice));
        let site = Site {
            node: "here".to_owned(),
            closed_dns: [(UDP, "10.244.1.2:5353".parse().unwrap())].into(),
            ..Site::default()
        };
        let ports = desired::ports(&cluster, &site, KUBE_DNS);
        let frontends = ports.iter().flat_map(|port| &port.frontends);
        let at_dns = frontends.filter(|key| key.address.to_ne_bytes() == [10, 96, 0, 10]);
        at_dns.map(|key| u16::from_be(key.port)).collect()
    }

    #[test]
    fn a_service_gets_the_queries_only_while_it_has_a_backend() {
        assert_eq!(translated(|_, _| {}), [53, 9153]);
        let edits: [fn(&mut Value, &mut Value); 7] = [
            |_, slice| slice["endpoints"] = json!([]),
            |_, slice| slice["endpoints"][0]["conditions"] = json!({"ready": false}),
            // As after a targetPort that names no port of the pods.
            |_, slice| slice["ports"][0]["name"] = json!("other"),
            |_, slice| slice["ports"][0]["port"] = json!(5353),
            |spec, _| spec["internalTrafficPolicy"] = json!("Local"),
            |spec, _| spec["selector"] = json!({}),
            |spec, slice| {
                spec["selector"] = Value::Null;
                slice["metadata"]["labels"][MANAGED_BY] = json!(MIRRORING_CONTROLLER);
            },
        ];
        for (number, edit) in edits.into_iter().enumerate() {
            assert_eq!(translated(edit), [9153], "edit {number}");
        }
        let as_external_ip = |spec: &mut Value, slice: &mut Value| {
            spec["clusterIP"] = json!("10.96.0.11");
            spec["externalIPs"] = json!(["10.96.0.10"]);
            slice["endpoints"] = json!([]);
        };
        assert!(!translated(as_external_ip).contains(&53));
    }

    #[test]
    fn endpoints_that_a_user_has_written_get_the_queries() {
        let written = |spec: &mut Value, slice: &mut Value| {
            spec["selector"] = Value::Null;
            slice["metadata"]["labels"][MANAGED_BY] = json!(MIRRORING_CONTROLLER);
            slice["endpoints"] = json!([{"addresses": ["192.0.2.53"]}]);
        };
        assert_eq!(translated(written), [53, 9153]);
    }
}
