//! Snapshots of the cluster, and servers made anew: of a snapshot, or of the last server that is
//! left of a group.
//!
//! Watches nothing. A snapshot holds, beside the store's state, what a cluster is lost without:
//! its CA with the key, the key that service accounts' tokens are signed with, and its ranges and
//! domain. With those the restored cluster is the same for its agents, kubeconfigs and pods;
//! everything else under `pki/` is made anew from them at the next start, by [`crate::run`].
//!
//! [`restore`] and [`recover`] work while no server runs. Both build a whole folder beside
//! `control-plane/` and put it in place by one rename, so one that is interrupted has changed
//! nothing and is simply repeated.

mod place;
mod rejoin;

use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Bytes;
use pintle_backup::Series;
use pintle_pki::{clock, files};
pub use pintle_store::{Recovered, Restored, SnapshotInfo};
use pintle_store::{
    Revision, SnapshotFile, Store, StoreConfig, StoreError, read_snapshot, recover_member,
    restore_snapshot,
};
use pintle_util::formats;
use place::Place;
pub use rejoin::Rejoin;
use serde::{Deserialize, Serialize};

use crate::cidr::ClusterCidr;
use crate::config::ControlPlaneConfig;
use crate::joined::{self, Joined, JoinedError};
use crate::peers::NoGroup;

/// The cluster's CA, with its key.
pub(crate) const CA: &str = "ca.pem";
/// What service accounts' tokens are signed with.
pub(crate) const SERVICE_ACCOUNT_KEY: &str = "service-account.key";
/// What was decided when the cluster began.
pub(crate) const CLUSTER: &str = "cluster.json";
/// How far the revision is raised at least: further than what a cluster writes that nobody
/// has a record of.
const RAISE: u64 = pintle_controllers::RESTORE_GAP;
/// And further by this for each second since the snapshot was taken: more than a cluster writes
/// in one, so that of two restores of the same snapshot the second begins after all that was
/// written since the first.
const RAISE_PER_SECOND: u64 = 100_000;

