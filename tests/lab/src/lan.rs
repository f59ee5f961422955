//! The network between machines: numbered links, a router between them, and partitions.
//!
//! Link N is the bridge `brN` in the switch's namespace, with 198.18.N.0/24 and 2001:db8:N::/64. The router is host
//! 254 of each. A machine's first port has the machine's name, and the others are `NAME.1`, `NAME.2` and so on.

use std::fmt;

use anyhow::{Result, ensure};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::command::quiet;
use crate::netns::Netns;

/// An Ethernet interface of a machine.
#[derive(Clone)]
#[must_use]
pub struct Nic {
    /// By default `up0`, `up1` and so on.
    pub name: Option<&'static str>,
    /// The link that it is plugged into.
    pub link: u8,
    /// With prefix lengths.
    pub addresses: Vec<String>,
    /// The next hops of the default routes, if this is the machine's first NIC.
    pub gateways: Vec<String>,
    /// The router's MTU on a link is the smallest of its NICs.
    pub mtu: u32,
}

impl Nic {
    /// Without addresses.
    pub fn unconfigured(link: u8) -> Self {
        Self {
            name: None,
            link,
            addresses: Vec::new(),
            gateways: Vec::new(),
            mtu: 1500,
        }
    }

    /// At 198.18.`link`.`host`. Host 254 is the router.
    pub fn new(link: u8, host: u8) -> Self {
        Self {
            addresses: vec![format!("198.18.{link}.{host}/24")],
            gateways: vec![format!("198.18.{link}.254")],
            ..Self::unconfigured(link)
        }
    }

    /// Also at 2001:db8:`link`::`host`.
    pub fn dual_stack(link: u8, host: u8) -> Self {
        let mut nic = Self::new(link, host);
        nic.addresses.push(format!("2001:db8:{link}::{host}/64"));
        nic.gateways.push(format!("2001:db8:{link}::254"));
        nic
    }

    /// With another MTU than 1500.
    pub fn mtu(self, mtu: u32) -> Self {
        Self { mtu, ..self }
    }
}

/// The address of a NIC.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Mac(pub(crate) [u8; 6]);

impl Mac {
    /// The same after a reboot.
    pub(crate) fn of(port: &str) -> Self {
        let mut bytes = [2, 1, 0, 0, 0, 0];
        bytes[2..].copy_from_slice(&hash(port).to_be_bytes());
        Self(bytes)
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// The switches and the router. Faults are injected here, where a node cannot see or undo them.
#[derive(Clone)]
pub struct Lan(Netns);

impl Lan {
    /// Links without a router. Each is created when it is first used.
    pub fn new() -> Result<Self> {
        Netns::new().map(Self)
    }

    /// The same in an existing namespace.
    pub fn within(netns: Netns) -> Self {
        Self(netns)
    }

    /// The namespace of the switches and the router.
    pub fn netns(&self) -> &Netns {
        &self.0
    }

    /// Connects these links to the router.
    pub fn route(&self, links: &[u8]) -> Result<()> {
        self.0.sysctl("ipv4/ip_forward", "1")?;
        self.0.sysctl("ipv6/conf/all/forwarding", "1")?;
        links.iter().try_for_each(|link| {
            let bridge = self.bridge(*link)?;
            // Neighbor discovery for forwarded packets needs a link-local address that is not tentative.
            let addresses = [
                Nic::dual_stack(*link, 254).addresses,
                vec!["fe80::254/64".into()],
            ];
            add_addresses(&self.0, &bridge, &addresses.concat())
        })
    }

    /// Plugs in or pulls the cable of a port.
    pub fn plug(&self, port: &str, is_in: bool) -> Result<()> {
        let state = if is_in { "up" } else { "down" };
        self.0.ip(&format!("link set dev {port} {state}")).map(drop)
    }

    /// Drops the IP packets from one machine to another, including their pods' and routed ones.
    /// The other direction, ARP and neighbor discovery still work.
    pub fn drop_packets(&self, from: &str, to: &str) -> Result<()> {
        self.drop_matching(from, to, "meta protocol { ip, ip6 }")
    }

    /// Drops only the attempts to open a TCP connection, as a firewall in front of `to` does.
    pub fn drop_connects(&self, from: &str, to: &str) -> Result<()> {
        self.drop_matching(from, to, "tcp flags & (syn | ack) == syn")
    }

    /// Drops the packets for one TCP port, also those of open connections.
    pub fn close_port(&self, from: &str, to: &str, port: u16) -> Result<()> {
        self.drop_matching(from, to, &format!("tcp dport {port}"))
    }

    /// Drops the packets between two groups of machines, in both directions.
    pub fn partition(&self, some: &[&str], others: &[&str]) -> Result<()> {
        for one in some {
            for other in others {
                self.drop_packets(one, other)?;
                self.drop_packets(other, one)?;
            }
        }
        Ok(())
    }

    /// Drops this share of all IP packets at random.
    pub fn lose_packets(&self, percent: u8) -> Result<()> {
        let rules = format!(
            "table bridge lab {{
                chain loss {{
                    type filter hook forward priority 0
                    meta protocol {{ ip, ip6 }} numgen random mod 100 < {percent} drop
                }}
            }}"
        );
        quiet(self.0.command("nft").arg(rules))
    }

