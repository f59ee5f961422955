//! What NetworkPolicies are compiled to, in the kernel.
//!
//! Watches nothing. Changes the rule sets of pods, which pod has which, and the program on the way
//! of what the host sends to a pod: one that is not isolated has one that looks for answers of Services only.
//! Who reacts next: the BPF programs, at the next packet.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd as _;

use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{Array, IterableMap as _, MapData, PerCpuHashMap};
use aya::programs::tc::TcAttachType;
use ipnet::{IpNet, Ipv4Net};
use nix::net::if_::if_nametoindex;
use pintle_ebpf_abi::table::OWNER_SHIFT;
use pintle_ebpf_abi::{
    Address6, Entry, LOCAL_IPV4, LOCAL_IPV6, Pod, PortKey, Range6, RemoteKey, STRICT, map, program,
};
use pintle_util::sort::CollectTree as _;

use super::{
    DataPath, DataPathError, Loaded, PodLink, aliases, collect, is_not_found, map_error, put_range,
    remove_range, take, wire,
};
use crate::cidr::Address;
use crate::service::hook::Hook;
use crate::sys;
use crate::sys::bpf::entries::Layout;

/// For how long a datagram of a pod that is isolated while it runs may be an answer to one from
/// before. The clock counts seconds, so it is between one and two.
const SETTLING: u32 = 2;

type Trie<K> = LpmTrie<MapData, <K as Entry>::Bytes, u32>;

/// The rule sets of a pod; 0: not isolated in that direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Isolation {
    /// For connections to the pod.
    pub(crate) ingress: u32,
    /// For connections that it opens.
    pub(crate) egress: u32,
    /// `egress` also applies to the pod's own node.
    pub(crate) is_strict: bool,
    /// Whose share of the tables the pod uses.
    pub(crate) owner: u32,
}

impl Isolation {
    fn of(pod: &Pod) -> Self {
        Self {
            ingress: pod.ingress,
            egress: pod.egress,
            is_strict: pod.flags & STRICT != 0,
            owner: pod.flags >> OWNER_SHIFT,
        }
    }
}

/// A range of addresses in a rule set, with the ports that are allowed there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RemoteRange {
    pub(crate) rules: u32,
    pub(crate) range: IpNet,
    pub(crate) ports: u32,
}

/// A range of ports in a set of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PortPrefix {
    pub(crate) protocol: u8,
    pub(crate) port: u16,
    pub(crate) prefix: u8,
}

pub(super) struct PolicyMaps {
    remotes: Trie<RemoteKey>,
    remotes_6: Trie<Range6>,
    ports: Trie<PortKey>,
    local: Trie<Range6>,
    generation: Array<MapData, u32>,
    drops: PerCpuHashMap<MapData, u32, u64>,
}

impl PolicyMaps {
    pub(super) fn take(ebpf: &mut aya::Ebpf) -> Result<Self, DataPathError> {
        Ok(Self {
            remotes: take(ebpf, map::REMOTES)?,
            remotes_6: take(ebpf, map::REMOTES_6)?,
            ports: take(ebpf, map::PORTS)?,
            local: take(ebpf, map::LOCAL_ADDRESSES)?,
            generation: take(ebpf, map::GENERATION)?,
            drops: take(ebpf, map::DROPS)?,
        })
    }

    /// Has every flow of an isolated pod judged again.
    pub(super) fn judge_again(&mut self) -> Result<(), DataPathError> {
        let error = |source| map_error(map::GENERATION, source);
        let next = self.generation.get(&0, 0).map_err(error)?.wrapping_add(1);
        self.generation.set(0, &next, 0).map_err(error)
    }

    pub(super) fn remove_pod(&mut self, address: u32) -> Result<(), DataPathError> {
        match self.drops.remove(&address) {
            Err(source) if !is_not_found(&source) => Err(map_error(map::DROPS, source)),
            _ => Ok(()),
        }
    }
}

/// Which pods have which rule sets. Pods are isolated before they are connected, so that no packet
/// of theirs is too early.
#[derive(Debug, Default)]
pub(super) struct Isolated {
    /// By the pod's uid; one that is missing is not known to the policies yet.
    rules: HashMap<String, Isolation>,
    connected: HashMap<String, PodLink>,
}

impl Isolated {
    pub(super) fn connect(&mut self, pod: &PodLink) {
        self.connected.insert(pod.uid.clone(), pod.clone());
    }

    pub(super) fn disconnect(&mut self, is_gone: impl Fn(Ipv4Addr) -> bool) {
        self.connected.retain(|_, pod| !is_gone(pod.address));
    }
}

