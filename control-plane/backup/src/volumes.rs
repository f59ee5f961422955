//! The restic repositories in a destination: `CLUSTER/volumes/VOLUME.ID`, one for each volume and key.
//!
//! Each has a password of its own, so a node can read only the volumes that it holds. A new key starts new
//! repositories, because a new password would not change restic's master key.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use pintle_proto::node::ResticRepository;
use pintle_util::restic::Cause;

use crate::catalog::Backup;
use crate::config::{BackupConfig, Credentials, Destination};
use crate::error::BackupError;
use crate::repository::Repository;
use crate::storage::directory::reserve;

const ID_BYTES: usize = 4;
/// restic's deepest files are in `data/XX`.
const DEPTH: u8 = 2;
/// The nonce and MAC of an encrypted file. restic panics on a shorter `config`.
const MIN_CONFIG_BYTES: u64 = 32;
/// For a state that has grown since the last backup, and for ledgers.
const MIN_HEADROOM: u64 = 4 << 20;

fn path(cluster: &str, name: &str) -> String {
    format!("{cluster}/volumes/{name}")
}

impl BackupConfig {
    /// The name of a volume's repository, and what a node needs to open it. Without `name`, that of the current key.
    pub fn restic(
        &self,
        cluster: &str,
        volume: &str,
        name: Option<&str>,
    ) -> Result<(String, ResticRepository), BackupError> {
        let unset = || BackupError::invalid("backup.volumes", "this setting on every server");
        let (keys, volumes) = self.keys()?.zip(self.volumes.as_ref()).ok_or_else(unset)?;
        // A restored claim has a new volume, whose backup is that of the old one until it has its own.
        let volume = (name.and_then(|it| it.rsplit_once('.'))).map_or(volume, |(owner, _)| owner);
        let mut candidates = keys
            .derive(&path(cluster, volume))
            .into_iter()
            .map(|password| {
                let id = hex::encode(&digest(&SHA256, password.as_bytes()).as_ref()[..ID_BYTES]);
                (format!("{volume}.{id}"), password)
            });
        let (name, password) = candidates
            .find(|(it, _)| name.is_none_or(|name| name == it))
            .ok_or_else(|| BackupError::invalid("keyFile", "the key of the volume's backup"))?;
        let mut repository = ResticRepository {
            location: format!("{}/{}", self.destination, path(cluster, &name)),
            password,
            ..ResticRepository::default()
        };
        if let Destination::S3(s3) = &self.destination {
            // Never the servers' own credentials, which can delete the cluster's snapshots.
            let credentials =
                Credentials::load(volumes.credentials_file.as_deref().ok_or_else(unset)?)?;
            repository.location =
                repository
                    .location
                    .replacen("s3://", &format!("s3:{}/", s3.endpoint), 1);
            repository.access_key_id = credentials.key_id;
            repository.secret_access_key = credentials.secret_key;
            repository.session_token = credentials.token.unwrap_or_default();
            repository.region.clone_from(&s3.region);
            if let Some(file) = &s3.ca_file {
                repository.ca_pem = fs::read(file)
                    .map_err(BackupError::io("read", file.display()))?
                    .into();
            }
        }
        Ok((name, repository))
    }
}

impl Repository {
    /// The values of a backup's keys that start with `prefix`.
    pub fn scan(&self, backup: &Backup, prefix: &str) -> Result<Vec<Bytes>, BackupError> {
        let found = self.select(backup, &|key| key.starts_with(prefix.as_bytes()))?;
        Ok(found.into_values().collect())
    }

