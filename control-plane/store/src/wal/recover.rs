//! Reading the log back after a stop or a crash.
//!
//! Watches the files of the log directory; changes only a torn tail (cut off) or, when the
//! operator asked for it, what is damaged, with what follows it or, if the state has that, what
//! precedes it (moved aside). [`super::Wal`] carries on from what is found.
//!
//! What a crash can leave: the last frame of the last segment half-written, a last segment
//! without a whole header, and any of the segments that a purge deleted before the directory was
//! synced. Everything else is damage, and is refused with file and offset.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use pintle_util::sort::Order as _;

use super::frame::{
    self, FRAME_HEAD, FrameError, HEADER_BYTES, Header, Position, Record, Seal, Vote,
};
use super::{Location, SPARES, Salvage, Segment, sync_directory};
use crate::disk::Disk;
use crate::error::{REPLACE_OR_SALVAGE, StoreError};

/// What recovery found.
#[derive(Debug, Default)]
pub(super) struct Recovered {
    pub(super) segments: VecDeque<Segment>,
    pub(super) locations: VecDeque<Location>,
    pub(super) vote: Option<Vote>,
    pub(super) purged: Option<Position>,
    pub(super) last: Option<Position>,
    pub(super) committed: Option<u64>,
    pub(super) next_sequence: u64,
    pub(super) spares: Vec<PathBuf>,
    /// The last frame, or header, of the last segment, and where it lies: all before it was
    /// synced before it was written.
    pub(super) tail: (Bytes, u64),
}

/// A place that is not as it was written.
struct Damage {
    segment: usize,
    offset: usize,
    detail: String,
}

/// Reads all segments in `dir`. With `salvage`, damage ends the log instead of failing, and so do
/// missing entries, unless the state has all up to there.
pub(super) fn recover(
    disk: &dyn Disk,
    dir: &Path,
    salvage: Option<Salvage>,
) -> Result<Recovered, StoreError> {
    let mut paths = list(disk, dir)?;
    // A purge deletes whole segments from the oldest on, and a crash may leave any of them:
    // what counts begins after the last gap, if it needs nothing from before, see `finish`.
    let begin = (1..paths.len())
        .rev()
        .find(|&at| paths[at].0 != paths[at - 1].0 + 1)
        .unwrap_or(0);
    let left: Vec<_> = paths.drain(..begin).map(|(_, path)| path).collect();
    let mut found = Recovered::default();
    let mut damage = None;
    for at in 0..paths.len() {
        let (number, path) = &paths[at];
        let last = at + 1 == paths.len();
        let bytes = read(disk, path)?;
        match read_segment(&mut found, *number, path, &bytes, last)? {
            End::Whole => {}
            End::TornHeader => {
                // Created but never used: the creation is repeated when it is needed.
                disk.remove(path)
                    .map_err(|source| StoreError::io("remove torn log segment", path, source))?;
                sync_directory(disk, dir)?;
                paths.pop();
            }
            End::TornTail(offset) => {
                // A frame half-written looks like the zeros, or what was in a spare, that are after
                // the last frame of every log.
                tracing::debug!(path = %path.display(), offset, "truncating data after the end of the log");
                cut(disk, path, offset)?;
                if let Some(segment) = found.segments.back_mut() {
                    segment.bytes = offset as u64;
                }
            }
            End::Damaged { offset, detail } => {
                damage = Some(Damage {
                    segment: at,
                    offset,
                    detail,
                });
                break;
            }
        }
    }
    if let (Some(damage), Some(salvage)) = (&damage, salvage)
        && begin_after(disk, dir, &paths, damage, &found, salvage)?
    {
        return recover(disk, dir, Some(salvage));
    }
    let missing = found.finish().filter(|missing| match salvage {
        // A purge of them may have followed the damage.
        None => damage.is_none(),
        Some(salvage) => !salvage.has(missing),
    });
    if let Some(missing) = missing {
        found = Recovered::default();
        damage = Some(Damage {
            segment: 0,
            offset: 0,
            detail: format!(
                "the log continues at entry {}, but entry {} is missing from an earlier segment",
                missing.end, missing.start
            ),
        });
    }
    if let Some(damage) = damage {
        let path = &paths[damage.segment].1;
        if salvage.is_none() {
            return Err(corrupt(path, damage.offset, damage.detail));
        }
        tracing::warn!(path = %path.display(), offset = damage.offset, detail = damage.detail,
            "salvage: truncating the log at the corrupt entry");
        // In this order, so that the next start sees where one was interrupted: the damage is still
        // there, or the segment ends too early for the one after it. Newest first, as a gap would
        // look like what a purge leaves.
        let mut rest = &paths[damage.segment..];
        let last = found.segments.back_mut();
        if let Some(readable) = last.filter(|last| last.path == *path) {
            copy_aside(disk, dir, path)?;
            cut(disk, path, damage.offset)?;
            readable.bytes = damage.offset as u64;
            rest = &rest[1..];
        }
        for (_, path) in rest.iter().rev() {
            set_aside(disk, dir, path)?;
        }
        if found.segments.is_empty() {
            // The log ends with what is before the gap, if there is one.
            return recover(disk, dir, salvage);
        }
    }
    found.spares = spares(disk, dir)?;
    if !left.is_empty() {
        for path in &left {
            disk.remove(path)
                .map_err(|source| StoreError::io("delete log segment", path, source))?;
        }
        sync_directory(disk, dir)?;
    }
    Ok(found)
}

