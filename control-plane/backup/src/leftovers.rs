//! What `pintle status` says about the series of a destination that this cluster does not prune, and which of
//! them may be deleted. Pure.
//!
//! Such a series is the history from before a restore, or a rehearsal's. It is worth keeping for as long as retention
//! would have kept it. After that it only takes space, until its owner deletes it.

use std::time::Duration;

use jiff::Timestamp;
use pintle_proto::admin::{Check, Health};

use crate::catalog::{Backup, Kind};
use crate::config::BackupConfig;
use crate::series::Series;

/// The other cluster's interval may be longer than this one's, and a single backup does not show it.
const MIN_SILENCE: Duration = Duration::from_hours(24);

/// The time for which retention keeps a scheduled backup.
fn span(config: &BackupConfig) -> Duration {
    (config.interval).saturating_mul(config.keep.try_into().unwrap_or(u32::MAX))
}

/// Whether a cluster that is no rehearsal of the one with the series `own` may still write `series`. `backups` are those
/// of all series, sorted.
pub fn may_be_live(
    backups: &[Backup],
    series: Series,
    own: Option<Series>,
    config: &BackupConfig,
    now: Timestamp,
) -> bool {
    let theirs: Vec<_> = backups.iter().filter(|it| it.series == series).collect();
    let (Some(oldest), Some(newest)) = (theirs.first(), theirs.last()) else {
        return false;
    };
    // Once its first backup is pruned, a series looks younger than it is.
    let began_later = |ours: &Backup| {
        ours.series == Series::default() || (oldest.sequence == 1 && oldest.time > ours.time)
    };
    let ours = backups.iter().find(|it| Some(it.series) == own);
    if series != Series::default() && ours.is_some_and(began_later) {
        return false;
    }
    let elapsed = |from: Timestamp, to: Timestamp| {
        Duration::try_from(to.duration_since(from)).unwrap_or_default()
    };
    let scheduled = || theirs.iter().filter(|it| it.kind == Kind::Scheduled);
    let gaps = (scheduled().zip(scheduled().skip(1))).map(|(a, b)| elapsed(a.time, b.time));
    let interval = gaps.fold(config.interval, Duration::max);
    let limit = span(config)
        .max(interval.saturating_mul(2))
        .max(MIN_SILENCE);
    config.interval.is_zero() || elapsed(newest.time, now) <= limit
}

/// Adds the series other than `own` among the cluster's sorted `backups`.
pub(crate) fn report(
    check: &mut Check,
    backups: &[Backup],
    own: Series,
    config: &BackupConfig,
    now: Timestamp,
) {
    let span = span(config);
    let ours = || backups.iter().filter(|it| it.series == own);
    for series in backups.chunk_by(|a, b| a.series == b.series) {
        let Some(newest) = series.last().filter(|it| it.series != own) else {
            continue;
        };
        let (id, count, time) = (newest.series, series.len(), newest.time);
        let newer = ours().filter(|it| it.time > time).count();
        let is_old = !span.is_zero() && now.duration_since(time).unsigned_abs() > span;
        check.detail = format!(
            "{}; the other series {id} has {count} backups up to {time}, which this cluster does not prune",
            check.detail
        );
        if check.health() == Health::Ok && (newer >= config.keep || (newer > 0 && is_old)) {
            check.set_health(Health::Degraded);
            let command = format!("pintle backup delete --series {id}");
            check.hint = if may_be_live(backups, id, Some(own), config, now) {
                format!(
                    "on a rehearsal, keep that series; only if the cluster that wrote it is gone for good, run `{command} --force`"
                )
            } else {
                format!("if the cluster that wrote that series is gone, run `{command}`")
            };
        }
    }
}
