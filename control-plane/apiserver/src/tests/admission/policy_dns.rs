//! The warning about NetworkPolicies that leave DNS open.

use pintle_kube_types::cluster_config::Protections;
use pintle_kube_types::cluster_dns::ClusterDns;

use super::*;

const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";

#[tokio::test]
async fn a_policy_that_would_block_dns_names_the_strict_setting() {
    let mut api = Api::start().await;
    let deny = named("strict", "spec: {policyTypes: [Egress]}");
    assert!(warnings(&api.post(POLICIES, deny).await).is_empty());
    let config = ApiConfig {
        file_protections: Protections::of_file(None),
        cluster_dns: Some(ClusterDns {
            address: "10.96.0.10".parse().unwrap(),
            pods: "10.244.0.0/16".parse().unwrap(),
        }),
        ..api.server.config().clone()
    };
    api.server = ApiServer::build(config).await.unwrap();
    let warns = |answer: Answer| warnings(&answer).concat().contains("strictNetworkPolicy");
    let web = "podSelector: {matchLabels: {app: web}}";
    let system = "namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}";
    for (name, spec, expected) in [
        ("ingress", "policyTypes: [Ingress], egress: [{}]", false),
        ("deny", "policyTypes: [Egress]", true),
        ("tcp", "egress: [{ports: [{port: 53}]}]", true),
        (
            "dns",
            &*format!("{web}, egress: [{{to: [{{{system}}}]}}]"),
            false,
        ),
        ("covered", &*format!("{web}, policyTypes: [Egress]"), false),
        ("wider", "policyTypes: [Egress]", true),
    ] {
        let policy = named(name, &format!("spec: {{{spec}}}"));
        assert_eq!(warns(api.post(POLICIES, policy).await), expected, "{name}");
    }
    assert!(warns(
        merge(&api, POLICIES, "dns", "spec: {egress: null}").await
    ));
}