/// Has the log begin after damage, if the state has all entries from before what follows. Answers
/// whether it does.
fn begin_after(
    disk: &dyn Disk,
    dir: &Path,
    paths: &[(u64, PathBuf)],
    damage: &Damage,
    found: &Recovered,
    salvage: Salvage,
) -> Result<bool, StoreError> {
    let path = &paths[damage.segment].1;
    let skipped = || {
        tracing::warn!(path = %path.display(), offset = damage.offset, detail = damage.detail,
            "salvage: skipping corrupt log entries that are already applied to the state");
    };
    // Without its header nothing in a segment can be told from what was there before.
    if let Some(segment) = found.segments.back().filter(|last| last.path == *path) {
        let bytes = read(disk, path)?;
        if let Some((header, offset)) =
            found.beginning_after(segment, &bytes, damage.offset, salvage)
        {
            skipped();
            copy_aside(disk, dir, path)?;
            // What is left does not follow the segment before, so that goes first: the damage is
            // still there then, should this be interrupted.
            if let Some(before) = damage.segment.checked_sub(1) {
                let before = &paths[before].1;
                disk.remove(before)
                    .map_err(|source| StoreError::io("delete log segment", before, source))?;
                sync_directory(disk, dir)?;
            }
            let mut left = frame::encode_long_header(&header, offset);
            left.extend_from_slice(&bytes[offset..]);
            replace(disk, dir, path, &left)?;
            return Ok(true);
        }
    }
    if let Some((_, next)) = paths.get(damage.segment + 1)
        && let Ok((header, _)) = frame::decode_header(&read(disk, next)?)
        && salvage.has(&(0..header.last.map_or(0, |last| last.index + 1)))
    {
        skipped();
        // As if a purge had deleted it.
        set_aside(disk, dir, path)?;
        return Ok(true);
    }
    Ok(false)
}

enum End {
    Whole,
    TornHeader,
    TornTail(usize),
    Damaged { offset: usize, detail: String },
}

fn read_segment(
    found: &mut Recovered,
    number: u64,
    path: &Path,
    bytes: &Bytes,
    last: bool,
) -> Result<End, StoreError> {
    let first = found.segments.is_empty();
    let (header, mut offset) = match frame::decode_header(bytes) {
        Ok(read) => read,
        Err(FrameError::Format(format)) => {
            return Err(StoreError::FormatTooNew {
                path: path.to_path_buf(),
                found: u64::from(format),
                supported: u64::from(frame::FORMAT),
            });
        }
        // Frames follow only a header that was synced, so without any this one never was.
        Err(_) if last && (number == 1 || !first) && is_torn_header(bytes, found.next_sequence) => {
            return Ok(End::TornHeader);
        }
        Err(error) => {
            return Ok(End::Damaged {
                offset: 0,
                detail: format!("bad segment header, {error}"),
            });
        }
    };
    if let Some(detail) = found.admit(&header, number, first) {
        return Ok(End::Damaged { offset: 0, detail });
    }
    found.segments.push_back(Segment {
        number,
        path: path.to_path_buf(),
        bytes: bytes.len() as u64,
        seal: header.seal,
    });
    let seal = header.seal;
    found.tail = (bytes.slice(..offset), 0);
    while offset < bytes.len() {
        let checked = frame::check_frame(bytes.slice(offset..), offset as u64, seal).and_then(
            |(sequence, body)| {
                if sequence != found.next_sequence {
                    let expected = found.next_sequence;
                    return Err(FrameError::Sequence {
                        expected,
                        found: sequence,
                    });
                }
                Ok((body.len(), frame::decode_body(body)?))
            },
        );
        let (length, record) = match checked {
            Ok(read) => read,
            Err(FrameError::Short | FrameError::Length(_) | FrameError::Checksum)
                if last
                    && frame::any_frame_after(bytes, offset, found.next_sequence, seal)
                        .is_none() =>
            {
                return Ok(End::TornTail(offset));
            }
            Err(error) => {
                return Ok(End::Damaged {
                    offset,
                    detail: format!("bad frame, {error}"),
                });
            }
        };
        if let Some(detail) = found.replay(record, number, offset) {
            return Ok(End::Damaged { offset, detail });
        }
        let end = offset + FRAME_HEAD + length;
        found.tail = (bytes.slice(offset..end), offset as u64);
        offset = end;
        found.next_sequence += 1;
    }
    Ok(End::Whole)
}