impl Loaded {
    /// The entry of a pod with the rules it has to have: those of the policies or, while these are
    /// not known, the ones that an earlier agent gave it. `before` is what its address has now.
    pub(super) fn isolated(
        &self,
        pod: &PodLink,
        mut entry: Pod,
        before: Option<Pod>,
    ) -> Result<Pod, DataPathError> {
        let before = before.filter(|before| before.ifindex == pod.ifindex);
        if let Some(before) = before {
            set_rules(&mut entry, Isolation::of(&before), false)?;
            entry.settled = before.settled;
        }
        // A pod without an entry may run all the same, when the maps are new.
        let is_running = before.is_some() || pod.namespace.is_none();
        if let Some(rules) = self.isolated.rules.get(&pod.uid) {
            set_rules(&mut entry, *rules, is_running)?;
        }
        Ok(entry)
    }

    /// The entry at an address.
    pub(super) fn pod(&self, address: Ipv4Addr) -> Result<Option<Pod>, DataPathError> {
        match self.maps.pods.get(&wire(address), 0) {
            Ok(bytes) => Ok(Some(Pod::from_bytes(bytes))),
            Err(source) if is_not_found(&source) => Ok(None),
            Err(source) => Err(map_error(map::PODS, source)),
        }
    }
}

fn set_rules(entry: &mut Pod, rules: Isolation, is_running: bool) -> Result<(), DataPathError> {
    if is_running && !is_isolated(entry) {
        let now = sys::clock::monotonic_seconds().map_err(DataPathError::Clock)?;
        entry.settled = now.saturating_add(SETTLING);
    }
    (entry.ingress, entry.egress) = (rules.ingress, rules.egress);
    let strict = if rules.is_strict { STRICT } else { 0 };
    entry.flags =
        entry.flags & !(STRICT | u32::MAX << OWNER_SHIFT) | strict | rules.owner << OWNER_SHIFT;
    Ok(())
}

fn is_isolated(entry: &Pod) -> bool {
    entry.ingress != 0 || entry.egress != 0
}

fn is_connected(pod: &PodLink) -> bool {
    if_nametoindex(pod.interface.as_str()) == Ok(pod.ifindex)
}

impl DataPath {
    /// Gives a pod its rule sets, also before it is connected; true when it had others.
    pub(crate) fn isolate(&self, uid: &str, rules: Isolation) -> Result<bool, DataPathError> {
        let interface = self
            .inner
            .loaded
            .lock()
            .isolated
            .connected
            .get(uid)
            .map(|pod| pod.ifindex);
        let carry_over = || match interface.filter(|_| rules.is_strict) {
            Some(interface) => self.carry_over_resolved(interface, rules.egress),
            None => Ok(()),
        };
        // A failure only denies, and the second call repeats the work. That one is for the queries in between.
        drop(carry_over());
        // After a failure the pod is isolated all the same, with room for few flows.
        let prepared = if rules.ingress | rules.egress == 0 {
            Ok(())
        } else {
            self.inner.loaded.lock().maps.slots.prepare_policies()
        };
        let has_changed = self.set_isolation(uid, rules)?;
        carry_over().and(prepared).map(|()| has_changed)
    }

    fn set_isolation(&self, uid: &str, rules: Isolation) -> Result<bool, DataPathError> {
        let mut loaded = self.inner.loaded.lock();
        loaded.isolated.rules.insert(uid.to_owned(), rules);
        let Some(pod) = loaded.isolated.connected.get(uid).cloned() else {
            return Ok(false);
        };
        let Some(before) = loaded.pod(pod.address)? else {
            return Ok(false);
        };
        let mut entry = before;
        set_rules(&mut entry, rules, true)?;
        let has_changed = rules != Isolation::of(&before);
        // The entry comes first, so that it isolates the pod as far as it can even if the program cannot be attached.
        if has_changed {
            let aliases = &self.inner.aliases;
            loaded.maps.put_pod(aliases, wire(pod.address), &entry)?;
        }
        match self.watch_ingress(&mut loaded, &pod, &entry) {
            // A pod whose interface went as it ended has no traffic.
            Err(error) if is_connected(&pod) => Err(error),
            _ => Ok(has_changed),
        }
    }

    /// Sets the addresses that policies treat as the node's own, and has flows judged again if it lost one.
    pub(crate) fn set_local_addresses(
        &self,
        addresses: &BTreeSet<IpAddr>,
    ) -> Result<(), DataPathError> {
        const NAME: &str = map::LOCAL_ADDRESSES;
        let mut missing: BTreeSet<_> = addresses
            .iter()
            .map(|it| local_key(*it).to_bytes())
            .collect_tree();
        let mut loaded = self.inner.loaded.lock();
        let policy = &mut loaded.maps.policy;
        for key in collect(NAME, policy.local.keys())? {
            if !missing.remove(&key.data()) {
                remove_range(NAME, &mut policy.local, &key)?;
                policy.judge_again()?;
            }
        }
        for key in missing {
            put_range(
                NAME,
                &mut policy.local,
                &Key::new(Range6::PREFIX + 128, key),
                1,
            )?;
        }
        Ok(())
    }

