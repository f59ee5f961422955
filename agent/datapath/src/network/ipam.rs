//! Which pod has which address.
//!
//! Owns one file per pod, `leases/<uid>`, which holds its address; written whole by rename
//! before the address is used, so a crash leaves either a lease or none. Leases outlast `pintle down` and a reboot.
//! They are not synced: a pod whose lease a power loss took gets the address that its status [lists](Listed).
//! Addresses are handed out in a circle, so one that was given back rests as long as possible
//! before another pod gets it, also across restarts: where the circle stands is the newest lease,
//! which stays as `last-lease` when it is given back. Addresses in [`quarantine`] come last.

mod quarantine;

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cidr::{index_of, size};
use pintle_kube_types::node_session::StaleNodes;
use pintle_util::atomic::{self, Durability};
use pintle_util::sort::Order as _;
use pintle_view::static_pod;

use crate::cidr::Address;
use quarantine::Quarantine;

/// Addresses never given to pods: the network and the gateway at the start, the broadcast
/// address at the end.
const RESERVED: u128 = 2;
/// Folder of the leases in the state directory.
const LEASES: &str = "leases";
/// The newest of those that were given back, beside them.
const LAST: &str = "last-lease";

/// A lease that cannot be given, kept or given back.
#[derive(Debug, thiserror::Error)]
pub enum IpamError {
    /// Every address is taken.
    #[error("no free pod address in {0}; hint: remove pods from this node")]
    Exhausted(Ipv4Net),
    /// The uid cannot be a file name.
    #[error("invalid pod UID `{0}`")]
    Uid(String),
    /// The directory of the leases cannot be used.
    #[error("failed to access the address lease directory {path}")]
    Directory {
        /// The directory.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// A lease cannot be written.
    #[error("failed to write the address lease {path}")]
    Write {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// A lease cannot be removed.
    #[error("failed to remove the address lease {path}")]
    Remove {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
}

/// The addresses that the statuses of this node's pods list, each with the pods' UIDs. Other nodes take such an address
/// for that pod's, whether it has a lease or not.
#[derive(Debug, Default)]
pub(super) struct Listed(BTreeMap<Ipv4Addr, Vec<String>>);

impl Listed {
    /// `pods` are those of the API.
    pub(super) fn of(pods: &[Arc<Pod>]) -> Self {
        let mut listed = Self::default();
        for pod in pods.iter().filter(|pod| !pod.host_network()) {
            let mirrored = pod.annotation(static_pod::MIRROR);
            let uid = mirrored.or(pod.metadata.uid.as_deref()).unwrap_or_default();
            for address in pod.held_ips() {
                let IpAddr::V4(address) = address else {
                    continue;
                };
                listed.0.entry(address).or_default().push(uid.to_owned());
            }
        }
        listed
    }

    fn has(&self, address: Ipv4Addr) -> bool {
        self.0.contains_key(&address)
    }

    /// The address that only this pod lists.
    fn of_pod(&self, uid: &str) -> Option<Ipv4Addr> {
        let (address, _) = self.0.iter().find(|(_, uids)| **uids == [uid])?;
        Some(*address)
    }
}

/// The leases of one node.
#[derive(Debug)]
pub(super) struct Ipam {
    state_dir: PathBuf,
    directory: PathBuf,
    cidr: Ipv4Net,
    leases: BTreeMap<String, Ipv4Addr>,
    taken: HashSet<Ipv4Addr>,
    /// Index in the range after which the search starts.
    last: u128,
    /// The number of leases since the start, and which of them each address had last.
    leased: u64,
    serials: BTreeMap<Ipv4Addr, u64>,
    pub(super) quarantine: Quarantine,
}

impl Ipam {
    /// Reads the leases that are there.
    pub(super) fn open(state_dir: &Path, cidr: Ipv4Net) -> Result<Self, IpamError> {
        let directory = state_dir.join(LEASES);
        let error = |source| IpamError::Directory {
            path: directory.clone(),
            source,
        };
        std::fs::create_dir_all(&directory).map_err(error)?;
        let mut ipam = Self {
            state_dir: state_dir.to_owned(),
            directory: directory.clone(),
            cidr,
            leases: BTreeMap::new(),
            taken: HashSet::new(),
            last: RESERVED - 1,
            leased: 0,
            serials: BTreeMap::new(),
            quarantine: Quarantine::open(state_dir)?,
        };
        let mut newest = SystemTime::UNIX_EPOCH;
        let last = state_dir.join(LAST);
        if let Some(address) = read(&last) {
            ipam.see(&last, address, &mut newest);
        }
        for entry in std::fs::read_dir(&directory).map_err(error)? {
            let entry = entry.map_err(error)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let address = read(&entry.path())
                .filter(|address| is_uid(&name) && !ipam.taken.contains(address));
            let Some(address) = address else {
                tracing::warn!(lease = %entry.path().display(), "removing an invalid address lease");
                remove_file(&entry.path())?;
                continue;
            };
            ipam.taken.insert(address);
            ipam.leases.insert(name, address);
            ipam.see(&entry.path(), address, &mut newest);
        }
        Ok(ipam)
    }

    /// The circle stands at the lease that was written last.
    fn see(&mut self, path: &Path, address: Ipv4Addr, newest: &mut SystemTime) {
        if let (Some(written), Some(index)) = (
            written(path),
            index_of(self.cidr.into(), IpAddr::V4(address)),
        ) && written >= *newest
        {
            *newest = written;
            self.last = index;
        }
    }

    /// [`lease_among`](Self::lease_among) pods that list no address.
    pub(super) fn lease(&mut self, uid: &str) -> Result<Ipv4Addr, IpamError> {
        self.lease_among(uid, &Listed::default())
    }

    /// The pod's address: the one that it has or lists, else a free one that no pod lists. A lease outside the range,
    /// left from before the node got another one, is replaced.
    pub(super) fn lease_among(
        &mut self,
        uid: &str,
        listed: &Listed,
    ) -> Result<Ipv4Addr, IpamError> {
        if let Some(address) = self.leases.get(uid).copied() {
            if self.cidr.contains(&address) {
                return Ok(address);
            }
            self.release(uid)?;
        }
        if !is_uid(uid) {
            return Err(IpamError::Uid(uid.to_owned()));
        }
        let own = listed.of_pod(uid);
        let restored = own.and_then(|own| self.free().find(|(_, address)| *address == own));
        let (index, address) = restored
            .or_else(|| self.choose(listed))
            .ok_or(IpamError::Exhausted(self.cidr))?;
        self.quarantine.reuse(address)?;
        self.write(uid, address)?;
        self.last = index;
        self.leased += 1;
        self.serials.insert(address, self.leased);
        self.taken.insert(address);
        self.leases.insert(uid.to_owned(), address);
        Ok(address)
    }

    /// The next address that is not in quarantine. If all are, the half that was leased longest ago is spared: a stale node
    /// knows only the pods from before it became stale.
    fn choose(&self, listed: &Listed) -> Option<(u128, Ipv4Addr)> {
        let unlisted = || self.free().filter(|(_, address)| !listed.has(*address));
        if let Some(next) = unlisted().find(|(_, address)| !self.quarantine.has(*address)) {
            return Some(next);
        }
        let serial = |address: Ipv4Addr| self.serials.get(&address).copied().unwrap_or(0);
        let mut serials: Vec<u64> = unlisted().map(|(_, address)| serial(address)).collect();
        serials.order();
        let median = *serials.get(serials.len() / 2)?;
        unlisted().find(|(_, address)| serial(*address) >= median)
    }

    /// Ends the quarantine of the addresses whose earlier pods no node knows any more.
    pub(super) fn set_stale_nodes(
        &mut self,
        nodes: StaleNodes,
        listed: &Listed,
    ) -> Result<(), IpamError> {
        let is_withdrawn = |address| self.taken.contains(&address) || !listed.has(address);
        self.quarantine.update(nodes, &is_withdrawn)
    }

    /// The address of a pod that has one.
    pub(super) fn get(&self, uid: &str) -> Option<Ipv4Addr> {
        self.leases.get(uid).copied()
    }

    /// Gives the pod's address back.
    pub(super) fn release(&mut self, uid: &str) -> Result<(), IpamError> {
        let Some(address) = self.leases.get(uid).copied() else {
            return Ok(());
        };
        self.quarantine.add(address);
        remove(&self.state_dir, uid)?;
        self.leases.remove(uid);
        self.taken.remove(&address);
        Ok(())
    }

    /// Why no pod can have an address, if none can.
    pub(super) fn check_room(&self) -> Result<(), IpamError> {
        match self.free().next() {
            Some(_) => Ok(()),
            None => Err(IpamError::Exhausted(self.cidr)),
        }
    }

    /// All leases by uid.
    pub(super) fn leases(&self) -> impl Iterator<Item = (&String, &Ipv4Addr)> {
        self.leases.iter()
    }

    /// The addresses without a lease and their indexes, in the order of the circle.
    fn free(&self) -> impl Iterator<Item = (u128, Ipv4Addr)> {
        let count = size(self.cidr.into()).saturating_sub(RESERVED + 1);
        let next = self.last.max(RESERVED - 1) - (RESERVED - 1);
        (0..count)
            .map(move |step| RESERVED + (next + step) % count)
            .filter_map(|index| Some((index, Ipv4Addr::nth(self.cidr, index)?)))
            .filter(|(_, address)| !self.taken.contains(address))
    }

    fn write(&self, uid: &str, address: Ipv4Addr) -> Result<(), IpamError> {
        let path = self.directory.join(uid);
        let lease = format!("{address}\n");
        atomic::write(&path, lease.as_bytes(), 0o666, Durability::Unsynced)
            .map_err(|source| IpamError::Write { path, source })
    }
}

/// The address that a lease is of.
fn read(path: &Path) -> Option<Ipv4Addr> {
    std::fs::read_to_string(path).ok()?.trim().parse().ok()
}

fn written(path: &Path) -> Option<SystemTime> {
    std::fs::metadata(path).ok()?.modified().ok()
}

/// Whether the node has ever had a pod network.
pub(super) fn has_any(state_dir: &Path) -> bool {
    state_dir.join(LEASES).exists()
}

/// Who has leases.
pub(super) fn names(state_dir: &Path) -> Result<Vec<String>, IpamError> {
    let path = state_dir.join(LEASES);
    let entries = match std::fs::read_dir(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(|source| IpamError::Directory { path, source })?,
    };
    let names = entries
        .flatten()
        .map(|entry| entry.file_name().to_string_lossy().into_owned());
    Ok(names.filter(|name| is_uid(name)).collect())
}

/// Removes one lease, which is remembered if it is newer than the last one that was.
pub(super) fn remove(state_dir: &Path, uid: &str) -> Result<(), IpamError> {
    let path = state_dir.join(LEASES).join(uid);
    let last = state_dir.join(LAST);
    if written(&path) < written(&last) {
        return remove_file(&path);
    }
    // The time of writing goes along.
    match std::fs::rename(&path, &last) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(IpamError::Remove { path, source })
        }
        _ => Ok(()),
    }
}

pub(super) fn remove_file(path: &Path) -> Result<(), IpamError> {
    match std::fs::remove_file(path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(IpamError::Remove {
            path: path.to_owned(),
            source,
        }),
        _ => Ok(()),
    }
}

/// Whether the text can be a file of its own here.
pub(super) fn is_uid(text: &str) -> bool {
    !text.is_empty()
        && text.len() <= 128
        && !text.starts_with('.')
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn cidr(text: &str) -> Ipv4Net {
        text.parse().unwrap()
    }

    #[test]
    fn samples_of_a_lease() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Ipam::open(dir.path(), cidr("10.244.0.0/24")).unwrap();
        let samples = pintle_samples::of(pintle_util::formats::IPAM, "lease");
        let lease = dir.path().join("leases/old");
        open().lease("old").unwrap();
        samples.assert_written(&std::fs::read(&lease).unwrap());
        for sample in samples.read() {
            std::fs::write(&lease, &sample).unwrap();
            assert_eq!(open().get("old"), Some(Ipv4Addr::new(10, 244, 0, 2)));
        }
        std::fs::remove_file(&lease).unwrap();
        std::fs::write(dir.path().join("last-lease"), b"10.244.0.7\n").unwrap();
        assert_eq!(open().lease("new").unwrap(), Ipv4Addr::new(10, 244, 0, 8));
    }

