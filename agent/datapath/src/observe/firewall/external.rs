//! Predicts which Services the host's rules would close to external clients that so far bypass them.

use super::{EPHEMERAL_PORT, End, Firewall, Hook, Packet, local_addresses};
use crate::link_names::link_name;
use crate::links::HostLink;
use crate::network::way_to;
use crate::service::{ExposedPort, Uplink};

/// Where the first packet of a connection to a Service is.
#[derive(Clone, Copy)]
pub(super) struct Stage {
    pub(super) hook: Hook,
    /// The port that the client connects to.
    pub(super) port: u16,
    pub(super) is_marked: bool,
}

impl Firewall {
    /// One phrase for each port that a rule drops or may drop. A ban of single addresses closes no port.
    pub(crate) fn closed_ports<'a>(
        &'a self,
        ports: &'a [ExposedPort],
        uplink: &'a Uplink,
        instance_id: &'a str,
    ) -> impl Iterator<Item = String> {
        let unlisted = (self.has_unlisted_rules()).then(|| "`nft` is not installed".to_owned());
        let unknown = self.errors.first().cloned().or(unlisted);
        let pod_link = link_name(instance_id, "");
        ports.iter().filter_map(move |port| {
            let links = uplink.links.values().filter(|it| it.is_external);
            let mut findings = links.filter_map(|it| self.finding(port, &it.link, &pod_link));
            let unknown = || Some(format!("may be dropped: {}", unknown.as_ref()?));
            Some(format!("{port} {}", findings.next().or_else(unknown)?))
        })
    }

    fn finding(&self, port: &ExposedPort, link: &HostLink, pod_link: &str) -> Option<String> {
        let is_ipv6 = port.frontend.is_ipv6();
        let own = link.usable().find(|it| it.ip.is_ipv6() == is_ipv6)?.ip;
        let pods = *self.pods.iter().find(|it| it.addr().is_ipv6() == is_ipv6)?;
        let frontend = End {
            address: Some(port.frontend.ip())
                .filter(|it| !it.is_unspecified())
                .or(Some(own)),
            port: port.frontend.port(),
            interface: None,
        };
        // A Service may be without endpoints for a moment, as after a reboot.
        let stand_in = (pods.hosts().nth(2)?, port.frontend.port()).into();
        let backends = port.backends.iter().copied();
        for backend in backends.chain(port.backends.is_empty().then_some(stand_in)) {
            let route = way_to(backend.ip(), None).ok().flatten();
            let output = route.and_then(|it| it.interface);
            let is_local = local_addresses().any(|(_, own)| own == backend.ip());
            let backend = End {
                address: Some(backend.ip()),
                port: backend.port(),
                interface: (!is_local).then(|| output.as_deref().unwrap_or(pod_link)),
            };
            // The input hook sees the host's own backends in every mode.
            let later = [(Hook::AfterDnat, backend), (Hook::Forward, backend)];
            let later = later.into_iter().filter(|_| !is_local);
            for (hook, to) in [(Hook::BeforeDnat, frontend)].into_iter().chain(later) {
                // The node's address stands for the clients in its subnet.
                for client in [None, Some(own)] {
                    let packet = Packet {
                        from: End {
                            address: client,
                            port: EPHEMERAL_PORT,
                            interface: Some(&link.name),
                        },
                        to,
                        protocol: port.protocol,
                        is_ipv6,
                        is_reply: false,
                        service: Some(Stage {
                            hook,
                            port: port.frontend.port(),
                            is_marked: port.is_marked,
                        }),
                    };
                    if let Some(block) = self.packet_blocks(&packet, pods).first() {
                        return Some(format!("on {} {}", link.name, block.finding()));
                    }
                }
            }
        }
        None
    }
}
