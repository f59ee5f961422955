//! The [variants](pintle_ebpf_abi::tiers) of rule sets, and the addresses that cluster DNS has given to pods.
//!
//! The DNS server decides from the pinned maps alone, under a lock of their own. So it waits for no other task, and allows
//! addresses from its first query after a restart. An expired address stays for its open connections until the pod or the
//! node needs the capacity.

mod names;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{Map, MapData, MapError};
use pintle_ebpf_abi::conntrack::UDP_STREAM_TIMEOUT;
use pintle_ebpf_abi::tiers::{
    MAX_RESOLVED, NAMES_BYTES, RESOLVED, RESOLVED_NAMES, Resolved, SLOTS, VARIANTS,
};
use pintle_ebpf_abi::{
    Address6, Entry, FlowKey, POD, Pod, Prefix6, Range6, SENT_FIN, SENT_PACKET, STRICT, Verdict,
    is_alias, map,
};
use pintle_kube_types::cluster_policy::patterns_of;
use pintle_util::sort::{CollectTree as _, Order as _};
use sha2::{Digest as _, Sha256};

use super::{
    DataPath, DataPathError, is_not_found, map_error, put_range, remove_range, take, wire,
};
use crate::service::pins;
use crate::sys::{self, bpf};
use names::Names;

/// Addresses of one pod.
pub(crate) const MAX_PER_POD: usize = 2_048;
/// Addresses of one response.
const MAX_PER_RESPONSE: usize = 256;
const TCP: u32 = 6;

type Slots = [Resolved; SLOTS];
type Trie<V> = LpmTrie<MapData, <Range6 as Entry>::Bytes, V>;

/// The selector of an entry of `domainNames`. A pod chooses the names that it queries, so the hash is cryptographic.
pub(crate) fn domain_selector(pattern: &str) -> Address6 {
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&Sha256::digest(pattern)[..16]);
    Address6::from_bytes(bytes)
}

/// An address as [`RESOLVED`] has it.
fn resolved_address(address: IpAddr) -> Address6 {
    Address6::from_bytes(match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    })
}

/// The ID and the address or selector of a key that was read from either map.
pub(crate) fn split_key(Prefix6 { id, a, b, c, d, .. }: Prefix6) -> (u32, Address6) {
    (id, Address6 { a, b, c, d })
}

fn key(id: u32, address: Address6) -> Key<<Range6 as Entry>::Bytes> {
    Key::new(Range6::PREFIX + 128, Range6::of(id, address).to_bytes())
}

fn found<T>(map: &'static str, result: Result<T, MapError>) -> Result<Option<T>, DataPathError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(source) if is_not_found(&source) => Ok(None),
        Err(source) => Err(map_error(map, source)),
    }
}

pub(super) struct Domains {
    bpffs_dir: PathBuf,
    pods: aya::maps::HashMap<MapData, u32, <Pod as Entry>::Bytes>,
    variants: Trie<u32>,
    /// Whether `variants` has had an entry since it was opened.
    had_variants: bool,
    resolved: Trie<<Slots as Entry>::Bytes>,
    names: Trie<[u8; NAMES_BYTES]>,
    /// When each address in `resolved` expires, by the pod's interface.
    expiries: HashMap<u32, HashMap<Address6, u32>>,
    /// The interfaces and peers of open connections, and the second in which they were listed.
    open: Option<(u32, HashSet<(u32, Address6)>)>,
}

impl std::fmt::Debug for Domains {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Domains").finish_non_exhaustive()
    }
}

impl Domains {
    pub(super) fn take(ebpf: &mut aya::Ebpf, bpffs_dir: &Path) -> Result<Self, DataPathError> {
        let pods = MapData::from_pin(pins::of(bpffs_dir, map::PODS)).and_then(Map::from_map_data);
        let pods = pods.and_then(aya::maps::HashMap::try_from);
        let mut domains = Self {
            bpffs_dir: bpffs_dir.to_owned(),
            pods: pods.map_err(|source| map_error(map::PODS, source))?,
            variants: take(ebpf, VARIANTS)?,
            had_variants: false,
            resolved: take(ebpf, RESOLVED)?,
            names: take(ebpf, RESOLVED_NAMES)?,
            expiries: HashMap::new(),
            open: None,
        };
        domains.had_variants = domains.variants.keys().next().is_some();
        for (key, slots) in domains.read::<Prefix6, Slots>(RESOLVED)? {
            domains.note(split_key(key), &slots);
        }
        Ok(domains)
    }

    fn read<K: Entry, V: Entry>(&self, name: &'static str) -> Result<Vec<(K, V)>, DataPathError> {
        let map = bpf::obj_get(&pins::of(&self.bpffs_dir, name));
        map.and_then(|it| bpf::entries::entries(it.as_fd()))
            .map_err(|source| map_error(name, source.into()))
    }

