//! A disk that loses what was not synced.
//!
//! A [`Drive`] outlives the member that uses it. When the power goes, what was written and not
//! synced is there whole, in part or not at all, sector by sector or cut somewhere; changes of
//! names since their directory was synced happened up to some point in their order. Syncs can
//! take long or fail, and the disk can be full. A handle from before the power went does nothing
//! any more.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redb::{BackendError, StorageBackend};
use tokio::time::Instant;

use crate::disk::{Disk, DiskFile};

/// What is written in one go or not at all.
const SECTOR: usize = 512;

/// One disk. Clones are the same.
#[derive(Debug, Clone)]
pub(crate) struct Drive {
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    /// Counts the times the power went.
    epoch: u64,
    /// After so many operations it goes by itself.
    left: Option<u64>,
    random: StdRng,
    next: u64,
    files: BTreeMap<u64, Contents>,
    directories: BTreeSet<PathBuf>,
    names: BTreeMap<PathBuf, u64>,
    /// As far as it is durable, and what was done to it since, in order.
    durable: BTreeMap<PathBuf, u64>,
    renamed: Vec<Renamed>,
    locked: BTreeSet<PathBuf>,
    trouble: Trouble,
    /// No sync completes before this.
    stalled_until: Instant,
    /// Syncs whose time has not passed yet.
    syncs: u32,
}

/// What is wrong with a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Trouble {
    /// Time of every sync.
    pub(super) sync: Duration,
    /// Longest random delay of any work off the store's thread.
    pub(super) slow: Duration,
    /// Of a thousand syncs, how many fail.
    pub(super) failing: u32,
    /// Nothing more can be written to the log.
    pub(super) full: bool,
}

impl Default for Trouble {
    fn default() -> Self {
        Self {
            sync: Duration::ZERO,
            slow: Duration::from_millis(2),
            failing: 0,
            full: false,
        }
    }
}

#[derive(Debug, Clone)]
struct Renamed {
    directory: PathBuf,
    change: Change,
}

#[derive(Debug, Clone)]
enum Change {
    Link(PathBuf, u64),
    Unlink(PathBuf),
    Move(PathBuf, PathBuf),
}

#[derive(Debug, Clone, Default)]
struct Contents {
    now: Vec<u8>,
    durable: Vec<u8>,
    pending: Vec<Pending>,
}

#[derive(Debug, Clone)]
enum Pending {
    Write(usize, Vec<u8>),
    Length(usize),
}

fn write(into: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if into.len() < end {
        into.resize(end, 0);
    }
    into[offset..end].copy_from_slice(bytes);
}

impl Contents {
    fn write(&mut self, offset: usize, bytes: &[u8]) {
        write(&mut self.now, offset, bytes);
        self.pending.push(Pending::Write(offset, bytes.to_vec()));
    }

    fn set_length(&mut self, length: usize) {
        self.now.resize(length, 0);
        self.pending.push(Pending::Length(length));
    }

    fn sync(&mut self) {
        for pending in self.pending.drain(..) {
            match pending {
                Pending::Write(offset, bytes) => write(&mut self.durable, offset, &bytes),
                Pending::Length(length) => self.durable.resize(length, 0),
            }
        }
    }

    /// What was written since the last sync does not get there.
    fn lose_writes(&mut self) {
        let is_length = |pending: &Pending| matches!(pending, Pending::Length(_));
        self.pending.retain(is_length);
    }

    /// What is found after the power went.
    fn lose(&mut self, random: &mut StdRng) {
        let fate = random.random_range(0..4);
        for pending in self.pending.drain(..) {
            match pending {
                Pending::Length(length) => {
                    if fate == 0 || random.random() {
                        self.durable.resize(length, 0);
                    }
                }
                Pending::Write(offset, bytes) => match fate {
                    // Everything was about to be durable.
                    0 => write(&mut self.durable, offset, &bytes),
                    1 => {}
                    // Cut somewhere.
                    2 => {
                        let kept = random.random_range(0..=bytes.len());
                        let kept = if offset % SECTOR == 0 && bytes.len() >= SECTOR {
                            kept - kept % SECTOR
                        } else {
                            kept
                        };
                        let kept = if random.random() { bytes.len() } else { kept };
                        // An append that did not get there ends the file.
                        if offset <= self.durable.len() {
                            write(&mut self.durable, offset, &bytes[..kept]);
                        }
                    }
                    _ => {
                        // Any sectors.
                        let mut at = 0;
                        while at < bytes.len() {
                            let to = (offset + at) / SECTOR * SECTOR + SECTOR - offset;
                            let to = to.min(bytes.len());
                            if random.random() {
                                write(&mut self.durable, offset + at, &bytes[at..to]);
                            }
                            at = to;
                        }
                    }
                },
            }
        }
        self.now.clone_from(&self.durable);
    }
}

