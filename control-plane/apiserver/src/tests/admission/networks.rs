//! Secondary networks: the definitions' API, access to them, and agents of older releases.

use pintle_kube_types::networks::{DEFAULT_NETWORK, GROUP, NETWORKS, PLURAL, STATUS};
use pintle_kube_types::node_features::SECONDARY_NETWORKS;

use super::*;

const NODES: &str = "/api/v1/nodes";

fn definitions(namespace: &str) -> String {
    format!("/apis/{GROUP}/v1/namespaces/{namespace}/{PLURAL}")
}

async fn define(api: &Api, namespace: &str, name: &str, config: &str) -> Answer {
    let fields = format!(
        "apiVersion: {GROUP}/v1, kind: NetworkAttachmentDefinition, spec: {{config: '{config}'}}"
    );
    api.post(&definitions(namespace), named(name, &fields))
        .await
}

fn selecting(name: &str, spec: &str, networks: &str) -> Value {
    let mut pod = pod_with(name, spec);
    pod["metadata"]["annotations"] = json!({NETWORKS: networks});
    pod
}

#[tokio::test]
async fn a_node_reads_only_the_definitions_of_its_pods() {
    let api = Api::start().await;
    let n1 = api.as_user("node:n1");
    let node = n1.create(NODES, json!({"metadata": {"name": "n1"}})).await;
    for (namespace, name) in [("default", "a"), ("default", "b"), ("kube-system", "a")] {
        assert!(warnings(&define(&api, namespace, name, "{}").await).is_empty());
    }
    let mut mirror = selecting("mirror", "nodeName: n1", "b");
    mirror["metadata"]["annotations"]["kubernetes.io/config.mirror"] = "x".into();
    mirror["metadata"]["ownerReferences"] = json!([
        {"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": node["metadata"]["uid"], "controller": true},
    ]);
    n1.create(PODS, mirror).await;
    api.create(PODS, selecting("elsewhere", "nodeName: n2", "b"))
        .await;
    api.create(PODS, selecting("foreign", "nodeName: n1", "kube-system/a"))
        .await;
    api.create(PODS, selecting("p", "nodeName: n1", "a")).await;
    let own = definitions("default");
    let allowed = async {
        while n1.get(&format!("{own}/a")).await.code != 200 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(20), allowed)
        .await
        .unwrap();
    for path in [
        format!("{own}/b"),
        definitions("kube-system") + "/a",
        own.clone(),
    ] {
        assert_eq!(n1.get(&path).await.code, 403, "{path}");
    }
    assert_eq!(n1.delete(&format!("{own}/a")).await.code, 403);
    for (pod, annotation, is_allowed) in [
        ("p", format!("{STATUS}: '[]'"), true),
        ("p", format!("{NETWORKS}: b"), false),
        (
            "mirror",
            "kubernetes.io/config.mirror: null".to_owned(),
            false,
        ),
    ] {
        let patch = format!("metadata: {{annotations: {{{annotation}}}}}");
        let answer = merge(&n1, PODS, &format!("{pod}/status"), &patch).await;
        assert_eq!(answer.code == 200, is_allowed, "{}", answer.body);
    }
}

#[tokio::test]
async fn no_pod_is_bound_to_an_agent_that_would_ignore_its_networks() {
    let api = Api::start().await;
    api.create(NODES, json!({"metadata": {"name": "n1"}})).await;
    api.create(PODS, selecting("earlier", "nodeName: n1", "a"))
        .await;
    let released = "status: {nodeInfo: {containerRuntimeVersion: 'pintle://0.2.0'}}";
    merge(&api, NODES, "n1/status", released).await;
    assert_eq!(
        merge(&api, PODS, "earlier", "metadata: {labels: {a: b}}")
            .await
            .code,
        200
    );
    api.create(PODS, selecting("none", "nodeName: n1", "[]"))
        .await;
    refused(
        &api.post(PODS, selecting("p", "nodeName: n1", "a")).await,
        403,
        "upgrade it first",
    );
    api.create(PODS, selecting("p", "", "a")).await;
    let (path, binding) = (
        format!("{PODS}/p/binding"),
        named("p", "target: {name: n1}"),
    );
    refused(
        &api.post(&path, binding.clone()).await,
        403,
        "upgrade it first",
    );
    let upgraded = format!("status: {{declaredFeatures: [{SECONDARY_NETWORKS}]}}");
    merge(&api, NODES, "n1/status", &upgraded).await;
    api.create(&path, binding).await;
}

#[tokio::test]
async fn mistakes_get_a_warning() {
    let api = Api::start().await;
    api.create(PODS, pod("running")).await;
    merge(&api, PODS, "running/status", "status: {podIP: 10.244.0.9}").await;
    let annotate = format!("metadata: {{annotations: {{{NETWORKS}: a}}}}");
    let mut replacing = pod("c");
    replacing["metadata"]["annotations"] = json!({DEFAULT_NETWORK: "a"});
    for (answer, warning) in [
        (api.post(PODS, replacing).await, "only Multus"),
        (define(&api, "default", "a", "{,}").await, "line 1 column 2"),
        (
            api.post(PODS, selecting("a", "", "other/a")).await,
            "copy a to",
        ),
        (
            api.post(PODS, selecting("b", "hostNetwork: true", "a"))
                .await,
            "hostNetwork",
        ),
        (merge(&api, PODS, "running", &annotate).await, "recreate it"),
    ] {
        assert!(warnings(&answer).concat().contains(warning), "{warning}");
    }
}
