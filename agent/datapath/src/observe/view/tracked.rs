//! The tracked sockets and connections, for `pintle net flows`. There may be millions, so each map is read once, in
//! batches, and only the rows that the caller wants are kept.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use foldhash::HashMap;
use pintle_ebpf_abi::{
    ANYWHERE, ANYWHERE_6, Address6, DIRECT, Entry, FROM_PODS, FlowKey, Frontend, FrontendKey,
    INSIDE, NODE_EXTERNAL, OF_POD, OUTSIDE, OWN, PEER, POD, SHARED_EXTERNAL, Verdict, map,
};
use pintle_util::sort::Order as _;
use serde::Serialize;

use super::View;
use crate::observe::maps::MapsError;
use crate::observe::names::protocol_name;
use crate::sys;

/// Something that the data path remembers of who talks with whom.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct FlowRow {
    /// `socket`: a socket here and the Service it asked for; `packets`: a connection of a pod to a ClusterIP by a
    /// socket that is not seen here, as that of a virtual machine; `outside`: one from outside; `policy`: one
    /// of a pod with NetworkPolicies that they let pass.
    pub kind: &'static str,
    /// `TCP`, ….
    pub protocol: String,
    /// Who opened it.
    pub from: String,
    /// What he asked for.
    pub to: String,
    /// The endpoint that it goes to, where that is another address.
    pub endpoint: String,
    /// Seconds since the last packet, where that is known.
    pub idle_seconds: Option<u32>,
}

/// Copies of the maps that explain a flow.
struct Lookup<'a> {
    view: &'a View,
    frontends: HashMap<FrontendKey, Frontend>,
    /// [`map::ADDRESSES`].
    nodes: HashMap<u32, u32>,
    aliases: HashMap<u32, Address6>,
}

impl Lookup<'_> {
    fn address(&self, wire: u32) -> IpAddr {
        match self.aliases.get(&wire) {
            Some(address) => address.to_bytes().into(),
            None => self.view.maps.address(wire),
        }
    }

    /// Whether a port is a NodePort or host port at this address, by the rule of the BPF programs.
    fn is_node_port(&self, address: u32, port: u16, protocol: u8) -> bool {
        let Some(&whose) = self.nodes.get(&address) else {
            return false;
        };
        let is_ipv6 = self.aliases.contains_key(&address);
        [INSIDE, OUTSIDE, FROM_PODS].into_iter().any(|scope| {
            let key = FrontendKey {
                address: if is_ipv6 { ANYWHERE_6 } else { ANYWHERE },
                port,
                protocol,
                scope,
            };
            self.frontends.get(&key).is_some_and(|frontend| {
                whose == OWN
                    || whose == PEER && scope == OUTSIDE && frontend.flags & DIRECT != 0
                    || matches!(whose, PEER | NODE_EXTERNAL | SHARED_EXTERNAL) && scope == FROM_PODS
            })
        })
    }

    /// Whether this is a connection's original direction, and not that of the replies.
    fn is_request(&self, key: &FlowKey) -> bool {
        let (address, port) = (key.destination, key.destination_port);
        let protocol = u8::try_from(key.protocol).unwrap_or_default();
        let is_exact = [INSIDE, OUTSIDE, FROM_PODS].into_iter().any(|scope| {
            self.frontends.contains_key(&FrontendKey {
                address,
                port,
                protocol,
                scope,
            })
        });
        is_exact || self.is_node_port(address, port, protocol)
    }

    /// Address and port, with the name of the Service, pod or node there.
    fn named(&self, wire: u32, wire_port: u16, protocol: u8) -> String {
        let (names, address) = (&self.view.names, self.address(wire));
        let at = SocketAddr::new(address, u16::from_be(wire_port));
        // The cluster knows only some of a node's addresses.
        let service = names.port(address, at.port(), protocol).or_else(|| {
            self.is_node_port(wire, wire_port, protocol)
                .then(|| names.port(Ipv4Addr::UNSPECIFIED.into(), at.port(), protocol))?
        });
        match (service, names.pod(address), names.node(address)) {
            (Some(service), ..) => format!("{at} ({service})"),
            (None, Some(pod), _) => format!("{at} (Pod {pod})"),
            (None, None, Some(node)) => format!("{at} (Node {node})"),
            (None, None, None) => at.to_string(),
        }
    }
}

impl View {
    /// The tracked sockets and connections for which `is_wanted` holds.
    pub fn flows(&self, is_wanted: impl Fn(&FlowRow) -> bool) -> Result<Vec<FlowRow>, MapsError> {
        let lookup = Lookup {
            view: self,
            frontends: self.frontends()?.into_iter().collect(),
            nodes: self
                .maps
                .entries::<u32, u32>(map::ADDRESSES)?
                .into_iter()
                .collect(),
            aliases: self.maps.aliases()?,
        };
        let mut rows = Vec::new();
        let mut add = |row: FlowRow| {
            if is_wanted(&row) {
                rows.push(row);
            }
        };
        for (key, peer) in self.maps.peers()? {
            let protocol = u8::try_from(key.protocol).unwrap_or_default();
            add(FlowRow {
                kind: "socket",
                protocol: protocol_name(protocol),
                from: format!("socket {}", key.cookie),
                to: lookup.named(peer.address, peer.port, protocol),
                endpoint: lookup.named(key.address, key.port, protocol),
                idle_seconds: None,
            });
        }
        for (key, flow) in self.maps.flows(|key| lookup.is_request(key))? {
            let protocol = u8::try_from(key.protocol).unwrap_or_default();
            let is_pods = flow.flags & OF_POD != 0;
            add(FlowRow {
                kind: if is_pods { "packets" } else { "outside" },
                protocol: protocol_name(protocol),
                from: lookup.named(key.source, key.source_port, protocol),
                to: lookup.named(key.destination, key.destination_port, protocol),
                endpoint: lookup.named(flow.destination, flow.destination_port, protocol),
                idle_seconds: None,
            });
        }
        let now = sys::clock::monotonic_seconds().unwrap_or_default();
        for (key, verdict) in self.maps.entries::<FlowKey, Verdict>(map::VERDICTS)? {
            let protocol = u8::try_from(key.protocol).unwrap_or_default();
            let pod = lookup.named(key.source, key.source_port, protocol);
            let remote = lookup.named(key.destination, key.destination_port, protocol);
            let (from, to) = if verdict.opener & POD != 0 {
                (pod, remote)
            } else {
                (remote, pod)
            };
            add(FlowRow {
                kind: "policy",
                protocol: protocol_name(protocol),
                from,
                to,
                endpoint: String::new(),
                idle_seconds: Some(now.saturating_sub(verdict.seen)),
            });
        }
        rows.order();
        Ok(rows)
    }
}
