//! The write-ahead log: segmented, checksummed, one sync per batch.
//!
//! Watches nothing. Changes the files of `wal/`, on behalf of the Raft log storage, which
//! reacts when a sync is done. Knows nothing of Raft beyond positions and votes.
//!
//! ```text
//!   wal/0000000001.wal   header frame frame frame      full: synced, never written again
//!   wal/0000000002.wal   header frame frame            active: appended to
//! ```
//! Entries, votes, truncations and purges are all frames appended to the active segment, so
//! the newest one wins and nothing is rewritten. A segment is deleted as a whole when no entry
//! in it is needed; each segment's header repeats the vote and positions before it.
//!
//! A few deleted segments are kept as spares and become new ones. To write over blocks that a file
//! has is much cheaper to sync than to make it longer, for which the file system needs its journal.
//! What was in a spare means nothing in its new life: its frames have another [`Seal`]. For the same
//! reason a file that must grow gets zeros after its last frame, for the next ones to lie on.
//!
//! After a failed sync nobody knows what is on disk, not even after one that succeeds: the
//! kernel may have given up the pages and forgotten it. So the log takes nothing more then, and
//! who opens it next writes its end anew before anything relies on it.

pub(crate) mod frame;
mod recover;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::disk::{Disk, DiskFile};
use crate::error::StoreError;
use frame::{Entry, FRAME_HEAD, Header, Position, Record, Seal, Vote};

/// Deleted segments that are kept to become new ones: as many as a checkpoint makes free.
const SPARES: usize = 2;
/// A segment grows by this part of its full size at once.
const GROWTH: u64 = 8;

/// Where an entry's frame lies.
#[derive(Debug, Clone, Copy)]
struct Location {
    position: Position,
    segment: u64,
    offset: u64,
}

#[derive(Debug)]
struct Segment {
    number: u64,
    path: PathBuf,
    bytes: u64,
    seal: Seal,
}

/// What is to be synced, apart from the log so that another thread can do it.
#[derive(Debug, Clone)]
pub(crate) struct SyncTarget {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    broken: Arc<AtomicBool>,
}

impl SyncTarget {
    /// Waits until everything written so far is on disk.
    pub(crate) fn sync(&self) -> Result<(), StoreError> {
        if self.broken.load(Ordering::Acquire) {
            return Err(broken(&self.path));
        }
        self.file.sync_data().map_err(|source| {
            self.broken.store(true, Ordering::Release);
            StoreError::io("sync log segment", &self.path, source)
        })
    }
}

/// Says that the log is to go on without what is damaged or missing.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Salvage {
    /// The last entry that the state on disk has. The log needs none up to there.
    pub(crate) applied: Option<Position>,
}

impl Salvage {
    /// Whether the state has these entries, by index.
    fn has(self, entries: &Range<u64>) -> bool {
        self.applied
            .is_some_and(|applied| entries.end <= applied.index + 1)
    }
}

/// The log of one member.
#[derive(Debug)]
pub(crate) struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment_bytes: u64,
    /// Never empty; the last one is active.
    segments: VecDeque<Segment>,
    active: Arc<dyn DiskFile>,
    /// Length that the active file has at least, frames and what may be written over.
    room: u64,
    locations: VecDeque<Location>,
    vote: Option<Vote>,
    purged: Option<Position>,
    committed: Option<u64>,
    next_sequence: u64,
    /// Files of the size of a segment whose contents mean nothing.
    spares: Vec<PathBuf>,
    /// A write or a sync failed: what is on disk is unknown, so nothing may follow.
    broken: Arc<AtomicBool>,
}

