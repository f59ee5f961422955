//! The config file's settings for backups.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pintle_control_plane::Quantity;
use pintle_control_plane::backup::{
    BackupConfig, Credentials, Destination, S3Config, VolumesConfig,
};
use pintle_control_plane::deserialize_duration;
use pintle_volumes::restic::OwnCredentials;
use serde::Deserialize;

use super::{ConfigError, InstanceRecord, absolute, read_file};
use crate::flags::Instance;

/// The value of `backup.destination` that asks for local snapshots.
const NO_DESTINATION: &str = "none";

fn at_least_one<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<usize>, D::Error> {
    match Option::deserialize(deserializer)? {
        Some(0) => Err(serde::de::Error::custom(
            "invalid number 0: expected at least 1 backup",
        )),
        count => Ok(count),
    }
}

/// The `backup` section.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Backup {
    destination: Option<String>,
    key_file: Option<PathBuf>,
    #[serde(default, deserialize_with = "deserialize_duration")]
    interval: Option<Duration>,
    #[serde(default, deserialize_with = "at_least_one")]
    keep: Option<usize>,
    keep_daily: Option<usize>,
    keep_weekly: Option<usize>,
    max_size: Option<String>,
    s3: Option<S3>,
    #[serde(default, deserialize_with = "present")]
    volumes: Option<Volumes>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Volumes {
    credentials_file: Option<PathBuf>,
    #[serde(default, deserialize_with = "deserialize_duration")]
    timeout: Option<Duration>,
}

/// A bare `volumes:` is null in YAML, and still requires them.
fn present<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Option<Volumes>, D::Error> {
    Ok(Some(Option::deserialize(input)?.unwrap_or_default()))
}