    /// The keys of a backup that are `wanted`, with their values.
    pub fn select(
        &self,
        backup: &Backup,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<BTreeMap<Vec<u8>, Bytes>, BackupError> {
        let (location, mut input) = (self.location(backup), self.plaintext(backup)?);
        let found = pintle_store::scan_snapshot(Path::new(&location), &mut input, wanted);
        Ok(found?)
    }

    /// The names of a cluster's restic repositories.
    pub fn list_restic(&self, cluster: &str) -> Result<Vec<String>, BackupError> {
        let mut names = self.entries(&path(cluster, ""))?.directories;
        names.retain(|name| {
            let id = name
                .rsplit_once('.')
                .and_then(|(_, id)| hex::decode(id).ok());
            id.is_some_and(|id| id.len() == ID_BYTES)
                && name.bytes().all(|it| it.is_ascii_graphic())
        });
        Ok(names)
    }

    /// The bytes of a directory that volumes must leave free, so that the state still fits above the reserve.
    pub fn keep_free(&self, cluster: &str) -> Result<u64, BackupError> {
        let Destination::Directory(root) = &self.config.destination else {
            return Ok(0);
        };
        let stats = rustix::fs::statvfs(root).map_err(io::Error::from);
        let reserve = reserve(&stats.map_err(BackupError::io("measure", root.display()))?);
        if reserve == 0 {
            return Ok(0);
        }
        let state = self.list(Some(cluster))?.last().map_or(0, |it| it.bytes);
        Ok(state
            .saturating_mul(2)
            .saturating_add(reserve + MIN_HEADROOM))
    }

    /// Returns whether the repository needs `restic init`, and then clears what an interrupted one has left.
    pub fn prepare_restic(&self, cluster: &str, name: &str) -> Result<bool, BackupError> {
        let path = path(cluster, name);
        let location = format!("{}/{path}", self.config.destination);
        if self
            .entries(&path)?
            .files
            .iter()
            .any(|(file, _)| file == "config")
        {
            return Ok(false);
        }
        if !self.entries(&format!("{path}/snapshots"))?.files.is_empty() {
            self.mark_damaged(cluster, name)?;
            return Err(BackupError::Unrepairable(location));
        }
        self.delete_restic(cluster, name)?;
        if let Destination::Directory(root) = &self.config.destination {
            // A node that does not see it refuses, and so does not back up onto its own disk.
            let created = DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(root.join(path));
            created.map_err(BackupError::io("create", location))?;
        }
        Ok(true)
    }

    /// The error to report instead of restic's `failure`, if the repository's `config` or key file is the cause.
    pub fn unrepairable(&self, cluster: &str, name: &str, failure: Cause) -> Option<BackupError> {
        let path = path(cluster, name);
        if !matches!(failure, Cause::InvalidKey | Cause::OpenFailed) {
            return None;
        }
        let files = self.entries(&path).ok()?.files;
        let is_damaged = match files.iter().find(|(file, _)| file == "config") {
            Some((_, bytes)) => *bytes < MIN_CONFIG_BYTES || failure == Cause::InvalidKey,
            None => !self.snapshots(cluster, name).ok()?.is_empty(),
        };
        is_damaged.then(|| BackupError::Unrepairable(format!("{}/{path}", self.config.destination)))
    }

    /// Deletes a whole repository.
    pub fn delete_restic(&self, cluster: &str, name: &str) -> Result<(), BackupError> {
        let path = path(cluster, name);
        let deleted = match &self.config.destination {
            // Nodes write here, so no symlink is followed.
            Destination::Directory(root) => fs::remove_dir_all(root.join(&path)),
            Destination::S3(_) => self.delete_objects(&path, DEPTH),
        };
        match deleted {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(self.failed("delete", &path)(error))
            }
            _ => self.forget_checks(cluster, name),
        }
    }

    fn delete_objects(&self, path: &str, depth: u8) -> io::Result<()> {
        let listing = self.storage.list(path)?;
        for (file, _) in listing.files {
            self.storage.delete(&format!("{path}/{file}"))?;
        }
        let mut directories = listing.directories.iter().filter(|_| depth > 0);
        directories.try_for_each(|it| self.delete_objects(&format!("{path}/{it}"), depth - 1))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::VolumesConfig;
    use crate::keys::Keys;

    fn config(dir: &Path) -> BackupConfig {
        fs::write(dir.join("key"), Keys::generate()).unwrap();
        fs::create_dir(dir.join("backups")).unwrap();
        BackupConfig {
            key_file: Some(dir.join("key")),
            volumes: Some(VolumesConfig {
                credentials_file: None,
                timeout: Duration::ZERO,
            }),
            ..BackupConfig::local(dir)
        }
    }

    #[test]
    fn each_volume_and_key_has_its_own_repository() {
        let dir = tempfile::tempdir().unwrap();
        let (config, file) = (config(dir.path()), dir.path().join("key"));
        let (name, old) = config.restic("c", "a", None).unwrap();
        assert_ne!(
            old.password,
            config.restic("c", "b", None).unwrap().1.password
        );
        assert_eq!(config.restic("c", "b", Some(&name)).unwrap().1, old);
        assert!(config.restic("c", "b", Some("../a.0123abcd")).is_err());

        let keys = [Keys::generate(), fs::read_to_string(&file).unwrap()];
        fs::write(&file, keys.join("\n")).unwrap();
        assert_ne!(
            config.restic("c", "a", None).unwrap().1.location,
            old.location
        );
        assert_eq!(config.restic("c", "a", Some(&name)).unwrap().1, old);
        fs::write(&file, &keys[0]).unwrap();
        assert!(config.restic("c", "a", Some(&name)).is_err());
    }

    #[test]
    fn an_interrupted_init_is_cleared_but_a_damaged_repository_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let repository = Repository::open(&config(dir.path())).unwrap();
        let touch = |file: &str| {
            let path = dir.path().join("backups/c/volumes/a.0123abcd").join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, "").unwrap();
            path
        };
        let prepare = || repository.prepare_restic("c", "a.0123abcd");
        let key = touch("keys/1");
        assert!(prepare().unwrap() && !key.exists());
        let snapshot = touch("snapshots/1");
        assert!(prepare().is_err() && snapshot.exists());
        assert!(repository.damaged("c").unwrap().contains("a.0123abcd"));
        let config = touch("config");
        assert!(!prepare().unwrap());
        for (bytes, failure, expected) in [
            (5, Cause::OpenFailed, true),
            (155, Cause::InvalidKey, true),
            (155, Cause::OpenFailed, false),
            (5, Cause::Other, false),
        ] {
            fs::write(&config, vec![0; bytes]).unwrap();
            let error = repository.unrepairable("c", "a.0123abcd", failure);
            assert_eq!(error.is_some(), expected, "{failure:?}");
        }

        let foreign = touch("../notes/file");
        std::os::unix::fs::symlink("../../notes", snapshot.with_file_name("link")).unwrap();
        assert_eq!(repository.list_restic("c").unwrap(), ["a.0123abcd"]);
        repository.delete_restic("c", "a.0123abcd").unwrap();
        assert!(
            foreign
                .ancestors()
                .nth(4)
                .unwrap()
                .join("notes/file")
                .exists()
                && !snapshot.exists()
        );
    }
}
