//! Keeps the [nftables table](external) of `hostFirewall: enforce` in step with the backends of external frontends.
//!
//! The programs drop a new connection whose backend the table lacks, so no failure opens the firewall.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use parking_lot::Mutex;
use pintle_ebpf_abi::Backend;
use pintle_ebpf_abi::firewall::priority;

use super::{DataPath, DataPathError};
use crate::links::HostFirewall;
use crate::nft::external::{self, Backends};
use crate::service::ServiceConfig;

#[derive(Debug)]
pub(super) struct FirewallTable {
    name: String,
    pub(super) is_enforced: bool,
    /// `None` before the first sync, until which an earlier agent's table serves.
    state: Mutex<Option<State>>,
}

#[derive(Debug, Default)]
struct State {
    backends: Backends,
    /// `None` if the table could not be installed.
    listing: Option<Vec<u8>>,
}

impl FirewallTable {
    pub(super) fn new(config: &ServiceConfig) -> Self {
        Self {
            name: external::table_name(&config.instance_id),
            is_enforced: config.host_firewall == HostFirewall::Enforce,
            state: Mutex::default(),
        }
    }

    fn install(&self, state: &mut State, is_dual_stack: bool) -> Result<(), DataPathError> {
        state.listing = None;
        external::install(&self.name, is_dual_stack, &state.backends)
            .map_err(DataPathError::FirewallTable)?;
        state.listing = external::listing(&self.name, is_dual_stack);
        Ok(())
    }
}

impl DataPath {
    /// Installs the table for these backends, or removes an earlier agent's if the setting is off.
    pub(in crate::service) fn sync_firewall(
        &self,
        backends: impl FnOnce() -> BTreeSet<Backend>,
    ) -> Result<(), DataPathError> {
        let table = &self.inner.firewall;
        let mut state = table.state.lock();
        if !table.is_enforced {
            if state.is_none() && external::listing(&table.name, false).is_some() {
                external::remove(&table.name).map_err(DataPathError::FirewallTable)?;
            }
            state.get_or_insert_default();
            return Ok(());
        }
        let (mut wanted, mut clash) = (Backends::new(), None);
        for Backend { address, port, .. } in backends() {
            let backend = SocketAddr::new(self.inner.aliases.address(address), u16::from_be(port));
            let holder = *wanted.entry(priority(address, port)).or_insert(backend);
            if holder != backend {
                clash = Some(DataPathError::FirewallKey { backend, holder });
            }
        }
        let state = state.get_or_insert_default();
        // A backend that is gone does no harm until the next one comes.
        let is_installed = |(key, backend)| state.backends.get(key) == Some(backend);
        if state.listing.is_none() || !wanted.iter().all(is_installed) {
            state.backends = wanted;
            table.install(state, self.inner.dual_stack)?;
        }
        clash.map_or(Ok(()), Err)
    }

    /// Installs the table again if another program has changed it, and then returns its name.
    pub(crate) fn repair_firewall(&self) -> Result<Option<&str>, DataPathError> {
        let (table, is_dual_stack) = (&self.inner.firewall, self.inner.dual_stack);
        let mut state = table.state.lock();
        let Some(state) = state.as_mut().filter(|_| table.is_enforced) else {
            return Ok(None);
        };
        if state.listing.is_some() && state.listing == external::listing(&table.name, is_dual_stack)
        {
            return Ok(None);
        }
        table.install(state, is_dual_stack)?;
        Ok(Some(&table.name))
    }
}
