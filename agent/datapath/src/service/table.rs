//! What the maps hold, and the writes that bring them to what is asked for.
//!
//! Pure. [`Table::plan`] compares; the caller performs each [`Op`] on the maps in order and
//! tells the table by [`Table::commit`], so that after a failed write the table still says
//! what the maps hold.
//!
//! The order never shows half a service to the programs, which read a frontend and then one
//! of its slots: slots are written before the count that makes them reachable grows, the count
//! shrinks before the slots behind it go, and a slot in use is only ever overwritten whole
//! with another backend of the same service. [`Places`](super::places) are written between the slots that
//! they lead to and the frontends that use them.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;
use std::sync::Arc;

use foldhash::HashMap;
use ipnet::IpNet;
use pintle_ebpf_abi::table::OWNER_SHIFT;
use pintle_ebpf_abi::{
    ANYWHERE, ANYWHERE_6, Backend, BackendKey, DIRECT, ELSEWHERE, FROM_PODS, Frontend, FrontendKey,
    HASHED, IN_TURNS, INSIDE, LEAST_USED, MAX_PLACES, OUTSIDE, PLACES, PlaceKey, RESTRICTED,
    UNMARKED, UdpFlowKey, is_alias,
};
use pintle_kube_types::balancing::Algorithm;
use sha2::{Digest, Sha256};

use super::cluster::Owner;
use super::desired::{DesiredPort, Family, PortId, UDP};
use super::places::Arrangement;
use super::sources::Sources;

/// One write to the maps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Op {
    PutBackend(BackendKey, Backend),
    PutFrontend(FrontendKey, Frontend),
    RemoveFrontend(FrontendKey),
    RemoveBackend(BackendKey),
    /// Whether clients from a range are let in by a service number.
    PutSource(u32, IpNet, bool),
    RemoveSource(u32, IpNet),
    /// The places of a service number.
    PutPlaces(u32, Arc<Arrangement>),
    /// Those of its entries in the map that lie in the range.
    RemovePlaces(u32, Range<u32>),
}

impl Op {
    /// Whether it takes something away, for which there always is room.
    pub(super) fn is_removal(&self) -> bool {
        matches!(
            self,
            Self::RemoveFrontend(_)
                | Self::RemoveBackend(_)
                | Self::RemoveSource(..)
                | Self::RemovePlaces(..)
        )
    }

    /// The address that the entry it makes has.
    pub(super) fn address(&self) -> Option<u32> {
        match self {
            Self::PutBackend(_, backend) => Some(backend.address),
            Self::PutFrontend(key, _) => Some(key.address),
            _ => None,
        }
    }
}

/// Image of the maps, plus which Service owns what.
#[derive(Debug, Default)]
pub(super) struct Table {
    frontends: HashMap<FrontendKey, Frontend>,
    /// Frontends by service number.
    frontends_of: HashMap<u32, BTreeSet<FrontendKey>>,
    /// Number of frontends for clients outside, and at other nodes' addresses.
    outside: usize,
    /// Those at addresses of their own, by these.
    external: BTreeMap<u32, usize>,
    /// Whether there are other such addresses since [`has_moved`](Self::has_moved) was asked.
    has_moved: bool,
    /// Number of backends in all sets.
    backends: usize,
    /// Slots by service number; a gap (`None`) only appears after a failed write.
    sets: HashMap<u32, Vec<Option<Backend>>>,
    /// Where datagrams of before may go on to, by service number; only over UDP.
    serving: HashMap<u32, BTreeSet<Backend>>,
    /// Whether one of those has gone since [`touches_udp`](Self::touches_udp) was asked. That need
    /// not change the maps.
    has_left: bool,
    /// The clients of restricted services, by service number.
    sources: HashMap<u32, Sources>,
    /// What the places of services follow from, with the number of their entries in the map.
    places: HashMap<u32, (Arc<Arrangement>, u32)>,
    /// Those who are without places, since there was no room.
    crowded: BTreeSet<Owner>,
    owners: HashMap<Owner, BTreeMap<PortId, u32>>,
    /// Service numbers that a Service has given up but whose entries may still be there.
    retiring: HashMap<Owner, BTreeSet<u32>>,
    claimed: foldhash::HashSet<u32>,
}

/// The same in all versions of Pintle.
fn number_of(owner: &Owner, id: &PortId) -> u32 {
    let PortId {
        name,
        family,
        protocol,
        near,
        restricted,
        direct,
    } = id;
    let (kind, key) = match owner {
        Owner::Service(key) => ("Service ", key),
        Owner::Pod(key) => ("Pod ", key),
        Owner::Node(name) => ("Node ", name),
    };
    let family = match family {
        Family::V4 => "V4",
        Family::V6 => "V6",
    };
    let protocol = protocol.to_string();
    let word = |is: &bool| if *is { "true" } else { "false" };
    let of_port = [
        name,
        family,
        &protocol,
        word(near),
        word(restricted),
        word(direct),
    ];
    let mut digest = Sha256::new();
    digest.update(kind);
    digest.update(key);
    for part in of_port {
        digest.update("/");
        digest.update(part);
    }
    let [a, b, c, d, ..]: [u8; 32] = digest.finalize().into();
    u32::from_le_bytes([a, b, c, d])
}

impl Table {
    /// The table of maps found pinned; nothing is owned yet.
    pub(super) fn adopt(
        frontends: impl IntoIterator<Item = (FrontendKey, Frontend)>,
        backends: impl IntoIterator<Item = (BackendKey, Backend)>,
        sources: impl IntoIterator<Item = (u32, IpNet, bool)>,
        places: impl IntoIterator<Item = PlaceKey>,
    ) -> Self {
        let mut table = Self::default();
        for (key, frontend) in frontends {
            table.commit(&Op::PutFrontend(key, frontend));
        }
        for (key, backend) in backends {
            table.commit(&Op::PutBackend(key, backend));
        }
        for (service, range, is_in) in sources {
            table.commit(&Op::PutSource(service, range, is_in));
        }
        for key in places {
            // What they follow from is not known, so they are written anew.
            let (_, parts) = table.places.entry(key.service).or_default();
            *parts = (*parts).max(key.part + 1);
        }
        table
    }

    /// The aliases that frontends and backends in the maps have.
    pub(super) fn aliases(&self) -> HashSet<u32> {
        let frontends = self.frontends.keys().map(|key| key.address);
        let backends = self.sets.values().flatten().flatten();
        let all = frontends.chain(backends.map(|backend| backend.address));
        all.filter(|address| is_alias(*address)).collect()
    }

