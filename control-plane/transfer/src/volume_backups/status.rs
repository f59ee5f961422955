//! Which volumes belong in backups, and their ledger and age in `pintle status` and the metrics.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use pintle_backup::{Coverage, Entry, Ledger, Reason, State};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::storage::BACKUP_EXCLUDED;
use pintle_metrics::server::{BACKUP_CLAIMS, VOLUME_BACKUP_TIME};
use pintle_proto::admin::{Check, Health};

use super::ledger::{self, Basis};
use super::record::FORMER_DISKS;
use super::{Volume, VolumeBackups};

const EXPORT_INTERVAL: Duration = Duration::from_secs(5);
const MAX_SKEW_SECONDS: i64 = 300;
const EXCLUDE_HINT: &str =
    "or annotate the claims that need no backup with backup.pintle.io/exclude=true";
const RETRY_HINT: &str = "fix the cause, then run `pintle backup now`";
const REPAIR_HINT: &str = "run `pintle backup now`, which repairs it from the live volume";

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
        claim.is_some_and(|it| it.annotation(BACKUP_EXCLUDED) == Some("true"))
    }

    pub(super) fn is_included(&self, volume: &Volume) -> bool {
        !volume.is_snapshot && !self.is_excluded(volume)
    }

    pub(super) fn included(&self) -> Vec<Volume> {
        let all = self.client.informer::<PersistentVolume>().list();
        all.iter()
            .filter_map(|it| Volume::of(it))
            .filter(|it| self.is_included(it))
            .collect()
    }

    /// The ledger of the running cluster: a claim counts as saved if its last attempt succeeded.
    pub(super) fn ledger(&self) -> Ledger {
        let volumes = self.client.informer::<PersistentVolume>().list();
        let claims = self.client.informer::<PersistentVolumeClaim>().list();
        let coverage = self.coverage();
        let mut ledger = ledger::derive(
            &mut volumes.iter().map(Arc::as_ref),
            &mut claims.iter().map(Arc::as_ref),
            Basis::Since(None).within(coverage),
        );
        if coverage == Coverage::Reachable {
            // The other reasons have a remedy of their own.
            ledger.leave_out(|reason| matches!(reason, Reason::Other(_) | Reason::LeftOut(_)));
        }
        ledger
    }

    pub(super) fn export(&self) {
        let oldest = match self.coverage() {
            Coverage::StateOnly => None,
            // One that was never saved is unprotected, and not overdue.
            Coverage::Reachable => (self.included().iter())
                .filter_map(|it| Some(it.saved.as_ref()?.time))
                .min(),
            Coverage::Required => {
                let oldest = self.included().iter().map(Volume::unprotected_since).min();
                Some(oldest.unwrap_or_else(Timestamp::now))
            }
        };
        VOLUME_BACKUP_TIME
            .with([])
            .set(oldest.map_or(0, Timestamp::as_second));
        for (state, count) in counts(&self.ledger()) {
            BACKUP_CLAIMS
                .with([state])
                .set(count.try_into().unwrap_or(i64::MAX));
        }
    }

    /// Keeps the metrics current.
    pub async fn measure(&self) {
        VOLUME_BACKUP_TIME.with([]).set(0);
        self.synced().await;
        loop {
            self.export();
            tokio::time::sleep(EXPORT_INTERVAL).await;
        }
    }

    /// Adds to the line of the backups that they lack the data of claims, or that they are damaged.
    pub fn qualify(&self, mut backups: Check) -> Check {
        let ledger = self.ledger();
        if backups.health() == Health::Ok
            && let Some(first) = ledger.claims.iter().find(|it| is_damaged(it))
        {
            backups.set_health(Health::Degraded);
            backups.detail = format!("{}; the backups of {first} are damaged", backups.detail);
            REPAIR_HINT.clone_into(&mut backups.hint);
        }
        if let count @ 1.. = ledger.left_out() {
            let detail = format!("; {count} claims are not backed up");
            backups.detail.push_str(&detail);
        }
        backups
    }

    /// The line of `pintle status`, if backups include volumes or leave out claims with data. It is ok only while every
    /// such claim is saved or excluded.
    pub fn status(&self, now: Timestamp) -> Option<Check> {
        let (ledger, coverage) = (self.ledger(), self.coverage());
        let is_listed = self.client.informer::<PersistentVolume>().has_synced()
            && self.client.informer::<PersistentVolumeClaim>().has_synced();
        let (health, detail, hint) = if coverage == Coverage::StateOnly {
            let first = ledger.claims.iter().find(|it| it.is_left_out())?;
            let remedy = match self.config.key_file {
                Some(_) => "finalize the upgrade",
                None => "set backup.destination",
            };
            let count = ledger.left_out();
            (
                Health::Degraded,
                format!("{count} claims are not backed up, such as {first}"),
                format!("{remedy}, {EXCLUDE_HINT}"),
            )
        } else if is_listed {
            self.assess_included(&ledger, coverage, now)
        } else {
            let detail = "the volumes are not listed yet".to_owned();
            (Health::Degraded, detail, "try again".to_owned())
        };
        Some(Check {
            component: "control plane".to_owned(),
            name: "volume backups".to_owned(),
            health: health.into(),
            detail,
            hint,
        })
    }

    fn assess_included(
        &self,
        ledger: &Ledger,
        coverage: Coverage,
        now: Timestamp,
    ) -> (Health, String, String) {
        let (volumes, interval) = (self.included(), self.config.interval);
        let limit = (interval.saturating_add(self.config.volume_timeout())).saturating_mul(2);
        let limit = (!interval.is_zero()).then_some(limit);
        let (health, detail, hint) = assess(&volumes, ledger, coverage, limit, now);
        // A later snapshot means that another server has taken a backup since.
        let last_saved = volumes
            .iter()
            .filter_map(|it| Some(it.saved.as_ref()?.time))
            .max();
        match &*self.tolerated.lock() {
            Some((time, error))
                if health == Health::Ok && last_saved.is_some_and(|it| it <= *time) =>
            {
                (
                    Health::Degraded,
                    format!("{detail}; {error}"),
                    RETRY_HINT.to_owned(),
                )
            }
            _ => (health, detail, hint),
        }
    }
}