impl Wal {
    /// Opens the log in `dir`, which exists, and recovers it. What is found is on disk when this
    /// returns, whatever the one who wrote it came to know. One that is salvaged begins after the
    /// state.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        segment_bytes: u64,
        salvage: Option<Salvage>,
    ) -> Result<Self, StoreError> {
        let found = recover::recover(&*disk, dir, salvage)?;
        let mut segments = found.segments;
        let active = if let Some(segment) = segments.back() {
            let path = &segment.path;
            let settle = || {
                let file = disk.open(path)?;
                let (bytes, offset) = &found.tail;
                file.write_at(bytes, *offset)?;
                file.sync_data()?;
                Ok(file)
            };
            let file =
                settle().map_err(|source| StoreError::io("open log segment", path, source))?;
            sync_directory(&*disk, dir)?;
            file
        } else {
            let header = Header {
                number: 1,
                first_sequence: found.next_sequence,
                seal: Seal::random(),
                ..Header::default()
            };
            let (segment, file) = create_segment(&*disk, dir, None, &header)?;
            segments.push_back(segment);
            file
        };
        let mut wal = Self {
            disk,
            dir: dir.to_path_buf(),
            segment_bytes,
            segments,
            active: active.into(),
            room: 0,
            locations: found.locations,
            vote: found.vote,
            purged: found.purged,
            committed: found.committed,
            next_sequence: found.next_sequence,
            spares: found.spares,
            broken: Arc::default(),
        };
        if wal.seal() == Seal::default() {
            // From an older version: what it wrote stays as it is.
            wal.rotate()?;
        }
        if let Some(applied) = salvage.and_then(|salvage| salvage.applied) {
            // Entries before may be missing, or all up to there.
            wal.purge(applied)?;
            // Those after it may be what a later leader had dropped: terms never go back.
            let first = wal.locations.front();
            if first.is_some_and(|first| first.position.term < applied.term) {
                wal.truncate(applied.index + 1)?;
            }
        }
        Ok(wal)
    }

    /// The vote last saved.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.vote
    }

    /// The last entry purged.
    pub(crate) fn purged(&self) -> Option<Position> {
        self.purged
    }

    /// The last entry, or the last one purged when there is none.
    pub(crate) fn last(&self) -> Option<Position> {
        self.locations
            .back()
            .map_or(self.purged, |at| Some(at.position))
    }

    /// The last entry known to be committed, as far as the log was told.
    pub(crate) fn committed(&self) -> Option<Position> {
        let index = self.committed?;
        match self.locations.front() {
            Some(first) if index >= first.position.index => {
                let at = usize::try_from(index - first.position.index).ok()?;
                self.locations
                    .get(at)
                    .or(self.locations.back())
                    .map(|at| at.position)
            }
            _ => self.purged,
        }
    }

    /// Bytes on disk.
    pub(crate) fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// The first entry to be kept so that the newest segments of about `bytes` are.
    pub(crate) fn keep_from(&self, bytes: u64) -> u64 {
        let mut kept = 0;
        let mut oldest = self.active_number();
        for segment in self.segments.iter().rev() {
            kept += segment.bytes;
            if kept > bytes {
                break;
            }
            oldest = segment.number;
        }
        self.locations
            .iter()
            .find(|at| at.segment >= oldest)
            .map_or(0, |at| at.position.index)
    }

    /// What [`SyncTarget::sync`] makes durable what was appended so far.
    pub(crate) fn sync_target(&self) -> SyncTarget {
        SyncTarget {
            file: Arc::clone(&self.active),
            path: self.active_path().to_path_buf(),
            broken: Arc::clone(&self.broken),
        }
    }

    /// Remembers how far entries are committed; written with the next entries.
    pub(crate) fn set_committed(&mut self, index: Option<u64>) {
        self.committed = self.committed.max(index);
    }

    /// Writes entries; they are durable after a sync, and readable at once.
    pub(crate) fn append(&mut self, entries: Vec<Entry>) -> Result<(), StoreError> {
        let positions: Vec<Position> = entries.iter().map(|entry| entry.position).collect();
        let record = Record::Entries {
            committed: self.committed,
            entries,
        };
        let (segment, offset) = self.write(&record)?;
        self.locations
            .extend(positions.into_iter().map(|position| Location {
                position,
                segment,
                offset,
            }));
        Ok(())
    }

    /// Saves the vote durably.
    pub(crate) fn save_vote(&mut self, vote: Vote) -> Result<(), StoreError> {
        self.write(&Record::Vote(vote))?;
        self.vote = Some(vote);
        self.sync_target().sync()
    }

    /// Has the vote, whoever it is for, say no more that it was elected; durably.
    pub(crate) fn withdraw_election(&mut self) -> Result<(), StoreError> {
        match self.vote {
            Some(vote) if vote.committed => self.save_vote(Vote {
                committed: false,
                ..vote
            }),
            _ => Ok(()),
        }
    }

    /// Drops entries from `index` on, durably.
    pub(crate) fn truncate(&mut self, index: u64) -> Result<(), StoreError> {
        self.write(&Record::Truncate(index))?;
        while self
            .locations
            .back()
            .is_some_and(|at| at.position.index >= index)
        {
            self.locations.pop_back();
        }
        self.sync_target().sync()
    }

    /// Forgets entries up to `position`, durably, and deletes the segments none needs.
    pub(crate) fn purge(&mut self, position: Position) -> Result<(), StoreError> {
        if self.purged >= Some(position) {
            return Ok(());
        }
        self.write(&Record::Purge(position))?;
        self.sync_target().sync()?;
        self.purged = Some(position);
        while self
            .locations
            .front()
            .is_some_and(|at| at.position.index <= position.index)
        {
            self.locations.pop_front();
        }
        let needed = self.locations.front().map_or(u64::MAX, |at| at.segment);
        // Oldest first; but until the directory is synced, any of them may come back.
        let mut deleted = false;
        while self.segments.len() > 1
            && self
                .segments
                .front()
                .is_some_and(|segment| segment.number < needed)
            && let Some(segment) = self.segments.pop_front()
        {
            let removed = self.retire(&segment);
            self.unless_broken(
                removed
                    .map_err(|source| StoreError::io("delete log segment", &segment.path, source)),
            )?;
            deleted = true;
        }
        if deleted {
            let synced = sync_directory(&*self.disk, &self.dir);
            self.unless_broken(synced)?;
        }
        Ok(())
    }

    /// Reads the entries with `start <= index < end` that exist, at least one if any does,
    /// and no more once they exceed `max_bytes`.
    pub(crate) fn read(
        &self,
        start: u64,
        end: u64,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, StoreError> {
        let Some(first) = self.locations.front().map(|at| at.position.index) else {
            return Ok(Vec::new());
        };
        let location = |index: u64| {
            let at = usize::try_from(index - first).ok()?;
            self.locations.get(at)
        };
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut index = start.max(first);
        while index < end && (bytes == 0 || bytes < max_bytes) {
            let Some(at) = location(index) else { break };
            let (length, frame) = self.read_frame(at)?;
            bytes += length;
            for entry in frame {
                // Others may have the places of those that were dropped since.
                let is_kept = location(index)
                    .is_some_and(|now| (now.segment, now.offset) == (at.segment, at.offset));
                if entry.position.index == index && index < end && is_kept {
                    entries.push(entry);
                    index += 1;
                }
            }
        }
        Ok(entries)
    }

    fn read_frame(&self, at: &Location) -> Result<(usize, Vec<Entry>), StoreError> {
        let path = segment_path(&self.dir, at.segment);
        let failed = |source| StoreError::io("read log segment", &path, source);
        let active = at.segment == self.active_number();
        let opened;
        let file = if active {
            &*self.active
        } else {
            opened = self.disk.open(&path).map_err(failed)?;
            &*opened
        };
        let mut head = [0; FRAME_HEAD];
        file.read_at(&mut head, at.offset).map_err(failed)?;
        let length = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
        let mut bytes = vec![0; FRAME_HEAD + length.min(frame::MAX_BODY)];
        file.read_at(&mut bytes, at.offset).map_err(failed)?;
        let corrupt = |detail: String| StoreError::Corrupt {
            path: path.clone(),
            offset: Some(at.offset),
            detail,
            way_out: "stop this member and check its disk",
        };
        let seal = self
            .segments
            .iter()
            .find(|segment| segment.number == at.segment)
            .map_or_else(Seal::default, |segment| segment.seal);
        let (_, body) = frame::check_frame(bytes.into(), at.offset, seal)
            .map_err(|error| corrupt(error.to_string()))?;
        match frame::decode_body(body).map_err(|error| corrupt(error.to_string()))? {
            Record::Entries { entries, .. } => Ok((length, entries)),
            other => Err(corrupt(format!("expected entries, found {other:?}"))),
        }
    }

    fn write(&mut self, record: &Record) -> Result<(u64, u64), StoreError> {
        self.rotate_if_full()?;
        let Some(segment) = self.segments.back_mut() else {
            return Err(StoreError::Closed);
        };
        let offset = segment.bytes;
        let mut frame = frame::encode_frame(segment.seal, offset, self.next_sequence, record);
        let length = frame.len();
        let end = offset + length as u64;
        if end > self.room {
            let room = (end + self.segment_bytes / GROWTH).min(self.segment_bytes);
            let zeros = usize::try_from(room.saturating_sub(end)).unwrap_or(0);
            frame.resize(length + zeros, 0);
        }
        while let Err(source) = self.active.write_at(&frame, offset) {
            let error = StoreError::io("write log segment", &segment.path, source);
            // A full disk took part of it at most, which goes, and more can be tried later.
            let again = matches!(error, StoreError::DiskFull { .. });
            if !again || self.active.cut(offset).is_err() {
                self.broken.store(true, Ordering::Release);
                return Err(error);
            }
            self.room = offset;
            if frame.len() == length {
                return Err(error);
            }
            // There may be space for the frame alone.
            frame.truncate(length);
        }
        self.room = self.room.max(offset + frame.len() as u64);
        self.next_sequence += 1;
        segment.bytes = end;
        Ok((segment.number, offset))
    }

    /// Deletes a segment, or keeps its blocks for another.
    fn retire(&mut self, segment: &Segment) -> io::Result<()> {
        if self.spares.len() >= SPARES || segment.bytes < self.segment_bytes {
            return self.disk.remove(&segment.path);
        }
        let spare = spare_path(&self.dir, segment.number);
        self.disk.rename(&segment.path, &spare)?;
        self.spares.push(spare);
        Ok(())
    }

    /// On a full disk: continues in a spare; `None` if there is none.
    pub(crate) fn use_spare(&mut self) -> Option<Result<(), StoreError>> {
        (!self.spares.is_empty()).then(|| self.rotate())
    }

    /// On a full disk: continues in `file`, which is on the same file system, and keeps its blocks.
    pub(crate) fn use_file(&mut self, file: &Path) -> Result<(), StoreError> {
        let directory = file.parent().unwrap_or(file);
        sync_directory(&*self.disk, directory)?;
        self.spares.push(file.to_path_buf());
        self.rotate()?;
        // Its old name must not return after a power loss.
        self.unless_broken(sync_directory(&*self.disk, directory))
    }

    /// Whether the next write starts a new segment, which takes three syncs.
    pub(crate) fn is_segment_full(&self) -> bool {
        let active = self.segments.back();
        active.is_some_and(|segment| segment.bytes >= self.segment_bytes)
    }

    /// Starts that segment.
    pub(crate) fn rotate_if_full(&mut self) -> Result<(), StoreError> {
        if self.broken.load(Ordering::Acquire) {
            return Err(broken(self.active_path()));
        }
        if self.is_segment_full() {
            self.rotate()?;
        }
        Ok(())
    }

    fn rotate(&mut self) -> Result<(), StoreError> {
        // A later segment promises that the earlier ones are whole, and that they end where their
        // last frame does.
        if let Some(segment) = self.segments.back() {
            let cut = self.active.cut(segment.bytes);
            let cut =
                cut.map_err(|source| StoreError::io("truncate log segment", &segment.path, source));
            self.unless_broken(cut)?;
        }
        self.sync_target().sync()?;
        let header = Header {
            number: self.active_number() + 1,
            first_sequence: self.next_sequence,
            vote: self.vote,
            purged: self.purged,
            last: self.last(),
            seal: Seal::random(),
        };
        let (created, room) = match self.spares.pop() {
            // It was full once.
            Some(spare) => {
                let revived = create_segment(&*self.disk, &self.dir, Some(&spare), &header);
                (revived, self.segment_bytes)
            }
            None => (create_segment(&*self.disk, &self.dir, None, &header), 0),
        };
        if matches!(created, Err(StoreError::DiskFull { .. })) {
            let path = segment_path(&self.dir, header.number);
            if !self.disk.exists(&path) || self.disk.remove(&path).is_ok() {
                return Err(StoreError::DiskFull { path });
            }
        }
        let (segment, file) = self.unless_broken(created)?;
        self.active = file.into();
        self.room = room;
        self.segments.push_back(segment);
        Ok(())
    }

    /// After a failure that leaves open what is on disk, the log takes nothing more.
    fn unless_broken<T>(&self, result: Result<T, StoreError>) -> Result<T, StoreError> {
        if result.is_err() {
            self.broken.store(true, Ordering::Release);
        }
        result
    }

    fn seal(&self) -> Seal {
        self.segments
            .back()
            .map_or_else(Seal::default, |segment| segment.seal)
    }

    fn active_number(&self) -> u64 {
        self.segments.back().map_or(0, |segment| segment.number)
    }

    fn active_path(&self) -> &Path {
        self.segments
            .back()
            .map_or(&self.dir, |segment| &segment.path)
    }
}

