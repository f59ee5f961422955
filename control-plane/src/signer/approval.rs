//! Whether a node may have the serving certificate that it requests. Pure.
//!
//! A node reports its own addresses, so the rules only keep it from those that the cluster knows to be another's. The
//! short validity limits what it gains by claiming an address that is assigned later. The signer also refuses the
//! names of API servers.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::certificates::v1::CertificateSigningRequestSpec;
use k8s_openapi::api::core::v1::Node;
use pintle_api::auth::NODE_USER_PREFIX;
use pintle_api::auth::pkcs10::CertificateRequest;
use pintle_apiserver::reported_late;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cidr::IpNet;
use rcgen::SanType;

const MAX_TTL_SECONDS: i32 = 24 * 60 * 60;

/// The rule that a node's own request breaks. `cluster` has the pod and Service CIDRs.
pub(super) fn check(
    spec: &CertificateSigningRequestSpec,
    nodes: &[Arc<Node>],
    cluster: &[IpNet],
) -> Result<(), String> {
    let request = CertificateRequest::parse(&spec.request.0).map_err(|error| error.to_string())?;
    let user = spec.username.as_deref().unwrap_or_default();
    if request.common_names != [user] {
        return Err(format!("invalid subject: expected the common name {user}"));
    }
    if spec
        .expiration_seconds
        .is_none_or(|ttl| ttl > MAX_TTL_SECONDS)
    {
        return Err(format!(
            "invalid expirationSeconds: expected at most {MAX_TTL_SECONDS}"
        ));
    }
    let name = user.strip_prefix(NODE_USER_PREFIX).unwrap_or_default();
    for requested in &request.alternative_names {
        match requested {
            SanType::DnsName(requested) if requested.as_str() == name && !is_cluster_name(name) => {
            }
            SanType::IpAddress(address) => {
                check_address(address.to_canonical(), name, nodes, cluster)?;
            }
            _ => {
                return Err(format!(
                    "invalid subjectAltName: expected only the node name {name}, which must not be a Service's, and the node's addresses"
                ));
            }
        }
    }
    Ok(())
}

/// Webhooks and extension servers are verified by `SERVICE.NAMESPACE.svc`.
fn is_cluster_name(name: &str) -> bool {
    name.split('.').skip(2).any(|label| label == "svc")
}

fn check_address(
    address: IpAddr,
    name: &str,
    nodes: &[Arc<Node>],
    cluster: &[IpNet],
) -> Result<(), String> {
    if let Some(cidr) = cluster.iter().find(|cidr| cidr.contains(&address)) {
        return Err(format!("address {address} is in the cluster CIDR {cidr}"));
    }
    let reports = |node: &Node, only_internal: bool| {
        if only_internal {
            return node.internal_ips().any(|own| own == address);
        }
        let all = node.status.or_zero().addresses.or_zero().iter();
        all.filter_map(|entry| entry.address.parse::<IpAddr>().ok())
            .any(|own| own.to_canonical() == address)
    };
    let is_own = |node: &Node| node.metadata.name.as_deref() == Some(name);
    let own = nodes.iter().find(|node| is_own(node));
    // The first node with an InternalIP keeps it, against later reports and against the ExternalIPs of nodes behind it.
    let is_first = own.is_some_and(|node| reports(node, true) && !reported_late(node, address));
    let rival = nodes.iter().find(|node| {
        !is_own(node) && reports(node, is_first) && !(is_first && reported_late(node, address))
    });
    match rival.and_then(|node| node.metadata.name.as_deref()) {
        Some(other) => Err(format!("address {address} belongs to node {other}")),
        None if own.is_some_and(|node| reports(node, false)) => Ok(()),
        None => Err(format!(
            "address {address} is not in the status of node {name}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use pintle_kube_codec::Codec as _;
    use rcgen::{CertificateParams, DnType, KeyPair};
    use serde_json::json;

    use super::*;

    /// The verdict on `REQUESTER SUBJECT NAME...`.
    fn verdict(words: &str, ttl: Option<i32>) -> String {
        let node = |name: &str, addresses: &[&str]| {
            let addresses = addresses
                .iter()
                .map(|it| json!({"type": "InternalIP", "address": it}));
            let node = json!({"metadata": {"name": name}, "status": {"addresses": addresses.collect::<Vec<_>>()}});
            Arc::new(Node::from_json_value(&node).unwrap())
        };
        let nodes = [
            node(
                "a",
                &["192.0.2.1", "2001:db8::1", "::ffff:192.0.2.2", "10.244.1.1"],
            ),
            node("b", &["192.0.2.2"]),
        ];
        let words: Vec<String> = words.split(' ').map(str::to_owned).collect();
        let mut params = CertificateParams::new(&words[2..]).unwrap();
        let subject = format!("{NODE_USER_PREFIX}{}", words[1]);
        params.distinguished_name.push(DnType::CommonName, subject);
        let request = params
            .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        let spec = CertificateSigningRequestSpec {
            request: ByteString(request.unwrap().pem().unwrap().into_bytes()),
            username: Some(format!("{NODE_USER_PREFIX}{}", words[0])),
            expiration_seconds: ttl,
            ..CertificateSigningRequestSpec::default()
        };
        let verdict = check(&spec, &nodes, &["10.244.0.0/16".parse().unwrap()]);
        verdict.err().unwrap_or_else(|| "approved".to_owned())
    }

    #[test]
    fn a_later_report_does_not_hold_up_the_first_nodes_certificate() {
        let nodes = [
            ("first", "InternalIP", ""),
            ("late", "InternalIP", "192.0.2.1"),
            ("behind", "ExternalIP", ""),
        ];
        let nodes = nodes.map(|(name, kind, contested)| {
            let node = json!({
                "metadata": {"name": name, "annotations": {"pintle.io/contested-addresses": contested}},
                "status": {"addresses": [{"type": kind, "address": "192.0.2.1"}]},
            });
            Arc::new(Node::from_json_value(&node).unwrap())
        });
        let check = |name, nodes| check_address([192, 0, 2, 1].into(), name, nodes, &[]);
        assert_eq!(check("first", &nodes), Ok(()));
        for name in ["late", "behind"] {
            assert!(check(name, &nodes).unwrap_err().contains("node first"));
        }
        assert_eq!(check("late", &nodes[1..2]), Ok(()));
    }

    #[test]
    fn a_node_gets_a_certificate_only_for_itself() {
        for (request, expected) in [
            ("a a a 192.0.2.1 2001:db8::1", "approved"),
            ("a b b", "invalid subject:"),
            ("a a b", "invalid subjectAltName"),
            ("a a *.a", "invalid subjectAltName"),
            ("w.ns.svc w.ns.svc w.ns.svc", "invalid subjectAltName"),
            ("a a 192.0.2.2", "belongs to node b"),
            ("a a ::ffff:192.0.2.2", "belongs to node b"),
            ("a a 192.0.2.3", "not in the status"),
            ("a a 10.244.1.1", "cluster CIDR"),
        ] {
            let verdict = verdict(request, Some(MAX_TTL_SECONDS));
            assert!(verdict.contains(expected), "{request}: {verdict}");
        }
        for ttl in [None, Some(MAX_TTL_SECONDS + 1)] {
            assert!(verdict("a a a", ttl).contains("expirationSeconds"));
        }
    }
}
