//! Which volumes belong in backups, and the age of the oldest in `pintle status` and the metrics.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use pintle_kube_types::storage::{BACKUP_EXCLUDED, annotation};
use pintle_metrics::server::VOLUME_BACKUP_TIME;
use pintle_proto::admin::{Check, Health};

use super::{Volume, VolumeBackups};

const EXPORT_INTERVAL: Duration = Duration::from_secs(30);
const MAX_SKEW_SECONDS: i64 = 300;

impl VolumeBackups {
    pub(super) async fn synced(&self) {
        self.client.informer::<PersistentVolume>().synced().await;
        self.client
            .informer::<PersistentVolumeClaim>()
            .synced()
            .await;
    }

    pub(super) fn current(&self, name: &str) -> Option<Volume> {
        Volume::of(&*self.client.informer::<PersistentVolume>().get(name)?)
    }

    pub(super) fn is_excluded(&self, volume: &Volume) -> bool {
        let claims = self.client.informer::<PersistentVolumeClaim>();
        let claim = volume.claim.as_ref().and_then(|key| claims.get(key));
        claim.is_some_and(|it| annotation(&it.metadata, BACKUP_EXCLUDED) == Some("true"))
    }

    pub(super) fn is_included(&self, volume: &Volume) -> bool {
        !volume.is_snapshot && !self.is_excluded(volume)
    }

    fn included(&self) -> Vec<Volume> {
        let all = self.client.informer::<PersistentVolume>().list();
        all.iter()
            .filter_map(|it| Volume::of(it))
            .filter(|it| self.is_included(it))
            .collect()
    }

    pub(super) fn export(&self) {
        let oldest = self.included().iter().map(Volume::unprotected_since).min();
        VOLUME_BACKUP_TIME
            .with([])
            .set(oldest.unwrap_or_else(Timestamp::now).as_second());
    }

    /// Keeps the metric current, if backups include volumes.
    pub(crate) async fn measure(&self) {
        VOLUME_BACKUP_TIME.with([]).set(0);
        while self.config.volumes.is_some() {
            self.synced().await;
            self.export();
            tokio::time::sleep(EXPORT_INTERVAL).await;
        }
    }

    /// The line of `pintle status`, if backups include volumes.
    pub(crate) fn status(&self, now: Timestamp) -> Option<Check> {
        let (timeout, interval) = (self.config.volumes.as_ref()?.timeout, self.config.interval);
        let limit =
            (!interval.is_zero()).then(|| interval.saturating_add(timeout).saturating_mul(2));
        let (health, detail, hint) = if self.client.informer::<PersistentVolume>().has_synced() {
            assess(&self.included(), limit, now)
        } else {
            (
                Health::Degraded,
                "the volumes are not listed yet".to_owned(),
                "try again",
            )
        };
        Some(Check {
            health: health.into(),
            ..crate::health::check("control plane", "volume backups", false, detail, hint)
        })
    }
}

fn assess(
    volumes: &[Volume],
    limit: Option<Duration>,
    now: Timestamp,
) -> (Health, String, &'static str) {
    let age = |volume: &Volume| now.as_second() - volume.unprotected_since().as_second();
    let restoring: Vec<_> = volumes.iter().filter(|it| it.is_restoring).collect();
    let (saved, unsaved): (Vec<_>, Vec<_>) = volumes.iter().partition(|it| it.saved.is_some());
    let mut details = vec![format!(
        "{} of {} volumes have a backup",
        saved.len(),
        volumes.len()
    )];
    let mut verdict = (Health::Ok, "");
    if let Some(oldest) = saved.iter().max_by_key(|it| age(it)) {
        let age = jiff::SignedDuration::from_secs(age(oldest).max(0));
        details.push(format!("the oldest is from {age:#} ago ({oldest})"));
    }
    if let Some(first) = unsaved.iter().max_by_key(|it| age(it)) {
        details.push(format!("none of {first}"));
        verdict = (
            Health::Degraded,
            "wait for the next backup, or run `pintle backup now`",
        );
    }
    if volumes.iter().any(|it| age(it) < -MAX_SKEW_SECONDS) {
        details.push("one is dated in the future".to_owned());
        verdict = (Health::Degraded, "synchronise the servers' clocks");
    }
    if let Some(first) = restoring.first() {
        details.push(format!(
            "{} to be restored, such as {first}",
            restoring.len()
        ));
        verdict = (
            Health::Degraded,
            "join the node; `kubectl describe pvc` shows errors",
        );
    }
    let oldest = volumes.iter().filter(|it| !it.is_restoring).map(age).max();
    if oldest
        .zip(limit)
        .is_some_and(|(age, limit)| age.max(0).unsigned_abs() > limit.as_secs())
    {
        details.push("overdue".to_owned());
        verdict = (Health::Failed, "run `pintle backup now`");
    }
    (verdict.0, details.join("; "), verdict.1)
}