    fn note(&mut self, (interface, address): (u32, Address6), slots: &Slots) {
        let expires = slots.iter().map(|it| it.expires).max().unwrap_or_default();
        self.expiries
            .entry(interface)
            .or_default()
            .insert(address, expires);
    }

    fn allow(
        &mut self,
        client: Ipv4Addr,
        name: &str,
        addresses: &[IpAddr],
        ttl: u32,
    ) -> Result<(), DataPathError> {
        let pod = found(map::PODS, self.pods.get(&wire(client), 0))?.map(Pod::from_bytes);
        let Some(pod) = pod.filter(|it| it.flags & STRICT != 0 && it.ifindex != 0) else {
            return Ok(());
        };
        let selectors = self.selectors(pod.egress, name)?;
        if selectors.is_empty() {
            return Ok(());
        }
        let now = sys::clock::monotonic_seconds().map_err(DataPathError::Clock)?;
        let expires = now.saturating_add(ttl);
        for address in addresses.iter().take(MAX_PER_RESPONSE) {
            let at = (pod.ifindex, resolved_address(*address));
            let own = self.expiries.get(&pod.ifindex);
            if !own.is_some_and(|own| own.contains_key(&at.1)) {
                self.make_room(pod.ifindex, now)?;
            }
            self.admit(at, &selectors, expires)?;
            let mut names = self.names_of(at)?;
            if names.renew(name, expires) {
                let inserted = self.names.insert(&key(at.0, at.1), &names.to_bytes(), 0);
                inserted.map_err(|source| map_error(RESOLVED_NAMES, source))?;
            }
        }
        Ok(())
    }

    /// Those of an egress rule set that match a name.
    fn selectors(&self, rules: u32, name: &str) -> Result<Vec<Address6>, DataPathError> {
        let mut selectors = Vec::new();
        for selector in patterns_of(name)
            .iter()
            .map(|pattern| domain_selector(pattern))
        {
            let variant = found(VARIANTS, self.variants.get(&key(rules, selector), 0))?;
            selectors.extend(variant.map(|_| selector));
        }
        Ok(selectors)
    }

    fn admit(
        &mut self,
        (interface, address): (u32, Address6),
        selectors: &[Address6],
        expires: u32,
    ) -> Result<(), DataPathError> {
        let key = key(interface, address);
        let old = found(RESOLVED, self.resolved.get(&key, 0))?.map(Slots::from_bytes);
        let mut slots = old.unwrap_or_default();
        for selector in selectors {
            renew(&mut slots, *selector, expires);
        }
        if old != Some(slots) {
            let inserted = self.resolved.insert(&key, &slots.to_bytes(), 0);
            inserted.map_err(|source| map_error(RESOLVED, source))?;
            self.note((interface, address), &slots);
        }
        Ok(())
    }

    fn names_of(&self, (interface, address): (u32, Address6)) -> Result<Names, DataPathError> {
        let bytes = found(RESOLVED_NAMES, self.names.get(&key(interface, address), 0))?;
        Ok(bytes.map_or_default(|bytes| Names::from_bytes(&bytes)))
    }

    /// Gives a pod's addresses the selectors by which this rule set accepts their names.
    fn carry_over(&mut self, interface: u32, rules: u32) -> Result<(), DataPathError> {
        let own = self
            .expiries
            .get(&interface)
            .into_iter()
            .flat_map(HashMap::keys);
        for address in own.copied().collect::<Vec<_>>() {
            for (name, expires) in self.names_of((interface, address))?.oldest_first() {
                let selectors = self.selectors(rules, name)?;
                self.admit((interface, address), &selectors, expires)?;
            }
        }
        Ok(())
    }

    /// Frees capacity for one more address of a pod: from the pod at its limit, or from the one with the most addresses.
    fn make_room(&mut self, interface: u32, now: u32) -> Result<(), DataPathError> {
        // One entry stays free: older kernels cannot replace a value in a full trie.
        let is_full = |it: &Self| {
            it.expiries.values().map(HashMap::len).sum::<usize>() + 1 >= MAX_RESOLVED as usize
        };
        let own = self.expiries.get(&interface).map_or(0, HashMap::len);
        if own == 0 || is_full(self) {
            let pods = self.read::<u32, Pod>(map::PODS)?;
            let live: HashSet<u32> = pods.iter().map(|(_, pod)| pod.ifindex).collect();
            let gone = self.expiries.iter().filter(|(it, _)| !live.contains(it));
            let gone = gone.flat_map(|(interface, all)| all.keys().map(|it| (*interface, *it)));
            self.remove(gone.collect())?;
        }
        let victim = if own >= MAX_PER_POD {
            Some(interface)
        } else if is_full(self) {
            let largest = self.expiries.iter().max_by_key(|(_, it)| it.len());
            largest.map(|(interface, _)| *interface)
        } else {
            None
        };
        let Some(victim) = victim else { return Ok(()) };
        let open = match self.open.take().filter(|(listed, _)| *listed == now) {
            Some((_, open)) => open,
            None => self.open_connections(now)?,
        };
        let all = self.expiries.get(&victim).into_iter().flatten();
        let mut all: Vec<_> = all
            .map(|(it, expires)| (open.contains(&(victim, *it)), *expires, *it))
            .collect();
        self.open = Some((now, open));
        all.order();
        all.truncate(all.len().div_ceil(8));
        self.remove(all.into_iter().map(|(.., it)| (victim, it)).collect())
    }