impl State {
    fn apply(&mut self, change: Change) {
        match change {
            Change::Link(path, id) => {
                self.durable.insert(path, id);
            }
            Change::Unlink(path) => {
                self.durable.remove(&path);
            }
            Change::Move(from, to) => {
                if let Some(id) = self.durable.remove(&from) {
                    self.durable.insert(to, id);
                }
            }
        }
    }

    fn change(&mut self, path: &Path, change: Change) {
        let directory = path.parent().unwrap_or(path).to_path_buf();
        self.renamed.push(Renamed { directory, change });
    }

    fn make(&mut self, path: &Path) -> u64 {
        self.next += 1;
        let id = self.next;
        self.files.insert(id, Contents::default());
        self.names.insert(path.to_path_buf(), id);
        self.change(path, Change::Link(path.to_path_buf(), id));
        id
    }

    fn id(&self, path: &Path) -> io::Result<u64> {
        let id = self.names.get(path).copied();
        id.ok_or_else(|| io::Error::new(ErrorKind::NotFound, "no such file"))
    }
}

impl Drive {
    /// An empty disk.
    pub(super) fn new(seed: u64) -> Self {
        Self {
            state: Arc::new(Mutex::new(State {
                epoch: 0,
                left: None,
                random: StdRng::seed_from_u64(seed),
                next: 0,
                files: BTreeMap::new(),
                directories: BTreeSet::new(),
                names: BTreeMap::new(),
                durable: BTreeMap::new(),
                renamed: Vec::new(),
                locked: BTreeSet::new(),
                trouble: Trouble::default(),
                stalled_until: Instant::now(),
                syncs: 0,
            })),
        }
    }

    /// As a member uses it until the power goes.
    pub(super) fn mount(&self) -> Mounted {
        Mounted {
            epoch: self.state.lock().epoch,
            drive: self.clone(),
        }
    }

    /// How long so many syncs take that begin now.
    pub(super) fn time_of(&self, syncs: u32) -> Duration {
        let state = self.state.lock();
        state.trouble.sync * syncs + state.stalled_until.duration_since(Instant::now())
    }

    /// The time of the syncs since the last call. They return at once, so the caller has it pass afterwards.
    pub(super) fn take_sync_time(&self) -> Duration {
        let syncs = std::mem::take(&mut self.state.lock().syncs);
        if syncs == 0 {
            return Duration::ZERO;
        }
        self.time_of(syncs)
    }

    /// A hiccup.
    pub(super) fn stall(&self, time: Duration) {
        self.state.lock().stalled_until = Instant::now() + time;
    }

    /// The random delay of the next work.
    pub(super) fn takes(&self) -> Duration {
        let mut state = self.state.lock();
        let slow = state.trouble.slow;
        state.random.random_range(Duration::ZERO..=slow)
    }

    /// What is wrong with it from now on.
    pub(super) fn trouble(&self, trouble: Trouble) {
        self.state.lock().trouble = trouble;
    }

    /// Whether nothing is wrong with it.
    pub(super) fn is_well(&self) -> bool {
        self.state.lock().trouble == Trouble::default()
    }

    /// Power goes; or only the process, which loses nothing.
    pub(super) fn lose(&self, power: bool) {
        let mut state = self.state.lock();
        let state = &mut *state;
        state.epoch += 1;
        state.locked.clear();
        if !power {
            return;
        }
        let changes = std::mem::take(&mut state.renamed);
        let kept = state.random.random_range(0..=changes.len());
        for renamed in changes.into_iter().take(kept) {
            state.apply(renamed.change);
        }
        state.names = state.durable.clone();
        let ids: BTreeSet<u64> = state.names.values().copied().collect();
        state.files.retain(|id, _| ids.contains(id));
        for contents in state.files.values_mut() {
            contents.lose(&mut state.random);
        }
    }
}