pub(crate) fn segment_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:010}.wal"))
}

fn broken(path: &Path) -> StoreError {
    StoreError::Failed {
        cause: format!(
            "an earlier write or sync of {} failed, so the log rejects writes; check the disk and \
             restart this member",
            path.display()
        ),
    }
}

/// Where a spare is kept that was the segment of this number.
fn spare_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:010}.spare"))
}
/// Makes a segment whose header, and whose name, are on disk when this returns.
/// A `spare` gets the segment's name only once its new header is on disk.
fn create_segment(
    disk: &dyn Disk,
    dir: &Path,
    spare: Option<&Path>,
    header: &Header,
) -> Result<(Segment, Box<dyn DiskFile>), StoreError> {
    let path = segment_path(dir, header.number);
    let bytes = frame::encode_header(header);
    let create = || {
        let file = spare.map_or_else(|| disk.create(&path), |spare| disk.open(spare))?;
        file.write_at(&bytes, 0)?;
        file.sync_data()?;
        if let Some(spare) = spare {
            disk.rename(spare, &path)?;
        }
        Ok(file)
    };
    let file = create().map_err(|source| StoreError::io("create log segment", &path, source))?;
    sync_directory(disk, dir)?;
    let segment = Segment {
        number: header.number,
        path,
        bytes: bytes.len() as u64,
        seal: header.seal,
    };
    Ok((segment, file))
}

/// Makes the names in a directory durable.
pub(crate) fn sync_directory(disk: &dyn Disk, dir: &Path) -> Result<(), StoreError> {
    disk.sync_dir(dir)
        .map_err(|source| StoreError::io("sync directory", dir, source))
}
