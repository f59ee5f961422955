//! Connections that are translated per packet, in the connection table and the LRU maps.
//!
//! The programs of 0.3.0 know only the LRU maps. So what they have established is [adopted](Tables::adopt) after an
//! upgrade.

use std::os::fd::AsFd;

use aya::maps::{HashMap, IterableMap, MapData, MapError};
use pintle_ebpf_abi::table::{Table, Tracked, UNOWNED};
use pintle_ebpf_abi::{
    ESTABLISHED, Entry, Flow, FlowKey, OF_POD, OPENING, ROUTE_FLAGS, SEEN, TCP_TIMEOUT, UNTOUCHED,
    map,
};

use super::{Opened, Raw, Tables, found};
use crate::sys::{bpf, clock};

const TCP: u32 = 6;

/// `FLOWS` and `POD_FLOWS`.
struct Recent([HashMap<MapData, Raw, Raw>; 2]);

impl Recent {
    fn of(&mut self, flow: &Flow) -> &mut HashMap<MapData, Raw, Raw> {
        &mut self.0[usize::from(flow.flags & OF_POD != 0)]
    }

    /// The entry with this key in the map of `like`.
    fn get(&mut self, key: &FlowKey, like: &Flow) -> Result<Option<Flow>, MapError> {
        Ok(found(self.of(like).get(&key.to_bytes(), 0))?.map(Flow::from_bytes))
    }

    fn each(&self, mut visit: impl FnMut(FlowKey, Flow)) -> Result<(), MapError> {
        let mut maps = self.0.iter().map(|map| map.map().fd().as_fd());
        Ok(maps.try_for_each(|map| bpf::entries::visit(map, &mut visit))?)
    }

    /// Both directions of a TCP connection, if they show that its handshake is complete and that it has not ended.
    fn established(
        &mut self,
        key: &FlowKey,
        like: &Flow,
    ) -> Result<Option<[(FlowKey, Flow); 2]>, MapError> {
        let back = like.reverse(key.protocol);
        let (Some(one), Some(other)) = (self.get(key, like)?, self.get(&back, like)?) else {
            return Ok(None);
        };
        let is_pair = one.reverse(key.protocol) == back && other.reverse(key.protocol) == *key;
        // The programs of 0.3.0 set no SEEN, and leave the replies of a local backend OPENING.
        let is_answered = one.flags & SEEN == 0 || other.flags & SEEN != 0 || other.goes_on();
        let is_open = one.goes_on() && !is_closed(&other);
        Ok((is_pair && is_answered && is_open).then_some([(*key, one), (back, other)]))
    }
}

/// Whether an LRU entry of a TCP connection has passed a FIN or RST.
fn is_closed(flow: &Flow) -> bool {
    !flow.goes_on() && flow.flags & OPENING == 0
}

impl Tables {
    fn recent(&self) -> Result<Recent, MapError> {
        Ok(Recent([
            self.pinned(map::FLOWS)?,
            self.pinned(map::POD_FLOWS)?,
        ]))
    }

    /// Visits each direction of every connection; an established one may be visited twice.
    pub(crate) fn each_flow(&self, mut visit: impl FnMut(FlowKey, Flow)) -> Result<(), MapError> {
        self.recent()?.each(&mut visit)?;
        // `pintle net` may read a data path of 0.3.0.
        let Some(table) = found(self.open(Table::Connections))? else {
            return Ok(());
        };
        table.each(|key, entry: Tracked<Flow>| visit(key, entry.value))
    }

    /// Removes these directions of connections.
    pub(crate) fn remove_flows(&self, flows: &[(FlowKey, Flow)]) -> Result<(), MapError> {
        let mut recent = self.recent()?;
        self.change(Table::Connections, |table| {
            flows.iter().try_for_each(|(key, flow)| {
                found(recent.of(flow).remove(&key.to_bytes()))?;
                table.remove(key)
            })
        })
    }

    /// Removes the LRU entry of an expired TCP connection, which would keep its port. That of a UDP flow has a time.
    pub(super) fn forget_copy(&self, table: &Opened, key: &Raw) -> Result<(), MapError> {
        if FlowKey::from_bytes(*key).protocol == TCP
            && let Some(entry) = table.get::<Flow>(key)?
        {
            found(self.recent()?.of(&entry.value).remove(key))?;
        }
        Ok(())
    }

    /// Enters the established TCP connections that only the LRU maps have. Quiet ones would not promote themselves.
    pub(crate) fn adopt(&self) -> Result<(), MapError> {
        let (mut recent, mut open) = (self.recent()?, Vec::new());
        recent.each(|key, flow| {
            if key.protocol == TCP && flow.goes_on() && flow.flags & UNTOUCHED == 0 {
                open.push((key, flow));
            }
        })?;
        let mut table = self.open(Table::Connections)?;
        let expires = clock::monotonic_seconds()?.saturating_add(TCP_TIMEOUT);
        for (key, flow) in open {
            if table.get::<Flow>(&key)?.is_some() {
                continue;
            }
            let Some(pair) = recent.established(&key, &flow)? else {
                continue;
            };
            if table.get::<Flow>(&pair[1].0)?.is_some() {
                continue;
            }
            for (key, flow) in pair {
                let flags = flow.flags & ROUTE_FLAGS | ESTABLISHED;
                let entry = Tracked {
                    value: Flow { flags, ..flow },
                    expires,
                    owner: UNOWNED,
                };
                table.insert(&key, &entry)?;
            }
            // It may have ended meanwhile.
            if recent.established(&key, &flow)?.is_none() {
                pair.iter().try_for_each(|(key, _)| table.remove(key))?;
            }
        }
        Ok(())
    }
}
