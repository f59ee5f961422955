//! Switches the links to the host's firewall, and keeps the [nftables table](external) in step with the backends.
//!
//! The programs drop a new connection whose backend the table lacks, so no failure opens the firewall. A backend is
//! therefore added to the table before the programs can choose it. One that is gone stays until the table is replaced.

use std::net::SocketAddr;

use parking_lot::Mutex;
use pintle_ebpf_abi::firewall::{host_priority, priority};
use pintle_ebpf_abi::{ASKED_FROM_OUTSIDE, Backend};
use pintle_util::error::chain;

use super::{DataPath, DataPathError, Op};
use crate::cidr::ClusterCidr;
use crate::links::HostFirewall;
use crate::nft;
use crate::nft::external::{self, Backends};
use crate::service::ServiceConfig;

/// The table is replaced when it has doubled and grown by so many more backends.
const SLACK: usize = 1_024;

/// Whether new connections of external clients pass the host's firewall.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Filtering {
    /// They bypass it.
    #[default]
    Off,
    /// They pass it.
    On,
    /// They bypass it, because the kernel has refused the table for this reason.
    Unsupported(String),
}

#[derive(Debug)]
pub(super) struct FirewallTable {
    name: String,
    pod_ips: ClusterCidr,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// Here [`HostFirewall::Auto`] means that the host has rules.
    mode: HostFirewall,
    /// The next sync has to act. Before the first, an earlier agent's table serves.
    is_due: bool,
    filtering: Filtering,
    backends: Backends,
    /// The number of backends at which the table is replaced.
    limit: usize,
    /// `None` unless this process has installed the table.
    listing: Option<Vec<u8>>,
}

impl FirewallTable {
    pub(super) fn new(config: &ServiceConfig) -> Self {
        Self {
            name: external::table_name(&config.instance_id),
            pod_ips: config.pod_ips,
            state: Mutex::new(State {
                mode: config.host_firewall,
                is_due: true,
                filtering: Filtering::Off,
                backends: Backends::new(),
                limit: 0,
                listing: None,
            }),
        }
    }
}

impl DataPath {
    /// Takes effect with the next [sync](Self::sync_firewall).
    pub(in crate::service) fn set_firewall(&self, mode: HostFirewall) {
        let mut state = self.inner.firewall.state.lock();
        state.is_due |= state.mode != mode || matches!(state.filtering, Filtering::Unsupported(_));
        state.mode = mode;
    }

    pub(in crate::service) fn filtering(&self) -> Filtering {
        self.inner.firewall.state.lock().filtering.clone()
    }

    /// The entries of a backend in the table.
    fn firewall_entries(&self, backend: Backend) -> impl Iterator<Item = (u32, SocketAddr)> {
        let Backend { address, port, .. } = backend;
        let ip = self.inner.aliases.address(address);
        let is_pod = self
            .inner
            .firewall
            .pod_ips
            .iter()
            .any(|it| it.contains(&ip));
        let on_host = (!is_pod).then(|| host_priority(address, port));
        let keys = [priority(address, port)].into_iter().chain(on_host);
        keys.map(move |key| (key, SocketAddr::new(ip, u16::from_be(port))))
    }

    /// Adds the backends of these writes to the table. What fails is left to the next sync.
    pub(super) fn prepare_backends(&self, ops: &[Op]) {
        let table = &self.inner.firewall;
        let state = &mut *table.state.lock();
        if state.listing.is_none() {
            return;
        }
        let mut added = Backends::new();
        for op in ops {
            let Op::PutBackend(_, backend) = op else {
                continue;
            };
            for (key, backend) in self.firewall_entries(*backend) {
                let holder = state.backends.entry(key).or_insert_with(|| {
                    added.insert(key, backend);
                    backend
                });
                state.is_due |= *holder != backend;
            }
        }
        state.is_due |= state.backends.len() > state.limit;
        if !added.is_empty()
            && external::extend(&table.name, self.inner.dual_stack, &added).is_err()
        {
            (state.listing, state.is_due) = (None, true);
        }
    }

    /// Applies the mode. Of two `backends` with the same key, the first gets it.
    pub(in crate::service) fn sync_firewall(
        &self,
        backends: impl Iterator<Item = Backend>,
    ) -> Result<(), DataPathError> {
        let table = &self.inner.firewall;
        let state = &mut *table.state.lock();
        if !state.is_due {
            return Ok(());
        }
        let set_filtered = |is_on| self.inner.loaded.lock().maps.links.set_filtered(is_on);
        if state.mode == HostFirewall::Bypass {
            set_filtered(false)?;
            let is_installed = nft::tables().contains(&table.name);
            if is_installed || state.filtering == Filtering::On {
                // Without the table, conntrack does not find them in their zone.
                self.forget_netfilter_flows()?;
            }
            (state.filtering, state.listing) = (Filtering::Off, None);
            state.backends.clear();
            if is_installed {
                external::remove(&table.name).map_err(DataPathError::FirewallTable)?;
            }
            state.is_due = false;
            return Ok(());
        }
        let (mut wanted, mut clash) = (Backends::new(), None);
        for (key, backend) in backends.flat_map(|it| self.firewall_entries(it)) {
            let holder = *wanted.entry(key).or_insert(backend);
            if holder != backend {
                clash = Some(DataPathError::FirewallKey { backend, holder });
            }
        }
        let mut installed = Ok(());
        if state.listing.is_none() || state.backends != wanted {
            state.backends = wanted;
            installed = self.install_firewall(state);
        }
        // A firewall that has held is not opened by a failure.
        let is_required =
            state.mode == HostFirewall::Enforce || self.inner.loaded.lock().maps.links.is_filtered;
        if let (Err(error), false) = (&installed, is_required) {
            (state.filtering, state.is_due) = (Filtering::Unsupported(chain(error)), false);
            return Ok(());
        }
        set_filtered(true)?;
        state.filtering = Filtering::On;
        installed?;
        state.is_due = clash.is_some();
        clash.map_or(Ok(()), Err)
    }

    fn install_firewall(&self, state: &mut State) -> Result<(), DataPathError> {
        let (name, is_dual_stack) = (&self.inner.firewall.name, self.inner.dual_stack);
        state.listing = None;
        if let Err(error) = external::install(name, is_dual_stack, &state.backends) {
            // Backends that come meanwhile are not recorded.
            state.is_due = true;
            return Err(DataPathError::FirewallTable(error));
        }
        state.limit = 2 * state.backends.len() + SLACK;
        // If another program has removed it again, the repair sees a difference.
        state.listing = Some(external::listing(name, is_dual_stack).unwrap_or_default());
        Ok(())
    }

    /// Installs the table again if another program has changed it, and then returns its name.
    pub(crate) fn repair_firewall(&self) -> Result<Option<&str>, DataPathError> {
        let (table, is_dual_stack) = (&self.inner.firewall, self.inner.dual_stack);
        let state = &mut *table.state.lock();
        let is_intact = || {
            state.listing.is_some()
                && state.listing == external::listing(&table.name, is_dual_stack)
                && external::count(&table.name, is_dual_stack) == Some(state.backends.len())
        };
        if state.filtering != Filtering::On || is_intact() {
            return Ok(None);
        }
        self.install_firewall(state)?;
        Ok(Some(&table.name))
    }

    /// Whether an external client has connected to a ClusterIP since the maps were created.
    pub(in crate::service) fn has_routed_clients(&self) -> bool {
        let maps = &self.inner.loaded.lock().maps;
        matches!(maps.quiet.get(&ASKED_FROM_OUTSIDE, 0), Ok(1))
    }
}
