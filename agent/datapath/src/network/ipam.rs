//! Which pod has which address.
//!
//! Owns one file per pod, `leases/<uid>`, which holds its address; written whole by rename
//! before the address is used, so a crash leaves either a lease or none. Nothing is synced to
//! disk: after a power failure no pod is left, and a file that came out empty is no lease.
//! Addresses are handed out in a circle, so one that was given back rests as long as possible
//! before another pod gets it, also across restarts: where the circle stands is the newest lease,
//! which stays as `last-lease` when it is given back.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use ipnet::Ipv4Net;
use pintle_kube_types::cidr::{index_of, size};
use pintle_util::atomic::{self, Durability};

use crate::cidr::Address;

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

    /// The pod's address: the one it has, else a free one. A lease outside the range, left
    /// from before the node got another one, is replaced.
    pub(super) fn lease(&mut self, uid: &str) -> Result<Ipv4Addr, IpamError> {
        if let Some(address) = self.leases.get(uid).copied() {
            if self.cidr.contains(&address) {
                return Ok(address);
            }
            self.release(uid)?;
        }
        if !is_uid(uid) {
            return Err(IpamError::Uid(uid.to_owned()));
        }
        let (index, address) = self.free().ok_or(IpamError::Exhausted(self.cidr))?;
        self.write(uid, address)?;
        self.last = index;
        self.taken.insert(address);
        self.leases.insert(uid.to_owned(), address);
        Ok(address)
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
        remove(&self.state_dir, uid)?;
        self.leases.remove(uid);
        self.taken.remove(&address);
        Ok(())
    }

    /// Why no pod can have an address, if none can.
    pub(super) fn check_room(&self) -> Result<(), IpamError> {
        match self.free() {
            Some(_) => Ok(()),
            None => Err(IpamError::Exhausted(self.cidr)),
        }
    }

    /// All leases by uid.
    pub(super) fn leases(&self) -> impl Iterator<Item = (&String, &Ipv4Addr)> {
        self.leases.iter()
    }

    fn free(&self) -> Option<(u128, Ipv4Addr)> {
        let end = size(self.cidr.into()).checked_sub(1)?;
        let count = end.checked_sub(RESERVED)?;
        (1..=count)
            .map(|step| {
                let position = (self.last.max(RESERVED - 1) - (RESERVED - 1) + step - 1) % count;
                RESERVED + position
            })
            .filter_map(|index| Some((index, Ipv4Addr::nth(self.cidr, index)?)))
            .find(|(_, address)| !self.taken.contains(address))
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

/// Whether the node has ever leased an address, and was not taken off its host since.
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

/// Removes all leases from a state directory, in which nothing else is left then.
pub(super) fn remove_all(state_dir: &Path) -> Result<(), IpamError> {
    remove_file(&state_dir.join(LAST))?;
    let path = state_dir.join(LEASES);
    pintle_host::remove::tree(&path).map_err(|source| IpamError::Directory { path, source })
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
