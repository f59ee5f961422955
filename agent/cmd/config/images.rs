//! The config file's settings for images.

use pintle_agent::image::GcPolicy;

use super::{ConfigError, ConfigFile};
use crate::duration;

impl ConfigFile {
    /// The policy of image garbage collection, validated as the kubelet does.
    pub(super) fn image_gc(&self) -> Result<GcPolicy, ConfigError> {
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
                duration::show(age),
                duration::show(policy.minimum_age)
            );
            return invalid("imageMaximumGCAge", reason);
        }
        Ok(policy)
    }
}