    /// The capacities for IPv4 CIDRs, IPv6 CIDRs and ports.
    pub(crate) fn policy_capacity(&self) -> Result<[usize; 3], DataPathError> {
        let loaded = self.inner.loaded.lock();
        let policy = &loaded.maps.policy;
        let capacity = |name, map: &MapData| match Layout::of(map.fd().as_fd()) {
            Ok(layout) => Ok(layout.capacity as usize),
            Err(source) => Err(map_error(name, source.into())),
        };
        // Without IPv6, such CIDRs are not written.
        let ipv6 = if self.inner.dual_stack {
            capacity(map::REMOTES_6, policy.remotes_6.map())?
        } else {
            usize::MAX
        };
        let ipv4 = capacity(map::REMOTES, policy.remotes.map())?;
        Ok([ipv4, ipv6, capacity(map::PORTS, policy.ports.map())?])
    }

    /// Forgets the rules of a pod that is no more. While something of it still runs, it keeps them.
    pub(crate) fn forget_isolation(&self, uid: &str) {
        self.inner.loaded.lock().isolated.rules.remove(uid);
    }

    /// Puts the program on the pod's interface that sees what the host sends there.
    pub(super) fn watch_ingress(
        &self,
        loaded: &mut Loaded,
        pod: &PodLink,
        entry: &Pod,
    ) -> Result<(), DataPathError> {
        let hook = Hook {
            program: if is_isolated(entry) {
                program::POD_INGRESS
            } else {
                program::POD_ANSWERS
            },
            interface: &pod.interface,
            direction: TcAttachType::Egress,
        };
        if self.inner.tcx {
            let pin = self.policy_pin(&pod.interface);
            hook.attach_tcx(&mut loaded.ebpf, pod.ifindex, &pin)
        } else {
            hook.attach_clsact(&mut loaded.ebpf)
        }
    }

    pub(super) fn policy_pin(&self, interface: &str) -> std::path::PathBuf {
        self.link_pin(&format!("policy-{interface}"))
    }

    /// Every range of addresses that rule sets have.
    pub(crate) fn remotes(&self) -> Result<Vec<RemoteRange>, DataPathError> {
        let loaded = self.inner.loaded.lock();
        let policy = &loaded.maps.policy;
        let entries = collect(map::REMOTES, policy.remotes.iter())?;
        let range = |(key, ports): (Key<<RemoteKey as Entry>::Bytes>, u32)| {
            let remote = RemoteKey::from_bytes(key.data());
            let prefix = short(key.prefix_len().saturating_sub(RemoteKey::PREFIX));
            let address = Ipv4Addr::from(remote.address.to_ne_bytes());
            RemoteRange {
                rules: remote.rules,
                range: IpNet::V4(address.net(prefix)),
                ports,
            }
        };
        let entries_6 = collect(map::REMOTES_6, policy.remotes_6.iter())?;
        let range_6 = |(key, ports): (Key<<Range6 as Entry>::Bytes>, u32)| {
            let (rules, range) = aliases::range(&key);
            RemoteRange {
                rules,
                range: IpNet::V6(range),
                ports,
            }
        };
        let entries = entries.into_iter().map(range);
        Ok(entries.chain(entries_6.into_iter().map(range_6)).collect())
    }

    /// Every range of ports, with the set it is in.
    pub(crate) fn ports(&self) -> Result<Vec<(u32, PortPrefix)>, DataPathError> {
        let loaded = self.inner.loaded.lock();
        let keys = collect(map::PORTS, loaded.maps.policy.ports.keys())?;
        let prefix = |key: Key<<PortKey as Entry>::Bytes>| {
            let port = PortKey::from_bytes(key.data());
            let prefix = PortPrefix {
                protocol: short(port.protocol.into()),
                port: u16::from_be(port.port),
                prefix: short(key.prefix_len().saturating_sub(PortKey::PREFIX)),
            };
            (port.ports, prefix)
        };
        Ok(keys.into_iter().map(prefix).collect())
    }

    /// The rule sets that pods have.
    pub(crate) fn isolations(&self) -> Result<Vec<Isolation>, DataPathError> {
        let loaded = self.inner.loaded.lock();
        let pods = collect(map::PODS, loaded.maps.pods.iter())?;
        let rules = pods.into_iter().map(|(_, bytes)| Pod::from_bytes(bytes));
        Ok(rules.map(|pod| Isolation::of(&pod)).collect())
    }

