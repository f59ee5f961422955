//! BGPNeighbors: validation, and the API address that they permit.

use pintle_kube_types::bgp::Neighbor;
use pintle_kube_types::cluster_config::Spec;

use super::*;

const NEIGHBORS: &str = "/apis/config.pintle.io/v1alpha1/bgpneighbors";

fn neighbor(fields: &str) -> Value {
    let mut spec =
        json!({"address": "192.0.2.1", "peerASN": 64_512, "localASN": 4_200_000_000_u32});
    let fields: serde_json::Map<String, Value> = pintle_yaml::from_str(fields).unwrap();
    spec.as_object_mut().unwrap().extend(fields);
    json!({"metadata": {"generateName": "tor-"}, "spec": spec})
}

#[tokio::test]
async fn invalid_neighbors_are_refused() {
    let api = Api::start().await;
    let many = format!(
        "announce: [{{type: PodCIDR, communities: {:?}}}]",
        ["1:1"; 129]
    );
    for (fields, expected) in [
        ("address: null", "spec.address: Required"),
        ("address: router.lan", "valid IP address"),
        ("address: 'fe80::1'", "link-local"),
        ("address: 224.0.0.5", "unicast"),
        ("peerASN: null", "spec.peerASN: Required"),
        ("peerASN: 4294967296", "between"),
        ("localASN: 23456", "AS_TRANS"),
        ("port: 65536", "between"),
        ("holdTimeSeconds: 0", "between 3"),
        ("restartTimeSeconds: 4096", "4095"),
        ("passwordSecret: other/secret", "RFC 1123"),
        ("passwordSecret: ''", "RFC 1123"),
        (
            "nodeSelector: {matchExpressions: [{key: a, operator: Is}]}",
            "operator",
        ),
        ("announce: [{type: ExternalIP}]", "Unsupported value"),
        (
            "announce: [{type: APIAddress, cidrs: [10.0.0.0/8]}]",
            "requires type",
        ),
        (
            "announce: [{type: LoadBalancer, cidrs: [10.0.0.1]}]",
            "valid CIDR",
        ),
        (
            "announce: [{type: PodCIDR, communities: ['65536:1']}]",
            "16-bit",
        ),
        ("announce: [{type: PodCIDR, localPreference: 200}]", "iBGP"),
        (&many, "at most 128"),
    ] {
        let body = api.post(NEIGHBORS, neighbor(fields)).await.body;
        assert!(
            body["message"]
                .as_str()
                .is_some_and(|it| it.contains(expected)),
            "{fields}: {body}"
        );
    }
}

#[tokio::test]
async fn a_range_in_a_rule_is_stored_as_cidrs() {
    let api = Api::start().await;
    let rules = "announce: [{type: LoadBalancer, cidrs: [192.0.2.8-192.0.2.10]}]";
    let stored = api.post(NEIGHBORS, neighbor(rules)).await.body;
    assert_eq!(
        stored["spec"]["announce"][0]["cidrs"].to_string(),
        r#"["192.0.2.8/31","192.0.2.10/32"]"#
    );
}

#[tokio::test]
async fn stored_specs_decode_and_keep_a_restart_time_of_zero() {
    let api = Api::start().await;
    for (fields, expected) in [
        ("{nodeSelector: null, announce: null}", (120, 2)),
        (
            "{restartTimeSeconds: 0, announce: [], nodeSelector: {}}",
            (0, 2),
        ),
        (
            "announce: [{type: PodCIDR, cidrs: null, communities: null}]",
            (120, 1),
        ),
    ] {
        let stored = api.create(NEIGHBORS, neighbor(fields)).await;
        let spec = Neighbor::resolve(&stored["spec"], &Spec::default()).unwrap();
        assert_eq!(
            (spec.restart_time_seconds, spec.announce.len()),
            expected,
            "{fields}"
        );
    }
}

#[tokio::test]
async fn an_api_address_outside_the_subnets_needs_a_neighbor_that_announces_it() {
    let api = Api::start().await;
    let node =
        json!({"metadata": {"name": "n1", "annotations": {"pintle.io/announces": "192.0.2.7/24"}}});
    api.create("/api/v1/nodes", node).await;
    let config = json!({"metadata": {"name": "cluster"}, "spec": {"apiAddress": "203.0.113.1"}});
    for (fields, code) in [("announce: [{type: LoadBalancer}]", 403), ("{}", 201)] {
        api.create(NEIGHBORS, neighbor(fields)).await;
        let answer = api
            .post(
                "/apis/config.pintle.io/v1alpha1/clusterconfigs",
                config.clone(),
            )
            .await;
        assert_eq!(answer.code, code, "{}", answer.body);
    }
}
