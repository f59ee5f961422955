//! Keeps the node's detected IP across a reboot, for a DHCP lease that comes late.
//!
//! Until the machine has an address again, the Node and its pods report the last one, as they do when an address goes
//! while the node runs. A container's environment cannot be corrected later, so containers that have the address in it wait.

use std::io::{self, ErrorKind};
use std::path::Path;

use k8s_openapi::api::core::v1::{Container, Pod};
use pintle_datapath::links::{LastAddress, NodeAddress};
use pintle_kube_types::access::prelude::*;
use pintle_proto::admin::{Check, Health};
use pintle_util::atomic::{self, Durability};
use pintle_util::formats::NODE_IP;

const FILE: &str = "node-ip.json";

/// The address that the node last had.
pub fn load(agent_dir: &Path) -> Option<LastAddress> {
    NODE_IP
        .decode(&std::fs::read(agent_dir.join(FILE)).ok()?)
        .ok()
}

/// Stores the present address, if the machine has one.
pub(crate) fn save(agent_dir: &Path, address: &NodeAddress) {
    let Some(present) = address.present() else {
        return;
    };
    let write = || -> io::Result<()> {
        let (path, json) = (agent_dir.join(FILE), serde_json::to_vec(&present)?);
        let stored = std::fs::read(&path).unwrap_or_default();
        NODE_IP.check_json(&stored)?;
        if stored == json {
            return Ok(());
        }
        atomic::write(&path, &json, 0o644, Durability::Full)
    };
    if let Err(error) = write() {
        tracing::warn!(%error, "failed to store the node IP");
    }
}

/// Makes the next start select an address as a new machine does.
pub fn forget(agent_dir: &Path) -> io::Result<()> {
    match std::fs::remove_file(agent_dir.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn cause(address: &NodeAddress) -> Option<String> {
    Some(format!(
        "waiting for the node's address, which was {}",
        address.awaited()?
    ))
}

/// Why a container must not start yet.
pub(crate) fn delay(address: &NodeAddress, pod: &Pod, container: &Container) -> Option<String> {
    let variables = container.env.iter().flatten();
    let mut fields = variables.filter_map(|it| it.value_from.as_ref()?.field_ref.as_ref());
    let has_address = fields.any(|it| match it.field_path.as_str() {
        "status.hostIP" | "status.hostIPs" => true,
        "status.podIP" | "status.podIPs" => pod.host_network(),
        _ => false,
    });
    cause(address).filter(|_| has_address)
}

pub(crate) fn check(address: &NodeAddress) -> Option<Check> {
    let hint = "check the link and the DHCP server; if the address is gone for good, restart with --reconfigure or set `nodeIp`";
    Some(pintle_view::health::check(
        "node",
        "previous node IP",
        Health::Failed,
        cause(address)?,
        hint,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_node_ip() {
        pintle_samples::of(NODE_IP, "json").open(|json| NODE_IP.decode::<LastAddress>(json));
    }
}
