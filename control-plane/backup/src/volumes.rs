//! The restic repositories in a destination: `CLUSTER/volumes/VOLUME.ID`, one for each volume, key and series.
//! All series share that directory, because a worker may have access to no other.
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
use crate::config::{BackupConfig, Credentials, Destination, S3Config};
use crate::error::BackupError;
use crate::repository::Repository;
use crate::series::Series;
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

/// The destination as restic names it.
fn restic_root(destination: &Destination) -> String {
    let root = destination.to_string();
    match destination {
        Destination::Directory(_) => root,
        Destination::S3(S3Config { endpoint, .. }) => {
            root.replacen("s3://", &format!("s3:{endpoint}/"), 1)
        }
    }
}

fn add_credentials(repository: &mut ResticRepository, file: &Path) -> Result<(), BackupError> {
    let credentials = Credentials::load(file)?;
    repository.access_key_id = credentials.key_id;
    repository.secret_access_key = credentials.secret_key;
    repository.session_token = credentials.token.unwrap_or_default();
    Ok(())
}

impl BackupConfig {
    /// The name of the repository that takes a volume's next backup, and what a node needs to open it.
    pub fn restic(
        &self,
        cluster: &str,
        series: Series,
        volume: &str,
    ) -> Result<(String, ResticRepository), BackupError> {
        self.derive(cluster, series, volume, None)
    }

    /// What a node needs to open an existing repository. It can be of another series, or of the volume that a restored
    /// claim had before.
    pub fn restic_named(&self, cluster: &str, name: &str) -> Result<ResticRepository, BackupError> {
        let (base, series) = Series::split(name);
        let volume = base.rsplit_once('.').map_or(base, |(volume, _)| volume);
        Ok(self.derive(cluster, series, volume, Some(name))?.1)
    }

    /// Completes a request that has no S3 credentials with this server's own, if it is for this destination. Only the
    /// machine that runs restic may call it: these credentials can delete the cluster's snapshots.
    pub fn add_own_credentials(
        &self,
        repository: &mut ResticRepository,
    ) -> Result<(), BackupError> {
        let root = restic_root(&self.destination) + "/";
        match &self.destination {
            Destination::S3(s3)
                if repository.access_key_id.is_empty()
                    && repository.location.starts_with(&root) =>
            {
                add_credentials(repository, &s3.credentials_file)
            }
            _ => Ok(()),
        }
    }

