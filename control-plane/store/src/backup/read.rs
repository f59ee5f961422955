//! Snapshots read: verified byte by byte, and made the data of a new member.
//!
//! Watches nothing; [`restore_snapshot`] fills a directory that the caller has made for it, and
//! that becomes a member's data directory only when the caller puts it in its place.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, ErrorKind, Read};
use std::path::Path;

use bytes::{Bytes, BytesMut};
use serde::Deserialize;

use super::{
    END, EndBody, FILE, FORMAT, HEADER, HeaderBody, MAGIC, MAX_FRAME, NEWEST_VERSIONS, ROWS,
    SnapshotFile, SnapshotInfo, VERSIONS, count_keys, preamble,
};
use crate::disk::RealDisk;
use crate::error::StoreError;
use crate::key_value::Revision;
use crate::mvcc::tables::VersionRow;
use crate::raft::snapshot::Sink;
use crate::recovery::{self, BUILT};
use crate::request::{take_byte, take_bytes};

const WAY_OUT: &str = "nothing was changed; use another snapshot, or copy this one again";
/// Far smaller than a chunk, so that most of one bypasses the buffer and is copied only once.
const READ_BYTES: usize = 4 << 10;
/// Where a database file of etcd's has its own magic number, and the number.
const ETCD_MAGIC: (usize, [u8; 4]) = (16, 0xED0C_DAED_u32.to_le_bytes());

/// What [`restore_snapshot`] made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// What was in the snapshot.
    pub info: SnapshotInfo,
    /// The member the directory is of.
    pub member_id: u64,
    /// The revision it begins with.
    pub revision: Revision,
}

/// A part of a verified stream.
enum Part {
    File(SnapshotFile),
    Rows(Bytes),
}

/// Verifies every byte of a snapshot and says what is in it.
pub fn verify_snapshot(path: &Path) -> Result<SnapshotInfo, StoreError> {
    read(path, &mut |_part| Ok(()))
}

/// As [`verify_snapshot`], of what `source` reads of `path`, which may still be written.
pub fn verify_snapshot_from(
    path: &Path,
    source: &mut dyn Read,
) -> Result<SnapshotInfo, StoreError> {
    read_from(path, source, &mut |_part| Ok(()))
}

/// As [`verify_snapshot`], and answers the files that belong to the state.
pub fn read_snapshot(path: &Path) -> Result<(SnapshotInfo, Vec<SnapshotFile>), StoreError> {
    let mut files = Vec::new();
    let info = read(path, &mut |part| {
        if let Part::File(file) = part {
            files.push(file);
        }
        Ok(())
    })?;
    Ok((info, files))
}

/// As [`verify_snapshot_from`], and returns the keys that are `wanted`, with their values.
pub fn scan_snapshot(
    path: &Path,
    source: &mut dyn Read,
    wanted: &dyn Fn(&[u8]) -> bool,
) -> Result<BTreeMap<Vec<u8>, Bytes>, StoreError> {
    let mut found = BTreeMap::new();
    // The keys that exist come first, and later all versions from the oldest on.
    let mut scan = |mut rows: Bytes| {
        while !rows.is_empty() {
            let table = take_byte(&mut rows).ok()?;
            let (key, row) = (take_bytes(&mut rows).ok()?, take_bytes(&mut rows).ok()?);
            if table == NEWEST_VERSIONS && wanted(&key) {
                found.insert(key.to_vec(), Bytes::new());
            } else if table == VERSIONS {
                let version = VersionRow::decode(0, &row).ok()?;
                if let Some(value) = found.get_mut(version.key) {
                    *value = Bytes::copy_from_slice(version.value);
                }
            }
        }
        Some(())
    };
    read_from(path, source, &mut |part| match part {
        Part::File(_) => Ok(()),
        Part::Rows(rows) => scan(rows).ok_or_else(|| StoreError::Corrupt {
            path: path.to_owned(),
            offset: None,
            detail: "a row is malformed".to_owned(),
            way_out: WAY_OUT,
        }),
    })?;
    Ok(found)
}

/// Makes the data of one new member, that is alone in its group, from a snapshot, in `data_dir`,
/// which exists and is empty; after an error it holds a part of it and is to be removed. What
/// the members send that the group had is refused by the new one.
///
/// The revision is raised by `raise` over that of the snapshot and everything before is
/// compacted, so that who watches from a revision of before, also from one after the snapshot,
/// learns that it has to read anew, and no revision is used twice.
pub fn restore_snapshot(path: &Path, data_dir: &Path, raise: u64) -> Result<Restored, StoreError> {
    let mut sink = Sink::create(&RealDisk, data_dir.join(BUILT))?;
    let info = read(path, &mut |part| match part {
        Part::File(_) => Ok(()),
        Part::Rows(rows) => sink.write(rows),
    })?;
    sink.finish_copy()?;
    let alone = recovery::stand_alone(data_dir, &info.cluster_id, 0, raise)?;
    Ok(Restored {
        info,
        member_id: alone.member_id,
        revision: alone.revision,
    })
}

struct In<'a> {
    path: &'a Path,
    file: BufReader<&'a mut dyn Read>,
    /// Of everything so far, without the frames' checksums.
    checksum: u32,
    offset: u64,
    /// Memory for the next frame.
    body: BytesMut,
}