    /// Ends all dropping.
    pub fn heal(&self) -> Result<()> {
        quiet(
            self.0
                .command("nft")
                .arg("table bridge lab; delete table bridge lab"),
        )
    }

    fn drop_matching(&self, from: &str, to: &str, packets: &str) -> Result<()> {
        // A misspelled name must not pass for a fault.
        self.0
            .ip(&format!("link show dev {from}\nlink show dev {to}"))?;
        // The mark survives routing, which the input port does not.
        let mark = hash(from);
        let rules = format!(
            r#"table bridge lab {{
                chain source {{
                    type filter hook prerouting priority 0
                    icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
                    iifname "{from}" meta mark set {mark}
                    iifname "{from}.*" meta mark set {mark}
                }}
                chain destination {{
                    type filter hook postrouting priority 0
                    meta mark {mark} oifname "{to}" {packets} drop
                    meta mark {mark} oifname "{to}.*" {packets} drop
                }}
            }}"#
        );
        quiet(self.0.command("nft").arg(rules))
    }

    /// Gives the namespace of a machine its NICs. Refuses the name of another machine, and an address that was given to
    /// a NIC that is plugged into the same link. For a deliberate conflict, add the address with [`Netns::ip`].
    pub fn connect(&self, machine: &str, netns: &Netns, nics: &[Nic]) -> Result<()> {
        for (index, nic) in nics.iter().enumerate() {
            self.check_unused(&port(machine, index), nic)?;
        }
        for (index, nic) in nics.iter().enumerate() {
            let (port, bridge, mtu) = (port(machine, index), self.bridge(nic.link)?, nic.mtu);
            let name = nic.name.map_or_else(|| format!("up{index}"), str::to_owned);
            let mac = Mac::of(&port);
            let switch = self.0.path();
            netns.ip(&format!(
                "link add name {name} address {mac} mtu {mtu} up type veth peer name {port} netns {switch}"
            ))?;
            // The alias records the addresses for as long as the port exists, also for other processes.
            let alias = nic.addresses.join(",");
            self.0.ip(&format!(
                "link set dev {port} mtu {mtu} master {bridge} alias ,{alias} up"
            ))?;
            add_addresses(netns, &name, &nic.addresses)?;
            for gateway in nic.gateways.iter().filter(|_| index == 0) {
                netns.ip(&format!("route add default via {gateway} dev {name}"))?;
            }
        }
        Ok(())
    }

    fn check_unused(&self, port: &str, nic: &Nic) -> Result<()> {
        ensure!(
            port.len() <= 15,
            "invalid machine name: expected at most 15 bytes in the port name {port}"
        );
        let list = |filter: &str| -> Result<Vec<Value>> {
            let links = self.0.ip(&format!("-json link show {filter}"))?;
            Ok(serde_json::from_str(&links)?)
        };
        ensure!(
            list("")?.iter().all(|it| it["ifname"] != port),
            "a machine named {port} is already on the LAN"
        );
        for other in list(&format!("up master {}", self.bridge(nic.link)?))? {
            let taken = other["ifalias"].as_str().unwrap_or_default();
            for address in nic.addresses.iter().filter_map(|it| it.split('/').next()) {
                ensure!(
                    !taken.contains(&format!(",{address}/")),
                    "the address {address} of {port} is already used by {}",
                    other["ifname"]
                );
            }
        }
        Ok(())
    }

    pub(crate) fn disconnect(&self, machine: &str, nics: &[Nic]) {
        for index in 0..nics.len() {
            let _absent = self
                .0
                .ip(&format!("link delete dev {}", port(machine, index)));
        }
    }

    fn bridge(&self, link: u8) -> Result<String> {
        let name = format!("br{link}");
        if self
            .0
            .run(|| nix::net::if_::if_nametoindex(&*name))
            .is_err()
        {
            // Without a MAC address of its own, a bridge changes it as ports come and go.
            self.0.ip(&format!(
                "link add name {name} address 02:00:00:00:00:{link:02x} up type bridge"
            ))?;
        }
        Ok(name)
    }
}

pub(crate) fn add_addresses(
    netns: &Netns,
    link: &str,
    addresses: &[impl AsRef<str>],
) -> Result<()> {
    for address in addresses.iter().map(AsRef::as_ref) {
        let flag = if address.contains(':') { "nodad" } else { "" };
        netns.ip(&format!("address add {address} dev {link} {flag}"))?;
    }
    Ok(())
}

fn port(machine: &str, index: usize) -> String {
    match index {
        0 => machine.to_owned(),
        _ => format!("{machine}.{index}"),
    }
}

fn hash(name: &str) -> u32 {
    let hash = Sha256::digest(name);
    u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]])
}
