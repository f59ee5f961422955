//! The wires of the cluster: a switch namespace with a bridge, and one namespace per machine.

use std::net::Ipv4Addr;
use std::process::Command;

use anyhow::{Result, bail};
use pintle_lab::{Lan, Machine, Netns, Nic};

use crate::command::output;

/// Namespaces of ours start so.
const PREFIX: &str = "pintle-";
/// The namespace that holds the bridge.
const SWITCH: &str = "pintle-switch";
/// The host's leg.
const UPLINK: &str = "pintle-up";
/// The host's address on the bridge, and everybody's gateway.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 1);

/// The network namespace of a machine.
pub(super) fn namespace(machine: &str) -> Netns {
    Netns::named(&format!("{PREFIX}{machine}"))
}

/// The bridge and the host's leg.
pub(super) fn switch() -> Result<()> {
    let taken = output(Command::new("ip").args(["-o", "route", "get", "198.19.0.10"]));
    if let Ok(route) = taken
        && !route.contains(" via ")
    {
        bail!(
            "198.19.0.0/24, which the cluster uses, is on a link of this host already: {}",
            route.trim()
        );
    }
    let leg = Nic {
        name: Some(UPLINK),
        addresses: vec![format!("{GATEWAY}/24")],
        ..Nic::unconfigured(0)
    };
    Lan::within(Netns::named(SWITCH).create()?).connect("host", &Netns::current(), &[leg])
}

/// Gives a machine `eth0` on the bridge.
pub(super) fn plug(machine: &mut Machine, address: Ipv4Addr, ipv6: bool) -> Result<()> {
    let mut addresses = vec![format!("{address}/24")];
    addresses.extend(ipv6.then(|| format!("fd00:19::{}/64", address.octets()[3])));
    let nic = Nic {
        name: Some("eth0"),
        addresses,
        gateways: vec![GATEWAY.to_string()],
        ..Nic::unconfigured(0)
    };
    machine.connect(&Lan::within(Netns::named(SWITCH)), [nic])
}

/// Removes the bridge and the host's leg, where they are.
pub(super) fn remove_switch() -> Result<()> {
    // The host's leg goes with its peer, but that may take a moment longer than this program.
    if output(Command::new("ip").args(["-o", "link", "show", UPLINK])).is_ok() {
        Netns::current().ip(&format!("link delete {UPLINK}"))?;
    }
    Netns::named(SWITCH).delete()
}

/// Names of the machines that are plugged in.
pub(super) fn machines() -> Result<Vec<String>> {
    Ok(spaces()?.iter().filter_map(|name| machine(name)).collect())
}

/// The machine whose namespace has this name.
fn machine(namespace: &str) -> Option<String> {
    let name = namespace.strip_prefix(PREFIX)?;
    let (role, number) = name.split_once('-')?;
    let is_ours = matches!(role, "server" | "agent") && number.parse::<u8>().is_ok();
    is_ours.then(|| name.to_owned())
}

fn spaces() -> Result<Vec<String>> {
    let list = output(Command::new("ip").args(["netns", "list"]))?;
    Ok(list
        .lines()
        .filter_map(|line| line.split_whitespace().next().map(str::to_owned))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::machine;

    #[test]
    fn only_namespaces_of_machines_are_ours() {
        assert_eq!(machine("pintle-server-1").as_deref(), Some("server-1"));
        assert_eq!(machine("pintle-agent-20").as_deref(), Some("agent-20"));
        for other in [
            "pintle-switch",
            "server-1",
            "pintle-agent-x",
            "pintle-pod-1",
        ] {
            assert_eq!(machine(other), None, "{other}");
        }
    }
}
