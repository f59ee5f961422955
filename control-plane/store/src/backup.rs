//! Snapshots of the whole store as a stream of bytes: for a backup, and for another machine.
//!
//! Watches nothing. [`write`] puts what is in the state database, consistent at one revision, into
//! whatever takes bytes, while the store goes on; [`read`] verifies every byte of such a stream and makes
//! a new member's data of it. The caller adds files that belong to the state, such as keys.
//!
//! ```text
//!   snapshot := "PINTLESN" format:u32 crc32c:u32 frame(header) frame(file)* frame(rows)* frame(end)
//!   frame    := kind:u8 length:u32 body crc32c:u32
//!   header   := JSON: cluster id, revision, time      rows := a chunk, see `raft/snapshot.rs`
//!   end      := JSON: keys
//! ```
//! Rows are those of the state database; the format they have is in one of them, and is looked at
//! when the restored state is opened. Each checksum is of everything in the stream before it but
//! the other frames' checksums, for a CRC that goes on over itself forgets what was before. So the
//! first wrong one says where a damage is, and a frame that is missing or in another place is one.
//! Numbers are little-endian.

pub(crate) mod read;

use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, SyncSender};
use std::thread;
use std::time::SystemTime;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::error::StoreError;
use crate::key_value::Revision;
use crate::mvcc::base::Base;
use crate::raft::snapshot::Source;
use crate::request::{DecodeError, put_bytes, skip_bytes, take_byte};

const MAGIC: &[u8; 8] = b"PINTLESN";
/// Newest format of a snapshot.
pub(crate) const FORMAT: u32 = pintle_util::formats::SNAPSHOT.version as u32;
/// A longer frame is none of ours: a chunk is closed at 256 KiB, and no row is this long.
const MAX_FRAME: usize = 64 << 20;
/// Chunks that are read while one is written.
const CHUNKS_AHEAD: usize = 4;
const HEADER: u8 = 1;
const FILE: u8 = 2;
const ROWS: u8 = 3;
const END: u8 = 4;
/// The number, in a chunk of rows, of the table with the newest version of every key.
const NEWEST_VERSIONS: u8 = 0;
/// The number of the table with the values.
const VERSIONS: u8 = 2;

/// A file that belongs to the state.
#[derive(Clone, PartialEq, Eq)]
pub struct SnapshotFile {
    /// Its name, without a directory.
    pub name: String,
    /// What is in it.
    pub contents: Bytes,
}

