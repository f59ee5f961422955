//! What an older node keeps out.

use pintle_kube_types::node_features;

use super::*;

const NODES: &str = "/api/v1/nodes";
const BUNDLE: &str =
    "volumes: [{name: v, projected: {sources: [{clusterTrustBundle: {name: b, path: p}}]}}]";

#[tokio::test]
async fn a_pod_with_a_certificate_is_not_bound_to_an_older_node() {
    let api = Api::start().await;
    api.create(
        NODES,
        named(
            "n1",
            "status: {nodeInfo: {kubeletVersion: v1.36.0-pintle0.5.0}}",
        ),
    )
    .await;
    api.create(PODS, pod_with("plain", "nodeName: n1")).await;
    api.create(PODS, pod_with("p", BUNDLE)).await;
    let pinned = pod_with("pinned", &format!("nodeName: n1, {BUNDLE}"));
    let (path, binding) = (
        format!("{PODS}/p/binding"),
        named("p", "target: {name: n1}"),
    );
    let why = r#"pod requires features PodCertificates which are not available on node "n1""#;
    refused(&api.post(PODS, pinned.clone()).await, 403, why);
    refused(&api.post(&path, binding.clone()).await, 409, why);

    let declared = format!(
        "status: {{declaredFeatures: {:?}}}",
        node_features::DECLARED
    );
    warnings(&merge(&api, NODES, "n1/status", &declared).await);
    api.create(PODS, pinned).await;
    api.create(&path, binding).await;
}
