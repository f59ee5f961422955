//! Secondary networks: the definitions' API, and access to them.

use pintle_kube_types::networks::{DEFAULT_NETWORK, GROUP, NETWORKS, PLURAL, SHARED_WITH, STATUS};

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
    api.create(PODS, selecting("foreign", "nodeName: n2", "kube-system/a"))
        .await;
    api.create(PODS, selecting("p", "nodeName: n1", "a")).await;
    let own = definitions("default");
    let allowed = async || n1.get(&format!("{own}/a")).await.code == 200;
    pintle_wait::within(std::time::Duration::from_secs(20), "access", allowed).await;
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
async fn a_node_reads_another_namespaces_definition_only_if_it_is_shared() {
    let api = Api::start().await;
    let n1 = api.as_user("node:n1");
    let namespace = "/api/v1/namespaces/default";
    assert_eq!(n1.get(namespace).await.code, 403);
    define(&api, "kube-system", "a", "{}").await;
    let pod = selecting("p", "nodeName: n1", "kube-system/a");
    assert!(warnings(&api.post(PODS, pod).await).is_empty());
    let home = definitions("kube-system");
    let allowed = async || n1.get(namespace).await.code == 200;
    pintle_wait::within(std::time::Duration::from_secs(20), "access", allowed).await;
    let code = async || n1.get(&format!("{home}/a")).await.code;
    assert_eq!(code().await, 200);
    label(&api, "enforce", "baseline").await;
    assert_eq!(code().await, 403);
    for (list, expected) in [("other", 403), ("other,default", 200)] {
        let patch = format!("metadata: {{annotations: {{{SHARED_WITH}: '{list}'}}}}");
        merge(&api, &home, "a", &patch).await;
        assert_eq!(code().await, expected, "{list}");
    }
    assert_eq!(n1.get("/api/v1/namespaces/kube-system").await.code, 403);
}

#[tokio::test]
async fn a_pod_cannot_ask_for_an_address_of_the_cluster() {
    let api = Api::start().await;
    let spec = "spec: {loadBalancerRanges: [192.0.2.64/28], apiAddress: 192.0.2.100}";
    let configs = "/apis/config.pintle.io/v1alpha1/clusterconfigs";
    api.create(configs, named("cluster", spec)).await;
    let status = "status: {addresses: [{type: InternalIP, address: 192.0.2.1}]}";
    api.create(NODES, named("n1", status)).await;
    // As another controller would assign them.
    for (namespace, address) in [("kube-system", "2001:db8::9"), ("default", "192.0.2.9")] {
        let services = format!("/api/v1/namespaces/{namespace}/services");
        let spec = "spec: {type: LoadBalancer, ports: [{port: 80}]}";
        api.create(&services, named("web", spec)).await;
        let status = format!("status: {{loadBalancer: {{ingress: [{{ip: '{address}'}}]}}}}");
        warnings(&merge(&api, &services, "web/status", &status).await);
    }
    let asking = |keys: &str| format!(r#"[{{"name": "lan", {keys}}}]"#);
    for (keys, owner) in [
        (r#""ips": ["192.0.2.65/24"]"#, "load balancers"),
        (
            r#""ips": ["192.0.2.50", "2001:DB8::9/64"]"#,
            "load balancers",
        ),
        (
            r#""IPS": ["::ffff:192.0.2.1/120"]"#,
            "the cluster's servers",
        ),
        (
            r#""cni-args": {"Ips": ["192.0.2.100/24"]}"#,
            "the cluster's servers",
        ),
        (r#""ips": ["10.96.0.10/16"]"#, "pods and ClusterIPs"),
    ] {
        let answer = api.post(PODS, selecting("p", "", &asking(keys))).await;
        refused(&answer, 403, &format!("is reserved for {owner}"));
        assert!(!answer.body.to_string().contains("kube-system"));
    }
    let own = asking(r#""ips": ["192.0.2.9/24"]"#);
    api.create(PODS, selecting("p", "", &own)).await;
    let annotations = json!({NETWORKS: asking(r#""ips": ["192.0.2.65/24"]"#)});
    let patch = json!({"metadata": {"annotations": annotations}});
    let path = format!("{PODS}/p");
    refused(
        &api.patch(&path, "merge-patch+json", patch).await,
        403,
        "is reserved",
    );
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
            SHARED_WITH,
        ),
        (
            api.post(
                PODS,
                selecting("d", "", r#"[{"name": "a", "gateway": []}]"#),
            )
            .await,
            "unknown key \"gateway\"",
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
