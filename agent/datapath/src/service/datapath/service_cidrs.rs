//! The added ServiceCIDRs, by which the programs recognize a packet for a ClusterIP.

use std::collections::BTreeSet;

use aya::maps::lpm_trie::Key;
use ipnet::IpNet;
use pintle_ebpf_abi::map::SERVICE_CIDRS;
use pintle_ebpf_abi::{Entry as _, Range6};
use pintle_util::sort::CollectTree as _;

use super::isolation::local_key;
use super::{DataPath, DataPathError, collect, put_range, remove_range};

impl DataPath {
    /// Replaces the CIDRs of ClusterIPs other than those that the programs were loaded with.
    pub(crate) fn set_service_cidrs(&self, cidrs: &[IpNet]) -> Result<(), DataPathError> {
        let prefix = |cidr: &IpNet| {
            let length = Range6::PREFIX + u32::from(cidr.prefix_len());
            (length, local_key(cidr.network()).to_bytes())
        };
        let mut missing: BTreeSet<_> = cidrs.iter().map(prefix).collect_tree();
        let mut loaded = self.inner.loaded.lock();
        let trie = &mut loaded.maps.service_cidrs;
        let mut stale = collect(SERVICE_CIDRS, trie.keys())?;
        stale.retain(|key| !missing.remove(&(key.prefix_len(), key.data())));
        // First, since a new CIDR may cover the addresses of one that it replaces.
        for (length, key) in missing {
            put_range(SERVICE_CIDRS, trie, &Key::new(length, key), 1)?;
        }
        for key in stale {
            remove_range(SERVICE_CIDRS, trie, &key)?;
        }
        Ok(())
    }
}