/// A header that was never synced: there is no more of the file than one write of a header. One
/// of format 1 may be shorter, and must not be followed by a whole frame.
fn is_torn_header(bytes: &Bytes, next_sequence: u64) -> bool {
    let before = next_sequence.wrapping_sub(1);
    bytes.len() <= HEADER_BYTES
        && frame::any_frame_after(bytes, 0, before, Seal::default()).is_none()
}

impl Recovered {
    /// Checks a header against what came before; answers what is wrong.
    fn admit(&mut self, header: &Header, number: u64, first: bool) -> Option<String> {
        if header.number != number {
            return Some(format!("the header says it is segment {}", header.number));
        }
        if first {
            self.vote = header.vote;
            self.purged = header.purged;
            // As after the purge itself.
            self.last = later(header.purged, header.last);
            self.next_sequence = header.first_sequence;
            return None;
        }
        let previous = self.segments.back().map_or(0, |segment| segment.number);
        if number != previous + 1 {
            return Some(format!("segment {} is missing before it", previous + 1));
        }
        (header.first_sequence != self.next_sequence).then(|| {
            format!(
                "the segment before it ends after frame {}, this one starts with {}",
                self.next_sequence, header.first_sequence
            )
        })
    }

    /// Does again what a record did; answers what is wrong.
    fn replay(&mut self, record: Record, segment: u64, offset: usize) -> Option<String> {
        match record {
            Record::Entries { committed, entries } => {
                for entry in entries {
                    let index = entry.position.index;
                    if let Some(last) = self.last
                        && index != last.index + 1
                    {
                        return Some(format!("entry {index} follows entry {}", last.index));
                    }
                    self.last = Some(entry.position);
                    self.locations.push_back(Location {
                        position: entry.position,
                        segment,
                        offset: offset as u64,
                    });
                }
                self.committed = self.committed.max(committed);
            }
            Record::Vote(vote) => self.vote = Some(vote),
            Record::Truncate(index) => {
                while self
                    .locations
                    .back()
                    .is_some_and(|at| at.position.index >= index)
                {
                    self.locations.pop_back();
                }
                // Only the index matters of one that was purged: it says what must come next.
                let purged = || {
                    let before = index.checked_sub(1);
                    let before = before.map(|index| Position { term: 0, index });
                    later(before, self.purged)
                };
                let back = self.locations.back().map(|at| at.position);
                self.last = back.or_else(purged);
            }
            Record::Purge(position) => {
                self.purged = self.purged.max(Some(position));
                // A truncation that follows must not find them.
                while self
                    .locations
                    .front()
                    .is_some_and(|at| at.position.index <= position.index)
                {
                    self.locations.pop_front();
                }
                if self.last.is_none_or(|last| last.index < position.index) {
                    self.last = Some(position);
                }
            }
        }
        None
    }

    /// Where the segment that was read last can begin after damage, and with which header: with the
    /// last entries before which the state has all.
    fn beginning_after(
        &self,
        segment: &Segment,
        bytes: &Bytes,
        damage: usize,
        salvage: Salvage,
    ) -> Option<(Header, usize)> {
        let seal = segment.seal;
        // In an old one what looks like a frame may be what a client stored.
        seal.0?;
        let (mut offset, mut expected, mut vote) = (damage, self.next_sequence, self.vote);
        let mut beginning = None;
        while let Some(next) = frame::any_frame_after(bytes, offset, expected, seal) {
            offset = next;
            while let Ok((sequence, body)) =
                frame::check_frame(bytes.slice(offset..), offset as u64, seal)
            {
                let end = offset + FRAME_HEAD + body.len();
                match frame::decode_body(body) {
                    Ok(Record::Vote(newer)) => vote = Some(newer),
                    Ok(Record::Entries { entries, .. }) => {
                        let first = entries.first().map(|entry| entry.position.index);
                        // When they were written, the log had all before them.
                        if let Some(first) = first.filter(|first| salvage.has(&(0..*first))) {
                            // Only the index matters, until the log is purged as far as the state goes.
                            let before = first.checked_sub(1);
                            let before = before.map(|index| Position { term: 0, index });
                            let header = Header {
                                number: segment.number,
                                first_sequence: sequence,
                                vote,
                                purged: before,
                                last: before,
                                seal,
                            };
                            beginning = Some((header, offset));
                        }
                    }
                    _ => {}
                }
                (offset, expected) = (end, sequence + 1);
            }
        }
        beginning
    }

