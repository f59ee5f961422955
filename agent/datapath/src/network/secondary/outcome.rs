//! Checks what ADD did against the selection, and describes it for the network-status annotation.

use std::net::IpAddr;

use pintle_kube_types::lookup::{items, text};
use pintle_kube_types::networks::address;
use pintle_util::sort::Order as _;
use serde_json::{Value, json};

use super::{Failure, Wanted};
use crate::netlink::{Link, Mac, Netlink};
use crate::network::{multihoming, plugins};

pub(super) fn mac_text(mac: Mac) -> String {
    mac.map(|it| format!("{it:02x}")).join(":")
}

/// An entry of the annotation, without its name.
pub(super) fn status(interface: &str, link: Option<&Link>, ips: &[IpAddr]) -> Value {
    let mut status = json!({"interface": interface, "dns": {}});
    if !ips.is_empty() {
        status["ips"] = json!(ips);
    }
    if let Some(mac) = link.and_then(|it| it.address) {
        status["mac"] = mac_text(mac).into();
    }
    status
}

/// Also sets the default routes. Returns the attachment's [`status`].
pub(super) fn complete(
    pod: &mut Netlink,
    wanted: &Wanted,
    result: &Value,
) -> Result<Value, Failure> {
    let selection = &wanted.selection;
    let missing = |what: &str, value: &str| Failure::Missing(format!("{what} {value}"));
    let link = pod.link(&selection.interface)?;
    // A device with a userspace driver has no interface.
    if link.is_none() && (wanted.device.is_none() || selection.default_route.is_some()) {
        return Err(missing("the interface", &selection.interface));
    }
    let ips = plugins::addresses(result, &selection.interface);
    let is_assigned = |ip: &str| address(ip).is_some_and(|it| ips.contains(&it));
    if let Some(ip) = selection.ips.iter().find(|ip| !is_assigned(ip)) {
        return Err(missing("the address", ip));
    }
    let mut status = status(&selection.interface, link.as_ref(), &ips);
    if result["dns"].is_object() {
        status["dns"] = result["dns"].clone();
    }
    let Some(link) = link else { return Ok(status) };
    if !selection.mac.is_empty() && status["mac"] != selection.mac {
        return Err(missing("the MAC address", &selection.mac));
    }
    if let Some(chosen) = &selection.default_route {
        let gateways = if chosen.is_empty() {
            gateways(result)
        } else {
            chosen.clone()
        };
        if gateways.is_empty() {
            return Err(missing("a gateway for", "default-route"));
        }
        for gateway in &gateways {
            multihoming::set_default(pod, *gateway, link.index)?;
        }
        status["gateway"] = json!(gateways);
    }
    Ok(status)
}

/// The result's first gateway of each family.
fn gateways(result: &Value) -> Vec<IpAddr> {
    let routes = items(&result["routes"]).iter();
    let defaults = routes.filter(|it| text(&it["dst"]).ends_with("/0"));
    let of_subnets = items(&result["ips"]).iter().map(|it| &it["gateway"]);
    let all = defaults.map(|it| &it["gw"]).chain(of_subnets);
    let mut all: Vec<IpAddr> = all.filter_map(|it| text(it).parse().ok()).collect();
    all.order_by_key(IpAddr::is_ipv6);
    all.dedup_by_key(|it| it.is_ipv6());
    all
}