/// The series of `pintle_backup_claims`.
pub(super) fn counts(ledger: &Ledger) -> [(&'static str, usize); 5] {
    let pending = ledger.claims.iter().filter(|it| is_pending(it)).count();
    let left_out = ledger.left_out();
    [
        ("saved", ledger.with(State::Saved).count()),
        ("excluded", ledger.with(State::Excluded).count() - left_out),
        ("failed", ledger.with(State::Failed).count() - pending),
        ("pending", pending),
        ("unprotected", left_out),
    ]
}

fn is_damaged(entry: &Entry) -> bool {
    entry.reason == Some(Reason::Damaged)
}

/// Whether a volume has not met a backup yet.
fn is_pending(entry: &Entry) -> bool {
    entry.state == State::Failed && entry.reason == Some(Reason::NoBackupYet)
}

fn assess(
    volumes: &[Volume],
    ledger: &Ledger,
    coverage: Coverage,
    limit: Option<Duration>,
    now: Timestamp,
) -> (Health, String, String) {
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
        details.push(format!("{first} has no backup"));
        verdict = (
            Health::Degraded,
            "wait for the next backup, or run `pintle backup now`",
        );
    }
    let mut failed = ledger.with(State::Failed).filter(|it| !is_pending(it));
    if let Some(first) = failed.next() {
        let (count, reason) = (1 + failed.count(), first.why());
        details.push(format!("{count} failed, such as {first}: {reason}"));
        verdict = (Health::Degraded, RETRY_HINT);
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
            "`pintle why pvc/NAME -n NAMESPACE` shows what the restore waits for",
        );
    }
    if ledger.claims.iter().any(is_damaged) {
        verdict = (Health::Degraded, REPAIR_HINT);
    }
    let oldest = volumes.iter().map(age).max();
    if oldest
        .zip(limit)
        .is_some_and(|(age, limit)| age.max(0).unsigned_abs() > limit.as_secs())
    {
        details.push("overdue".to_owned());
        verdict = match coverage {
            Coverage::Required => (Health::Failed, "run `pintle backup now`"),
            _ => (Health::Degraded, "run `pintle backup now`"),
        };
    }
    let mut hint = verdict.1.to_owned();
    if let Some(first) = volumes.iter().find(|it| it.former_disks.is_some()) {
        details.push(format!(
            "{first} is on another disk than before, and the former disk's last snapshot is kept"
        ));
        if verdict.0 == Health::Ok {
            verdict.0 = Health::Degraded;
            hint = format!(
                "check that the volume's data is current, then run `kubectl annotate pv {} {FORMER_DISKS}-`",
                first.name
            );
        }
    }
    if let Some(first) = ledger.claims.iter().find(|it| it.is_left_out()) {
        let (count, reason) = (ledger.left_out(), first.why());
        details.push(format!("{count} not backed up, such as {first}: {reason}"));
        verdict.0 = Health::Degraded;
        hint = format!("fix the cause and run `pintle backup now`, {EXCLUDE_HINT}");
    }
    (verdict.0, details.join("; "), hint)
}
