//! The LRU maps in which earlier releases track connections: 0.3.0 all of them, and 0.4.0 those that are unanswered or
//! closed. The programs take a connection over with its next packet, and the agent [adopts](Tables::adopt) the idle ones.

use std::os::fd::AsFd;

use aya::maps::{HashMap, IterableMap, MapData, MapError};
use pintle_ebpf_abi::table::Table;
use pintle_ebpf_abi::{
    Entry, Flow, FlowKey, MAX_FLOWS, OF_POD, OPENING, SEEN, TCP_TIMEOUT, UNTOUCHED, map,
};

use super::{Raw, Tables, found};
use crate::sys::bpf;

const TCP: u32 = 6;

/// `FLOWS` and `POD_FLOWS`.
pub(super) struct Recent([HashMap<MapData, Raw, Raw>; 2]);

impl Recent {
    fn of(&mut self, flow: &Flow) -> &mut HashMap<MapData, Raw, Raw> {
        &mut self.0[usize::from(flow.flags & OF_POD != 0)]
    }

    /// The entry with this key in the map of `like`.
    fn get(&mut self, key: &FlowKey, like: &Flow) -> Result<Option<Flow>, MapError> {
        Ok(found(self.of(like).get(&key.to_bytes(), 0))?.map(Flow::from_bytes))
    }

    pub(super) fn remove(&mut self, key: &FlowKey, like: &Flow) -> Result<(), MapError> {
        found(self.of(like).remove(&key.to_bytes())).map(drop)
    }

    pub(super) fn each(&self, mut visit: impl FnMut(FlowKey, Flow)) -> Result<(), MapError> {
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
    pub(super) fn recent(&self) -> Result<Recent, MapError> {
        Ok(Recent([
            self.pinned(map::FLOWS)?,
            self.pinned(map::POD_FLOWS)?,
        ]))
    }

    /// Whether an earlier release has created the maps.
    pub(super) fn has_legacy(&self) -> Result<bool, MapError> {
        Ok(self.layout(map::FLOWS)?.capacity > MAX_FLOWS)
    }

    /// Empties the maps, once the earlier release's programs are gone and what was not adopted has timed out.
    pub(crate) fn clear_legacy(&self) -> Result<(), MapError> {
        let (mut recent, mut all) = (self.recent()?, Vec::new());
        recent.each(|key, flow| all.push((key, flow)))?;
        all.iter()
            .try_for_each(|(key, flow)| recent.remove(key, flow))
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
            table.insert_connection(key, pair[0].1, TCP_TIMEOUT)?;
            // It may have ended meanwhile.
            if recent.established(&key, &flow)?.is_none() {
                pair.iter().try_for_each(|(key, _)| table.remove(key))?;
            }
        }
        Ok(())
    }
}
