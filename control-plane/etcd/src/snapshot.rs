//! The Maintenance service's snapshot: a database file that etcd's own tools read and restore.
//!
//! Watches and changes nothing. It holds the clients' keys with every version that is kept, and
//! their leases, as of one revision; neither Pintle's objects nor the members are in it. The file
//! is made while it is sent, so it takes little memory and no room on the disk:
//!
//! ```text
//!   store versions, sorted ──▶ lengths of leaves, on several threads ──▶ layout
//!                         └──▶ trees ──▶ pages ──▶ chunks, SHA-256 ──▶ client
//! ```

mod bolt;
mod row;

use std::num::NonZero;
use std::ops::Range;
use std::thread;
use std::time::Duration;

use aws_lc_rs::digest;
use bytes::{Bytes, BytesMut};
use pintle_proto::etcd::etcdserverpb as pb;

use pintle_store::{LeaseId, Revision, StoreError, Versions};
use prost::Message as _;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tonic::Status;

use super::error::{from_store, stalled, stopped};
use super::{Etcd, keyspace};
use bolt::{Layout, Leaves, Trees};
use row::revision_key;

#[cfg(test)]
pub(super) use bolt::reader;

/// Bytes of a message.
const CHUNK: usize = 256 << 10;
/// Chunks that may wait for the client.
pub(super) const CHUNKS: usize = 2;
/// Bytes of a leaf. With one page, values of 1 KiB would leave a fifth of the file empty. bbolt splits a leaf when it changes it.
const LEAF_BYTES: usize = 16 * bolt::PAGE;
/// The most threads that measure the leaves. The client receives nothing until they are done.
const THREADS: usize = 4;
/// The compacted revisions and the history are each measured in up to so many slices, of at least [`MIN_SLICE`] revisions.
const SLICES: u64 = 32;
const MIN_SLICE: u64 = if cfg!(test) { 3 } else { 4096 };
/// Rows between two checks that the snapshot is still wanted.
const CHECK_INTERVAL: usize = 1024;

pub(super) type Sender = mpsc::Sender<pb::SnapshotResponse>;

/// Why no more is sent.
enum Ended {
    /// The client left.
    Gone,
    Failed(Status),
}

impl From<StoreError> for Ended {
    fn from(error: StoreError) -> Self {
        Self::Failed(from_store(&error))
    }
}

/// Sends a snapshot. Blocks: for a thread of its own. Unless it answers `Ok`, the client must be
/// told the reason after the last chunk: a stream that just ends looks whole to clients that do
/// not, as etcdctl does, look at the length.
/// A client that takes nothing for `stall` is given up.
pub(super) fn send(
    etcd: &Etcd,
    client: &Sender,
    stall: Duration,
    runtime: &Handle,
) -> Result<(), Status> {
    let mut stream = Stream {
        etcd,
        client,
        stall,
        runtime,
        chunk: BytesMut::with_capacity(CHUNK),
        hash: digest::Context::new(&digest::SHA256),
        left: 0,
        revision: 0,
    };
    match stream.run() {
        Ok(()) => Ok(()),
        Err(Ended::Gone) => Err(Status::cancelled("etcdserver: the client disconnected")),
        Err(Ended::Failed(status)) => {
            tracing::warn!(reason = status.message(), "failed to complete a snapshot");
            Err(status)
        }
    }
}

struct Stream<'a> {
    etcd: &'a Etcd,
    client: &'a Sender,
    stall: Duration,
    runtime: &'a Handle,
    chunk: BytesMut,
    hash: digest::Context,
    /// Bytes of the database that follow the next chunk's first.
    left: u64,
    revision: Revision,
}

