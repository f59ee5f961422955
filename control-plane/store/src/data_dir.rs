//! The data directory: whose it is, and that only one process has it.
//!
//! Watches nothing; makes `identity.json`, `wal/` and `lock` at first start, and holds the lock
//! while the store is open. Everything else in the store starts from the paths here. A directory
//! that holds data but does not say whose is refused, never filled anew.
//!
//! ```text
//!   lock            flock, held while open
//!   identity.json   format, cluster id, member id
//!   wal/            the log
//!   state.redb      the state
//!   incoming.redb   another member's state, being received
//!   reserve         space for the time when the disk is full
//!   salvage         made by an operator: go on without what is damaged in the log, once
//! ```

use std::io::ErrorKind;
use std::iter;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::config::StoreConfig;
use crate::disk::{Disk, DiskFile};
use crate::error::{REPLACE, StoreError};
use crate::wal::sync_directory;

/// Newest format of the directory as a whole.
pub(crate) const FORMAT: u64 = pintle_util::formats::STORE_IDENTITY.version as u64;

/// Whose data it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Identity {
    format: u64,
    pub(crate) cluster_id: String,
    pub(crate) node_id: u64,
    /// It was made to join a group, and must never form one of its own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) joined: bool,
}

/// An open, locked data directory.
#[derive(Debug)]
pub(crate) struct DataDir {
    disk: Arc<dyn Disk>,
    root: PathBuf,
    identity: Identity,
    _lock: Box<dyn DiskFile>,
}

impl DataDir {
    /// Makes or opens the directory, locks it, and checks whose it is.
    pub(crate) fn open(disk: Arc<dyn Disk>, config: &StoreConfig) -> Result<Self, StoreError> {
        let root = config.data_dir.clone();
        create_durably(&*disk, &root)?;
        let lock = lock(&*disk, &root)?;
        let identity = identity(&*disk, &root, config)?;
        let wal = root.join("wal");
        match disk.create_dir(&wal) {
            Ok(()) => sync_directory(&*disk, &root)?,
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(source) => return Err(StoreError::io("create directory", wal, source)),
        }
        Ok(Self {
            disk,
            root,
            identity,
            _lock: lock,
        })
    }

    /// Whose it is.
    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The directory itself.
    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// The log's directory.
    pub(crate) fn wal(&self) -> PathBuf {
        self.root.join("wal")
    }

    /// The state database.
    pub(crate) fn state(&self) -> PathBuf {
        self.root.join("state.redb")
    }

    /// Whether the operator asked to go on without what is damaged.
    pub(crate) fn salvage(&self) -> bool {
        self.disk.exists(&self.root.join("salvage"))
    }

    /// The salvage is done and must not be repeated.
    pub(crate) fn salvaged(&self) -> Result<(), StoreError> {
        let path = self.root.join("salvage");
        self.disk
            .remove(&path)
            .map_err(|source| StoreError::io("remove", path, source))?;
        sync_directory(&*self.disk, &self.root)
    }
}

/// The one field that every format has.
#[derive(Deserialize)]
struct Format {
    format: u64,
}

/// Makes the directory and those above it that are missing, with their names on disk. Its own is
/// there also if the caller made it, who may have done so just now.
pub(crate) fn create_durably(disk: &dyn Disk, root: &Path) -> Result<(), StoreError> {
    let above = root.ancestors().skip(1);
    let missing = above.take_while(|path| !path.as_os_str().is_empty() && !disk.exists(path));
    let unsynced: Vec<&Path> = iter::once(root).chain(missing).collect();
    disk.create_dir_all(root)
        .map_err(|source| StoreError::io("create directory", root, source))?;
    for path in unsynced {
        match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => sync_directory(disk, parent)?,
            _ => sync_directory(disk, Path::new("."))?,
        }
    }
    Ok(())
}

fn lock(disk: &dyn Disk, root: &Path) -> Result<Box<dyn DiskFile>, StoreError> {
    let path = root.join("lock");
    disk.lock(&path).map_err(|source| match source.kind() {
        ErrorKind::WouldBlock => StoreError::InUse {
            path: root.to_path_buf(),
        },
        _ => StoreError::io("lock", path, source),
    })
}

fn identity(disk: &dyn Disk, root: &Path, config: &StoreConfig) -> Result<Identity, StoreError> {
    let path = root.join("identity.json");
    let corrupt = |detail: String| StoreError::Corrupt {
        path: path.clone(),
        offset: None,
        detail,
        way_out: REPLACE,
    };
    let bytes = match disk.read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            if disk.exists(&root.join("state.redb")) || disk.exists(&root.join("wal")) {
                return Err(corrupt(
                    "the file is missing, but the directory contains data".to_owned(),
                ));
            }
            let identity = Identity {
                format: FORMAT,
                cluster_id: config.cluster_id.clone().unwrap_or_else(new_cluster_id),
                node_id: config.node_id.max(1),
                joined: config.join,
            };
            write_identity(disk, root, &path, &identity)?;
            return Ok(identity);
        }
        Err(source) => return Err(StoreError::io("read", path, source)),
    };
    // The format first: a newer one may look otherwise.
    let Format { format } =
        serde_json::from_slice(&bytes).map_err(|error| corrupt(error.to_string()))?;
    if format > FORMAT {
        return Err(StoreError::FormatTooNew {
            path,
            found: format,
            supported: FORMAT,
        });
    }
    let identity: Identity =
        serde_json::from_slice(&bytes).map_err(|error| corrupt(error.to_string()))?;
    let foreign = |field, expected: String, found: String| StoreError::ForeignDirectory {
        path: root.to_path_buf(),
        field,
        expected,
        found,
    };
    if let Some(expected) = &config.cluster_id
        && *expected != identity.cluster_id
    {
        return Err(foreign("cluster", expected.clone(), identity.cluster_id));
    }
    if config.node_id != 0 && config.node_id != identity.node_id {
        let found = identity.node_id.to_string();
        return Err(foreign("member", config.node_id.to_string(), found));
    }
    Ok(identity)
}

fn new_cluster_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

fn write_identity(
    disk: &dyn Disk,
    root: &Path,
    path: &Path,
    identity: &Identity,
) -> Result<(), StoreError> {
    let new = root.join("identity.json.new");
    let write = || {
        if disk.exists(&new) {
            disk.remove(&new)?;
        }
        let mut bytes = serde_json::to_vec_pretty(identity)?;
        bytes.push(b'\n');
        let file = disk.create(&new)?;
        file.write_at(&bytes, 0)?;
        file.sync_data()?;
        disk.rename(&new, path)
    };
    write().map_err(|source| StoreError::io("write", path, source))?;
    sync_directory(disk, root)
}
