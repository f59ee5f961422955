//! Which endpoints clients on this node are sent to, where a Service prefers those that are close.
//!
//! Pure; reads the hints that the control plane has put into the Service's EndpointSlices. The rules
//! are kube-proxy's (`pkg/proxy/topology.go`): hints count only where every ready endpoint has one and
//! at least one endpoint is meant for here, first by node, then by zone. So a node is never left
//! without endpoints while there are any.

use std::collections::BTreeSet;

use k8s_openapi::api::discovery::v1::{Endpoint, EndpointHints};
use pintle_ebpf_abi::Backend;
use pintle_util::sort::CollectTree as _;

/// Where clients are.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place<'a> {
    pub(super) node: &'a str,
    pub(super) zone: Option<&'a str>,
}

impl Place<'_> {
    /// Whether the endpoint is meant for the node; `None`: for no node in particular.
    fn by_node(&self, hints: &EndpointHints) -> Option<bool> {
        let nodes = hints.for_nodes.as_ref().filter(|nodes| !nodes.is_empty())?;
        Some(nodes.iter().any(|node| node.name == self.node))
    }

    /// The same for the zone.
    fn by_zone(&self, hints: &EndpointHints) -> Option<bool> {
        let zones = hints.for_zones.as_ref().filter(|zones| !zones.is_empty())?;
        Some(zones.iter().any(|zone| Some(&*zone.name) == self.zone))
    }

    /// Those of the ready endpoints that clients here go to.
    pub(super) fn choose(&self, ready: Vec<(&Endpoint, Backend)>) -> BTreeSet<Backend> {
        for is_meant in [Self::by_node, Self::by_zone] {
            let hints = ready.iter().map(|(endpoint, _)| endpoint.hints.as_ref());
            let meant = hints.map(|hints| is_meant(self, hints?));
            if let Some(meant) = meant.collect::<Option<Vec<bool>>>()
                && meant.contains(&true)
            {
                let marked = ready.into_iter().zip(meant);
                return marked
                    .filter(|(_, is_meant)| *is_meant)
                    .map(|((_, backend), _)| backend)
                    .collect_tree();
            }
        }
        ready.into_iter().map(|(_, backend)| backend).collect_tree()
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::discovery::v1::{ForNode, ForZone};

    use super::*;

    /// Which of the endpoints, each with hints for a node and a zone, a client in `a1` goes to.
    fn chosen(zone: Option<&str>, hints: &[(&str, &str)]) -> Vec<u32> {
        let endpoint = |(node, zone): &(&str, &str)| Endpoint {
            hints: (!node.is_empty() || !zone.is_empty()).then(|| EndpointHints {
                for_nodes: (!node.is_empty()).then(|| {
                    let name = (*node).to_owned();
                    vec![ForNode { name }]
                }),
                for_zones: (!zone.is_empty()).then(|| {
                    let name = (*zone).to_owned();
                    vec![ForZone { name }]
                }),
            }),
            ..Endpoint::default()
        };
        let endpoints: Vec<Endpoint> = hints.iter().map(endpoint).collect();
        let backend = |address| Backend {
            address,
            ..Backend::default()
        };
        let ready = endpoints.iter().zip((0..).map(backend)).collect();
        let place = Place { node: "a1", zone };
        let chosen = place.choose(ready).into_iter();
        chosen.map(|backend| backend.address).collect()
    }

    #[test]
    fn the_node_comes_before_the_zone_and_the_zone_before_all() {
        let all = [("a1", "a"), ("a2", "a"), ("b1", "b")];
        assert_eq!(chosen(Some("a"), &all), [0]);
        assert_eq!(chosen(Some("a"), &all[1..]), [0], "none on the node");
        assert_eq!(chosen(Some("a"), &all[2..]), [0], "none in the zone");
        assert_eq!(
            chosen(Some("a"), &[("", "a"), ("", "a"), ("", "b")]),
            [0, 1]
        );
        assert_eq!(chosen(None, &[("", "a"), ("", "b")]), [0, 1]);
    }

    #[test]
    fn an_endpoint_without_a_hint_makes_all_of_them_count_for_nothing() {
        assert_eq!(chosen(Some("a"), &[("", "a"), ("", "")]), [0, 1]);
        assert_eq!(
            chosen(Some("a"), &[("a1", "a"), ("", "a"), ("b1", "b")]),
            [0, 1],
            "the zone still does"
        );
        assert!(chosen(Some("a"), &[]).is_empty());
    }
}
