//! The config file's settings for images, and a server's use of them for its image directory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pintle_agent::image::{
    self, GcPolicy, ImageConfig, Reference, Registry, RegistryLogin, VerificationPolicy,
};
use pintle_control_plane::images::{Name, Registries, Secret};
use pintle_control_plane::{Quantity, deserialize_duration};
use serde::Deserialize;

use super::ConfigError;

/// That part of the config file.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ImagesFile {
    pub(super) registries: BTreeMap<String, Registry>,
    image_pull_credentials_verification_policy: VerificationPolicy,
    image_cache_size: Option<String>,
    #[serde(rename = "imageGCHighThresholdPercent")]
    image_gc_high_threshold: Option<i64>,
    #[serde(rename = "imageGCLowThresholdPercent")]
    image_gc_low_threshold: Option<i64>,
    #[serde(
        rename = "imageMinimumGCAge",
        deserialize_with = "deserialize_duration"
    )]
    image_minimum_gc_age: Option<Duration>,
    #[serde(
        rename = "imageMaximumGCAge",
        deserialize_with = "deserialize_duration"
    )]
    image_maximum_gc_age: Option<Duration>,
}

impl ImagesFile {
    /// The image store's settings, validated.
    pub(super) fn resolve(&self) -> Result<ImageConfig, ConfigError> {
        for (host, registry) in &self.registries {
            registry
                .validate(host)
                .map_err(|error| ConfigError::Field {
                    field: "registries",
                    reason: format!("{host:?}: {:#}", anyhow::Error::new(error)),
                })?;
        }
        Ok(ImageConfig {
            registries: self.registries.clone(),
            verification: self.image_pull_credentials_verification_policy,
            gc: self.image_gc()?,
            cache_size: self
                .image_cache_size
                .as_deref()
                .map(cache_size)
                .transpose()?,
            ..ImageConfig::default()
        })
    }

    /// The policy of image garbage collection, validated as the kubelet does.
    fn image_gc(&self) -> Result<GcPolicy, ConfigError> {
        let invalid = |field, reason| Err(ConfigError::Field { field, reason });
        let defaults = GcPolicy::default();
        let percent = |field, value: Option<i64>, default| match value.map(u8::try_from) {
            None => Ok(default),
            Some(Ok(percent @ 0..=100)) => Ok(percent),
            Some(_) => Err(ConfigError::Field {
                field,
                reason: "invalid percentage: expected 0 to 100".to_owned(),
            }),
        };
        let policy = GcPolicy {
            high_threshold: percent(
                "imageGCHighThresholdPercent",
                self.image_gc_high_threshold,
                defaults.high_threshold,
            )?,
            low_threshold: percent(
                "imageGCLowThresholdPercent",
                self.image_gc_low_threshold,
                defaults.low_threshold,
            )?,
            minimum_age: self.image_minimum_gc_age.unwrap_or(defaults.minimum_age),
            maximum_age: self.image_maximum_gc_age.filter(|age| !age.is_zero()),
        };
        if policy.low_threshold >= policy.high_threshold {
            let reason = format!(
                "invalid value {}: expected less than imageGCHighThresholdPercent ({})",
                policy.low_threshold, policy.high_threshold
            );
            return invalid("imageGCLowThresholdPercent", reason);
        }
        if let Some(age) = policy.maximum_age
            && age <= policy.minimum_age
        {
            let reason = format!(
                "invalid value {}: expected more than imageMinimumGCAge ({})",
                pintle_util::duration::show(age),
                pintle_util::duration::show(policy.minimum_age)
            );
            return invalid("imageMaximumGCAge", reason);
        }
        Ok(policy)
    }
}

fn cache_size(text: &str) -> Result<u64, ConfigError> {
    let bytes = Quantity::parse(text).ok().map(|it| it.value());
    let bytes = bytes.and_then(|it| u64::try_from(it).ok());
    bytes.ok_or_else(|| ConfigError::Field {
        field: "imageCacheSize",
        reason: format!("invalid size `{text}`: expected a quantity, such as 20Gi"),
    })
}

/// The registries as this machine reaches them.
#[derive(Debug)]
pub(super) struct OwnRegistries(pub(super) ImageConfig);

#[tonic::async_trait]
impl Registries for OwnRegistries {
    fn parse(&self, reference: &str) -> Option<Name> {
        let reference: Reference = reference.parse().ok()?;
        Some(Name {
            repository: reference.name(),
            tag: reference.tag,
            digest: reference.digest.map(String::from),
        })
    }

    fn grants(&self, secret: &Secret) -> Vec<String> {
        let logins = RegistryLogin::of_secret(secret);
        let grants = logins.iter().flat_map(RegistryLogin::grants);
        grants.map(String::from).collect()
    }

    fn node_grant(&self, token: &str) -> String {
        image::node_grant(token).into()
    }

    async fn resolve(&self, reference: &str, secrets: &[Arc<Secret>]) -> Option<String> {
        let reference: Reference = reference.parse().ok()?;
        let logins = secrets.iter().flat_map(|it| RegistryLogin::of_secret(it));
        let logins: Vec<RegistryLogin> = logins.collect();
        let digest = Box::pin(image::resolve(&self.0, &reference, &logins)).await;
        digest.map(String::from)
    }
}

#[cfg(test)]
mod tests {
    use crate::config::tests::resolve;

    #[test]
    fn settings_are_validated_by_name_and_passwords_are_not_saved() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let settings = |text: &str| {
            std::fs::write(&file, text).unwrap();
            resolve(&["--config", file.path().to_str().unwrap()])
        };
        for (text, expected) in [
            (
                "imageGCHighThresholdPercent: 101",
                "imageGCHighThresholdPercent: invalid",
            ),
            (
                "imageGCHighThresholdPercent: 80",
                "imageGCLowThresholdPercent: invalid",
            ),
            ("imageMaximumGCAge: 1m", "imageMaximumGCAge: invalid"),
            (
                "registries: {'https://r.test': {}}",
                "invalid registry name",
            ),
            (
                "registries: {r.test: {mirrors: ['ftp://m']}}",
                "invalid mirror",
            ),
            (
                "registries: {r.test: {username: me}}",
                "either password or passwordFile",
            ),
            (
                "registries: {r.test: {caFile: /dev/null}}",
                "caFile /dev/null: expected PEM",
            ),
        ] {
            let error = settings(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
        let text = "imageMinimumGCAge: 1h\nregistries: {r.test: {username: me, password: hunter2}}";
        let settings = settings(text).unwrap();
        assert_eq!(settings.images.gc.minimum_age.as_secs(), 3600);
        let shown = format!(
            "{settings:?} {}",
            serde_json::to_string(&settings.record).unwrap()
        );
        assert!(!shown.contains("hunter2"));
    }
}