    #[test]
    fn the_same_pod_keeps_its_address_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let mut ipam = Ipam::open(dir.path(), cidr("10.244.0.0/24")).unwrap();
        let first = ipam.lease("a").unwrap();
        assert_eq!(first, Ipv4Addr::new(10, 244, 0, 2));
        assert_eq!(ipam.lease("b").unwrap(), Ipv4Addr::new(10, 244, 0, 3));
        assert_eq!(ipam.lease("a").unwrap(), first);
        let mut ipam = Ipam::open(dir.path(), cidr("10.244.0.0/24")).unwrap();
        assert_eq!(ipam.lease("a").unwrap(), first);
        assert_eq!(ipam.get("b"), Some(Ipv4Addr::new(10, 244, 0, 3)));
    }

    #[test]
    fn a_freed_address_rests_until_the_circle_comes_round() {
        let dir = tempfile::tempdir().unwrap();
        let mut ipam = Ipam::open(dir.path(), cidr("10.244.0.0/29")).unwrap();
        let first = ipam.lease("0").unwrap();
        ipam.release("0").unwrap();
        let mut order = vec![first];
        for uid in 1..6 {
            let address = ipam.lease(&uid.to_string()).unwrap();
            ipam.release(&uid.to_string()).unwrap();
            order.push(address);
            for revision in [uid * 10, uid * 10 + 2] {
                let confirmed = nodes(revision, None, revision - 1);
                ipam.set_stale_nodes(confirmed, &Listed::default()).unwrap();
            }
        }
        assert_eq!(order.first(), order.last());
        assert_eq!(order.iter().collect::<HashSet<_>>().len(), 5);
    }

    #[test]
    fn a_freed_address_rests_across_restarts_too() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Ipam::open(dir.path(), cidr("10.244.0.0/24")).unwrap();
        let mut ipam = open();
        ipam.lease("a").unwrap();
        // The clock of files ticks every few milliseconds.
        std::fs::File::options()
            .append(true)
            .open(dir.path().join("leases/a"))
            .and_then(|file| file.set_modified(SystemTime::UNIX_EPOCH))
            .unwrap();
        ipam.lease("b").unwrap();
        ipam.release("b").unwrap();
        assert_eq!(open().lease("c").unwrap(), Ipv4Addr::new(10, 244, 0, 4));
        open().release("c").unwrap();
        let ipam = open();
        assert_eq!(ipam.leases().count(), 1, "the last lease is nobody's");
        assert_eq!(ipam.last, 4);
    }

    /// Pods by UID, phase and the last byte of the address.
    fn listed(pods: &[(&str, &str, u8)]) -> Listed {
        let pod = |(uid, phase, host): &(&str, &str, u8)| {
            let status = json!({"phase": phase, "podIPs": [{"ip": format!("10.244.0.{host}")}]});
            let pod = json!({"metadata": {"uid": uid}, "status": status});
            Arc::new(serde_json::from_value(pod).unwrap())
        };
        Listed::of(&pods.iter().map(pod).collect::<Vec<_>>())
    }

    #[test]
    fn statuses_restore_lost_leases_and_lend_no_address() {
        let dir = tempfile::tempdir().unwrap();
        let mut ipam = Ipam::open(dir.path(), cidr("10.244.0.0/29")).unwrap();
        let listed = listed(&[
            ("waiting", "Running", 2),
            ("ended", "Succeeded", 3),
            ("twin", "Running", 4),
            ("other-twin", "Running", 4),
            ("kept", "Running", 5),
        ]);
        let mut lease = |uid| ipam.lease_among(uid, &listed).ok().map(|it| it.octets()[3]);
        assert_eq!(lease("new"), Some(3));
        assert_eq!(lease("twin"), Some(6));
        assert_eq!(lease("late"), None);
        assert_eq!(lease("kept"), Some(5));
        assert_eq!(lease("waiting"), Some(2));
    }

    /// `cut` is the revision of a stale node.
    fn nodes(revision: u64, cut: Option<u64>, others: u64) -> StaleNodes {
        let stale = cut.map(|it| ("cut".to_owned(), it)).into_iter().collect();
        StaleNodes {
            revision,
            stale,
            others,
        }
    }

    /// Whether any node, and whether the stale one, may know an earlier pod at the address.
    fn exposure(ipam: &Ipam, address: Ipv4Addr) -> (bool, bool) {
        let exposure = ipam.quarantine.exposure(address);
        (exposure.is_to_all, exposure.nodes.contains("cut"))
    }

    #[test]
    fn an_address_is_in_quarantine_until_every_node_knows_that_its_pod_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Ipam::open(dir.path(), cidr("10.244.0.0/30")).unwrap();
        let (mut ipam, none) = (open(), Listed::default());
        ipam.set_stale_nodes(nodes(1, None, 2), &none).unwrap();
        let address = ipam.lease("old").unwrap();
        assert!(ipam.quarantine.is_empty());

        ipam.release("old").unwrap();
        let old = listed(&[("old", "Running", 2)]);
        ipam.set_stale_nodes(nodes(10, None, 5), &old).unwrap();
        ipam.set_stale_nodes(nodes(20, None, 15), &old).unwrap();
        assert_eq!(exposure(&ipam, address), (true, false), "still listed");
        ipam.set_stale_nodes(nodes(30, None, 25), &none).unwrap();
        assert_eq!(ipam.lease("new").unwrap(), address);
        assert_eq!(exposure(&ipam, address), (true, false));
        ipam.set_stale_nodes(nodes(40, Some(25), 35), &none)
            .unwrap();
        assert_eq!(exposure(&ipam, address), (false, true));

        let mut ipam = open();
        assert_eq!(exposure(&ipam, address), (true, false), "after a crash");
        ipam.set_stale_nodes(nodes(50, Some(25), 45), &none)
            .unwrap();
        ipam.set_stale_nodes(nodes(60, Some(25), 55), &none)
            .unwrap();
        assert_eq!(exposure(&ipam, address), (false, true));
        ipam.set_stale_nodes(nodes(70, None, 65), &none).unwrap();
        assert!(ipam.quarantine.is_empty());
        assert_eq!(exposure(&open(), address), (false, false));
    }

    #[test]
    fn a_node_that_was_stale_before_the_start_may_know_any_free_address() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Ipam::open(dir.path(), cidr("10.244.0.0/24")).unwrap();
        let kept = open().lease("kept").unwrap();
        let mut ipam = open();
        let new = ipam.lease("new").unwrap();
        assert_eq!(exposure(&ipam, new), (false, false));
        let stale = nodes(50, Some(25), 45);
        ipam.set_stale_nodes(stale, &Listed::default()).unwrap();
        assert_eq!(exposure(&ipam, new), (false, true));
        assert_eq!(exposure(&ipam, kept), (false, false));
        assert_eq!(exposure(&open(), new), (true, false), "after a crash");
    }

    #[test]
    fn an_address_in_quarantine_is_leased_last() {
        let dir = tempfile::tempdir().unwrap();
        let mut ipam = Ipam::open(dir.path(), cidr("10.244.0.0/29")).unwrap();
        let addresses = ["a", "b", "c", "d", "e"].map(|uid| ipam.lease(uid).unwrap());
        ipam.release("c").unwrap();
        for confirmed in [nodes(10, None, 5), nodes(20, None, 15)] {
            ipam.set_stale_nodes(confirmed, &Listed::default()).unwrap();
        }
        ipam.release("a").unwrap();
        assert_eq!(ipam.lease("f").unwrap(), addresses[2]);
        assert_eq!(ipam.lease("g").unwrap(), addresses[0]);
    }

    #[test]
    fn a_cidr_that_wraps_in_quarantine_spares_the_addresses_of_old_pods() {
        let dir = tempfile::tempdir().unwrap();
        let mut ipam = Ipam::open(dir.path(), cidr("10.244.0.0/28")).unwrap();
        let old = ["a", "b", "c", "d"].map(|uid| ipam.lease(uid).unwrap());
        for uid in ["a", "b", "c", "d"] {
            ipam.release(uid).unwrap();
        }
        let mut previous = None;
        for _ in 0..40 {
            let address = ipam.lease("job").unwrap();
            assert!(!old.contains(&address) && previous.replace(address) != Some(address));
            ipam.release("job").unwrap();
        }
        for uid in 0..13 {
            ipam.lease(&uid.to_string()).unwrap();
        }
    }

    #[test]
    fn torn_and_foreign_files_are_no_leases() {
        let dir = tempfile::tempdir().unwrap();
        let leases = dir.path().join(LEASES);
        std::fs::create_dir(&leases).unwrap();
        std::fs::write(leases.join("empty"), "").unwrap();
        std::fs::write(leases.join(".partial"), "10.244.0.9\n").unwrap();
        std::fs::write(leases.join("one"), "10.244.0.7\n").unwrap();
        let mut ipam = Ipam::open(dir.path(), cidr("10.244.0.0/24")).unwrap();
        assert_eq!(ipam.leases().count(), 1);
        assert_eq!(std::fs::read_dir(&leases).unwrap().count(), 1);
        assert_eq!(ipam.lease("two").unwrap(), Ipv4Addr::new(10, 244, 0, 8));
        assert!(matches!(ipam.lease("../x"), Err(IpamError::Uid(_))));
    }

    #[test]
    fn a_full_range_says_so_and_a_new_range_moves_pods() {
        let dir = tempfile::tempdir().unwrap();
        let mut ipam = Ipam::open(dir.path(), cidr("10.244.0.0/30")).unwrap();
        ipam.lease("a").unwrap();
        assert!(matches!(ipam.lease("b"), Err(IpamError::Exhausted(_))));
        let mut ipam = Ipam::open(dir.path(), cidr("10.245.0.0/30")).unwrap();
        assert_eq!(ipam.lease("a").unwrap(), Ipv4Addr::new(10, 245, 0, 2));
        for tiny in ["10.0.0.0/31", "10.0.0.0/32"] {
            let dir = tempfile::tempdir().unwrap();
            let mut ipam = Ipam::open(dir.path(), cidr(tiny)).unwrap();
            assert!(matches!(ipam.lease("a"), Err(IpamError::Exhausted(_))));
        }
    }

    proptest! {
        /// Whatever is leased, released and reopened in whatever order: no address is given
        /// twice, reserved ones never, and a pod keeps its address until it gives it back.
        #[test]
        fn addresses_are_never_shared(
            steps in prop::collection::vec((0_u8..12, 0_u8..4), 1..80),
        ) {
            let range = cidr("10.244.3.0/28");
            let dir = tempfile::tempdir().unwrap();
            let mut ipam = Ipam::open(dir.path(), range).unwrap();
            let mut model: BTreeMap<String, Ipv4Addr> = BTreeMap::new();
            for (pod, action) in steps {
                let uid = format!("pod-{pod}");
                match action {
                    0 => { ipam.release(&uid).unwrap(); model.remove(&uid); }
                    1 => ipam = Ipam::open(dir.path(), range).unwrap(),
                    _ => {
                        let address = ipam.lease(&uid).unwrap();
                        prop_assert!(model.get(&uid).is_none_or(|old| *old == address));
                        model.insert(uid, address);
                    }
                }
                let unique: HashSet<_> = model.values().collect();
                prop_assert_eq!(unique.len(), model.len());
                for address in model.values() {
                    let index = index_of(range.into(), IpAddr::V4(*address)).unwrap();
                    prop_assert!((2..15).contains(&index));
                }
                prop_assert_eq!(ipam.leases().count(), model.len());
            }
        }
    }
}