    /// With the key that yields `name`, or else the current key.
    fn derive(
        &self,
        cluster: &str,
        series: Series,
        volume: &str,
        name: Option<&str>,
    ) -> Result<(String, ResticRepository), BackupError> {
        let unset = || BackupError::invalid("backup.destination", "this setting on every server");
        let passwords = self
            .keys()?
            .ok_or_else(unset)?
            .derive(&path(cluster, volume));
        let mut candidates = passwords.into_iter().map(|password| {
            let id = hex::encode(&digest(&SHA256, password.as_bytes()).as_ref()[..ID_BYTES]);
            (series.name(&format!("{volume}.{id}")), password)
        });
        let (name, password) = candidates
            .find(|(it, _)| name.is_none_or(|name| name == it))
            .ok_or_else(|| BackupError::invalid("keyFile", "the key of the volume's backup"))?;
        let mut repository = ResticRepository {
            location: format!(
                "{}/{}",
                restic_root(&self.destination),
                path(cluster, &name)
            ),
            password,
            ..ResticRepository::default()
        };
        if let Destination::S3(s3) = &self.destination {
            if let Some(file) = self
                .volumes
                .as_ref()
                .and_then(|it| it.credentials_file.as_ref())
            {
                add_credentials(&mut repository, file)?;
            }
            repository.region.clone_from(&s3.region);
            if let Some(file) = &s3.ca_file {
                repository.ca_pem = pintle_util::text::read(file)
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

    /// The names of a cluster's restic repositories: those of one series, or all.
    pub fn list_restic(
        &self,
        cluster: &str,
        series: Option<Series>,
    ) -> Result<Vec<String>, BackupError> {
        let mut names = self.entries(&path(cluster, ""))?.directories;
        names.retain(|name| {
            let (base, owner) = Series::split(name);
            let id = base
                .rsplit_once('.')
                .and_then(|(_, id)| hex::decode(id).ok());
            id.is_some_and(|id| id.len() == ID_BYTES)
                && series.is_none_or(|it| it == owner)
                && name.bytes().all(|it| it.is_ascii_graphic())
        });
        Ok(names)
    }

    /// The bytes of a directory that volumes must leave free, so that the state still fits above the reserve.
    pub fn keep_free(&self, cluster: &str) -> Result<u64, BackupError> {
        let Destination::Directory(root) = &self.config.destination else {
            return Ok(0);
        };
        let reserve = fs::File::open(root)
            .and_then(|root| reserve(&root, &self.config.preallocated))
            .map_err(BackupError::io("measure", root.display()))?;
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

    /// Puts a file with a new name into a repository that awaits `restic init`, and returns that name. Only a node that
    /// sees it shares the directory. It is empty for S3.
    pub fn witness(&self, cluster: &str, name: &str) -> Result<String, BackupError> {
        if matches!(self.config.destination, Destination::S3(_)) {
            return Ok(String::new());
        }
        let witness = format!("witness-{:016x}", rand::random::<u64>());
        let path = format!("{}/{witness}", path(cluster, name));
        let written = self.storage.write(&path, &mut |_| Ok(()));
        written.map_err(self.failed("write", &path))?;
        Ok(witness)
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
        let (name, old) = config.restic("c", Series::default(), "a").unwrap();
        assert_ne!(
            old.password,
            config
                .restic("c", Series::default(), "b")
                .unwrap()
                .1
                .password
        );
        assert_eq!(config.restic_named("c", &name).unwrap(), old);
        assert!(config.restic_named("c", "../a.0123abcd").is_err());
        let (restored, own) = config
            .restic("c", "0123abcd".parse().unwrap(), "a")
            .unwrap();
        assert_eq!(own.location, format!("{}-0123abcd", old.location));
        assert_eq!(config.restic_named("c", &restored).unwrap(), own);

        let keys = [Keys::generate(), fs::read_to_string(&file).unwrap()];
        fs::write(&file, keys.join("\n")).unwrap();
        assert_ne!(
            config
                .restic("c", Series::default(), "a")
                .unwrap()
                .1
                .location,
            old.location
        );
        assert_eq!(config.restic_named("c", &name).unwrap(), old);
        fs::write(&file, &keys[0]).unwrap();
        assert!(config.restic_named("c", &name).is_err());
    }

    #[test]
    fn a_request_never_carries_the_servers_credentials() {
        let dir = tempfile::tempdir().unwrap();
        let [servers, nodes] = ["servers", "nodes"].map(|name| {
            let text = format!("AWS_ACCESS_KEY_ID={name}\nAWS_SECRET_ACCESS_KEY={name}-secret");
            fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name)
        });
        let mut config = config(dir.path());
        config.destination = Destination::S3(S3Config {
            bucket: "b".to_owned(),
            prefix: "p".to_owned(),
            endpoint: "http://127.0.0.1:1".to_owned(),
            region: "r".to_owned(),
            credentials_file: servers,
            ca_file: None,
        });
        let request = |config: &BackupConfig| config.restic("c", Series::default(), "a").unwrap().1;
        let on_server = |config: &BackupConfig, mut request| {
            config.add_own_credentials(&mut request).unwrap();
            request.secret_access_key
        };
        config.volumes.as_mut().unwrap().credentials_file = Some(nodes);
        assert_eq!(on_server(&config, request(&config)), "nodes-secret");
        config.volumes = None;
        let mut sent = request(&config);
        assert_eq!([&sent.access_key_id, &sent.secret_access_key], [""; 2]);
        assert_eq!(on_server(&config, sent.clone()), "servers-secret");
        sent.location = sent.location.replace("/b/p/", "/b/p2/");
        assert_eq!(on_server(&config, sent), "");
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
        assert_eq!(repository.list_restic("c", None).unwrap(), ["a.0123abcd"]);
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