    /// Number of frontends and of backends in the maps.
    pub(super) fn len(&self) -> (usize, usize) {
        (self.frontends.len(), self.backends)
    }

    /// Whether anything is reached from outside.
    pub(super) fn serves_outside(&self) -> bool {
        self.outside > 0
    }

    /// The addresses at which clients outside reach Services, but for the node's own.
    pub(super) fn external(&self) -> impl Iterator<Item = u32> {
        self.external.keys().copied()
    }

    /// Whether an address is among them.
    pub(super) fn is_external(&self, address: u32) -> bool {
        self.external.contains_key(&address)
    }

    /// All backends, since a ClusterIP may have external clients too. Those of external frontends come first, and repeat.
    pub(super) fn backends_by_exposure(&self) -> impl Iterator<Item = Backend> {
        let external = self.frontends.iter().filter(|it| it.0.scope == OUTSIDE);
        let external = external.filter_map(|(_, frontend)| self.sets.get(&frontend.service));
        external
            .chain(self.sets.values())
            .flatten()
            .flatten()
            .copied()
    }

    /// Every frontend that has an owner, with its slots.
    pub(super) fn owned_frontends(
        &self,
    ) -> impl Iterator<Item = (&Owner, FrontendKey, &[Option<Backend>])> {
        self.owners.keys().flat_map(move |owner| {
            self.frontends_by_number(owner)
                .flat_map(move |(number, keys)| {
                    let slots = self.sets.get(&number).map_or(&[][..], Vec::as_slice);
                    keys.iter().map(move |key| (owner, *key, slots))
                })
        })
    }

    /// Whether the connections of a frontend get the mark of the accept rule.
    pub(super) fn is_marked(&self, key: FrontendKey) -> bool {
        self.frontends
            .get(&key)
            .is_some_and(|it| it.flags & UNMARKED == 0)
    }

    /// Whether these are others than when this was asked last.
    pub(super) fn has_moved(&mut self) -> bool {
        std::mem::take(&mut self.has_moved)
    }

    pub(super) fn frontend_keys(&self) -> impl Iterator<Item = FrontendKey> {
        self.frontends.keys().copied()
    }

    fn reach_at(&mut self, address: u32) {
        if address != ANYWHERE && address != ANYWHERE_6 {
            let frontends = self.external.entry(address).or_default();
            *frontends += 1;
            self.has_moved |= *frontends == 1;
        }
    }

    fn leave(&mut self, address: u32) {
        if let Some(frontends) = self.external.get_mut(&address) {
            *frontends -= 1;
            if *frontends == 0 {
                self.external.remove(&address);
                self.has_moved = true;
            }
        }
    }

    /// Takes note of a write that was done.
    pub(super) fn commit(&mut self, op: &Op) {
        match *op {
            Op::PutPlaces(service, ref arrangement) => {
                let before = self.places.get(&service).map_or(0, |(_, parts)| *parts);
                let parts = parts(arrangement).max(before);
                self.places.insert(service, (arrangement.clone(), parts));
            }
            Op::RemovePlaces(service, ref range) => {
                if range.start == 0 {
                    self.places.remove(&service);
                } else if let Some((_, parts)) = self.places.get_mut(&service) {
                    *parts = range.start;
                }
            }
            Op::PutFrontend(key, frontend) => {
                let old = self.frontends.insert(key, frontend);
                self.outside += usize::from(old.is_none() && key.scope != INSIDE);
                if old.is_none() && key.scope == OUTSIDE {
                    self.reach_at(key.address);
                }
                if let Some(old) = old.filter(|old| old.service != frontend.service) {
                    self.forget_frontend(old.service, key);
                }
                self.frontends_of
                    .entry(frontend.service)
                    .or_default()
                    .insert(key);
            }
            Op::RemoveFrontend(key) => {
                if let Some(old) = self.frontends.remove(&key) {
                    self.outside -= usize::from(key.scope != INSIDE);
                    if key.scope == OUTSIDE {
                        self.leave(key.address);
                    }
                    self.forget_frontend(old.service, key);
                }
            }
            Op::PutBackend(key, backend) => {
                let set = self.sets.entry(key.service).or_default();
                let slot = key.slot as usize;
                if set.len() <= slot {
                    set.resize(slot + 1, None);
                }
                if set[slot].replace(backend).is_none() {
                    self.backends += 1;
                }
            }
            Op::RemoveBackend(key) => {
                if let Some(set) = self.sets.get_mut(&key.service) {
                    let slot = set.get_mut(key.slot as usize);
                    if slot.and_then(Option::take).is_some() {
                        self.backends -= 1;
                    }
                    while set.last().is_some_and(Option::is_none) {
                        set.pop();
                    }
                    if set.is_empty() {
                        self.sets.remove(&key.service);
                    }
                }
            }
            Op::PutSource(service, range, is_in) => {
                let sources = self.sources.entry(service).or_default();
                sources.insert(range, is_in);
            }
            Op::RemoveSource(service, range) => {
                if let Some(sources) = self.sources.get_mut(&service) {
                    sources.remove(&range);
                    if sources.is_empty() {
                        self.sources.remove(&service);
                    }
                }
            }
        }
    }

