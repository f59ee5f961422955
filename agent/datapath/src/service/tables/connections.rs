//! The records of connections that are translated per packet; see [`pintle_ebpf_abi::conntrack`].

use aya::maps::{Array, MapData, MapError};
use pintle_ebpf_abi::conntrack::{self, CURRENT, EVICTABLE, EVICTIONS, QUEUE_PARTS};
use pintle_ebpf_abi::table::{Table, Tracked, UNOWNED};
use pintle_ebpf_abi::{ESTABLISHED, Flow, FlowKey, ROUTE_FLAGS};

use super::{Opened, Tables, found};
use crate::sys::clock;

/// Whether the entry waits in an eviction queue, and so counts towards no share.
pub(super) fn is_evictable(flow: &Flow) -> bool {
    flow.flags & (CURRENT | EVICTABLE) == CURRENT | EVICTABLE
}

impl Opened {
    /// Adds both directions of an established connection whose sequence numbers are unknown.
    pub(crate) fn insert_connection(
        &mut self,
        key: FlowKey,
        flow: Flow,
        timeout: u32,
    ) -> Result<(), MapError> {
        let flags = flow.flags & ROUTE_FLAGS | ESTABLISHED;
        let reply = Flow {
            source: key.destination,
            destination: key.source,
            source_port: key.destination_port,
            destination_port: key.source_port,
            flags,
        };
        let (expires, owner) = (clock::monotonic_seconds()?.saturating_add(timeout), UNOWNED);
        let both = [
            (flow.reverse(key.protocol), reply),
            (key, Flow { flags, ..flow }),
        ];
        both.into_iter().try_for_each(|(key, value)| {
            self.insert(
                &key,
                &Tracked {
                    value,
                    expires,
                    owner,
                },
            )
        })
    }
}

impl Tables {
    /// Tells the programs what they cannot read from their maps.
    pub(super) fn configure_conntrack(&self) -> Result<(), MapError> {
        let mut settings: Array<MapData, u32> = self.pinned(conntrack::CONNTRACK)?;
        settings.set(
            conntrack::PART_SIZE,
            &(self.layout(EVICTIONS)?.capacity / QUEUE_PARTS),
            0,
        )?;
        settings.set(conntrack::HAS_LEGACY, &u32::from(self.has_legacy()?), 0)
    }

    /// The entries that a table's map holds beyond its capacity, for evictable records.
    pub(super) fn reserve(&self, table: Table) -> Result<u32, MapError> {
        if table != Table::Connections {
            return Ok(0);
        }
        Ok(self.layout(EVICTIONS)?.capacity.saturating_mul(2))
    }

    /// Visits each direction of every connection, some twice. [`Flow::goes_on`] tells which are established.
    pub(crate) fn each_flow(&self, mut visit: impl FnMut(FlowKey, Flow)) -> Result<(), MapError> {
        self.recent()?.each(&mut visit)?;
        // `pintle net` may read a data path of 0.3.0.
        let Some(table) = found(self.open(Table::Connections))? else {
            return Ok(());
        };
        let now = clock::monotonic_seconds()?;
        table.each(|key, mut entry: Tracked<Flow>| {
            if is_evictable(&entry.value) {
                entry.value.flags &= !ESTABLISHED;
            }
            if entry.expires >= now {
                visit(key, entry.value);
            }
        })
    }

    /// Removes these directions of connections, unless a new connection has taken their place.
    pub(crate) fn remove_flows(&self, flows: &[(FlowKey, Flow)]) -> Result<(), MapError> {
        let mut recent = self.recent()?;
        self.change(Table::Connections, |table| {
            flows.iter().try_for_each(|(key, flow)| {
                recent.remove(key, flow)?;
                match table.get::<Flow>(key)? {
                    Some(now) if now.value.reverse(0) == flow.reverse(0) => table.remove(key),
                    _ => Ok(()),
                }
            })
        })
    }

    /// Lets time pass for all connections.
    #[cfg(test)]
    pub(crate) fn age(&self, seconds: u32) {
        use conntrack::MARK;
        let (mut table, mut all) = (self.open(Table::Connections).unwrap(), Vec::new());
        table
            .each(|key: FlowKey, entry: Tracked<Flow>| all.push((key, entry)))
            .unwrap();
        for (key, mut entry) in all {
            entry.expires = entry.expires.saturating_sub(seconds);
            if key.protocol == 17 {
                let began = entry
                    .value
                    .flags
                    .wrapping_sub(seconds << pintle_ebpf_abi::LAST);
                entry.value.flags = entry.value.flags & !MARK | began & MARK;
            }
            table.update(&key, &entry).unwrap();
        }
    }
}