    /// Drops what is purged, and answers which entries after that are missing, by index.
    fn finish(&mut self) -> Option<Range<u64>> {
        let next = self.purged.map_or(0, |purged| purged.index + 1);
        while self
            .locations
            .front()
            .is_some_and(|at| at.position.index < next)
        {
            self.locations.pop_front();
        }
        // Only a purge deletes segments, so the first one missing says where the log begins.
        let begin = self.segments.front().map_or(1, |segment| segment.number);
        let first = match (self.locations.front(), self.last) {
            (Some(at), _) if self.purged.is_some() || begin > 1 => at.position.index,
            (None, Some(last)) => last.index + 1,
            _ => next,
        };
        (first > next).then_some(next..first)
    }
}

/// The one with the greater index, `b` if they have the same.
fn later(a: Option<Position>, b: Option<Position>) -> Option<Position> {
    [a, b]
        .into_iter()
        .flatten()
        .max_by_key(|position| position.index)
}

fn list(disk: &dyn Disk, dir: &Path) -> Result<Vec<(u64, PathBuf)>, StoreError> {
    let read = |source| StoreError::io("list log directory", dir, source);
    let mut paths = Vec::new();
    for path in disk.list(dir).map_err(read)? {
        if path.extension().is_some_and(|extension| extension == "wal")
            && let Some(stem) = path.file_stem().and_then(|stem| stem.to_str())
            && let Ok(number) = stem.parse()
        {
            paths.push((number, path));
        }
    }
    paths.order();
    Ok(paths)
}

/// What earlier purges kept; more than are used go.
fn spares(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let read = |source| StoreError::io("list log directory", dir, source);
    let mut spares = disk.list(dir).map_err(read)?;
    spares.retain(|path| {
        path.extension()
            .is_some_and(|extension| extension == "spare")
    });
    spares.order();
    for path in spares.split_off(spares.len().min(SPARES)) {
        disk.remove(&path)
            .map_err(|source| StoreError::io("delete log segment", &path, source))?;
    }
    Ok(spares)
}

fn read(disk: &dyn Disk, path: &Path) -> Result<Bytes, StoreError> {
    let bytes = disk.read(path);
    bytes
        .map(Bytes::from)
        .map_err(|source| StoreError::io("read log segment", path, source))
}

fn cut(disk: &dyn Disk, path: &Path, offset: usize) -> Result<(), StoreError> {
    let cut = || {
        let file = disk.open(path)?;
        file.cut(offset as u64)?;
        file.sync_data()
    };
    cut().map_err(|source| StoreError::io("truncate log segment", path, source))
}

fn aside(path: &Path) -> PathBuf {
    path.with_extension("damaged")
}

/// Gives a segment another name, for good when this returns.
fn set_aside(disk: &dyn Disk, dir: &Path, path: &Path) -> Result<(), StoreError> {
    disk.rename(path, &aside(path))
        .map_err(|source| StoreError::io("move corrupt log segment aside", path, source))?;
    sync_directory(disk, dir)
}

/// Keeps what a segment holds now, before a part of it goes.
fn copy_aside(disk: &dyn Disk, dir: &Path, path: &Path) -> Result<(), StoreError> {
    let aside = aside(path);
    let copied = disk
        .read(path)
        .and_then(|bytes| write_anew(disk, &aside, &bytes));
    copied.map_err(|source| StoreError::io("copy log segment", &aside, source))?;
    sync_directory(disk, dir)
}

/// Has a segment hold something else, all at once and for good when this returns.
fn replace(disk: &dyn Disk, dir: &Path, path: &Path, bytes: &[u8]) -> Result<(), StoreError> {
    let new = path.with_extension("new");
    let replaced = write_anew(disk, &new, bytes).and_then(|()| disk.rename(&new, path));
    replaced.map_err(|source| StoreError::io("write log segment", path, source))?;
    sync_directory(disk, dir)
}

/// Writes a whole file, in place of one that may be left of an attempt that was interrupted.
fn write_anew(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    if disk.exists(path) {
        disk.remove(path)?;
    }
    let file = disk.create(path)?;
    file.write_at(bytes, 0)?;
    file.sync_data()
}

/// The refusal to read on.
fn corrupt(path: &Path, offset: usize, detail: String) -> StoreError {
    StoreError::Corrupt {
        path: path.to_path_buf(),
        offset: Some(offset as u64),
        detail,
        way_out: REPLACE_OR_SALVAGE,
    }
}