    /// Writes that make the maps say `desired` for `owner`. Ownership is recorded at
    /// once; the maps' image only by [`commit`](Self::commit). When all writes are done,
    /// [`settle`](Self::settle) it; else the next plan repeats what is missing.
    pub(super) fn plan(&mut self, owner: &Owner, desired: &[DesiredPort]) -> Vec<Op> {
        let before = self.owners.remove(owner).unwrap_or_default();
        let mut after = BTreeMap::new();
        let mut puts = Vec::new();
        let mut flips = Vec::new();
        let mut removals = Vec::new();
        self.crowded.remove(owner);
        let (namespace, name) = owner
            .as_ref()
            .split_once('/')
            .unwrap_or(("", owner.as_ref()));
        let share = pintle_ebpf_abi::table::owner(namespace, name);
        for port in desired {
            let service = before
                .get(&port.id)
                .copied()
                .unwrap_or_else(|| self.claim(owner, port));
            after.insert(port.id.clone(), service);
            if port.id.protocol == UDP {
                let before = self.serving.insert(service, port.serving.clone());
                self.has_left |= before.is_some_and(|before| !before.is_subset(&port.serving));
            }
            let slots = self.plan_set(service, &port.backends, &mut puts, &mut removals);
            let count = u32::try_from(slots.len()).unwrap_or(u32::MAX);
            let places = self.plan_places(service, port, slots, &mut puts, &mut removals);
            if places == 0 && wants_places(port, port.backends.len()) {
                self.crowded.insert(owner.clone());
            }
            self.plan_sources(service, port.sources.as_ref(), &mut puts, &mut removals);
            for frontend in &port.frontends {
                // Sockets draw among all slots where these are worth the same.
                let is_plain = frontend.scope != OUTSIDE && port.sharing.weights.is_empty();
                let places = if is_plain { 0 } else { places };
                let value = Frontend {
                    service,
                    count,
                    affinity: port.affinity,
                    flags: port.sources.as_ref().map_or(0, |_| RESTRICTED)
                        | order(port, frontend.scope, places)
                        | marking(owner, port, frontend.scope)
                        | share << OWNER_SHIFT,
                    places,
                };
                if self.frontends.get(frontend) != Some(&value) {
                    flips.push(Op::PutFrontend(*frontend, value));
                }
            }
        }
        let mut retiring = self.retiring.remove(owner).unwrap_or_default();
        retiring.extend(before.values().copied());
        retiring.retain(|service| !after.values().any(|kept| kept == service));
        let ours = after.values().chain(&retiring);
        let known = ours.filter_map(|service| self.frontends_of.get(service));
        let mut gone: BTreeSet<FrontendKey> = known.flatten().copied().collect();
        if !gone.is_empty() {
            for frontend in desired.iter().flat_map(|port| &port.frontends) {
                gone.remove(frontend);
            }
        }
        flips.extend(gone.into_iter().map(Op::RemoveFrontend));
        for service in &retiring {
            self.plan_removal(*service, &mut removals);
        }
        if !retiring.is_empty() {
            self.retiring.insert(owner.clone(), retiring);
        }
        if !after.is_empty() {
            self.owners.insert(owner.clone(), after);
        }
        puts.extend(flips);
        puts.extend(removals);
        puts
    }

    /// Whether `ops` are new entries of frontends and backends and nothing else. Then they change nothing that
    /// the plans of others depend on, and may wait until those are made.
    pub(super) fn only_adds(&self, ops: &[Op]) -> bool {
        ops.iter().all(|op| match op {
            Op::PutBackend(key, _) => !self.sets.contains_key(&key.service),
            Op::PutFrontend(key, _) => !self.frontends.contains_key(key),
            _ => false,
        })
    }

