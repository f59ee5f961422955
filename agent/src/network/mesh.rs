//! Decides which pods get per-packet Service translation. Pure.
//!
//! A sidecar proxy intercepts connections with rules inside the pod and reads their original destination, so the
//! socket hooks must leave the ClusterIP in place for it.

use std::collections::BTreeMap;

/// The annotation by which a pod chooses: `socket` or `packet`.
const TRANSLATION: &str = "pintle.io/service-translation";

/// What the injectors of Istio, Linkerd, Kuma and Consul add to a pod together with its sidecar.
const INJECTED: [&str; 4] = [
    "sidecar.istio.io/status",
    "linkerd.io/proxy-version",
    "kuma.io/sidecar-injected",
    "consul.hashicorp.com/connect-inject-status",
];

/// An invalid value of [`TRANSLATION`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid annotation {TRANSLATION}: {0:?} is neither \"socket\" nor \"packet\"")]
pub struct TranslationError(String);

pub(super) fn is_per_packet(
    annotations: &BTreeMap<String, String>,
) -> Result<bool, TranslationError> {
    match annotations.get(TRANSLATION).map(String::as_str) {
        None => Ok(INJECTED.iter().any(|name| annotations.contains_key(*name))),
        Some("socket") => Ok(false),
        Some("packet") => Ok(true),
        Some(other) => Err(TranslationError(other.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_injected_sidecar_selects_packets_unless_the_pod_chooses() {
        let istio = ("sidecar.istio.io/status", "{}");
        for (annotations, expected) in [
            (&[][..], Ok(false)),
            (&[("sidecar.istio.io/inject", "false")], Ok(false)),
            (&[istio], Ok(true)),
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
            assert_eq!(is_per_packet(&owned.collect()), expected, "{annotations:?}");
        }
    }
}