    fn remove(&mut self, entries: Vec<(u32, Address6)>) -> Result<(), DataPathError> {
        for (interface, address) in entries {
            found(RESOLVED_NAMES, self.names.remove(&key(interface, address)))?;
            found(RESOLVED, self.resolved.remove(&key(interface, address)))?;
            if let Some(own) = self.expiries.get_mut(&interface) {
                own.remove(&address);
            }
        }
        self.expiries.retain(|_, it| !it.is_empty());
        Ok(())
    }

    fn open_connections(&self, now: u32) -> Result<HashSet<(u32, Address6)>, DataPathError> {
        let pods: HashMap<u32, Pod> = self.read(map::PODS)?.into_iter().collect();
        let mut aliases: HashMap<u32, Address6> = self.read(map::ALIASED)?.into_iter().collect();
        aliases.extend(self.read::<u32, Address6>(map::REMOTE_ADDRESSES)?);
        let flows = self.read::<FlowKey, Verdict>(map::VERDICTS)?;
        let open = flows.into_iter().filter_map(|(flow, verdict)| {
            let both = |bit: u32| verdict.opener & (bit | bit << 1) == bit | bit << 1;
            let is_open = if flow.protocol == TCP {
                both(SENT_PACKET) && !both(SENT_FIN)
            } else {
                now.saturating_sub(verdict.seen) <= UDP_STREAM_TIMEOUT
            };
            let peer = if is_alias(flow.destination) {
                *aliases.get(&flow.destination)?
            } else {
                resolved_address(flow.destination.to_ne_bytes().into())
            };
            let interface = pods.get(&flow.source)?.ifindex;
            (is_open && verdict.opener & POD != 0).then_some((interface, peer))
        });
        Ok(open.collect())
    }
}

/// Extends the selector's slot, or gives it the one that expires first. Of equals, that is the one given longest ago.
fn renew(slots: &mut Slots, selector: Address6, expires: u32) {
    let Address6 { a, b, c, d } = selector;
    if let Some(own) = slots.iter_mut().find(|it| it.selector() == selector) {
        own.expires = own.expires.max(expires);
    } else if let Some(oldest) = (0..SLOTS).min_by_key(|slot| slots[*slot].expires) {
        slots[oldest..].rotate_left(1);
        slots[SLOTS - 1] = Resolved {
            a,
            b,
            c,
            d,
            expires,
        };
    }
}

/// The rule set of each variant, by its egress rule set and selector.
pub(crate) type Variants = BTreeMap<(u32, Address6), u32>;

impl DataPath {
    /// Whether [`Self::allow_resolved`] can have an effect. It costs a system call, which most clusters' queries are spared.
    pub(crate) fn may_allow_resolved(&self) -> bool {
        self.inner.domains.lock().had_variants
    }

    /// Lets the pod at `client` connect to the addresses for `ttl` seconds, as far as a rule accepts the name.
    pub(crate) fn allow_resolved(
        &self,
        client: Ipv4Addr,
        name: &str,
        addresses: &[IpAddr],
        ttl: u32,
    ) -> Result<(), DataPathError> {
        self.inner
            .domains
            .lock()
            .allow(client, name, addresses, ttl)
    }

    /// Lets the pod at this interface keep the addresses whose names its new egress rule set accepts by other patterns.
    pub(super) fn carry_over_resolved(
        &self,
        interface: u32,
        rules: u32,
    ) -> Result<(), DataPathError> {
        self.inner.domains.lock().carry_over(interface, rules)
    }

    pub(crate) fn variants(&self) -> Result<Variants, DataPathError> {
        let entries = self.inner.domains.lock().read::<Prefix6, u32>(VARIANTS)?;
        Ok(entries
            .into_iter()
            .map(|(key, set)| (split_key(key), set))
            .collect_tree())
    }

    /// Sets a variant, or with `None` removes it.
    pub(crate) fn set_variant(
        &self,
        (rules, selector): (u32, Address6),
        set: Option<u32>,
    ) -> Result<(), DataPathError> {
        let (mut domains, key) = (self.inner.domains.lock(), key(rules, selector));
        domains.had_variants |= set.is_some();
        match set {
            Some(set) => put_range(VARIANTS, &mut domains.variants, &key, set),
            None => remove_range(VARIANTS, &mut domains.variants, &key),
        }
    }

    /// The number of resolved addresses in the map.
    #[cfg(test)]
    pub(crate) fn resolved_count(&self) -> usize {
        self.inner
            .domains
            .lock()
            .read::<Prefix6, Slots>(RESOLVED)
            .unwrap()
            .len()
    }
}
