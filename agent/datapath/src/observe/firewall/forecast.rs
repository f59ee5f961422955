//! The firewall's lines of `pintle check`, which need no pod network.

use std::net::{IpAddr, SocketAddr};

use pintle_proto::admin::{Check, Health};
use pintle_view::health::check;

use super::{Connection, Firewall, TCP, UDP, firewalld_command, protocol_name, push_new};
use crate::links::HostLink;
use crate::nft;

impl Firewall {
    /// Like [`Self::check`]. Without a pod gateway, it assumes that of a cluster's first node.
    pub fn forecast(&self, instance_id: &str, dns: IpAddr, api: Option<SocketAddr>) -> Check {
        let mut gateways = self.gateways(instance_id);
        if gateways.is_empty() {
            gateways.extend(self.pods.iter().filter_map(|it| it.hosts().next()));
        }
        self.qualify(self.summary(&self.probes(gateways, instance_id, dns, api)))
    }

    /// Whether `peer`, or else a neighbour, reaches these ports at the address `own` of `link`. The flag marks a TCP port.
    pub fn forecast_ports(
        &self,
        link: &HostLink,
        own: IpAddr,
        peer: Option<IpAddr>,
        ports: &[(bool, u16)],
    ) -> Check {
        let line =
            |health, detail, hint: &str| check("node", "firewall ports", health, detail, hint);
        let subnet = link.usable().find(|it| it.ip == own).map(|it| it.subnet);
        let peer = peer.filter(|it| it.is_ipv4() == own.is_ipv4() && *it != own);
        let Some(source) = peer.or_else(|| subnet?.hosts().find(|it| *it != own)) else {
            let detail =
                format!("not evaluated: {own} has no neighbours, and no other node is known");
            return line(Health::Unspecified, detail, "");
        };
        let allowed = subnet.filter(|it| it.contains(&source));
        let allowed = allowed.unwrap_or(source.into());
        let (mut details, mut commands, mut health) = (Vec::new(), Vec::new(), Health::Ok);
        for &(is_tcp, port) in ports {
            let connection = Connection {
                source,
                input: link.name.clone(),
                destination: Some(own),
                output: None,
                protocol: if is_tcp { TCP } else { UDP },
                port,
            };
            let protocol = protocol_name(connection.protocol);
            for mut block in self.blocks_for(&connection, allowed) {
                if block.is_certain {
                    health = Health::Degraded;
                }
                push_new(
                    &mut details,
                    format!("{protocol} {port} from {source} {}", block.finding()),
                );
                // The trusted zone would open every port to the subnet.
                if block.command == firewalld_command(allowed) {
                    let protocol = protocol.to_ascii_lowercase();
                    block.command = format!(
                        "firewall-cmd --permanent --add-port={port}/{protocol} && firewall-cmd --reload"
                    );
                }
                push_new(&mut commands, block.command);
            }
        }
        details.extend(self.errors.iter().cloned());
        if details.is_empty() {
            details.push(format!(
                "no rule drops connections from {source} to the node's ports"
            ));
        }
        self.qualify(line(health, details.join("; "), &commands.join(" && ")))
    }

    /// Whether the host has nftables rules, but no `nft` to list them.
    pub(super) fn has_unlisted_rules(&self) -> bool {
        let is_unlisted = |table: &String| {
            !nft::is_own_table(table) && !self.iptables.iter().any(|it| it.table.name == *table)
        };
        self.nftables.is_none() && nft::tables().iter().any(is_unlisted)
    }

    /// A line is ok only if every rule was listed and evaluated.
    fn qualify(&self, mut line: Check) -> Check {
        if line.health() != Health::Ok {
            return line;
        }
        if !self.errors.is_empty() || !line.hint.is_empty() {
            line.set_health(Health::Unspecified);
        } else if self.has_unlisted_rules() {
            let detail = "the host has nftables rules, but no `nft` to list them".to_owned();
            return check(
                "node",
                &line.name,
                Health::Unspecified,
                detail,
                "install nftables",
            );
        }
        line
    }
}
