//! The ID and generation of the node's disk, by which the servers recognize an older copy of it.
//!
//! Owns `agent/disk.json`. A generation is reported only once it is durable, and no session waits for that write.

use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pintle_proto::node::{self, request};
use pintle_util::atomic::{self, Durability};
use pintle_util::formats::NODE_DISK;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, mpsc, oneshot};

use super::requests::Pending;

const FILE: &str = "disk.json";
/// How often a node with built-in volumes raises the generation.
const INTERVAL: Duration = Duration::from_secs(15);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Record {
    id: String,
    generation: u64,
}

/// The record exists and cannot be used. Taken for absent, it would make the original disk pass for a copy.
#[derive(Debug, thiserror::Error)]
#[error("failed to read {}; if it is lost, remove it, and this disk counts as the node's oldest copy", path.display())]
pub struct DiskRecordError {
    path: PathBuf,
    source: io::Error,
}

impl Record {
    /// A disk without a record has the oldest generation.
    fn load(agent_dir: &Path) -> Result<Self, DiskRecordError> {
        let path = agent_dir.join(FILE);
        match std::fs::read(&path).and_then(|json| NODE_DISK.decode(&json)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            read => read.map_err(|source| DiskRecordError { path, source }),
        }
    }
}

/// Whether this disk is an older copy of `known`. The servers must have sent that before this call, because a running
/// agent keeps raising the generation.
pub(super) fn is_behind(agent_dir: &Path, known: &node::Disk) -> Result<bool, DiskRecordError> {
    let own = Record::load(agent_dir)?;
    Ok((own.id.is_empty() || own.id == known.id) && own.generation < known.generation)
}

#[derive(Debug)]
pub(super) struct Disk {
    path: PathBuf,
    volumes: PathBuf,
    current: Mutex<node::Disk>,
    /// Orders a write after one that an earlier session began.
    writing: Mutex<()>,
    /// Whether a generation has been reported since the process started, or since the node was last contested.
    is_marked: AtomicBool,
    contested: Notify,
    requests: mpsc::UnboundedSender<Pending>,
}

impl Disk {
    /// A disk that `has_run` the node without a record takes the ID that the servers know.
    pub(super) fn load(
        agent_dir: &Path,
        has_run: bool,
        requests: mpsc::UnboundedSender<Pending>,
    ) -> Result<Arc<Self>, DiskRecordError> {
        let path = agent_dir.join(FILE);
        let Record { mut id, generation } = Record::load(agent_dir)?;
        if id.is_empty() && !has_run {
            id = format!("{:032x}", rand::random::<u128>());
        }
        Ok(Arc::new(Self {
            path,
            volumes: agent_dir.with_file_name("volumes"),
            current: Mutex::new(node::Disk { id, generation }),
            writing: Mutex::new(()),
            is_marked: AtomicBool::new(false),
            contested: Notify::new(),
            requests,
        }))
    }

    /// For the Hello. It does not wait for a write to a stalled disk.
    pub(super) fn offer(&self) -> node::Disk {
        self.current.lock().clone()
    }

    /// Another process claims the node. A new generation makes its disk a known copy.
    pub(super) fn contest(&self) {
        self.contested.notify_one();
    }

    /// Returns the new generation, unless there is no data to protect and it is not `is_urgent`.
    fn raise(&self, known: node::Disk, is_urgent: bool) -> io::Result<Option<u64>> {
        if !is_urgent
            && !self
                .volumes
                .read_dir()
                .is_ok_and(|mut it| it.next().is_some())
        {
            return Ok(None);
        }
        let _writing = self.writing.lock();
        // A copy may have one generation that was written and not yet reported.
        let step = if is_urgent { 2 } else { 1 };
        let generation = self
            .offer()
            .generation
            .max(known.generation)
            .saturating_add(step);
        let record = Record {
            id: known.id,
            generation,
        };
        atomic::write(
            &self.path,
            &serde_json::to_vec(&record)?,
            0o600,
            Durability::Full,
        )?;
        *self.current.lock() = node::Disk {
            id: record.id,
            generation,
        };
        Ok(Some(generation))
    }

    async fn report(&self, generation: u64) -> bool {
        let (reply, response) = oneshot::channel();
        let sent = self
            .requests
            .send((request::Request::MarkDisk(generation), reply));
        sent.is_ok() && matches!(response.await, Ok(Ok(_)))
    }

    /// Runs for one session, whose Welcome had `known`.
    pub(super) async fn keep_marking(self: Arc<Self>, known: Option<node::Disk>) -> Infallible {
        let Some(known) = known else {
            std::future::pending::<!>().await
        };
        // After a restore or a takeover, the servers do not have this disk's generation.
        if known.generation == 0 || known.generation > self.offer().generation {
            self.is_marked.store(false, Ordering::Relaxed);
        }
        loop {
            let is_urgent = !self.is_marked.load(Ordering::Relaxed);
            let (this, known) = (Arc::clone(&self), known.clone());
            let raised = tokio::task::spawn_blocking(move || this.raise(known, is_urgent)).await;
            let mut unreported =
                raised
                    .unwrap_or_else(|it| Err(it.into()))
                    .unwrap_or_else(|error| {
                        tracing::warn!(%error, "failed to write the disk's generation; retrying");
                        None
                    });
            if let Some(generation) = unreported.take_if(|_| is_urgent) {
                self.is_marked
                    .store(self.report(generation).await, Ordering::Relaxed);
            }
            // A routine report is late, so that a disk whose cache loses its last writes does not pass for a copy.
            if tokio::time::timeout(INTERVAL, self.contested.notified())
                .await
                .is_ok()
            {
                self.is_marked.store(false, Ordering::Relaxed);
            } else if let Some(generation) = unreported {
                self.report(generation).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_node_disk() {
        for record in
            pintle_samples::of(NODE_DISK, "json").open(|json| NODE_DISK.decode::<Record>(json))
        {
            assert_eq!(record.generation, 7);
        }
    }

    #[test]
    fn only_a_missing_record_counts_as_the_oldest_generation() {
        let dir = tempfile::tempdir().unwrap();
        let known = node::Disk {
            id: "known".to_owned(),
            generation: 1,
        };
        assert!(is_behind(dir.path(), &known).unwrap());
        let path = dir.path().join(FILE);
        std::fs::write(&path, "{").unwrap();
        is_behind(dir.path(), &known).unwrap_err();
        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir(&path).unwrap();
        Disk::load(dir.path(), true, mpsc::unbounded_channel().0).unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn only_stored_generations_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let agent_dir = dir.path().join("agent");
        std::fs::create_dir(&agent_dir).unwrap();
        std::fs::create_dir_all(dir.path().join("volumes/pv")).unwrap();
        let (requests, mut received) = mpsc::unbounded_channel();
        let load = |has_run| Disk::load(&agent_dir, has_run, requests.clone()).unwrap();
        assert_ne!(load(false).offer().id, "");
        let disk = load(true);
        assert_eq!(disk.offer(), node::Disk::default());
        let known = |generation| node::Disk {
            id: "known".to_owned(),
            generation,
        };
        let server = async {
            // At the start, in the routine, and when the node is contested.
            for generation in [12, 13, 16] {
                let (request, reply) = received.recv().await.unwrap();
                assert_eq!(request, request::Request::MarkDisk(generation));
                assert_eq!(load(true).offer(), known(generation));
                reply.send(Ok(bytes::Bytes::new())).unwrap();
                if generation == 13 {
                    disk.contest();
                }
            }
        };
        tokio::select! {
            never = Arc::clone(&disk).keep_marking(Some(known(10))) => match never {},
            () = server => {}
        }
    }
}
