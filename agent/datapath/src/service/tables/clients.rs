//! The aliases of IPv6 clients, which must last as long as a connection in the connection table has them.

use aya::maps::MapError;
use pintle_ebpf_abi::kept::{KeptAlias, alias_key, is_alias_key};
use pintle_ebpf_abi::table::{Table, Tracked};
use pintle_ebpf_abi::{Address6, Flow, FlowKey, is_client_alias, map};

use super::connections::is_evictable;
use super::{Opened, Tables};
use crate::sys::clock;

/// Seconds before a scan of the connections in which one that it misses may have been established.
const GRACE: u32 = 2;

/// The aliases in the table, with their addresses.
fn kept(table: &Opened) -> Result<Vec<(u32, Address6)>, MapError> {
    let mut kept = Vec::new();
    table.each(|key: Address6, entry: Tracked<Address6>| {
        if is_alias_key(&key) {
            kept.push((key.a, entry.value));
        }
    })?;
    Ok(kept)
}

impl Tables {
    /// The address of a client with established connections.
    pub(crate) fn client(&self, alias: u32) -> Option<Address6> {
        let entry = self.open(Table::Clients).ok()?.get(&alias_key(alias));
        Some(entry.ok()??.value)
    }

    /// The aliases and addresses of all such clients.
    pub(crate) fn clients(&self) -> Result<Vec<(u32, Address6)>, MapError> {
        kept(&self.open(Table::Clients)?)
    }

    /// Keeps a client's established connections while `switch` gives its address the cluster's alias `new`, as when it
    /// becomes an endpoint. The programs must already find the address for that alias.
    pub(crate) fn rename_client(
        &self,
        address: Address6,
        new: u32,
        switch: impl FnOnce() -> Result<(), MapError>,
    ) -> Result<(), MapError> {
        let kept = self.open(Table::Clients)?.get::<KeptAlias>(&address)?;
        let Some(old) = kept.map(|it| it.value.alias) else {
            return switch();
        };
        let rename = |it: u32| if it == old { new } else { it };
        let renamed = |mut key: FlowKey, mut entry: Tracked<Flow>| {
            (key.source, key.destination) = (rename(key.source), rename(key.destination));
            let flow = &mut entry.value;
            (flow.source, flow.destination) = (rename(flow.source), rename(flow.destination));
            (key, entry)
        };
        let (mut table, mut entries) = (self.open(Table::Connections)?, Vec::new());
        table.each(|key: FlowKey, entry: Tracked<Flow>| {
            let (is_client, flow) = ([key.source, key.destination].contains(&old), entry.value);
            if !is_evictable(&flow) && (is_client || [flow.source, flow.destination].contains(&old))
            {
                entries.push((is_client, key, entry));
            }
        })?;
        // No packet finds these copies yet.
        for (_, key, entry) in entries.iter().filter(|it| it.0) {
            let (key, entry) = renamed(*key, *entry);
            table.insert(&key, &entry)?;
        }
        switch()?;
        for (_, key, _) in entries.iter().filter(|it| !it.0) {
            if let Some(entry) = table.get::<Flow>(key)? {
                table.update(key, &renamed(*key, entry).1)?;
            }
        }
        let mut replaced = entries.iter().filter(|it| it.0);
        replaced.try_for_each(|(_, key, _)| table.remove(key))
    }

    /// Removes the aliases that no connection has.
    pub(super) fn prune_clients(&self) -> Result<(), MapError> {
        if !self.is_used(map::CLIENTS)? {
            return Ok(());
        }
        let begun = clock::monotonic_seconds()?.saturating_sub(GRACE);
        let mut in_use = foldhash::HashSet::<u32>::default();
        let connections = self.open(Table::Connections)?;
        connections.each(|key: FlowKey, entry: Tracked<Flow>| {
            let clients = [key.source, entry.value.destination].into_iter();
            let clients = clients.filter(|it| is_client_alias(*it) && !is_evictable(&entry.value));
            in_use.extend(clients);
        })?;
        let mut table = self.open(Table::Clients)?;
        for (alias, address) in kept(&table)? {
            if in_use.contains(&alias) {
                continue;
            }
            match table.get::<KeptAlias>(&address)? {
                Some(it) if it.value.alias == alias && it.value.used >= begun => continue,
                Some(it) if it.value.alias == alias => table.remove(&address)?,
                _ => {}
            }
            table.remove(&alias_key(alias))?;
        }
        Ok(())
    }
}
