//! Decides which pods get per-packet Service translation. Pure.
//!
//! A sidecar proxy intercepts connections with rules inside the pod and reads their original destination, so the
//! socket hooks must leave the ClusterIP in place for it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use k8s_openapi::api::core::v1::PodSpec;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::networks;
use pintle_reason::INVALID_ANNOTATION;

/// The annotation by which a pod chooses: `socket` or `packet`.
const TRANSLATION: &str = "pintle.io/service-translation";

/// The sources to which Istio's ambient mode translates the node's probes, on the node itself.
pub(super) const PROBE_SOURCES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(169, 254, 7, 127)),
    IpAddr::V6(Ipv6Addr::new(
        0xfd16, 0x9254, 0x7127, 0x1337, 0xffff, 0xffff, 0xffff, 0xffff,
    )),
];

/// What Istio, Linkerd, Kuma and Consul add to a pod together with its sidecar, or with the rules of ambient mode.
const INJECTED: [&str; 5] = [
    "ambient.istio.io/redirection",
    "sidecar.istio.io/status",
    "linkerd.io/proxy-version",
    "kuma.io/sidecar-injected",
    "consul.hashicorp.com/connect-inject-status",
];

/// An invalid value of [`TRANSLATION`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", INVALID_ANNOTATION.with([&TRANSLATION, &format!("expected \"socket\" or \"packet\", not {:?}", .0)]))]
pub struct TranslationError(String);

pub(super) fn is_per_packet(
    annotations: &BTreeMap<String, String>,
    spec: Option<&PodSpec>,
) -> Result<bool, TranslationError> {
    match annotations.get(TRANSLATION).map(String::as_str) {
        None => Ok(INJECTED.iter().any(|name| annotations.contains_key(*name))
            || spec.is_some_and(adds_net_admin)),
        Some("socket") => Ok(false),
        Some("packet") => Ok(true),
        Some(other) => Err(TranslationError(other.to_owned())),
    }
}

/// Whether the pod asks for its UDP and MPTCP sockets to be translated like its TCP sockets.
pub(super) fn is_at_socket(annotations: &BTreeMap<String, String>) -> bool {
    annotations
        .get(TRANSLATION)
        .is_some_and(|it| it == "socket")
}

/// A socket would route by the backend's address, which may be on a secondary network. A macvlan cannot even reach its
/// own node there, and so the API.
pub(super) fn is_multihomed(annotations: &BTreeMap<String, String>) -> bool {
    networks::is_requested(Some(annotations)) && !annotations.contains_key(TRANSLATION)
}

/// Whether a container asks for the capability that installing such rules needs.
fn adds_net_admin(spec: &PodSpec) -> bool {
    let containers = spec.all_containers();
    containers
        .filter_map(|it| {
            it.security_context
                .as_ref()?
                .capabilities
                .as_ref()?
                .add
                .as_ref()
        })
        .flatten()
        .any(|name| {
            ["NET_ADMIN", "CAP_NET_ADMIN", "ALL"]
                .iter()
                .any(|it| name.eq_ignore_ascii_case(it))
        })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use pintle_kube_codec::Codec;

    use super::*;

    #[test]
    fn an_injected_sidecar_selects_packets_unless_the_pod_chooses() {
        let istio = ("sidecar.istio.io/status", "{}");
        for (annotations, expected) in [
            (&[][..], Ok(false)),
            (&[("sidecar.istio.io/inject", "false")], Ok(false)),
            (&[istio], Ok(true)),
            (&[("ambient.istio.io/redirection", "enabled")], Ok(true)),
            (&[("linkerd.io/proxy-version", "edge")], Ok(true)),
            (&[(TRANSLATION, "packet")], Ok(true)),
            (&[istio, (TRANSLATION, "socket")], Ok(false)),
            (
                &[(TRANSLATION, "on")],
                Err(TranslationError("on".to_owned())),
            ),
        ] {
            let owned = annotations
                .iter()
                .map(|&(name, value)| (name.into(), value.into()));
            assert_eq!(
                is_per_packet(&owned.collect(), None),
                expected,
                "{annotations:?}"
            );
        }
    }

    #[test]
    fn net_admin_selects_packets_unless_the_pod_chooses() {
        let spec = |capability: &str| {
            let init = serde_json::json!({"name": "a", "securityContext": {"capabilities": {"add": [capability]}}});
            let spec = serde_json::json!({"containers": [], "initContainers": [init]});
            let pod = Pod::from_json_value(&serde_json::json!({"spec": spec}));
            pod.unwrap().spec.unwrap()
        };
        let none = BTreeMap::new();
        let socket = BTreeMap::from([(TRANSLATION.to_owned(), "socket".to_owned())]);
        assert_eq!(is_per_packet(&none, Some(&spec("NET_ADMIN"))), Ok(true));
        assert_eq!(is_per_packet(&none, Some(&spec("ALL"))), Ok(true));
        assert_eq!(is_per_packet(&none, Some(&spec("NET_RAW"))), Ok(false));
        assert_eq!(is_per_packet(&socket, Some(&spec("NET_ADMIN"))), Ok(false));
        assert!(is_at_socket(&socket) && !is_at_socket(&none));
    }
}