impl Volumes {
    fn resolve(&self, config: &BackupConfig) -> Result<VolumesConfig, ConfigError> {
        const CREDENTIALS: &str = "backup.volumes.credentialsFile";
        if config.key_file.is_none() {
            return invalid("backup.volumes", "requires backup.destination");
        }
        let credentials_file = match (&config.destination, &self.credentials_file) {
            (Destination::S3(_), Some(file)) => {
                Credentials::load(file)
                    .or_else(|error| invalid(CREDENTIALS, &pintle_util::error::chain(&error)))?;
                Some(absolute("config", file)?)
            }
            (Destination::S3(_), None) => {
                return invalid(
                    CREDENTIALS,
                    "required with S3; nodes get these credentials, so limit them to the objects under */volumes/",
                );
            }
            (_, Some(_)) => return invalid(CREDENTIALS, "requires an s3:// destination"),
            (_, None) => None,
        };
        let timeout = self.timeout.unwrap_or(VolumesConfig::TIMEOUT);
        if !(Duration::from_secs(1)..=Duration::from_hours(168)).contains(&timeout) {
            return invalid("backup.volumes.timeout", "expected 1s to 168h");
        }
        Ok(VolumesConfig {
            credentials_file,
            timeout,
        })
    }
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct S3 {
    endpoint: String,
    region: Option<String>,
    credentials_file: PathBuf,
    ca_file: Option<PathBuf>,
}

fn invalid<T>(field: &'static str, reason: &str) -> Result<T, ConfigError> {
    Err(ConfigError::Field {
        field,
        reason: reason.to_owned(),
    })
}

/// The settings in the config file at `path`, or else those of this machine's last start, or else those in its default file.
pub(crate) fn load(instance: &Instance, path: Option<&Path>) -> Result<BackupConfig, ConfigError> {
    let default =
        super::source::default_file(instance).filter(|_| !InstanceRecord::exists(instance));
    let config = match path.or(default.as_deref()) {
        Some(path) => read_file(path)?
            .server
            .backup
            .map(|it| it.resolve(instance))
            .transpose()?,
        None => InstanceRecord::load(instance)?.and_then(|it| it.backup),
    };
    Ok(config.unwrap_or_else(|| BackupConfig::local(&instance.data_dir)))
}

/// What the node of a server adds to a request for a volume's backup.
pub(crate) fn own_credentials(settings: &InstanceRecord) -> OwnCredentials {
    let Some(config) = settings.backup.clone() else {
        return OwnCredentials::default();
    };
    OwnCredentials::new(move |repository| {
        (config.add_own_credentials(repository)).map_err(|error| pintle_util::error::chain(&error))
    })
}

/// Where a server keeps backups on its machine.
pub(crate) fn paths(settings: &InstanceRecord) -> Vec<PathBuf> {
    use pintle_control_plane::backup::{LATE_UPGRADE_SNAPSHOT, UPGRADE_SNAPSHOT};
    let snapshots = [UPGRADE_SNAPSHOT, LATE_UPGRADE_SNAPSHOT];
    let mut paths = Vec::from(snapshots.map(|name| settings.data_dir.join(name)));
    if let Some(config) = &settings.backup
        && let Destination::Directory(path) = &config.destination
    {
        paths.push(path.clone());
    }
    paths
}

impl Backup {
    /// Validates the settings and the files that they name.
    pub(super) fn resolve(&self, instance: &Instance) -> Result<BackupConfig, ConfigError> {
        let data_dir = absolute("data-dir", &instance.data_dir)?;
        let mut config = BackupConfig::local(&data_dir);
        match (self.destination(&data_dir)?, &self.key_file) {
            (Some(destination), Some(key_file)) => {
                let key_file = absolute("config", key_file)?;
                if key_file.starts_with(&data_dir)
                    || matches!(&destination, Destination::Directory(it) if key_file.starts_with(it))
                {
                    return invalid(
                        "backup.keyFile",
                        "must be outside the data directory and the destination",
                    );
                }
                (config.destination, config.key_file, config.max_size) =
                    (destination, Some(key_file), None);
            }
            (Some(_), None) => {
                return invalid(
                    "backup.keyFile",
                    "required with a destination; create it with `pintle backup keygen FILE`",
                );
            }
            (None, Some(_)) => return invalid("backup.keyFile", "requires backup.destination"),
            (None, None) => config.is_local_by_choice = self.destination.is_some(),
        }
        config.volumes = self
            .volumes
            .as_ref()
            .map(|it| it.resolve(&config))
            .transpose()?;
        config.keep = self.keep.unwrap_or(config.keep);
        config.keep_daily = self.keep_daily;
        config.keep_weekly = self.keep_weekly;
        config.interval = self.interval.unwrap_or(config.interval);
        if !config.interval.is_zero() && config.interval < Duration::from_secs(1) {
            return invalid(
                "backup.interval",
                "expected at least 1s, or 0s for no schedule",
            );
        }
        if let Some(text) = &self.max_size {
            let size = Quantity::parse(text).ok();
            config.max_size = size.and_then(|it| it.value().try_into().ok());
            if config.max_size < Some(1 << 20) {
                return invalid("backup.maxSize", "expected at least 1Mi, such as 2Gi");
            }
        }
        config
            .check()
            .or_else(|error| invalid("backup", &pintle_util::error::chain(&error)))?;
        Ok(config)
    }

