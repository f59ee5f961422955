//! The config file's settings for the audit log.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pintle_control_plane::Quantity;
use pintle_control_plane::audit::{AuditConfig, LogFile, Policy};
use pintle_control_plane::deserialize_duration;
use serde::Deserialize;

use super::{ConfigError, absolute};

const DEFAULT_MAX_SIZE: u64 = 100 << 20;
const LEAST_MAX_SIZE: u64 = 1 << 20;
const DEFAULT_MAX_BACKUPS: usize = 10;

/// The `audit` section.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Audit {
    pub(super) policy_file: PathBuf,
    log_path: PathBuf,
    max_size: Option<String>,
    max_backups: Option<usize>,
    #[serde(default, deserialize_with = "deserialize_duration")]
    max_age: Option<Duration>,
}

impl Audit {
    /// Reads the policy and validates the settings.
    pub(super) fn resolve(&self) -> Result<AuditConfig, ConfigError> {
        let policy = Policy::load(&self.policy_file).map_err(|error| ConfigError::Field {
            field: "audit.policyFile",
            reason: format!("{:#}", anyhow::Error::new(error)),
        })?;
        let file = self.file()?;
        Ok(AuditConfig { policy, file })
    }

    fn file(&self) -> Result<Option<LogFile>, ConfigError> {
        if self.log_path == Path::new("-") {
            if self.max_size.is_none() && self.max_backups.is_none() && self.max_age.is_none() {
                return Ok(None);
            }
            return Err(ConfigError::Field {
                field: "audit.logPath",
                reason: "standard output is not rotated; remove maxSize, maxBackups and maxAge"
                    .to_owned(),
            });
        }
        let max_size = self.max_size.as_deref().map(|text| {
            let bytes = Quantity::parse(text).ok().map(|size| size.value());
            let bytes = bytes.and_then(|bytes| u64::try_from(bytes).ok());
            let bytes = bytes.filter(|bytes| *bytes >= LEAST_MAX_SIZE);
            bytes.ok_or_else(|| ConfigError::Field {
                field: "audit.maxSize",
                reason: format!("invalid size {text:?}: expected at least 1Mi, such as 100Mi"),
            })
        });
        Ok(Some(LogFile {
            path: absolute("config", &self.log_path)?,
            max_size: max_size.transpose()?.unwrap_or(DEFAULT_MAX_SIZE),
            max_backups: self.max_backups.unwrap_or(DEFAULT_MAX_BACKUPS),
            max_age: self.max_age.filter(|age| !age.is_zero()),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ConfigFile;
    use crate::config::tests::resolve;

    #[test]
    fn audit_settings_are_validated_with_their_policy() {
        let directory = tempfile::tempdir().unwrap();
        let [config, policy] = ["config.yaml", "policy.yaml"].map(|it| directory.path().join(it));
        let file_of = |fields: &str| {
            let text = format!("audit: {{policyFile: {}, {fields}}}", policy.display());
            std::fs::write(&config, text).unwrap();
            let settings = resolve(&["--config", config.to_str().unwrap()]);
            let file = settings.map(|settings| settings.control_plane().audit.unwrap().file);
            file.map_err(|error| error.to_string())
        };
        let error = file_of("logPath: /a.log").unwrap_err();
        assert!(
            error.starts_with("audit.policyFile: failed to read"),
            "{error}"
        );
        let valid = "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata}]}";
        std::fs::write(&policy, valid).unwrap();

        assert_eq!(file_of("logPath: '-'"), Ok(None));
        let expected = LogFile {
            path: "/a.log".into(),
            max_size: 2 << 20,
            max_backups: 10,
            max_age: Some(Duration::from_hours(48)),
        };
        let found = file_of("logPath: /a.log, maxSize: 2Mi, maxAge: 2d");
        assert_eq!(found, Ok(Some(expected)));
        assert!(ConfigFile::of_agent(Some(&config)).is_err());
        for (fields, expected) in [
            ("maxBackups: 1", "logPath"),
            ("logPath: '-', maxBackups: 1", "not rotated"),
            ("logPath: /a.log, maxSize: 100", "audit.maxSize"),
        ] {
            let error = file_of(fields).unwrap_err();
            assert!(error.contains(expected), "{fields}: {error}");
        }
    }
}