impl std::fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // It may be a key.
        f.debug_struct("SnapshotFile")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// What a snapshot says of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The format it is written in.
    pub format: u32,
    /// The cluster it is of.
    pub cluster_id: String,
    /// The revision it is consistent at.
    pub revision: Revision,
    /// When it was taken, in seconds since 1970.
    pub created_unix: u64,
    /// Keys at that revision.
    pub keys: u64,
    /// Size of the whole.
    pub bytes: u64,
    /// CRC-32C of what is in it.
    pub checksum: u32,
    /// Names of the files that belong to it.
    pub files: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct HeaderBody {
    cluster_id: String,
    revision: Revision,
    created_unix: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct EndBody {
    keys: u64,
}

/// Writes a snapshot of `base`, taken at the time `now`, into `out`, chunk by chunk.
pub(crate) fn write(
    base: Arc<Base>,
    cluster_id: &str,
    now: SystemTime,
    files: &[SnapshotFile],
    out: &mut dyn Write,
) -> Result<SnapshotInfo, StoreError> {
    let header = HeaderBody {
        cluster_id: cluster_id.to_owned(),
        revision: base.state().revision,
        created_unix: now
            .duration_since(SystemTime::UNIX_EPOCH)
            .map_or(0, |since| since.as_secs()),
    };
    let mut out = Out::begin(out)?;
    out.frame(HEADER, &json(&header)?)?;
    for file in files {
        let mut body = BytesMut::new();
        put_bytes(&mut body, file.name.as_bytes());
        put_bytes(&mut body, &file.contents);
        out.frame(FILE, &body)?;
    }
    let keys = write_rows(base, &mut out)?;
    out.frame(END, &json(&EndBody { keys })?)?;
    out.sink.flush().map_err(unwritten)?;
    Ok(SnapshotInfo {
        format: FORMAT,
        cluster_id: header.cluster_id,
        revision: header.revision,
        created_unix: header.created_unix,
        keys,
        bytes: out.bytes,
        checksum: out.checksum,
        files: files.iter().map(|file| file.name.clone()).collect(),
    })
}

/// Writes all rows while another thread reads the next ones; answers how many keys there are.
fn write_rows(base: Arc<Base>, out: &mut Out<'_>) -> Result<u64, StoreError> {
    thread::scope(|scope| {
        let (send, chunks) = mpsc::sync_channel(CHUNKS_AHEAD);
        let reading = thread::Builder::new()
            .name("pintle-snapshot".to_owned())
            .spawn_scoped(scope, move || read_rows(base, &send))
            .map_err(|source| StoreError::io("start thread", "pintle-snapshot", source))?;
        let mut keys = 0;
        for chunk in chunks {
            out.frame(ROWS, &chunk)?;
            // After the checksum, which has brought the chunk into this CPU's cache.
            keys += count_keys(&chunk).map_err(|error| failed(&error))?;
        }
        let read = reading.join().unwrap_or_else(|_panic| {
            Err(StoreError::Failed {
                cause: "the snapshot reader thread was cancelled".to_owned(),
            })
        });
        read.map(|()| keys)
    })
}

fn read_rows(base: Arc<Base>, to: &SyncSender<Bytes>) -> Result<(), StoreError> {
    let mut source = Source::new(base).seek(0)?;
    while let Some(chunk) = source.chunk() {
        let next = source.offset() + chunk.len() as u64;
        if to.send(chunk).is_err() {
            // Who writes has failed, and says why.
            break;
        }
        source = source.seek(next)?;
    }
    Ok(())
}

fn failed(error: &dyn std::error::Error) -> StoreError {
    StoreError::Failed {
        cause: format!("failed to encode a snapshot: {error}"),
    }
}

fn unwritten(source: std::io::Error) -> StoreError {
    StoreError::Io {
        operation: "write",
        path: PathBuf::from("the snapshot"),
        source,
    }
}

fn json(value: &impl Serialize) -> Result<Vec<u8>, StoreError> {
    serde_json::to_vec(value).map_err(|error| failed(&error))
}

/// The keys of which a chunk holds the newest version.
fn count_keys(chunk: &Bytes) -> Result<u64, DecodeError> {
    let mut rows = chunk.clone();
    let mut keys = 0;
    while !rows.is_empty() {
        let table = take_byte(&mut rows)?;
        skip_bytes(&mut rows)?;
        skip_bytes(&mut rows)?;
        keys += u64::from(table == NEWEST_VERSIONS);
    }
    Ok(keys)
}

/// What a snapshot begins with.
pub(crate) fn preamble(format: u32) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(MAGIC);
    bytes[8..12].copy_from_slice(&format.to_le_bytes());
    let sum = crc32c::crc32c(&bytes[..12]);
    bytes[12..].copy_from_slice(&sum.to_le_bytes());
    bytes
}

struct Out<'a> {
    sink: &'a mut dyn Write,
    /// Of everything so far, without the frames' checksums.
    checksum: u32,
    bytes: u64,
}

impl<'a> Out<'a> {
    fn begin(sink: &'a mut dyn Write) -> Result<Self, StoreError> {
        let mut out = Self {
            sink,
            checksum: 0,
            bytes: 0,
        };
        out.put(&preamble(FORMAT))?;
        Ok(out)
    }

    fn put(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
        self.put_unsummed(bytes)
    }

    fn put_unsummed(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        self.bytes += bytes.len() as u64;
        self.sink.write_all(bytes).map_err(unwritten)
    }

    fn frame(&mut self, kind: u8, body: &[u8]) -> Result<(), StoreError> {
        let length = u32::try_from(body.len())
            .ok()
            .filter(|_length| body.len() <= MAX_FRAME)
            .ok_or_else(|| StoreError::Failed {
                cause: format!("{} bytes do not fit into a chunk of a snapshot", body.len()),
            })?;
        let mut head = [kind, 0, 0, 0, 0];
        head[1..].copy_from_slice(&length.to_le_bytes());
        self.put(&head)?;
        self.put(body)?;
        self.put_unsummed(&self.checksum.to_le_bytes())
    }
}
