//! kube-proxy's health port, by which external load balancers choose nodes.

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::Full;
use k8s_openapi::api::core::v1::Node;
use pintle_kube_types::access::prelude::*;
use pintle_supervisor::Supervisor;

use super::Networking;
use crate::service::health_check;

/// The cluster autoscaler is about to remove the node.
const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";

pub(super) fn start(net: &Networking, supervisor: &Supervisor) {
    let Some(port) = net.config.proxy_health_port else {
        return;
    };
    let (state, status) = (net.view.state.clone(), net.services.status());
    let respond = move |path: &str| {
        let is_healthy = {
            let status = status.borrow();
            status.synced && status.problem.is_none()
        };
        response(path, is_healthy, state.node().as_deref())
    };
    let component = supervisor.component("node/proxy-health");
    component.restart(move || health_check::serve(port, respond.clone()));
}

fn response(path: &str, is_healthy: bool, node: Option<&Node>) -> Response<Full<Bytes>> {
    let is_eligible = node.is_some_and(|node| {
        let mut taints = node.spec.iter().flat_map(|it| &it.taints).flatten();
        !node.is_deleting() && !taints.any(|it| it.key == TO_BE_DELETED)
    });
    let mut body = serde_json::json!({"healthy": is_healthy});
    if path == "/healthz" {
        body["nodeEligible"] = is_eligible.into();
    }
    let mut response = Response::new(Full::new(Bytes::from(body.to_string())));
    *response.status_mut() = match path {
        "/healthz" | "/livez" if is_healthy && (is_eligible || path == "/livez") => StatusCode::OK,
        "/healthz" | "/livez" => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::NOT_FOUND,
    };
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert("content-type", json);
    response
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_that_is_being_removed_is_live_but_takes_no_traffic() {
        let taint = json!({"key": TO_BE_DELETED, "effect": "NoSchedule"});
        let tainted: Node = serde_json::from_value(json!({"spec": {"taints": [taint]}})).unwrap();
        let codes = |is_healthy, node| {
            ["/healthz", "/livez", "/"].map(|it| response(it, is_healthy, node).status().as_u16())
        };
        let plain = Node::default();
        assert_eq!(codes(true, Some(&plain)), [200, 200, 404]);
        assert_eq!(codes(false, Some(&plain)), [503, 503, 404]);
        assert_eq!(codes(true, Some(&tainted)), [503, 200, 404]);
        assert_eq!(codes(true, None), [503, 200, 404]);
    }
}
