//! A node's report of the frontends that the other nodes cannot derive from Services. Pure.
//!
//! The node of a client pod translates every address that leads to another pod, so that policies see both pods. A
//! report stays as it is while its node is stopped or cut off, and so does that node's data path.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Node;

use crate::external::{ExternalPort, TCP};

/// Annotation of a Node: its [`NodeFrontends`].
pub const ANNOTATION: &str = "pintle.io/frontends";
/// The limits of a report. Every node receives it, and nodes are not trusted to keep it short.
pub const MAX_ADDRESSES: usize = 128;
/// See [`MAX_ADDRESSES`].
pub const MAX_PORTS: usize = 1024;

/// Where a frontend leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// The pod that has the `hostPort`.
    Pod(SocketAddr),
    /// The LoadBalancer Service with this key, at the frontend's port.
    Service(String),
}

/// See the module's description.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeFrontends {
    /// The node's addresses besides its IPv4 InternalIP. NodePorts are open at each.
    pub addresses: BTreeSet<IpAddr>,
    /// Its `hostPort`s, and the LoadBalancers at its own addresses.
    pub ports: BTreeMap<ExternalPort, Target>,
}

impl NodeFrontends {
    /// The Node's report, without the entries that are invalid or exceed the limits.
    pub fn of(node: &Node) -> Self {
        let annotations = node.metadata.annotations.as_ref();
        let text = annotations.and_then(|it| it.get(ANNOTATION));
        let mut report = Self::default();
        for entry in text.into_iter().flat_map(|it| it.split(',')) {
            if let Ok(address) = entry.parse() {
                if report.addresses.len() < MAX_ADDRESSES {
                    report.addresses.insert(address);
                }
            } else if report.ports.len() < MAX_PORTS {
                report.ports.extend(parse_port(entry));
            }
        }
        report
    }

    /// The value of [`ANNOTATION`]; `None` if there is nothing to report.
    pub fn encode(&self) -> Option<String> {
        let addresses = self.addresses.iter().take(MAX_ADDRESSES);
        let ports = self.ports.iter().take(MAX_PORTS).map(|(at, target)| {
            let protocol = if at.protocol == TCP { "TCP" } else { "UDP" };
            let at = SocketAddr::new(at.address, at.port);
            match target {
                Target::Pod(backend) => format!("{at}/{protocol}={backend}"),
                Target::Service(key) => format!("{at}/{protocol}={key}"),
            }
        });
        let entries: Vec<String> = addresses.map(ToString::to_string).chain(ports).collect();
        (!entries.is_empty()).then(|| entries.join(","))
    }
}

fn parse_port(entry: &str) -> Option<(ExternalPort, Target)> {
    /// Two DNS labels and a slash.
    const MAX_KEY: usize = 127;
    let (frontend, target) = entry.split_once('=')?;
    let (at, protocol) = frontend.split_once('/')?;
    let at: SocketAddr = at.parse().ok()?;
    let at = ExternalPort::new(at.ip(), at.port().into(), Some(protocol))?;
    let target = match target.parse() {
        Ok(backend) => Target::Pod(backend),
        Err(_) if target.contains('/') && target.len() <= MAX_KEY => {
            Target::Service(target.to_owned())
        }
        Err(_) => return None,
    };
    Some((at, target))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(text: &str) -> NodeFrontends {
        let node = json!({"metadata": {"annotations": {ANNOTATION: text}}});
        NodeFrontends::of(&serde_json::from_value(node).unwrap())
    }

    #[test]
    fn a_report_is_read_as_it_was_written_without_invalid_entries() {
        let text = "10.1.0.2,fd00::2,0.0.0.0:53/UDP=10.244.0.9:5353,10.1.0.2:443/TCP=a/web,[::]:80/TCP=[fd00:244::9]:80";
        assert_eq!(read(text).encode().unwrap(), text);
        let invalid = ",x,0.0.0.0:0/TCP=a/b,0.0.0.0:9/SCTP=a/b,0.0.0.0:9/TCP=web,0.0.0.0:9=a/b";
        assert_eq!(read(&format!("{text}{invalid}")), read(text));
        assert_eq!(read(invalid).encode(), None);
    }

    #[test]
    fn a_report_is_limited() {
        let entries = (1..2_000).map(|it| format!("fd00::{it},0.0.0.0:{it}/TCP=a/web"));
        let report = read(&entries.collect::<Vec<_>>().join(","));
        let lengths = (report.addresses.len(), report.ports.len());
        assert_eq!(lengths, (MAX_ADDRESSES, MAX_PORTS));
    }
}
