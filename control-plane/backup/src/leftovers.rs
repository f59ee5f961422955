//! What `pintle status` says about the series of a destination that this cluster does not prune. Pure.
//!
//! Such a series is the history from before a restore, or a rehearsal's. It is worth keeping for as long as retention
//! would have kept it. After that it only takes space, until its owner deletes it.

use jiff::Timestamp;
use pintle_proto::admin::{Check, Health};

use crate::catalog::Backup;
use crate::config::BackupConfig;
use crate::series::Series;

/// Adds the series other than `own` among the cluster's sorted `backups`.
pub(crate) fn report(
    check: &mut Check,
    backups: &[Backup],
    own: Series,
    config: &BackupConfig,
    now: Timestamp,
) {
    let span = (config.interval).saturating_mul(config.keep.try_into().unwrap_or(u32::MAX));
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
            check.hint = format!(
                "if the cluster that wrote that series is gone, run `pintle backup delete --series {id}`"
            );
        }
    }
}
