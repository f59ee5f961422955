//! ClusterNetworkPolicies, and the nodes that could ignore them.

use pintle_kube_types::cluster_policy::{GROUP, KIND, PLURAL, VERSION};
use pintle_kube_types::node_features::{CLUSTER_NETWORK_POLICY, NETWORK_PLUGINS};

use super::*;

const NODES: &str = "/api/v1/nodes";
const DENY: &str = "{action: Deny, to: [{networks: [192.0.2.0/24]}]}";

fn policies() -> String {
    format!("/apis/{GROUP}/{VERSION}/{PLURAL}")
}

async fn define(api: &Api, name: &str, rule: &str) -> Answer {
    let spec =
        format!("{{tier: Admin, priority: 1, subject: {{namespaces: {{}}}}, egress: [{rule}]}}");
    let fields = format!("apiVersion: {GROUP}/{VERSION}, kind: {KIND}, spec: {spec}");
    api.post(&policies(), named(name, &fields)).await
}

async fn register(api: &Api, name: &str, features: &[&str]) -> Answer {
    let status = json!({"declaredFeatures": features, "nodeInfo": {"kubeletVersion": "v1.36.0"}});
    api.post(NODES, json!({"metadata": {"name": name}, "status": status}))
        .await
}

#[track_caller]
fn check(answer: &Answer, code: u16, part: &str) {
    let body = answer.body.to_string();
    assert!(answer.code == code && body.contains(part), "{body}");
}

#[tokio::test]
async fn invalid_rules_are_refused() {
    let api = Api::start().await;
    for (rule, part) in [
        (
            "{action: Allow, to: [{namespaces: {}}]}",
            "spec.egress[0].action",
        ),
        (
            "{action: Deny, to: [{namespaces: {}, nodes: {}}]}",
            "spec.egress[0].to[0]",
        ),
        (
            "{action: Deny, to: [{networks: [10.0.0.1]}]}",
            "expected a CIDR",
        ),
        (
            "{action: Deny, to: [{domainNames: [example.com]}]}",
            "only an Accept rule",
        ),
        (
            "{action: Accept, to: [{domainNames: ['a*.example.com']}]}",
            "domainNames[0]",
        ),
        (
            "{action: Deny, to: [{nodes: {matchExpressions: [{key: a, operator: Like}]}}]}",
            "to[0].nodes",
        ),
        (
            "{action: Deny, to: [{nodes: {}}], protocols: [{destinationNamedPort: a}]}",
            "no named ports",
        ),
    ] {
        check(&define(&api, "bad", rule).await, 422, part);
    }
    let rule = "{action: Accept, to: [{domainNames: ['*.example.com']}, {nodes: {}}]}";
    check(&define(&api, "good", rule).await, 201, "*.example.com");
}

#[tokio::test]
async fn policies_and_nodes_that_would_ignore_them_exclude_each_other() {
    let api = Api::start().await;
    let with_plugins = [CLUSTER_NETWORK_POLICY, NETWORK_PLUGINS];
    let reason = "podNetwork: cni";
    check(&register(&api, "other", &with_plugins).await, 201, "");
    check(&define(&api, "p", DENY).await, 403, reason);
    check(&api.delete(&format!("{NODES}/other")).await, 200, "");
    check(&define(&api, "p", DENY).await, 201, "");
    check(&register(&api, "other", &with_plugins).await, 403, reason);
    check(
        &register(&api, "new", &[CLUSTER_NETWORK_POLICY]).await,
        201,
        "",
    );

    // A node that has changed to CNI plugins blocks only changes of the spec.
    let status = format!("status: {{declaredFeatures: {with_plugins:?}}}");
    check(&merge(&api, NODES, "new/status", &status).await, 200, "");
    check(
        &merge(&api, &policies(), "p", "metadata: {labels: {a: b}}").await,
        200,
        "",
    );
    check(
        &merge(&api, &policies(), "p", "spec: {priority: 2}").await,
        403,
        "node new",
    );
}