/// Why a snapshot cannot be taken or used, or a server not go on alone.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// A file or folder cannot be read or written.
    #[error("failed to {operation} {}", path.display())]
    Access {
        /// What was tried.
        operation: &'static str,
        /// On what.
        path: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// A server runs on the data directory.
    #[error(
        "--data-dir {}: in use by a running server; stop it first (`systemctl stop pintle`, Ctrl-C or SIGTERM); its pods keep running", .0.display()
    )]
    Running(PathBuf),
    /// The data directory holds a cluster.
    #[error(
        "--data-dir {}: already contains a cluster, which will not be overwritten; move it away first (mv {state} {state}.before), or use a different --data-dir",
        data_dir.display(), state = state.display()
    )]
    NotEmpty {
        /// The data directory.
        data_dir: PathBuf,
        /// The folder in it that is in the way.
        state: PathBuf,
    },
    /// A restore has begun and not ended.
    #[error(
        "--data-dir {}: cannot create a cluster over an unfinished snapshot restore; if it was interrupted, repeat the same `pintle snapshot restore`, or discard it with `rm -r {}`",
        data_dir.display(), new.display()
    )]
    Unfinished {
        /// The data directory.
        data_dir: PathBuf,
        /// What there is of the restored state.
        new: PathBuf,
    },
    /// The keys that are there already are another cluster's.
    #[error(
        "{} does not match the snapshot, which is from a different cluster: move {} away first, or use a snapshot of this cluster",
        path.display(), path.parent().unwrap_or(path).display()
    )]
    OtherKeys {
        /// The key.
        path: PathBuf,
    },
    /// Another command works on the data directory.
    #[error("--data-dir {}: another restore or recovery is in progress", .0.display())]
    Busy(PathBuf),
    /// There is no server to recover.
    #[error("--data-dir {}: contains no server data", .0.display())]
    NoServer(PathBuf),
    /// The file system cannot exchange two folders.
    #[error(
        "{new} is ready, but this file system cannot atomically exchange it with {state}; run: mv {state} {state}.before && mv {new} {state}",
        new = new.display(), state = state.display()
    )]
    Exchange {
        /// What was made.
        new: PathBuf,
        /// Where it belongs.
        state: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// The snapshot lacks something: a restore would make another cluster of it.
    #[error("the snapshot lacks {0}, without which agents and kubeconfigs are rejected")]
    Incomplete(&'static str),
    /// The snapshot holds something that belongs nowhere.
    #[error("the snapshot contains {0:?}, which this version does not support; use a newer pintle")]
    Unknown(String),
    /// A file in the snapshot holds something else.
    #[error("failed to decode the snapshot's {name}: {reason}")]
    Malformed {
        /// Which.
        name: &'static str,
        /// What the parser said.
        reason: String,
    },
    /// A node cannot be replaced as requested.
    #[error(transparent)]
    Replace(#[from] pintle_transfer::volume_backups::ReplaceError),
    /// What this server remembers of its cluster cannot be read or written.
    #[error(transparent)]
    Joined(#[from] JoinedError),
    /// The state lies in an etcd.
    #[error(transparent)]
    NoGroup(#[from] NoGroup),
    /// The store's part failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The names of the PersistentVolumes in a snapshot.
pub fn volume_names(path: &Path) -> Result<Vec<String>, SnapshotError> {
    let mut file = std::fs::File::open(path).map_err(|source| SnapshotError::Access {
        operation: "read",
        path: path.to_owned(),
        source,
    })?;
    let prefix = pintle_api::storage::key::resource("", "persistentvolumes");
    let found =
        pintle_store::scan_snapshot(path, &mut file, &|key| key.starts_with(prefix.as_bytes()))?;
    Ok(found
        .keys()
        .map(|key| String::from_utf8_lossy(&key[prefix.len()..]).into_owned())
        .collect())
}

/// What all servers of a cluster must have alike.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(clippy::struct_field_names, reason = "the names of the settings")]
pub(crate) struct Cluster {
    cluster_domain: String,
    #[serde(with = "joined::text")]
    service_cidr: ClusterCidr,
    #[serde(with = "joined::text")]
    pod_cidr: ClusterCidr,
}

impl Cluster {
    /// As they are configured here.
    pub(crate) fn of(config: &ControlPlaneConfig) -> Self {
        Self {
            cluster_domain: config.cluster_domain.clone(),
            service_cidr: config.service_cidr,
            pod_cidr: config.pod_cidr,
        }
    }

    /// The options that set them, and their values.
    pub(crate) fn options(&self) -> [(&'static str, String); 3] {
        [
            ("--cluster-domain", self.cluster_domain.clone()),
            ("--service-cidr", self.service_cidr.to_string()),
            ("--pod-cidr", self.pod_cidr.to_string()),
        ]
    }
}

/// What a snapshot holds beside the state; the keys are those in the folder `pki`.
pub(crate) fn files(
    config: &ControlPlaneConfig,
    pki: &Path,
) -> Result<Vec<SnapshotFile>, SnapshotError> {
    let key = |name: &str| -> Result<SnapshotFile, SnapshotError> {
        let path = pki.join(name);
        let contents = std::fs::read(&path).map_err(|source| access("read", &path, source))?;
        Ok(SnapshotFile {
            name: name.to_owned(),
            contents: Bytes::from(contents),
        })
    };
    let cluster = serde_json::to_vec(&Cluster::of(config)).map_err(|error| malformed(&error))?;
    Ok(vec![
        key(CA)?,
        key(SERVICE_ACCOUNT_KEY)?,
        SnapshotFile {
            name: CLUSTER.to_owned(),
            contents: cluster.into(),
        },
    ])
}

/// Verifies every byte of the snapshot that `source` reads of `path`, which may still be written.
pub fn verify_from(path: &Path, source: &mut dyn io::Read) -> Result<SnapshotInfo, SnapshotError> {
    Ok(pintle_store::verify_snapshot_from(path, source)?)
}

/// Makes `data_dir`, which holds no cluster, that of a server that is alone, with the cluster of
/// the snapshot at `path`. Keys that lie there already must be that cluster's.
pub fn restore(path: &Path, data_dir: &Path, now: SystemTime) -> Result<Restored, SnapshotError> {
    restore_with(path, data_dir, now, |_| Ok(()))
}

/// As [`restore`]; `edit` gets the directory of the new state before that is put in place.
pub fn restore_with(
    path: &Path,
    data_dir: &Path,
    now: SystemTime,
    edit: impl FnOnce(&Path) -> Result<(), SnapshotError>,
) -> Result<Restored, SnapshotError> {
    let (info, held) = read_snapshot(path)?;
    let held = Held::sort(held)?;
    let place = Place::take(data_dir)?;
    let state = place.state();
    let is_there = state.exists();
    if is_there {
        check_keys_only(&place, &held)?;
    }
    let new = place.begin(now)?;
    let built = held.put(&new).and_then(|()| {
        let mut restored = restore_snapshot(path, &new, raise(info.created_unix, now))?;
        restored.revision = begin_series(&new)?;
        edit(&new)?;
        Joined {
            joined_at: None,
            cluster_id: restored.info.cluster_id.clone(),
            member_id: restored.member_id,
            cluster_domain: held.cluster.cluster_domain.clone(),
            service_cidr: held.cluster.service_cidr,
            pod_cidr: held.cluster.pod_cidr,
        }
        .write_to(&new)?;
        Ok(restored)
    });
    let restored = place.undo_unless(built)?;
    if is_there {
        // It holds keys only, and the same.
        place.exchange()?;
        place.discard();
    } else {
        place.finish()?;
    }
    Ok(restored)
}

/// Gives the restored state a series of backups of its own, since the original may still run. Returns its new revision.
fn begin_series(state: &Path) -> Result<Revision, SnapshotError> {
    let begin = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime = runtime.map_err(|source| access("open", state, source))?;
        let config = StoreConfig {
            data_dir: state.to_owned(),
            ..StoreConfig::default()
        };
        let store = runtime.block_on(Box::pin(Store::open(config)))?;
        let begun = runtime.block_on(Series::begin(&store));
        runtime.block_on(store.shutdown());
        Ok(begun?)
    };
    // The caller's thread may already run a runtime.
    let ended = std::thread::scope(|scope| scope.spawn(begin).join());
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Refuses a data directory in which a cluster is still to be restored: one that begins there would
/// be in its way.
pub fn check_restored(data_dir: &Path) -> Result<(), SnapshotError> {
    let new = data_dir.join(place::NEW);
    if new.exists() && place::is_vacant(&data_dir.join(place::STATE))? {
        return Err(SnapshotError::Unfinished {
            data_dir: data_dir.to_owned(),
            new,
        });
    }
    Ok(())
}

/// What [`recover`] did.
#[derive(Debug)]
pub struct GoesOn {
    /// In the store.
    pub recovered: Recovered,
    /// Where the data of before are kept.
    pub before: PathBuf,
}

/// Makes the server of `data_dir`, which is not running, the only one of its cluster, with all
/// that it has, if `confirm` says yes to what it would be; else answers `None`, and nothing has
/// changed. Its data of before are kept beside it.
pub fn recover(
    data_dir: &Path,
    now: SystemTime,
    confirm: impl FnOnce(&Recovered) -> bool,
) -> Result<Option<GoesOn>, SnapshotError> {
    if !data_dir.join("control-plane/identity.json").exists() {
        return Err(SnapshotError::NoServer(data_dir.to_owned()));
    }
    let place = Place::take(data_dir)?;
    let joined = Joined::load(data_dir)?;
    let state = place.state();
    let new = place.begin(now)?;
    let built = copy_keys(&state, &new).and_then(|()| {
        let raise = raise(clock::unix_seconds(now), now);
        let recovered = recover_member(&state, &new, raise).map_err(|error| match error {
            StoreError::InUse { .. } => SnapshotError::Running(data_dir.to_owned()),
            other => SnapshotError::Store(other),
        })?;
        if let Some(joined) = &joined {
            Joined {
                member_id: recovered.0.member_id,
                ..joined.clone()
            }
            .write_to(&new)?;
        }
        Ok(recovered)
    });
    // Until the end nobody can start the server of before.
    let (recovered, old) = place.undo_unless(built)?;
    if !confirm(&recovered) {
        place.undo();
        return Ok(None);
    }
    let before = place.replace(now)?;
    drop(old);
    Ok(Some(GoesOn { recovered, before }))
}

/// How far the revision is raised over that of a snapshot of this age.
fn raise(created_unix: u64, now: SystemTime) -> u64 {
    let age = clock::unix_seconds(now).saturating_sub(created_unix);
    RAISE.saturating_add(age.saturating_mul(RAISE_PER_SECOND))
}

/// What a snapshot holds beside the state, by its names.
struct Held {
    ca: Bytes,
    service_account_key: Bytes,
    cluster: Cluster,
}

impl Held {
    fn sort(files: Vec<SnapshotFile>) -> Result<Self, SnapshotError> {
        let (mut ca, mut service_account_key, mut cluster) = (None, None, None);
        for file in files {
            let slot = match file.name.as_str() {
                CA => &mut ca,
                SERVICE_ACCOUNT_KEY => &mut service_account_key,
                CLUSTER => &mut cluster,
                _ => return Err(SnapshotError::Unknown(file.name)),
            };
            *slot = Some(file.contents);
        }
        let cluster: Bytes = cluster.ok_or(SnapshotError::Incomplete(CLUSTER))?;
        Ok(Self {
            ca: ca.ok_or(SnapshotError::Incomplete(CA))?,
            service_account_key: service_account_key
                .ok_or(SnapshotError::Incomplete(SERVICE_ACCOUNT_KEY))?,
            cluster: formats::CLUSTER
                .decode(&cluster)
                .map_err(|error| malformed(&error))?,
        })
    }

    fn keys(&self) -> [(&'static str, &Bytes); 2] {
        [
            (CA, &self.ca),
            (SERVICE_ACCOUNT_KEY, &self.service_account_key),
        ]
    }

    /// Writes the keys into the folder that is being built.
    fn put(&self, new: &Path) -> Result<(), SnapshotError> {
        let pki = new.join("pki");
        files::create_private_directory(&pki).map_err(|source| access("make", &pki, source))?;
        for (name, contents) in self.keys() {
            let path = pki.join(name);
            files::write_secret(&path, contents)
                .map_err(|source| access("write", &path, source))?;
        }
        Ok(())
    }
}

/// What is in the place of the state may be the keys of the same cluster, which an operator
/// saved, and nothing else.
fn check_keys_only(place: &Place, held: &Held) -> Result<(), SnapshotError> {
    let state = place.state();
    if place.is_running()? {
        return Err(SnapshotError::Running(place.data_dir().to_owned()));
    }
    if !place::is_vacant(&state)? {
        return Err(SnapshotError::NotEmpty {
            data_dir: place.data_dir().to_owned(),
            state,
        });
    }
    for (name, contents) in held.keys() {
        let path = state.join("pki").join(name);
        match std::fs::read(&path) {
            Ok(found) if found == *contents => {}
            Ok(_) => return Err(SnapshotError::OtherKeys { path }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(source) => return Err(access("read", &path, source)),
        }
    }
    Ok(())
}

/// Copies `pki/`, of which every file is needed or made anew when it is missing.
fn copy_keys(state: &Path, new: &Path) -> Result<(), SnapshotError> {
    let (from, to) = (state.join("pki"), new.join("pki"));
    files::create_private_directory(&to).map_err(|source| access("make", &to, source))?;
    let failed = |source| access("read", &from, source);
    for entry in std::fs::read_dir(&from).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        let (from, to) = (from.join(&name), to.join(&name));
        let contents = std::fs::read(&from).map_err(|source| access("read", &from, source))?;
        files::write_secret(&to, &contents).map_err(|source| access("write", &to, source))?;
    }
    Ok(())
}

fn access(operation: &'static str, path: &Path, source: io::Error) -> SnapshotError {
    SnapshotError::Access {
        operation,
        path: path.to_owned(),
        source,
    }
}

fn malformed(error: &dyn std::error::Error) -> SnapshotError {
    SnapshotError::Malformed {
        name: CLUSTER,
        reason: error.to_string(),
    }
}

#[cfg(test)]
mod tests;