impl In<'_> {
    fn corrupt(&self, offset: u64, detail: impl Into<String>) -> StoreError {
        StoreError::Corrupt {
            path: self.path.to_path_buf(),
            offset: Some(offset),
            detail: detail.into(),
            way_out: WAY_OUT,
        }
    }

    fn take(&mut self, bytes: &mut [u8]) -> Result<(), StoreError> {
        self.take_unsummed(bytes)?;
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
        Ok(())
    }

    fn take_unsummed(&mut self, bytes: &mut [u8]) -> Result<(), StoreError> {
        match self.file.read_exact(bytes) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                return Err(self.corrupt(self.offset, "the snapshot is truncated"));
            }
            Err(source) => return Err(StoreError::io("read", self.path, source)),
        }
        self.offset += bytes.len() as u64;
        Ok(())
    }

    /// Refuses what is no snapshot, or one of a version to come.
    fn preamble(&mut self) -> Result<(), StoreError> {
        let mut found = [0; 16];
        self.take(&mut found)?;
        if !found.starts_with(MAGIC) {
            return Err(self.foreign());
        }
        let format = u32::from_le_bytes([found[8], found[9], found[10], found[11]]);
        if found != preamble(format) {
            return Err(self.corrupt(0, "header checksum mismatch"));
        }
        match format {
            FORMAT => Ok(()),
            old @ ..FORMAT => {
                let detail = format!("format {old} is an unsupported pre-release format");
                Err(self.corrupt(0, detail))
            }
            newer => Err(StoreError::FormatTooNew {
                path: self.path.to_path_buf(),
                found: newer.into(),
                supported: FORMAT.into(),
            }),
        }
    }

    /// What to say of a file that begins otherwise.
    fn foreign(&mut self) -> StoreError {
        let (at, magic) = ETCD_MAGIC;
        let mut next = [0; 4];
        // The preamble is as long as what precedes the number of etcd's.
        if at as u64 == self.offset && self.take(&mut next).is_ok() && next == magic {
            return self.corrupt(
                0,
                "it is an etcd database file from `etcdctl snapshot save`, not a Pintle snapshot; \
                 restore it with `etcdctl snapshot restore`",
            );
        }
        self.corrupt(0, "not a Pintle snapshot")
    }

    fn frame(&mut self) -> Result<(u8, Bytes), StoreError> {
        let start = self.offset;
        let mut head = [0; 5];
        self.take(&mut head)?;
        let [kind, length @ ..] = head;
        let length = u32::from_le_bytes(length) as usize;
        if length > MAX_FRAME {
            return Err(self.corrupt(start, "invalid chunk length"));
        }
        // Taken back from the frame before, if nobody has that any more.
        let mut body = std::mem::take(&mut self.body);
        body.resize(length, 0);
        self.take(&mut body)?;
        let mut sum = [0; 4];
        self.take_unsummed(&mut sum)?;
        if u32::from_le_bytes(sum) != self.checksum {
            return Err(self.corrupt(start, "a chunk is corrupt, or a preceding chunk is missing"));
        }
        let frame = body.split().freeze();
        self.body = body;
        Ok((kind, frame))
    }

    fn json<T: for<'de> Deserialize<'de>>(&self, at: u64, body: &[u8]) -> Result<T, StoreError> {
        serde_json::from_slice(body).map_err(|error| self.corrupt(at, error.to_string()))
    }
}

fn read(
    path: &Path,
    visit: &mut dyn FnMut(Part) -> Result<(), StoreError>,
) -> Result<SnapshotInfo, StoreError> {
    let mut file = File::open(path).map_err(|source| StoreError::io("open", path, source))?;
    read_from(path, &mut file, visit)
}

fn read_from(
    path: &Path,
    source: &mut dyn Read,
    visit: &mut dyn FnMut(Part) -> Result<(), StoreError>,
) -> Result<SnapshotInfo, StoreError> {
    let mut input = In {
        path,
        file: BufReader::with_capacity(READ_BYTES, source),
        checksum: 0,
        offset: 0,
        body: BytesMut::new(),
    };
    input.preamble()?;
    let at = input.offset;
    let (kind, body) = input.frame()?;
    if kind != HEADER {
        return Err(input.corrupt(at, "the header is missing"));
    }
    let header: HeaderBody = input.json(at, &body)?;
    let mut files = Vec::new();
    let mut keys = 0;
    loop {
        let at = input.offset;
        let (kind, mut body) = input.frame()?;
        match kind {
            FILE => {
                let file = take_file(&mut body);
                let file = file.ok_or_else(|| input.corrupt(at, "a file in it is malformed"))?;
                files.push(file.name.clone());
                visit(Part::File(file))?;
            }
            ROWS => {
                let counted = count_keys(&body);
                keys += counted.map_err(|error| input.corrupt(at, error.to_string()))?;
                visit(Part::Rows(body))?;
            }
            END => {
                let end: EndBody = input.json(at, &body)?;
                if end.keys != keys {
                    let detail = format!("found {keys} keys, expected {}", end.keys);
                    return Err(input.corrupt(at, detail));
                }
                let bytes = input.offset;
                let rest = input.file.read(&mut [0]);
                if rest.map_err(|source| StoreError::io("read", path, source))? != 0 {
                    return Err(input.corrupt(bytes, "trailing data after the end of the snapshot"));
                }
                return Ok(SnapshotInfo {
                    format: FORMAT,
                    cluster_id: header.cluster_id,
                    revision: header.revision,
                    created_unix: header.created_unix,
                    keys,
                    bytes,
                    checksum: input.checksum,
                    files,
                });
            }
            kind => return Err(input.corrupt(at, format!("a chunk has the unknown kind {kind}"))),
        }
    }
}

fn take_file(body: &mut Bytes) -> Option<SnapshotFile> {
    let name = take_bytes(body).ok()?;
    let contents = take_bytes(body).ok()?;
    let name = String::from_utf8(name.to_vec()).ok()?;
    let plain = !name.is_empty() && !name.contains(['/', '\0']) && !name.starts_with('.');
    (plain && body.is_empty()).then_some(SnapshotFile { name, contents })
}
