//! The established flows of isolated pods.

use std::collections::BTreeMap;
use std::os::fd::AsFd;

use aya::maps::MapError;
use pintle_ebpf_abi::table::{OWNER_SHIFT, Table, Tracked, UNOWNED, pod_owner};
use pintle_ebpf_abi::{FlowKey, Pod, map};
use pintle_util::sort::CollectTree as _;

use super::{Raw, Tables};
use crate::service::pins;
use crate::sys::bpf;

impl Tables {
    /// Removes the flows of pods that are gone or no longer isolated. No packet would end them.
    pub(super) fn prune_policies(&self) -> Result<(), MapError> {
        let pods = bpf::obj_get(&pins::of(&self.bpffs_dir, map::PODS))?;
        let pods: BTreeMap<u32, Pod> = bpf::entries::entries(pods.as_fd())?
            .into_iter()
            .collect_tree();
        // After an upgrade to another layout, the map is empty until the pods are attached again.
        if pods.is_empty() && pins::has_others(&self.bpffs_dir) {
            return Ok(());
        }
        let (mut table, mut gone) = (self.open(Table::Policies)?, Vec::new());
        table.each(|key: FlowKey, entry: Tracked<Raw>| {
            let is_current = pods.get(&key.source).is_some_and(|pod| {
                // Another pod may have the address by now.
                let owner = pod.flags >> OWNER_SHIFT;
                let is_same =
                    owner == UNOWNED || [owner, pod_owner(key.source)].contains(&entry.owner);
                is_same && pod.ingress | pod.egress != 0
            });
            if !is_current {
                gone.push(key);
            }
        })?;
        gone.iter().try_for_each(|key| table.remove(key))
    }
}
