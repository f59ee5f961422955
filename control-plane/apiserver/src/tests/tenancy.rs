//! A name, a continue token or an endpoint leads nowhere outside the scope that a request was authorized for.

use base64::Engine as _;

use super::https::SLICES;
use super::rbac::assert_refused;
use super::*;

#[tokio::test]
async fn names_and_continue_tokens_do_not_traverse_storage_keys() {
    let api = Api::start().await;
    api.create(
        "/api/v1/namespaces/kube-system/configmaps",
        config_map("marker"),
    )
    .await;
    let token = json!({"v": "meta.k8s.io/v1", "rv": -1, "start": "../kube-system/"});
    let token = base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(token.to_string());
    for path in [
        "default/configmaps/..%2Fkube-system%2Fmarker",
        "default%2F..%2Fkube-system/configmaps",
        "../secrets",
        "..%2Fconfigmaps/secrets",
        &format!("default/configmaps?continue={token}"),
    ] {
        let answer = api.get(&format!("/api/v1/namespaces/{path}")).await;
        assert!(
            matches!(answer.code, 400 | 404) || answer.body["items"] == json!([]),
            "{path}: {}",
            answer.body
        );
    }
    // The kinds with the loosest rules for names.
    for path in [
        "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles",
        "/api/v1/namespaces/default/events",
    ] {
        for name in ["..", "../kube-system/marker"] {
            let answer = api.post(path, json!({"metadata": {"name": name}})).await;
            assert_refused(&answer, 422, "metadata.name");
        }
    }
}

fn slice(address: &str) -> Value {
    let family = if address.contains(':') {
        "IPv6"
    } else {
        "IPv4"
    };
    json!({"metadata": {"name": "a"}, "addressType": family, "endpoints": [{"addresses": [address]}]})
}

#[tokio::test]
async fn an_endpoint_is_no_loopback_or_link_local_address() {
    let api = Api::start().await;
    for address in [
        "127.0.0.2",
        "169.254.1.1",
        "0.0.0.0",
        "::1",
        "fe80::1",
        "::ffff:127.0.0.1",
        "0177.0.0.1",
    ] {
        assert_refused(&api.post(SLICES, slice(address)).await, 422, "addresses[0]");
    }
    api.create(SLICES, slice("192.0.2.9")).await;
}

#[tokio::test]
async fn the_roles_for_tenants_do_not_write_endpoints() {
    let api = Api::start().await;
    for role in ["admin", "edit", "view"] {
        let binding = json!({
            "metadata": {"name": role}, "subjects": [{"kind": "User", "name": "jane"}],
            "roleRef": {"kind": "ClusterRole", "name": format!("system:aggregate-to-{role}")},
        });
        api.create(
            "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings",
            binding,
        )
        .await;
    }
    let jane = api.as_user("jane");
    jane.create(SERVICES, service("a")).await;
    for path in [SLICES, "/api/v1/namespaces/default/endpoints"] {
        assert_eq!(jane.post(path, json!({})).await.code, 403);
        let patched = jane
            .patch(&format!("{path}/kubernetes"), "merge-patch+json", json!({}))
            .await;
        assert_eq!(patched.code, 403);
    }
}