/// A disk in use.
#[derive(Debug, Clone)]
pub(super) struct Mounted {
    drive: Drive,
    epoch: u64,
}

impl Mounted {
    fn with<T>(&self, act: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.drive.state.lock();
        match &mut state.left {
            Some(0) => {
                state.left = None;
                state.epoch += 1;
            }
            Some(left) => *left -= 1,
            None => {}
        }
        if state.epoch != self.epoch {
            return Err(io::Error::other("the power is gone"));
        }
        act(&mut state)
    }

    fn file(&self, id: u64) -> Handle {
        Handle {
            disk: self.clone(),
            id,
            locks: None,
        }
    }
}

impl Disk for Mounted {
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.with(|state| {
            if state.directories.insert(path.to_path_buf()) {
                Ok(())
            } else {
                Err(ErrorKind::AlreadyExists.into())
            }
        })
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.with(|state| {
            state.directories.insert(path.to_path_buf());
            Ok(())
        })
    }

    fn exists(&self, path: &Path) -> bool {
        let state = self.drive.state.lock();
        state.names.contains_key(path) || state.directories.contains(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.with(|state| {
            let within = state.names.keys().filter(|path| path.parent() == Some(dir));
            Ok(within.cloned().collect())
        })
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.with(|state| {
            let id = state.id(path)?;
            Ok(state.files[&id].now.clone())
        })
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let id = self.with(|state| {
            if state.names.contains_key(path) {
                return Err(ErrorKind::AlreadyExists.into());
            }
            Ok(state.make(path))
        })?;
        Ok(Box::new(self.file(id)))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let id = self.with(|state| state.id(path))?;
        Ok(Box::new(self.file(id)))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let id = self.with(|state| {
            if !state.locked.insert(path.to_path_buf()) {
                return Err(ErrorKind::WouldBlock.into());
            }
            state.id(path).or_else(|_| Ok(state.make(path)))
        })?;
        let mut file = self.file(id);
        file.locks = Some(path.to_path_buf());
        Ok(Box::new(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.with(|state| {
            let id = state.id(from)?;
            state.names.remove(from);
            state.names.insert(to.to_path_buf(), id);
            state.change(to, Change::Move(from.to_path_buf(), to.to_path_buf()));
            Ok(())
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.with(|state| {
            state.id(path)?;
            state.names.remove(path);
            state.change(path, Change::Unlink(path.to_path_buf()));
            Ok(())
        })
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.with(|state| {
            state.syncs += 1;
            let changes = std::mem::take(&mut state.renamed);
            for renamed in changes {
                if renamed.directory == dir {
                    state.apply(renamed.change);
                } else {
                    state.renamed.push(renamed);
                }
            }
            Ok(())
        })
    }

    fn database(&self, path: &Path) -> io::Result<Box<dyn StorageBackend>> {
        let id = self.with(|state| state.id(path).or_else(|_| Ok(state.make(path))))?;
        Ok(Box::new(self.file(id)))
    }

    fn reserve(&self, path: &Path, _bytes: u64) -> io::Result<()> {
        self.with(|state| {
            if state.trouble.full {
                return Err(ErrorKind::StorageFull.into());
            }
            state
                .id(path)
                .or_else(|_| Ok::<_, io::Error>(state.make(path)))?;
            Ok(())
        })
    }

    fn free(&self, _dir: &Path) -> io::Result<u64> {
        self.with(|state| Ok(if state.trouble.full { 0 } else { u64::MAX }))
    }
}

/// An open file. It stays what it is when its name goes.
#[derive(Debug)]
struct Handle {
    disk: Mounted,
    id: u64,
    locks: Option<PathBuf>,
}

impl Handle {
    fn with<T>(&self, act: impl FnOnce(&mut Contents) -> io::Result<T>) -> io::Result<T> {
        self.disk.with(|state| {
            let contents = state.files.get_mut(&self.id);
            act(contents.ok_or(ErrorKind::NotFound)?)
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.with(|state| {
            state.syncs += 1;
            let failing = state.trouble.failing;
            let fails = state.random.random_range(0..1000) < failing;
            let contents = state.files.get_mut(&self.id);
            let contents = contents.ok_or(ErrorKind::NotFound)?;
            if !fails {
                contents.sync();
                return Ok(());
            }
            // The kernel gives up what it could not write, and forgets that it did not. A length is
            // in the journal of the file system, which does not.
            if state.random.random() {
                contents.lose_writes();
            }
            Err(io::Error::other("input/output error"))
        })
    }

    fn read(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        self.with(|contents| {
            let offset = usize::try_from(offset).map_err(io::Error::other)?;
            let found = contents.now.get(offset..offset + into.len());
            into.copy_from_slice(found.ok_or(ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn set_length(&self, length: u64) -> io::Result<()> {
        self.with(|contents| {
            contents.set_length(usize::try_from(length).map_err(io::Error::other)?);
            Ok(())
        })
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if let Some(path) = self.locks.take() {
            let unlocked = self.disk.with(|state| {
                state.locked.remove(&path);
                Ok(())
            });
            // The lock went with the power.
            drop(unlocked);
        }
    }
}

impl DiskFile for Handle {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        self.disk.with(|state| {
            let full = state.trouble.full;
            let random = &mut state.random;
            let contents = state.files.get_mut(&self.id);
            let contents = contents.ok_or(ErrorKind::NotFound)?;
            let grows = offset + bytes.len() > contents.now.len();
            if full && grows {
                let part = random.random_range(0..bytes.len().max(1));
                contents.write(offset, &bytes[..part]);
                return Err(ErrorKind::StorageFull.into());
            }
            contents.write(offset, bytes);
            Ok(())
        })
    }

    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        self.read(into, offset)
    }

    fn cut(&self, length: u64) -> io::Result<()> {
        self.set_length(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sync()
    }
}

impl StorageBackend for Handle {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.with(|contents| Ok(contents.now.len() as u64))?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(Handle::read(self, out, offset)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.set_length(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.sync()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.with(|contents| {
            let offset = usize::try_from(offset).map_err(io::Error::other)?;
            contents.write(offset, data);
            Ok(())
        })?)
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinHandle;

    use super::*;
    use crate::background::Background;
    use crate::config::StoreConfig;
    use crate::error::StoreError;
    use crate::key_value::{Op, Txn};
    use crate::mvcc::apply::Command;
    use crate::mvcc::{Machine, Settings};
    use crate::raft::group::Group;
    use crate::raft::transport::Unconnected;
    use crate::request::Request;
    use crate::space::Space;
    use crate::store::Store;
    use crate::store::simulation::{open_on, put};
    use crate::wal::frame::Position;
    use crate::watch::hub::{Hub, HubLimits};

    const STATE: &str = "/state.redb";
    /// Enough for several segments after the damaged one.
    const WRITTEN: u64 = 30;

    /// Another disk, with the same on it.
    fn copy(drive: &Drive, seed: u64) -> Drive {
        let old = drive.state.lock();
        let state = State {
            random: StdRng::seed_from_u64(seed),
            files: old.files.clone(),
            directories: old.directories.clone(),
            names: old.names.clone(),
            durable: old.durable.clone(),
            renamed: old.renamed.clone(),
            locked: old.locked.clone(),
            ..*old
        };
        Drive {
            state: Arc::new(Mutex::new(state)),
        }
    }

    async fn open_store(drive: &Drive) -> Result<(Store, JoinHandle<()>), StoreError> {
        let config = StoreConfig {
            data_dir: PathBuf::from("/member"),
            segment_bytes: 1 << 10,
            ..StoreConfig::default()
        };
        let disk = Arc::new(drive.mount());
        let group = Group::simulated(Background::Here, 1);
        let (store, life) = open_on(config, disk, Arc::new(Unconnected), group).await?;
        Ok((store, tokio::spawn(life)))
    }

    /// Starts a member, writes and stops it; answers how many of the numbered keys it found.
    async fn start(drive: &Drive) -> Result<u64, StoreError> {
        let (store, life) = open_store(drive).await?;
        let mut found = 0_u64;
        while store.get(found.to_string().as_bytes())?.is_some() {
            found += 1;
        }
        put(&store, "key", "value").await?;
        store.shutdown().await;
        life.await.unwrap();
        Ok(found)
    }

    /// Has a start on such a disk end after every number of operations: the next one finds what it
    /// would have found. Answers how many of the numbered keys that are.
    async fn end_at_any_moment(before: &Drive) -> u64 {
        let whole = start(&copy(before, 0)).await.unwrap();
        for power in [false, true] {
            for operations in 0.. {
                let drive = copy(before, operations);
                drive.state.lock().left = Some(operations);
                let first = start(&drive).await;
                drive.state.lock().left = None;
                drive.lose(power);
                let next = start(&drive).await.map_err(|error| error.to_string());
                assert_eq!(
                    next,
                    Ok(whole),
                    "after {operations} operations, power lost: {power}"
                );
                if first.is_ok() {
                    break;
                }
            }
        }
        whole
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_start_may_end_at_any_moment() {
        assert_eq!(end_at_any_moment(&Drive::new(0)).await, 0);
    }

    /// A member with [`WRITTEN`] numbered keys whose log is damaged at `offset` of its second segment,
    /// and is to go on without that. The state has the first `flushed` of them.
    async fn damaged(offset: u64, flushed: u64) -> Drive {
        let drive = Drive::new(0);
        let value = "x".repeat(100);
        for (keys, killed) in [(0..flushed, false), (flushed..WRITTEN, true)] {
            if keys.is_empty() {
                continue;
            }
            let (store, life) = open_store(&drive).await.unwrap();
            for key in keys {
                put(&store, &key.to_string(), &value).await.unwrap();
            }
            if killed {
                drive.lose(false);
            }
            store.shutdown().await;
            life.await.unwrap();
        }

        let disk = drive.mount();
        let segment = disk.open(Path::new("/member/wal/0000000002.wal")).unwrap();
        segment.write_at(&[0xff; 8], offset).unwrap();
        segment.sync_data().unwrap();
        disk.create(Path::new("/member/salvage")).unwrap();
        disk.sync_dir(Path::new("/member")).unwrap();
        drive
    }

    #[tokio::test(start_paused = true)]
    async fn a_salvage_may_end_at_any_moment() {
        // Among the frames, some of which can be read.
        let kept = end_at_any_moment(&damaged(600, 0).await).await;
        assert!((1..WRITTEN).contains(&kept), "{kept}");
        // The state has those, and the log goes on after it.
        let kept = end_at_any_moment(&damaged(600, 20).await).await;
        assert_eq!(kept, WRITTEN);
        // In the header. The state has everything.
        let kept = end_at_any_moment(&damaged(20, WRITTEN).await).await;
        assert_eq!(kept, WRITTEN);
    }

    fn open(drive: &Drive) -> Result<Machine, StoreError> {
        let disk: Arc<dyn Disk> = Arc::new(drive.mount());
        let space = Arc::new(Space::open(Arc::clone(&disk), Path::new("/"), 0)?);
        let hub = Arc::new(Hub::new(HubLimits {
            ring_events: 0,
            ring_bytes: 0,
            buffer: 16,
        }));
        Machine::open_on(
            disk,
            space,
            Path::new(STATE),
            Settings::cached(1 << 20),
            hub,
        )
    }

    fn write_some(machine: &Machine, random: &mut StdRng) -> Result<(), StoreError> {
        for _ in 0..random.random_range(1..20) {
            let key = random.random::<u8>().to_string();
            let value = vec![7; random.random_range(0..20_000)];
            let put = Request::Txn(Txn {
                success: vec![Op::put(key, value)],
                ..Txn::default()
            });
            let index = machine.applied_next();
            let position = Position { term: 1, index };
            machine.apply(vec![(position, Command::Requests([put].into()))])?;
            machine.flush()?;
            if random.random() {
                machine.checkpoint()?;
            }
        }
        Ok(())
    }

    #[test]
    fn a_state_opens_after_syncs_failed_and_the_power_went() {
        let failing = Trouble {
            failing: 1000,
            ..Trouble::default()
        };
        // Four of these did not open when the disk forgot lengths as well.
        for seed in 100..200 {
            let drive = Drive::new(seed);
            let mut random = StdRng::seed_from_u64(seed);
            let machine = open(&drive).unwrap();
            write_some(&machine, &mut random).unwrap();
            drive.trouble(failing);
            // It may have had nothing to sync.
            drop(write_some(&machine, &mut random));
            drive.lose(false);

            // The next process finds what the kernel still has in memory.
            drive.trouble(Trouble::default());
            let machine = open(&drive).unwrap();
            drive.trouble(failing);
            drop(write_some(&machine, &mut random));
            drive.lose(true);

            drive.trouble(Trouble::default());
            if let Err(error) = open(&drive) {
                panic!("seed {seed}: {error}");
            }
        }
    }
}