impl Stream<'_> {
    fn run(&mut self) -> Result<(), Ended> {
        let etcd = self.etcd;
        let (start, end) = keyspace::all();
        let versions = etcd.store().versions(start, end)?;
        self.revision = versions.revision();
        let slices = slices(&versions);
        let client = self.client;
        let measured = measure(&versions, &slices, &|| goes_on(etcd, client))?;
        let layout = write(&versions, &mut |_page| Ok(()), |trees| {
            measured
                .into_iter()
                .try_for_each(|leaves| trees.skip(leaves))
        })?;
        self.left = layout.bytes();
        self.push(&layout.head())?;
        let written = write(&versions, &mut |page| self.push(&page), |trees| {
            let mut value = Vec::new();
            for slice in slices {
                versions.visit(slice, |version| {
                    row::encode_value(&version, &mut value);
                    trees.put(&row::key(&version), &value)
                })?;
                trees.end_leaf()?;
            }
            Ok(())
        })?;
        if written != layout {
            // Both are made of one view: a bug, and the client must not take the file for good.
            return Err(Ended::Failed(Status::internal(
                "etcdserver: the snapshot does not match its computed layout",
            )));
        }
        self.flush()?;
        // Clients know by the length, which is otherwise a multiple of 512, that it is there.
        let hash = self.hash.clone().finish();
        self.answer(Bytes::copy_from_slice(hash.as_ref()))
    }

    fn push(&mut self, page: &[u8]) -> Result<(), Ended> {
        let mut page = page;
        while !page.is_empty() {
            let (now, later) = page.split_at(page.len().min(CHUNK - self.chunk.len()));
            self.chunk.extend_from_slice(now);
            page = later;
            if self.chunk.len() == CHUNK {
                self.flush()?;
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Ended> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::replace(&mut self.chunk, BytesMut::with_capacity(CHUNK)).freeze();
        self.hash.update(&chunk);
        self.left = self.left.saturating_sub(chunk.len() as u64);
        self.answer(chunk)
    }

    fn answer(&self, blob: Bytes) -> Result<(), Ended> {
        goes_on(self.etcd, self.client)?;
        let answer = pb::SnapshotResponse {
            header: Some(self.etcd.header(self.revision)),
            remaining_bytes: self.left,
            blob,
        };
        self.runtime.block_on(async {
            tokio::select! {
                sent = tokio::time::timeout(self.stall, self.client.send(answer)) => match sent {
                    Ok(sent) => sent.map_err(|_left| Ended::Gone),
                    Err(_) => Err(Ended::Failed(stalled())),
                },
                // A client that takes nothing does not hold up the stop.
                () = self.etcd.inner.shutdown.cancelled() => Err(Ended::Failed(stopped())),
            }
        })
    }
}

fn goes_on(etcd: &Etcd, client: &Sender) -> Result<(), Ended> {
    if etcd.inner.shutdown.is_cancelled() {
        return Err(Ended::Failed(stopped()));
    }
    if client.is_closed() {
        return Err(Ended::Gone);
    }
    Ok(())
}

/// All revisions, in order. No leaf spans two slices, so each can be measured alone.
fn slices(versions: &Versions) -> Vec<Range<Revision>> {
    let mut slices = Vec::new();
    let mut start = 0;
    for end in [versions.compacted(), versions.revision() + 1] {
        let length = end.saturating_sub(start).div_ceil(SLICES).max(MIN_SLICE);
        while start < end {
            let next = end.min(start + length);
            slices.push(start..next);
            start = next;
        }
    }
    slices
}

/// The leaves of each slice.
fn measure(
    versions: &Versions,
    slices: &[Range<Revision>],
    goes_on: &(dyn Fn() -> Result<(), Ended> + Sync),
) -> Result<Vec<Leaves>, Ended> {
    let measure_slice = |slice: &Range<Revision>| {
        let mut leaves = Leaves::new(LEAF_BYTES);
        let mut rows = 0_usize;
        versions.visit(slice.clone(), |version| {
            if rows.is_multiple_of(CHECK_INTERVAL) {
                goes_on()?;
            }
            rows += 1;
            leaves.put(&row::key(&version), row::value_length(&version));
            Ok::<_, Ended>(())
        })?;
        Ok::<_, Ended>(leaves)
    };
    let failed = || {
        Ended::Failed(Status::internal(
            "etcdserver: failed to measure the snapshot",
        ))
    };
    let threads = thread::available_parallelism().map_or(1, NonZero::get);
    let mut measured = Vec::new();
    for round in slices.chunks(threads.min(THREADS)) {
        thread::scope(|scope| {
            let mut running = Vec::new();
            for slice in round {
                let thread = thread::Builder::new().name("pintle-snapshot".to_owned());
                let thread = thread.spawn_scoped(scope, || measure_slice(slice));
                running.push(thread.map_err(|_error| failed())?);
            }
            for thread in running {
                measured.push(thread.join().map_err(|_panic| failed())??);
            }
            Ok::<_, Ended>(())
        })?;
    }
    Ok(measured)
}

type Emit<'a> = &'a mut dyn FnMut(Vec<u8>) -> Result<(), Ended>;

/// Writes the buckets of an etcd database. `keys` fills the one of that name.
fn write<'a>(
    versions: &Versions,
    emit: Emit<'a>,
    keys: impl FnOnce(&mut Trees<Emit<'a>>) -> Result<(), Ended>,
) -> Result<Layout, Ended> {
    let mut trees = Trees::new(LEAF_BYTES, emit);
    for name in ["alarm", "auth", "authRoles", "authUsers", "cluster"] {
        trees.end_bucket(name.as_bytes())?;
    }
    keys(&mut trees)?;
    trees.end_bucket(b"key")?;
    for (id, ttl) in versions.leases() {
        if keyspace::is_ours(*id) {
            trees.put(&id.to_be_bytes(), &lease(*id, *ttl).encode_to_vec())?;
        }
    }
    trees.end_bucket(b"lease")?;
    for name in ["members", "members_removed"] {
        trees.end_bucket(name.as_bytes())?;
    }
    let (index, term) = versions.applied();
    trees.put(b"consistent_index", &index.to_be_bytes())?;
    if versions.compacted() > 0 {
        let compacted = revision_key(versions.compacted(), 0);
        trees.put(b"finishedCompactRev", &compacted)?;
        trees.put(b"scheduledCompactRev", &compacted)?;
    }
    trees.put(b"term", &term.to_be_bytes())?;
    trees.end_bucket(b"meta")?;
    Ok(trees.finish())
}

/// A lease as etcd stores it.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Lease {
    #[prost(int64, tag = "1")]
    id: i64,
    /// Seconds.
    #[prost(int64, tag = "2")]
    ttl: i64,
}

fn lease(id: LeaseId, ttl: Duration) -> Lease {
    Lease {
        id: id.cast_signed(),
        ttl: i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX),
    }
}