    fn destination(&self, data_dir: &Path) -> Result<Option<Destination>, ConfigError> {
        let text = (self.destination.as_deref()).filter(|it| *it != NO_DESTINATION);
        match (text.and_then(|it| it.strip_prefix("s3://")), &self.s3) {
            (Some(rest), Some(s3)) => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                Ok(Some(Destination::S3(S3Config {
                    bucket: bucket.to_owned(),
                    prefix: prefix.trim_matches('/').to_owned(),
                    endpoint: s3.endpoint.trim_end_matches('/').to_owned(),
                    region: s3.region.as_deref().unwrap_or("us-east-1").to_owned(),
                    credentials_file: absolute("config", &s3.credentials_file)?,
                    ca_file: s3
                        .ca_file
                        .as_deref()
                        .map(|it| absolute("config", it))
                        .transpose()?,
                })))
            }
            (Some(_), None) => invalid(
                "backup.s3",
                "an s3:// destination requires its endpoint and credentialsFile",
            ),
            (None, Some(_)) => {
                invalid("backup.s3", "requires a destination that starts with s3://")
            }
            (None, None) => match text.map(Path::new) {
                // `pintle reset` deletes the data directory.
                Some(path) if path.is_relative() || path.starts_with(data_dir) => invalid(
                    "backup.destination",
                    "expected s3://BUCKET/PREFIX, or an absolute path outside the data directory",
                ),
                path => Ok(path.map(|it| Destination::Directory(it.components().collect()))),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use pintle_control_plane::backup::Keys;

    use crate::config::ConfigFile;
    use crate::config::tests::resolve;

    #[test]
    fn backup_settings_are_validated_with_their_files() {
        let directory = tempfile::tempdir().unwrap();
        let [config, key, login] = ["config", "key", "login"].map(|it| directory.path().join(it));
        std::fs::write(&key, Keys::generate()).unwrap();
        std::fs::write(&login, "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b").unwrap();
        let load = |fields: &str, flags: &[&str]| {
            let text =
                format!("backup: {{{fields}}}").replace("$DIR", directory.path().to_str().unwrap());
            std::fs::write(&config, text).unwrap();
            let settings = resolve(&[&["--config", config.to_str().unwrap()], flags].concat());
            settings
                .map(|it| it.control_plane().backup.unwrap())
                .map_err(|it| it.to_string())
        };
        let s3 = "destination: 's3://b/p/', keyFile: $DIR/key, s3: {endpoint: 'http://127.0.0.1:1', credentialsFile: $DIR/login}";
        assert_eq!(load(s3, &[]).unwrap().destination.to_string(), "s3://b/p");
        assert_eq!(load("interval: 0s", &[]).unwrap().max_size, Some(1 << 30));
        for (fields, expected) in [("destination: none", true), ("keep: 3", false)] {
            assert_eq!(load(fields, &[]).unwrap().is_local_by_choice, expected);
        }
        let custom = format!("{s3}, keepDaily: 0, keepWeekly: 52");
        for (fields, expected) in [("keep: 3", [0, 0]), (s3, [14, 8]), (&custom, [0, 52])] {
            let config = load(fields, &[]).unwrap();
            assert_eq!([config.days(), config.weeks()], expected);
        }
        assert!(ConfigFile::of_agent(Some(&config)).is_err());
        let error = load(s3, &["--datastore", "etcd://127.0.0.1:1"]).unwrap_err();
        assert!(error.contains("etcdctl snapshot save"), "{error}");
        for (fields, expected) in [
            ("destination: /b", "pintle backup keygen"),
            ("keyFile: $DIR/key", "requires backup.destination"),
            ("destination: $DIR, keyFile: $DIR/key", "must be outside"),
            ("destination: /b, keyFile: $DIR/login", "invalid keyFile"),
            ("destination: 'gs://b'", "backup.destination"),
            ("destination: 's3://b'", "credentialsFile"),
            ("volumes: null", "backup.volumes"),
            (&format!("{s3}, volumes: {{}}"), "nodes get these"),
            ("keep: 0", "at least 1"),
            ("maxSize: 100", "backup.maxSize"),
            ("interval: 5ms", "backup.interval"),
            (&s3.replace("/login", "/key"), "s3.credentialsFile"),
            (&s3.replace("http://", "http://a:b@"), "s3.endpoint"),
            (&s3.replace("http://", ""), "s3.endpoint"),
            (&s3.replace("/p/", "/../p"), "invalid destination"),
            (
                &s3.replace("endpoint: 'http", "caFile: $DIR/key, endpoint: 'https"),
                "s3.caFile",
            ),
        ] {
            let error = load(fields, &[]).unwrap_err();
            assert!(error.contains(expected), "{fields}: {error}");
        }
    }
}