    /// What is to be done of the rest of a plan for whose first write there is no room. Nobody is let in whom the
    /// plan keeps out: where there is no room for all clients that an address is for, the others of them wait, and
    /// an address that is to be for some only, but cannot be, is nobody's.
    pub(super) fn without_room(&self, ops: &[Op]) -> Vec<Op> {
        match ops.first() {
            Some(Op::PutSource(..)) => {
                let others = ops.iter().filter(|op| !matches!(op, Op::PutSource(..)));
                others.cloned().collect()
            }
            Some(first) if !first.is_removal() => {
                ops.iter().filter_map(|op| self.restriction(op)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// What keeps clients out of a write that may depend on others that were not done.
    fn restriction(&self, op: &Op) -> Option<Op> {
        match op {
            Op::PutFrontend(key, new) if new.flags & RESTRICTED != 0 => {
                let before = self.frontends.get(key)?;
                let is_open = before.flags & RESTRICTED == 0;
                is_open.then_some(Op::RemoveFrontend(*key))
            }
            Op::PutSource(..) | Op::RemoveFrontend(_) => Some(op.clone()),
            // Where a number that is given up still has frontends, their clients of before stay.
            Op::RemoveSource(service, _) => {
                let mut retiring = self.retiring.values();
                let is_kept = !retiring.any(|numbers| numbers.contains(service));
                is_kept.then(|| op.clone())
            }
            _ => None,
        }
    }

    /// All writes of the last plan for `owner` are done. Returns the numbers that are free now.
    pub(super) fn settle(&mut self, owner: &Owner) -> BTreeSet<u32> {
        let retired = self.retiring.remove(owner).unwrap_or_default();
        for service in &retired {
            self.claimed.remove(service);
            self.serving.remove(service);
        }
        retired
    }

    /// The numbers that a Service has.
    pub(super) fn numbers(&self, owner: &Owner) -> impl Iterator<Item = u32> {
        let ports = self.owners.get(owner);
        ports.into_iter().flat_map(BTreeMap::values).copied()
    }

    /// The frontends of an owner's numbers, including the numbers that it is giving up.
    fn frontends_by_number(
        &self,
        owner: &Owner,
    ) -> impl Iterator<Item = (u32, &BTreeSet<FrontendKey>)> {
        let retiring = self.retiring.get(owner).into_iter().flatten().copied();
        let numbers = self.numbers(owner).chain(retiring);
        numbers.filter_map(|number| Some((number, self.frontends_of.get(&number)?)))
    }

    /// Whether the maps have a frontend of an owner.
    pub(super) fn has_frontend(&self, owner: &Owner) -> bool {
        self.frontends_by_number(owner).next().is_some()
    }

    /// The addresses that an owner's frontends lead to, once for each slot.
    pub(super) fn backend_addresses(&self, owner: &Owner) -> impl Iterator<Item = u32> {
        self.frontends_by_number(owner).flat_map(|(number, keys)| {
            let frontends = keys.iter().filter_map(|key| self.frontends.get(key));
            let count = frontends.map(|frontend| frontend.count).max().unwrap_or(0);
            let slots = self.sets.get(&number).into_iter().flatten();
            let reachable = slots.take(count as usize).flatten();
            reachable.map(|backend| backend.address)
        })
    }

    /// Whose connections any endpoint gets, since there is no room for more places; the first of them.
    pub(super) fn crowded(&self) -> Option<&Owner> {
        self.crowded.first()
    }

    /// Those of them who can have places now.
    pub(super) fn can_have_places(&self) -> impl Iterator<Item = &Owner> {
        let room = TABLES.saturating_sub(self.places.len());
        self.crowded.iter().take(room)
    }

    /// Whether a number is one of a Service.
    pub(super) fn is_claimed(&self, service: u32) -> bool {
        self.claimed.contains(&service)
    }

    /// Writes that remove whatever no Service has claimed since the table was adopted.
    pub(super) fn plan_unclaimed(&self) -> Vec<Op> {
        let mut ops: Vec<Op> = Vec::new();
        let mut keys: Vec<_> = self
            .frontends
            .iter()
            .filter(|(_, value)| !self.claimed.contains(&value.service))
            .map(|(key, _)| *key)
            .collect();
        keys.sort_unstable();
        ops.extend(keys.into_iter().map(Op::RemoveFrontend));
        let mut services: Vec<_> = self
            .sets
            .keys()
            .chain(self.sources.keys())
            .chain(self.places.keys())
            .filter(|service| !self.claimed.contains(service))
            .copied()
            .collect();
        services.sort_unstable();
        services.dedup();
        for service in services {
            self.plan_removal(service, &mut ops);
        }
        ops
    }

    /// Whether a UDP socket may go on using `backend` for the frontend of `flow`.
    pub(super) fn flow_is_valid(&self, flow: &UdpFlowKey, backend: Backend) -> bool {
        self.may_go_on(frontend_of(flow), backend)
    }

    /// Whether datagrams to a frontend may go on to `backend`, which new ones perhaps do not get.
    pub(super) fn may_go_on(&self, frontend: FrontendKey, backend: Backend) -> bool {
        let frontend = self.frontend(frontend);
        let serving = frontend.and_then(|frontend| self.serving.get(&frontend.service));
        serving.is_some_and(|serving| serving.contains(&backend))
    }

    /// Whether there is a backend for a UDP socket that uses the frontend of `flow`.
    pub(super) fn has_endpoints(&self, flow: &UdpFlowKey) -> bool {
        let frontend = self.frontend(frontend_of(flow));
        frontend.is_some_and(|frontend| frontend.count > 0)
    }

    /// The frontend at an address, as the programs find it.
    fn frontend(&self, key: FrontendKey) -> Option<&Frontend> {
        let anywhere = if is_alias(key.address) {
            ANYWHERE_6
        } else {
            ANYWHERE
        };
        let anywhere = FrontendKey {
            address: anywhere,
            ..key
        };
        let from_pods = FrontendKey {
            scope: FROM_PODS,
            ..key
        };
        [key, from_pods, anywhere]
            .iter()
            .find_map(|key| self.frontends.get(key))
    }

    /// Whether anything is served at the address and port of `flow`.
    pub(super) fn has_frontend_of(&self, flow: &UdpFlowKey) -> bool {
        self.frontend(frontend_of(flow)).is_some()
    }

    /// Whether `ops` add a frontend that UDP sockets may be connected to already.
    pub(super) fn opens_udp(&self, ops: &[Op]) -> bool {
        ops.iter().any(|op| {
            matches!(op, Op::PutFrontend(key, _) if is_for_udp_sockets(*key) && !self.frontends.contains_key(key))
        })
    }

    /// All such frontends.
    pub(super) fn udp_frontends(&self) -> impl Iterator<Item = FrontendKey> {
        self.frontend_keys().filter(|key| is_for_udp_sockets(*key))
    }

    /// Whether `ops` give the first backend to a frontend that UDP sockets may have waited for.
    pub(super) fn revives_udp(&self, ops: &[Op]) -> bool {
        ops.iter().any(|op| match op {
            Op::PutFrontend(key, frontend) => {
                let before = self.frontends.get(key);
                key.protocol == UDP
                    && key.scope != OUTSIDE
                    && frontend.count > 0
                    && before.is_none_or(|before| before.count == 0)
            }
            _ => false,
        })
    }

    /// Whether the last plan, of which `ops` are the writes, takes an endpoint that serves or a
    /// frontend away from UDP sockets; to be asked before they are done.
    pub(super) fn touches_udp(&mut self, ops: &[Op]) -> bool {
        std::mem::take(&mut self.has_left)
            || ops.iter().any(|op| match op {
                Op::RemoveFrontend(key) => key.protocol == UDP,
                // It may pass to another Service.
                Op::PutFrontend(key, frontend) => {
                    let before = self.frontends.get(key);
                    key.protocol == UDP
                        && before.is_some_and(|before| before.service != frontend.service)
                }
                _ => false,
            })
    }

    fn forget_frontend(&mut self, service: u32, key: FrontendKey) {
        if let Some(keys) = self.frontends_of.get_mut(&service) {
            keys.remove(&key);
            if keys.is_empty() {
                self.frontends_of.remove(&service);
            }
        }
    }

    /// The number of the service behind the port's addresses when no Service has it yet, as
    /// after a restart, else a new one: the next free one after that which follows from its name. So
    /// it is the same beside the maps of another version, and clients go where they went before.
    fn claim(&mut self, owner: &Owner, port: &DesiredPort) -> u32 {
        let found = port
            .frontends
            .iter()
            .filter_map(|key| self.frontends.get(key))
            .map(|frontend| frontend.service)
            .find(|service| !self.claimed.contains(service));
        let service = found.unwrap_or_else(|| {
            let mut service = number_of(owner, &port.id);
            while self.claimed.contains(&service)
                || self.frontends_of.contains_key(&service)
                || self.sets.contains_key(&service)
                || self.sources.contains_key(&service)
                || self.places.contains_key(&service)
            {
                service = service.wrapping_add(1);
            }
            service
        });
        self.claimed.insert(service);
        service
    }

    /// Plans the slots of one service and returns what they will hold.
    fn plan_set(
        &self,
        service: u32,
        wanted: &BTreeSet<Backend>,
        puts: &mut Vec<Op>,
        removals: &mut Vec<Op>,
    ) -> Vec<Backend> {
        let Some(current) = self.sets.get(&service) else {
            let new = wanted.iter().enumerate();
            puts.extend(new.map(|(slot, new)| Op::PutBackend(backend_key(service, slot), *new)));
            return wanted.iter().copied().collect();
        };
        let mut missing = wanted.clone();
        // First occurrence of each wanted backend keeps its slot.
        let keep: Vec<bool> = current
            .iter()
            .map(|slot| slot.is_some_and(|backend| missing.remove(&backend)))
            .collect();
        // Slots beyond the new count go; wanted backends in them move into the holes.
        let count = wanted.len();
        let moved = current
            .iter()
            .zip(&keep)
            .skip(count)
            .filter(|(_, keep)| **keep)
            .filter_map(|(slot, _)| *slot);
        let mut arrivals = missing.into_iter().chain(moved);
        let mut slots = Vec::with_capacity(count);
        for slot in 0..count {
            let is_kept = keep.get(slot) == Some(&true);
            let kept = current.get(slot).copied().flatten();
            if let Some(kept) = kept.filter(|_| is_kept) {
                slots.push(kept);
            } else if let Some(backend) = arrivals.next() {
                puts.push(Op::PutBackend(backend_key(service, slot), backend));
                slots.push(backend);
            }
        }
        for slot in count..current.len() {
            removals.push(Op::RemoveBackend(backend_key(service, slot)));
        }
        slots
    }

    /// Plans the places of one service, if it is to have any, and returns their number.
    fn plan_places(
        &self,
        service: u32,
        port: &DesiredPort,
        slots: Vec<Backend>,
        puts: &mut Vec<Op>,
        removals: &mut Vec<Op>,
    ) -> u32 {
        let known = self.places.get(&service);
        let present = known.map_or(0, |(_, parts)| *parts);
        let others = self.places.len() - usize::from(known.is_some());
        // Where there is no room for more tables, any endpoint will do.
        if others >= TABLES || !wants_places(port, slots.len()) {
            if present > 0 {
                removals.push(Op::RemovePlaces(service, 0..present));
            }
            return 0;
        }
        let weight = |backend| port.sharing.weights.get(&backend).copied().unwrap_or(1);
        let slots = slots.into_iter().map(|backend| (backend, weight(backend)));
        let arrangement = Arrangement {
            is_hashed: is_hashed(port),
            slots: slots.collect(),
        };
        let (places, needed) = (arrangement.len(), parts(&arrangement));
        if known.is_none_or(|(known, _)| **known != arrangement) {
            puts.push(Op::PutPlaces(service, Arc::new(arrangement)));
        }
        if present > needed {
            removals.push(Op::RemovePlaces(service, needed..present));
        }
        u32::try_from(places).unwrap_or(u32::MAX)
    }

    /// Plans whom one service is for: who is let in anew comes first, so that nobody who is in
    /// before and after the change is kept out meanwhile.
    fn plan_sources(
        &self,
        service: u32,
        wanted: Option<&Sources>,
        puts: &mut Vec<Op>,
        removals: &mut Vec<Op>,
    ) {
        let current = self.sources.get(&service);
        for (range, is_in) in wanted.into_iter().flatten() {
            if current.and_then(|current| current.get(range)) != Some(is_in) {
                puts.push(Op::PutSource(service, *range, *is_in));
            }
        }
        let known = current.into_iter().flat_map(Sources::keys);
        let gone = known.filter(|range| !wanted.is_some_and(|wanted| wanted.contains_key(range)));
        removals.extend(gone.map(|range| Op::RemoveSource(service, *range)));
    }

    fn plan_removal(&self, service: u32, ops: &mut Vec<Op>) {
        let slots = self.sets.get(&service).map_or(0, Vec::len);
        ops.extend((0..slots).map(|slot| Op::RemoveBackend(backend_key(service, slot))));
        if let Some((_, parts)) = self.places.get(&service) {
            ops.push(Op::RemovePlaces(service, 0..*parts));
        }
        self.plan_sources(service, None, &mut Vec::new(), ops);
    }
}

/// Entries in the map that a hashed table takes.
const TABLE: u32 = 48;
/// Services, by their numbers, that can have places.
pub(super) const TABLES: usize = (MAX_PLACES / TABLE) as usize;

/// Entries in the map that the places take.
fn parts(arrangement: &Arrangement) -> u32 {
    u32::try_from(arrangement.len()).map_or(u32::MAX, |places| places.div_ceil(PLACES))
}

/// Whether connections from outside are to reach the same endpoint by whichever node they come.
fn is_hashed(port: &DesiredPort) -> bool {
    let is_wanted = matches!(port.sharing.algorithm, None | Some(Algorithm::Maglev));
    is_wanted && port.frontends.iter().any(|key| key.scope == OUTSIDE)
}

/// Whether it matters which of so many endpoints a connection gets.
pub(super) fn wants_places(port: &DesiredPort, endpoints: usize) -> bool {
    endpoints > 1 && (is_hashed(port) || !port.sharing.weights.is_empty())
}

/// How clients of that scope get their places, if there are any. A socket that connects has no port yet that could be
/// hashed.
fn order(port: &DesiredPort, scope: u8, places: u32) -> u32 {
    let direct = if port.id.direct { DIRECT } else { 0 };
    let elsewhere = if port.is_elsewhere { ELSEWHERE } else { 0 };
    direct
        | elsewhere
        | match port.sharing.algorithm {
            Some(Algorithm::RoundRobin) => IN_TURNS,
            // Only of sockets it is known when their connections end.
            Some(Algorithm::LeastConnections) if scope != OUTSIDE => LEAST_USED,
            None | Some(Algorithm::Maglev) if scope == OUTSIDE && places > 0 => HASHED,
            _ => 0,
        }
}

/// kube-proxy accepts only the connections that it masquerades, and `hostPort`s are not its own.
fn marking(owner: &Owner, port: &DesiredPort, scope: u8) -> u32 {
    let keeps_client = port.id.near || matches!(owner, Owner::Pod(_));
    if scope == OUTSIDE && keeps_client {
        UNMARKED
    } else {
        0
    }
}

fn is_for_udp_sockets(key: FrontendKey) -> bool {
    key.protocol == UDP && key.scope == INSIDE
}

fn frontend_of(flow: &UdpFlowKey) -> FrontendKey {
    FrontendKey {
        address: flow.address,
        port: flow.port,
        protocol: UDP,
        scope: INSIDE,
    }
}

fn backend_key(service: u32, slot: usize) -> BackendKey {
    BackendKey {
        service,
        slot: u32::try_from(slot).unwrap_or(u32::MAX),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::aliases::AliasBook;
    use super::super::desired::Sharing;
    use super::*;

    fn owner(key: &str) -> Owner {
        Owner::Service(key.to_owned())
    }

    fn backend(n: u8) -> Backend {
        Backend {
            address: u32::from_ne_bytes([10, 244, 0, n]),
            port: 80_u16.to_be(),
            flags: 0,
        }
    }

    fn port(vip: u8, protocol: u8, backends: &[u8]) -> DesiredPort {
        DesiredPort {
            id: PortId {
                name: String::new(),
                family: Family::V4,
                protocol,
                near: false,
                restricted: false,
                direct: false,
            },
            frontends: vec![FrontendKey {
                address: u32::from_ne_bytes([10, 96, 0, vip]),
                port: 80_u16.to_be(),
                protocol,
                scope: 0,
            }],
            backends: backends.iter().copied().map(backend).collect(),
            is_elsewhere: false,
            serving: backends.iter().copied().map(backend).collect(),
            affinity: 0,
            sources: None,
            sharing: Sharing::default(),
        }
    }

    /// The maps as a BPF program sees them.
    #[derive(Default)]
    struct Maps {
        frontends: HashMap<FrontendKey, Frontend>,
        backends: HashMap<BackendKey, Backend>,
        sources: HashMap<(u32, IpNet), bool>,
        places: HashMap<PlaceKey, Vec<u16>>,
    }

    impl Maps {
        fn perform(&mut self, op: &Op) {
            match *op {
                Op::PutBackend(key, value) => {
                    self.backends.insert(key, value);
                }
                Op::PutFrontend(key, value) => {
                    self.frontends.insert(key, value);
                }
                Op::RemoveFrontend(key) => {
                    self.frontends.remove(&key).unwrap();
                }
                Op::RemoveBackend(key) => {
                    self.backends.remove(&key).unwrap();
                }
                Op::PutSource(service, range, is_in) => {
                    self.sources.insert((service, range), is_in);
                }
                Op::RemoveSource(service, range) => {
                    self.sources.remove(&(service, range)).unwrap();
                }
                Op::PutPlaces(service, ref arrangement) => {
                    for (part, places) in (0..).zip(
                        arrangement
                            .places(&AliasBook::default())
                            .chunks(PLACES as usize),
                    ) {
                        let mut places = places.to_vec();
                        places.resize(PLACES as usize, 0);
                        self.places.insert(PlaceKey { service, part }, places);
                    }
                }
                Op::RemovePlaces(service, ref parts) => {
                    for part in parts.clone() {
                        self.places.remove(&PlaceKey { service, part }).unwrap();
                    }
                }
            }
        }

        /// The table of an agent that finds these maps.
        fn adopted(&self) -> Table {
            let sources = self.sources.iter();
            Table::adopt(
                self.frontends.clone(),
                self.backends.clone(),
                sources.map(|((service, range), is_in)| (*service, *range, *is_in)),
                self.places.keys().copied(),
            )
        }

        fn reachable(&self, key: FrontendKey) -> Option<BTreeSet<Backend>> {
            let frontend = self.frontends.get(&key)?;
            let by_place = |place: u32| {
                let (service, part) = (frontend.service, place / PLACES);
                let places = &self.places[&PlaceKey { service, part }];
                u32::from(places[(place % PLACES) as usize])
            };
            let slots: BTreeSet<u32> = match frontend.places {
                0 => (0..frontend.count).collect(),
                places => (0..places).map(by_place).collect(),
            };
            Some(
                slots
                    .into_iter()
                    .map(|slot| {
                        self.backends[&BackendKey {
                            service: frontend.service,
                            slot,
                        }]
                    })
                    .collect(),
            )
        }
    }

    fn run(table: &mut Table, maps: &mut Maps, key: &str, desired: &[DesiredPort]) -> usize {
        let ops = table.plan(&owner(key), desired);
        for op in &ops {
            maps.perform(op);
            table.commit(op);
        }
        table.settle(&owner(key));
        ops.len()
    }

    #[test]
    fn one_changed_endpoint_costs_a_few_writes() {
        let (mut table, mut maps) = (Table::default(), Maps::default());
        let many: Vec<u8> = (1..=100).collect();
        assert_eq!(
            run(&mut table, &mut maps, "a", &[port(1, 6, &many)]),
            101,
            "100 slots and one frontend"
        );
        let fewer: Vec<u8> = (2..=100).collect();
        let writes = run(&mut table, &mut maps, "a", &[port(1, 6, &fewer)]);
        assert_eq!(
            writes, 3,
            "move the last slot, shrink, remove the last slot"
        );
        let swapped: Vec<u8> = (3..=101).collect();
        assert_eq!(run(&mut table, &mut maps, "a", &[port(1, 6, &swapped)]), 1);
        assert_eq!(run(&mut table, &mut maps, "a", &[port(1, 6, &swapped)]), 0);
    }

    #[test]
    fn a_removed_service_leaves_nothing() {
        let (mut table, mut maps) = (Table::default(), Maps::default());
        run(&mut table, &mut maps, "a", &[port(1, 6, &[1, 2])]);
        run(&mut table, &mut maps, "a", &[]);
        assert!(maps.frontends.is_empty() && maps.backends.is_empty());
        assert_eq!(table.len(), (0, 0));
    }

    #[test]
    fn an_address_can_pass_to_another_service_before_the_first_one_goes() {
        let (mut table, mut maps) = (Table::default(), Maps::default());
        run(&mut table, &mut maps, "a", &[port(1, 6, &[1])]);
        run(&mut table, &mut maps, "b", &[port(1, 6, &[2])]);
        run(&mut table, &mut maps, "a", &[]);
        let key = port(1, 6, &[]).frontends[0];
        assert_eq!(maps.reachable(key), Some(BTreeSet::from([backend(2)])));
        assert_eq!(table.len(), (1, 1));
    }

    #[test]
    fn who_is_let_in_before_and_after_a_change_is_never_kept_out() {
        let (mut table, mut maps) = (Table::default(), Maps::default());
        let restricted = |ranges: &[&str]| {
            let ranges = ranges.iter().map(|range| (range.parse().unwrap(), true));
            let mut port = port(1, 6, &[1]);
            port.sources = Some(ranges.collect());
            port
        };
        let before = restricted(&["192.0.2.0/24", "198.51.100.0/24"]);
        run(&mut table, &mut maps, "a", &[before]);
        assert_eq!(
            maps.frontends[&port(1, 6, &[]).frontends[0]].flags & RESTRICTED,
            RESTRICTED
        );
        let mut table = maps.adopted();
        let after = restricted(&["192.0.2.0/24", "203.0.113.0/24"]);
        let ops = table.plan(&owner("a"), &[after]);
        assert!(
            matches!(ops[..], [Op::PutSource(_, new, true), Op::RemoveSource(_, old)]
                if new.to_string() == "203.0.113.0/24" && old.to_string() == "198.51.100.0/24"),
            "{ops:?}"
        );
        // To everybody: the frontend first, or those who come now would be kept out.
        let ops = table.plan(&owner("a"), &[port(1, 6, &[1])]);
        assert!(matches!(
            ops[0],
            Op::PutFrontend(_, Frontend { flags, .. }) if flags & RESTRICTED == 0
        ));
        for op in &ops {
            maps.perform(op);
            table.commit(op);
        }
        assert!(maps.sources.is_empty());
    }

    #[test]
    fn an_address_that_cannot_be_restricted_is_nobodys() {
        let (mut table, mut maps) = (Table::default(), Maps::default());
        let open = port(1, 6, &[1]);
        let key = open.frontends[0];
        run(&mut table, &mut maps, "a", std::slice::from_ref(&open));
        let mut restricted = open.clone();
        restricted.id.restricted = true;
        restricted.sources = Some(Sources::from([("192.0.2.0/24".parse().unwrap(), true)]));
        let ops = table.plan(&owner("a"), std::slice::from_ref(&restricted));
        assert!(matches!(ops[0], Op::PutBackend(..)), "{ops:?}");
        for op in table.without_room(&ops) {
            maps.perform(&op);
            table.commit(&op);
        }
        assert_eq!(maps.reachable(key), None);
        run(&mut table, &mut maps, "a", &[restricted]);
        assert_eq!(maps.reachable(key), Some(BTreeSet::from([backend(1)])));
        assert_eq!(maps.frontends[&key].flags & RESTRICTED, RESTRICTED);
        // The other way round its clients of before stay.
        let ops = table.plan(&owner("a"), &[open]);
        assert!(matches!(ops[0], Op::PutBackend(..)), "{ops:?}");
        assert!(table.without_room(&ops).is_empty());
    }

    #[test]
    fn where_some_clients_find_no_room_the_rest_is_done() {
        let mut table = Table::default();
        let mut restricted = port(1, 6, &[1]);
        let ranges =
            ["192.0.2.0/24", "198.51.100.0/24"].map(|range| (range.parse().unwrap(), true));
        restricted.sources = Some(Sources::from(ranges));
        let ops = table.plan(&owner("a"), &[restricted]);
        let at = ops.iter().position(|op| matches!(op, Op::PutSource(..)));
        let rest = table.without_room(&ops[at.unwrap()..]);
        assert!(matches!(rest[..], [Op::PutFrontend(..)]), "{rest:?}");
    }

    #[test]
    fn places_lead_to_endpoints_at_every_step() {
        let (mut table, mut maps) = (Table::default(), Maps::default());
        let outside = |backends: &[u8], algorithm, weights: &[(u8, u8)]| {
            let mut port = port(1, 6, backends);
            port.frontends[0].scope = OUTSIDE;
            port.sharing.algorithm = algorithm;
            let weights = weights.iter().map(|(of, weight)| (backend(*of), *weight));
            port.sharing.weights = weights.collect();
            port
        };
        let in_turns = Some(Algorithm::RoundRobin);
        let steps = [
            outside(&[1], None, &[]),
            outside(&[1, 2, 3], None, &[]),
            outside(&[2, 3], None, &[(2, 9), (3, 1)]),
            outside(&[2, 3, 4, 5], in_turns, &[(2, 9), (3, 1), (4, 1), (5, 1)]),
            outside(&[5, 6, 7], in_turns, &[]),
            outside(&[5, 7], Some(Algorithm::Maglev), &[]),
            outside(&[7], None, &[]),
        ];
        let mut before = BTreeSet::new();
        for port in steps {
            let key = port.frontends[0];
            for op in table.plan(&owner("a"), std::slice::from_ref(&port)) {
                maps.perform(&op);
                table.commit(&op);
                let seen = maps.reachable(key).unwrap_or_default();
                assert!(
                    seen.iter()
                        .all(|it| before.contains(it) || port.backends.contains(it))
                );
            }
            table.settle(&owner("a"));
            assert_eq!(maps.reachable(key).as_ref(), Some(&port.backends));
            assert!(
                table
                    .plan(&owner("a"), std::slice::from_ref(&port))
                    .is_empty()
            );
            let needed = maps.frontends[&key].places.div_ceil(PLACES);
            assert_eq!(maps.places.len(), needed as usize);
            before.clone_from(&port.backends);
            table = maps.adopted();
        }
        for op in table.plan_unclaimed() {
            maps.perform(&op);
        }
        assert!(maps.places.is_empty() && maps.backends.is_empty());
    }

    #[test]
    fn sockets_go_by_the_weights_whatever_the_algorithm() {
        let algorithms = Algorithm::ALL.map(|(_, algorithm)| Some(algorithm));
        for algorithm in algorithms.into_iter().chain([None]) {
            let (mut table, mut maps) = (Table::default(), Maps::default());
            let mut port = port(1, 6, &[1, 2]);
            let key = port.frontends[0];
            port.sharing.algorithm = algorithm;
            port.sharing.weights = BTreeMap::from([(backend(1), 9), (backend(2), 1)]);
            run(&mut table, &mut maps, "a", &[port]);
            let frontend = maps.frontends[&key];
            assert!(frontend.places >= 10, "{algorithm:?}: {frontend:?}");
            assert_eq!(frontend.flags & HASHED, 0, "they have no port yet");
        }
    }

    #[test]
    fn who_finds_no_room_for_places_is_named_until_there_is_some() {
        let mut table = Table::default();
        let mut plan = |number: usize, backends: &[u8]| {
            let mut port = port(1, 6, backends);
            port.frontends[0].scope = OUTSIDE;
            port.frontends[0].port = u16::try_from(number).unwrap();
            let owner = owner(&format!("{number:04}"));
            for op in table.plan(&owner, &[port]) {
                table.commit(&op);
            }
            table.settle(&owner);
            let waiting = table.can_have_places().cloned().collect::<Vec<_>>();
            (table.crowded().cloned(), waiting)
        };
        for number in 0..TABLES {
            assert_eq!(plan(number, &[1, 2]), (None, Vec::new()));
        }
        let last = owner(&format!("{TABLES:04}"));
        assert_eq!(plan(TABLES, &[1, 2]), (Some(last.clone()), Vec::new()));
        assert_eq!(plan(7, &[1]), (Some(last.clone()), vec![last]));
        assert_eq!(plan(TABLES, &[1, 2]), (None, Vec::new()));
    }

    #[test]
    fn adoption_writes_only_what_differs() {
        let (mut table, mut maps) = (Table::default(), Maps::default());
        run(&mut table, &mut maps, "a", &[port(1, 6, &[1, 2])]);
        run(&mut table, &mut maps, "b", &[port(2, 6, &[3])]);
        let mut table = maps.adopted();
        assert_eq!(
            run(&mut table, &mut maps, "a", &[port(1, 6, &[1, 2])]),
            0,
            "the same state needs no write"
        );
        let ops = table.plan_unclaimed();
        assert_eq!(ops.len(), 2, "the frontend and the backend of b");
        for op in &ops {
            maps.perform(op);
            table.commit(op);
        }
        assert_eq!((maps.frontends.len(), maps.backends.len()), (1, 2));
        run(&mut table, &mut maps, "c", &[port(3, 6, &[4])]);
        assert_eq!(maps.frontends.len(), 2);
    }

    #[test]
    fn what_a_failed_write_left_undone_is_planned_again() {
        let (mut table, mut maps) = (Table::default(), Maps::default());
        run(
            &mut table,
            &mut maps,
            "a",
            &[port(1, 6, &[1]), port(1, UDP, &[1])],
        );
        let ops = table.plan(&owner("a"), &[port(1, 6, &[1, 2])]);
        assert_eq!(ops.len(), 4);
        // Nothing is performed, as if the map were full.
        run(&mut table, &mut maps, "a", &[port(1, 6, &[1])]);
        assert_eq!((maps.frontends.len(), maps.backends.len()), (1, 1));
    }

    /// A socket that uses the first address.
    fn flow() -> UdpFlowKey {
        UdpFlowKey {
            cookie: 1,
            address: u32::from_ne_bytes([10, 96, 0, 1]),
            port: 80_u16.to_be(),
            flags: 0,
        }
    }

    #[test]
    fn udp_flows_go_on_as_long_as_their_endpoint_serves() {
        let (mut table, mut maps) = (Table::default(), Maps::default());
        let draining = |serving: &[u8]| DesiredPort {
            serving: serving.iter().copied().map(backend).collect(),
            ..port(1, UDP, &[2])
        };
        run(&mut table, &mut maps, "a", &[port(1, UDP, &[1, 2])]);
        let ops = table.plan(&owner("a"), &[draining(&[1, 2])]);
        assert!(!ops.is_empty(), "new ones do not go there");
        assert!(!table.touches_udp(&ops));
        run(&mut table, &mut maps, "a", &[draining(&[1, 2])]);
        assert!(table.flow_is_valid(&flow(), backend(1)));
        let ops = table.plan(&owner("a"), &[draining(&[2])]);
        assert!(ops.is_empty(), "no write tells of its end");
        assert!(table.touches_udp(&ops));
        assert!(!table.flow_is_valid(&flow(), backend(1)));
        assert!(!table.touches_udp(&ops), "it is told once");
        let ops = table.plan(&owner("b"), &[port(1, UDP, &[3])]);
        assert!(table.touches_udp(&ops), "the address is another Service's");
    }

    #[test]
    fn udp_flows_end_with_their_backend() {
        let (mut table, mut maps) = (Table::default(), Maps::default());
        run(&mut table, &mut maps, "a", &[port(1, UDP, &[1, 2])]);
        let flow = flow();
        assert!(table.flow_is_valid(&flow, backend(1)));
        let ops = table.plan(&owner("a"), &[port(1, UDP, &[2])]);
        assert!(table.touches_udp(&ops));
        for op in &ops {
            maps.perform(op);
            table.commit(op);
        }
        assert!(!table.flow_is_valid(&flow, backend(1)));
        assert!(table.flow_is_valid(&flow, backend(2)));
        let ops = table.plan(&owner("a"), &[port(1, UDP, &[2, 3])]);
        assert!(!table.touches_udp(&ops), "an addition harms no flow");
        assert!(!table.revives_udp(&ops));
        run(&mut table, &mut maps, "a", &[port(1, UDP, &[])]);
        assert!(!table.has_endpoints(&flow));
        let ops = table.plan(&owner("a"), &[port(1, UDP, &[3])]);
        assert!(table.revives_udp(&ops));
    }

    #[test]
    fn numbers_are_those_of_earlier_versions() {
        let id = PortId {
            name: "web".to_owned(),
            near: true,
            ..port(1, 6, &[]).id
        };
        assert_eq!(number_of(&owner("default/a"), &id), 0xa0a5_2344);
        let pod = Owner::Pod("default/a".to_owned());
        let id = PortId {
            family: Family::V6,
            direct: true,
            ..id
        };
        assert_eq!(number_of(&pod, &id), 0x00b2_d617);
    }

    proptest! {
        /// Whatever is asked for in whatever order: at the end the maps say exactly that, and
        /// at every step between each address leads only to backends that were asked for
        /// before or after the change.
        #[test]
        fn every_step_shows_a_whole_service(
            steps in prop::collection::vec(
                (0_u8..3, 1_u8..4, prop::option::of(prop::collection::vec(1_u8..12, 0..8))),
                1..40,
            ),
            restart_at in 0_usize..40,
        ) {
            let (mut table, mut maps) = (Table::default(), Maps::default());
            let mut wanted: HashMap<u8, DesiredPort> = HashMap::default();
            for (index, (service, vip, backends)) in steps.into_iter().enumerate() {
                // Addresses of two Services never overlap.
                let vip = service * 10 + vip;
                if index == restart_at {
                    table = maps.adopted();
                    for (service, port) in &wanted {
                        let ops = table.plan(&owner(&service.to_string()), std::slice::from_ref(port));
                        prop_assert!(ops.is_empty());
                    }
                    prop_assert!(table.plan_unclaimed().is_empty());
                }
                let old = wanted.get(&service).cloned();
                let new = backends.map(|backends| port(vip, 6, &backends));
                let desired: Vec<_> = new.iter().cloned().collect();
                for op in table.plan(&owner(&service.to_string()), &desired) {
                    maps.perform(&op);
                    table.commit(&op);
                    let allowed: BTreeSet<Backend> = old.iter().chain(&new)
                        .flat_map(|port| port.backends.iter().copied()).collect();
                    for key in old.iter().chain(&new).flat_map(|port| port.frontends.clone()) {
                        if let Some(seen) = maps.reachable(key) {
                            prop_assert!(seen.is_subset(&allowed));
                        }
                    }
                }
                table.settle(&owner(&service.to_string()));
                match new {
                    Some(port) => { wanted.insert(service, port); }
                    None => { wanted.remove(&service); }
                }
                prop_assert_eq!(maps.frontends.len(), wanted.len());
                for port in wanted.values() {
                    let seen = maps.reachable(port.frontends[0]);
                    prop_assert_eq!(seen.as_ref(), Some(&port.backends));
                }
                let total: usize = wanted.values().map(|port| port.backends.len()).sum();
                prop_assert_eq!(maps.backends.len(), total);
            }
        }
    }
}
