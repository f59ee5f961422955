//! The node's copy of its state, on disk.
//!
//! Owns `agent/state.log`: length- and checksum-framed Deltas, the first of them a snapshot.
//! Watches the Deltas of the session. It is a cache that lets an agent manage its pods while
//! the control plane is away, so nothing waits for the disk: a tail lost to a power cut means
//! the session resumes from an earlier revision. Its Secrets are encrypted ([`sealed`]).

mod sealed;

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use pintle_proto::node::Delta;
use pintle_util::atomic::{self, Durability};

use crate::ClusterState;
use sealed::Key;

/// A log this much longer than its snapshot is written anew.
const SLACK_BYTES: u64 = 4 << 20;

/// Its name in the agent's directory.
pub const FILE: &str = "state.log";

/// Reads the copy of a node whose agent may run or not, without Secrets, and changes nothing.
pub fn read(path: &Path) -> Result<ClusterState, CheckpointError> {
    let state = ClusterState::new();
    apply(path, None, &state)?;
    state.infer_static_pods();
    Ok(state)
}

/// Applies what the log has; none has nothing. False if Secrets had to be left out.
fn apply(path: &Path, key: Option<&Key>, state: &ClusterState) -> Result<bool, CheckpointError> {
    match std::fs::read(path) {
        Ok(content) => {
            let mut has_secrets = true;
            for (delta, is_whole) in frames(&content, key) {
                state.recall(&delta);
                has_secrets &= is_whole;
            }
            Ok(has_secrets)
        }
        Err(source) if source.kind() == std::io::ErrorKind::NotFound => Ok(true),
        Err(source) => Err(CheckpointError::Read {
            path: path.to_owned(),
            source,
        }),
    }
}

/// Why the checkpoint cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// The file cannot be read.
    #[error("failed to read {path}")]
    Read {
        /// The file.
        path: PathBuf,
        /// What the kernel said.
        source: std::io::Error,
    },
    /// The file cannot be written.
    #[error("failed to write {path}")]
    Write {
        /// The file.
        path: PathBuf,
        /// What the kernel said.
        source: std::io::Error,
    },
}

/// The log of Deltas.
#[derive(Debug)]
pub struct Checkpoint {
    path: PathBuf,
    key_path: PathBuf,
    key: Option<Key>,
    /// False from a reboot until the next snapshot.
    has_secrets: bool,
    file: Option<File>,
    length: u64,
    snapshot_length: u64,
}

impl Checkpoint {
    /// Reads the log into `state`, with the key at `key_path` if there is one, and writes nothing.
    pub fn open(
        path: PathBuf,
        key_path: PathBuf,
        state: &ClusterState,
    ) -> Result<Self, CheckpointError> {
        let key = Key::read(&key_path);
        let has_secrets = apply(&path, key.as_ref(), state)?;
        Ok(Self {
            path,
            key_path,
            key,
            has_secrets,
            file: None,
            length: 0,
            snapshot_length: 0,
        })
    }

    /// Rewrites the log as one snapshot, which also encrypts the Secrets in a log of 0.1.0. The
    /// key's tmpfs must be mounted.
    pub fn compact(&mut self, state: &ClusterState) -> Result<(), CheckpointError> {
        if self.resume_revision(state) > 0 {
            self.rewrite(state)?;
        }
        Ok(())
    }

    /// The revision after which the session has to resume: 0 if Secrets were lost with their key.
    pub fn resume_revision(&self, state: &ClusterState) -> u64 {
        if self.has_secrets {
            state.revision()
        } else {
            0
        }
    }

    /// Keeps a Delta that `state` has applied.
    pub fn append(&mut self, delta: &Delta, state: &ClusterState) -> Result<(), CheckpointError> {
        self.has_secrets |= delta.snapshot;
        let (Some(file), Some(key)) = (&mut self.file, &self.key) else {
            return self.rewrite(state);
        };
        // The log has the settings only as objects of `state`.
        if delta.snapshot
            || delta.settings.is_some()
            || self.length > self.snapshot_length * 2 + SLACK_BYTES
        {
            return self.rewrite(state);
        }
        let written = key.seal(delta).and_then(|body| {
            let frame = frame(&body);
            self.length += frame.len() as u64;
            file.write_all(&frame)
        });
        written.map_err(write_failed(&self.path))
    }

    fn rewrite(&mut self, state: &ClusterState) -> Result<(), CheckpointError> {
        let key = match self.key.take() {
            Some(key) => key,
            None => Key::create(&self.key_path).map_err(write_failed(&self.key_path))?,
        };
        let body = self.key.insert(key).seal(&state.snapshot());
        let frame = frame(&body.map_err(write_failed(&self.path))?);
        // If the new log cannot be opened, nothing may be appended to the replaced one.
        self.file = None;
        let file = atomic::write(&self.path, &frame, 0o600, Durability::Unsynced)
            .and_then(|()| OpenOptions::new().append(true).open(&self.path))
            .map_err(write_failed(&self.path))?;
        self.file = Some(file);
        self.length = frame.len() as u64;
        self.snapshot_length = self.length;
        Ok(())
    }
}

fn write_failed(path: &Path) -> impl FnOnce(std::io::Error) -> CheckpointError {
    move |source| CheckpointError::Write {
        path: path.to_owned(),
        source,
    }
}

