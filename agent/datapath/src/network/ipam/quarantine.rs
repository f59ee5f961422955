//! The addresses at which some node may still know an earlier pod.
//!
//! An address enters when its lease ends, and leaves when every node has received a revision from after the pod left the
//! API. If it is leased meanwhile, its [`Exposure`] says for which nodes this node has to enforce their policies.
//!
//! Owns an empty file `quarantine/<address>` for each. The files are not synced, so a power loss may take the newest, and a
//! new node has none for the previous owner of its `podCIDR`. Any address that is free at the start is therefore
//! *presumed* to be known to the nodes that have been stale since.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use pintle_kube_types::node_session::StaleNodes;
use pintle_util::error;
use pintle_util::sort::CollectTree as _;
use tokio::sync::Notify;

use super::{IpamError, remove_file};
use crate::network::policy::Exposure;

#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    /// A revision at which the API no longer had the earlier pod; `None` until a server has named one.
    since: Option<u64>,
    is_presumed: bool,
    has_file: bool,
}

impl Entry {
    /// Whether a node at this revision may still know the earlier pod.
    fn is_known_at(self, revision: u64) -> bool {
        self.since.is_none_or(|since| revision <= since)
    }

    fn is_over(self, nodes: &StaleNodes) -> bool {
        let stale = nodes.stale.iter().map(|(_, revision)| *revision);
        !stale.chain([nodes.others]).any(|it| self.is_known_at(it))
    }

    /// A restore from a snapshot takes the revision back.
    fn stamp(&mut self, revision: u64) {
        self.since = Some(self.since.map_or(revision, |since| since.min(revision)));
    }
}

/// See the module's description.
#[derive(Debug)]
pub(in crate::network) struct Quarantine {
    directory: PathBuf,
    entries: BTreeMap<Ipv4Addr, Entry>,
    /// The entry of all addresses that were free at the start.
    presumed: Option<Entry>,
    nodes: StaleNodes,
    /// Notified when an address enters.
    pub(in crate::network) entered: Arc<Notify>,
}

impl Quarantine {
    pub(super) fn open(state_dir: &Path) -> Result<Self, IpamError> {
        let directory = state_dir.join("quarantine");
        let error = |source| IpamError::Directory {
            path: directory.clone(),
            source,
        };
        let mut entries = BTreeMap::new();
        // It is created with the first file, so that an upgrade needs no free space.
        if directory.try_exists().map_err(error)? {
            for file in std::fs::read_dir(&directory).map_err(error)? {
                let name = file.map_err(error)?.file_name();
                if let Ok(address) = name.to_string_lossy().parse() {
                    let entry = Entry {
                        has_file: true,
                        ..Entry::default()
                    };
                    entries.insert(address, entry);
                }
            }
        }
        Ok(Self {
            directory,
            entries,
            presumed: Some(Entry {
                is_presumed: true,
                ..Entry::default()
            }),
            nodes: StaleNodes::default(),
            entered: Arc::default(),
        })
    }

    pub(in crate::network) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.presumed.is_none()
    }

    pub(super) fn has(&self, address: Ipv4Addr) -> bool {
        self.entries.contains_key(&address)
    }

    /// A full disk must not keep a pod from ending, so only [`reuse`](Self::reuse) insists on the file.
    pub(super) fn add(&mut self, address: Ipv4Addr) {
        self.entries.insert(address, Entry::default());
        if let Err(error) = self.store(address) {
            let error = error::chain(&error);
            tracing::warn!(%address, error, "failed to record the quarantine of an address");
        }
        self.entered.notify_one();
    }

    /// Precedes a new lease of the address.
    pub(super) fn reuse(&mut self, address: Ipv4Addr) -> Result<(), IpamError> {
        if let Some(presumed) = self.presumed {
            self.entries.entry(address).or_insert(presumed);
        }
        self.store(address)
    }

    /// The nodes that may know an earlier pod at the address.
    pub(in crate::network) fn exposure(&self, address: Ipv4Addr) -> Exposure {
        let Some(entry) = self.entries.get(&address) else {
            return Exposure::default();
        };
        let stale = self.nodes.stale.iter();
        let stale = stale.filter(|(_, revision)| entry.is_known_at(*revision));
        let has_unnamed = self.nodes.stale.len() >= StaleNodes::MAX;
        Exposure {
            nodes: stale.map(|(name, _)| name.clone()).collect_tree(),
            is_to_all: (has_unnamed || !entry.is_presumed) && entry.is_known_at(self.nodes.others),
        }
    }

    /// `is_withdrawn` says whether the API has stopped listing the earlier pod at an address.
    pub(super) fn update(
        &mut self,
        nodes: StaleNodes,
        is_withdrawn: &dyn Fn(Ipv4Addr) -> bool,
    ) -> Result<(), IpamError> {
        self.presumed.take_if(|entry| {
            entry.stamp(nodes.revision);
            entry.is_over(&nodes)
        });
        self.nodes = nodes;
        let mut result = Ok(());
        for (address, mut entry) in std::mem::take(&mut self.entries) {
            if entry.since.is_some() || is_withdrawn(address) {
                entry.stamp(self.nodes.revision);
            }
            if entry.is_over(&self.nodes) {
                result = result.and(remove_file(&self.path(address)));
            } else {
                self.entries.insert(address, entry);
                result = result.and(self.store(address));
            }
        }
        result
    }

    fn path(&self, address: Ipv4Addr) -> PathBuf {
        self.directory.join(address.to_string())
    }

    /// Creates the file of an address that is exposed.
    fn store(&mut self, address: Ipv4Addr) -> Result<(), IpamError> {
        let (path, is_exposed) = (self.path(address), !self.exposure(address).is_empty());
        let entry = self.entries.get_mut(&address);
        if let Some(entry) = entry.filter(|entry| is_exposed && !entry.has_file) {
            std::fs::create_dir_all(&self.directory)
                .and_then(|()| File::create(&path))
                .map_err(|source| IpamError::Write { path, source })?;
            entry.has_file = true;
        }
        Ok(())
    }
}