    /// Puts a range of addresses into a rule set, in place of what it allowed before.
    pub(crate) fn put_remote(&self, range: &RemoteRange) -> Result<(), DataPathError> {
        let mut loaded = self.inner.loaded.lock();
        let policy = &mut loaded.maps.policy;
        match range.range {
            // Nobody has such an address.
            IpNet::V6(_) if !self.inner.dual_stack => Ok(()),
            IpNet::V4(own) => {
                let key = remote_key(range.rules, own);
                put_range(map::REMOTES, &mut policy.remotes, &key, range.ports)
            }
            IpNet::V6(own) => {
                let key = aliases::range_key(range.rules, own);
                put_range(map::REMOTES_6, &mut policy.remotes_6, &key, range.ports)
            }
        }
    }

    /// Takes a range of addresses out of a rule set.
    pub(crate) fn remove_remote(&self, range: &RemoteRange) -> Result<(), DataPathError> {
        let mut loaded = self.inner.loaded.lock();
        let policy = &mut loaded.maps.policy;
        match range.range {
            IpNet::V4(own) => {
                let key = remote_key(range.rules, own);
                remove_range(map::REMOTES, &mut policy.remotes, &key)
            }
            IpNet::V6(own) => {
                let key = aliases::range_key(range.rules, own);
                remove_range(map::REMOTES_6, &mut policy.remotes_6, &key)
            }
        }
    }

    /// Makes a set of ports, whole or not at all.
    pub(crate) fn put_ports(&self, id: u32, ports: &[PortPrefix]) -> Result<(), DataPathError> {
        for (at, port) in ports.iter().enumerate() {
            let mut loaded = self.inner.loaded.lock();
            let put = loaded
                .maps
                .policy
                .ports
                .insert(&port_key(id, *port), &1_u32, 0);
            drop(loaded);
            if let Err(source) = put {
                self.remove_ports(id, &ports[..at])?;
                return Err(map_error(map::PORTS, source));
            }
        }
        Ok(())
    }

    /// Removes a set of ports.
    pub(crate) fn remove_ports(&self, id: u32, ports: &[PortPrefix]) -> Result<(), DataPathError> {
        let mut loaded = self.inner.loaded.lock();
        for port in ports {
            if let Err(source) = loaded.maps.policy.ports.remove(&port_key(id, *port))
                && !is_not_found(&source)
            {
                return Err(map_error(map::PORTS, source));
            }
        }
        Ok(())
    }

    /// Has every flow of an isolated pod judged again.
    pub(crate) fn judge_again(&self) -> Result<(), DataPathError> {
        self.inner.loaded.lock().maps.policy.judge_again()
    }

    /// The same of one of IPv6.
    #[cfg(test)]
    pub(crate) fn drops_6(&self, address: std::net::Ipv6Addr) -> u64 {
        self.drops_at(self.inner.aliases.wire(address.into()))
    }

    /// Packets of the pod at an address that policies did not let pass.
    #[cfg(test)]
    pub(crate) fn drops(&self, address: Ipv4Addr) -> u64 {
        self.drops_at(wire(address))
    }

    #[cfg(test)]
    fn drops_at(&self, address: u32) -> u64 {
        let loaded = self.inner.loaded.lock();
        let drops = &loaded.maps.policy.drops;
        let drops = drops.get(&address, 0);
        drops.map_or(0, |each| each.iter().sum())
    }
}

pub(super) fn local_key(address: IpAddr) -> Range6 {
    match address {
        IpAddr::V4(address) => Range6 {
            id: LOCAL_IPV4,
            a: wire(address),
            ..Range6::default()
        },
        IpAddr::V6(address) => Range6::of(LOCAL_IPV6, Address6::from_bytes(address.octets())),
    }
}

fn remote_key(rules: u32, range: Ipv4Net) -> Key<<RemoteKey as Entry>::Bytes> {
    let key = RemoteKey {
        rules,
        address: wire(range.network()),
    };
    let length = RemoteKey::PREFIX + u32::from(range.prefix_len());
    Key::new(length, key.to_bytes())
}

fn port_key(ports: u32, port: PortPrefix) -> Key<<PortKey as Entry>::Bytes> {
    let key = PortKey {
        ports,
        protocol: port.protocol.into(),
        port: port.port.to_be(),
    };
    Key::new(PortKey::PREFIX + u32::from(port.prefix), key.to_bytes())
}

/// What fits by construction.
fn short(value: u32) -> u8 {
    u8::try_from(value).unwrap_or(u8::MAX)
}