fn checksum(content: &[u8]) -> u32 {
    let mut crc = flate2::Crc::new();
    crc.update(content);
    crc.sum()
}

fn frame(body: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(body.len() + 12);
    frame.extend_from_slice(&(body.len() as u64).to_le_bytes());
    frame.extend_from_slice(&checksum(body).to_le_bytes());
    frame.extend_from_slice(body);
    frame
}

/// Every whole frame up to the first torn one, and whether it has its Secrets.
fn frames(mut content: &[u8], key: Option<&Key>) -> Vec<(Delta, bool)> {
    let mut deltas = Vec::new();
    loop {
        let mut length = [0; 8];
        let mut sum = [0; 4];
        if content.read_exact(&mut length).is_err() || content.read_exact(&mut sum).is_err() {
            return deltas;
        }
        let Ok(length) = usize::try_from(u64::from_le_bytes(length)) else {
            return deltas;
        };
        if length > content.len() {
            return deltas;
        }
        let (body, rest) = content.split_at(length);
        content = rest;
        if checksum(body) != u32::from_le_bytes(sum) {
            return deltas;
        }
        let Some(delta) = sealed::open(body, key) else {
            return deltas;
        };
        deltas.push(delta);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pintle_proto::node::{Change, Resource};
    use prost::Message;

    fn open(path: &Path, state: &ClusterState) -> Checkpoint {
        let key = path.with_extension("key");
        let mut checkpoint = Checkpoint::open(path.into(), key, state).unwrap();
        checkpoint.compact(state).unwrap();
        checkpoint
    }

    fn pod(revision: u64, name: &str) -> Delta {
        let object = format!(
            r#"{{"apiVersion":"v1","kind":"Pod","metadata":{{"name":"{name}","namespace":"d"}},"spec":{{"containers":[]}}}}"#
        );
        Delta {
            revision,
            snapshot: revision == 1,
            changes: vec![Change {
                group_resource: String::new(),
                resource: Resource::Pod.into(),
                key: format!("d/{name}"),
                object: object.into_bytes().into(),
            }],
            ..Delta::default()
        }
    }

    fn write(path: &Path) -> ClusterState {
        let state = ClusterState::new();
        let mut checkpoint = open(path, &state);
        for (revision, name) in [(1, "a"), (2, "b"), (3, "c")] {
            let delta = pod(revision, name);
            state.apply(&delta);
            checkpoint.append(&delta, &state).unwrap();
        }
        state
    }

    #[test]
    fn state_comes_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.log");
        let state = write(&path);
        assert_eq!(read(&path).unwrap().pods(), state.pods());
        let copy = ClusterState::new();
        open(&path, &copy);
        assert_eq!(copy.revision(), 3);
        assert_eq!(copy.pods(), state.pods());
    }

    #[test]
    fn secrets_survive_a_restart_but_not_a_reboot() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.log");
        let with_secret = |revision, name: &str| {
            let mut delta = pod(revision, name);
            delta.changes.push(Change {
                group_resource: String::new(),
                resource: Resource::Secret.into(),
                key: format!("d/{name}"),
                object: r#"{"apiVersion":"v1","kind":"Secret","data":{"a":"aHVudGVy"}}"#.into(),
            });
            delta
        };
        let is_plain =
            || String::from_utf8_lossy(&std::fs::read(&path).unwrap()).contains("aHVudGVy");
        // The revision to resume from, the pods and the Secrets.
        let restart = || {
            let state = ClusterState::new();
            let resume = open(&path, &state).resume_revision(&state);
            let secrets = ["a", "b"]
                .into_iter()
                .filter_map(|name| state.secret("d", name));
            (resume, state.pods().len(), secrets.count())
        };

        // As 0.1.0 wrote it.
        std::fs::write(&path, frame(&with_secret(1, "a").encode_to_vec())).unwrap();
        assert!(is_plain());
        let state = ClusterState::new();
        let mut checkpoint = open(&path, &state);
        state.apply(&with_secret(2, "b"));
        checkpoint.append(&with_secret(2, "b"), &state).unwrap();
        assert!(!is_plain());
        assert_eq!(restart(), (2, 2, 2));

        // As 0.1.0 reads it: it must not resume without the Secrets.
        let old = Delta::decode(&std::fs::read(&path).unwrap()[12..]).unwrap();
        assert_eq!((old.revision, old.changes.len()), (0, 2));

        std::fs::remove_file(path.with_extension("key")).unwrap();
        assert_eq!([restart(), restart()], [(0, 2, 0); 2]);
        let state = ClusterState::new();
        let mut checkpoint = open(&path, &state);
        state.apply(&with_secret(1, "a"));
        checkpoint.append(&with_secret(1, "a"), &state).unwrap();
        assert_eq!(checkpoint.resume_revision(&state), 1);
        assert_eq!(restart(), (1, 1, 1));
    }

    #[test]
    fn torn_tail_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.log");
        write(&path);
        let content = std::fs::read(&path).unwrap();
        for cut in 1..content.len() {
            std::fs::write(&path, &content[..cut]).unwrap();
            let copy = ClusterState::new();
            open(&path, &copy);
            assert!(copy.pods().len() < 3);
        }
    }
}
