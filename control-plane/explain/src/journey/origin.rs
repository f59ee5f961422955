//! The write that started a workload's current rollout, and when its ReplicaSet followed.

use jiff::Timestamp;

use super::item::{Item, Kind};
use super::record::{Generation, NOT_RECORDED, Record, Records, Time};

/// How many writes of a spec the server keeps.
const KEPT_GENERATIONS: usize = 16;

/// The write from which a journey's times count.
pub(super) struct Origin {
    pub(super) time: Timestamp,
    /// What the write did, and its field manager.
    pub(super) cause: String,
}

impl Origin {
    fn new(time: Timestamp, what: &str, manager: Option<&str>) -> Self {
        let cause = match manager {
            Some(manager) => format!("{what} by {manager}"),
            None => what.to_owned(),
        };
        Self { time, cause }
    }
}

fn generation(record: &Record, number: i64) -> Option<&Generation> {
    record.generations.iter().find(|it| it.number == number)
}

/// The last write that asks for new pods: the creation, a new template, or more replicas. If a write
/// since then is not on record, that one may have, so the origin is unknown.
pub(super) fn origin(item: &Item, records: &Records) -> Result<Origin, String> {
    let record = records.of(&item.meta.uid)?;
    let rolls = matches!(
        item.kind,
        Kind::Deployment | Kind::StatefulSet | Kind::DaemonSet
    );
    let scales = matches!(item.kind, Kind::ReplicaSet | Kind::ReplicationController);
    let newest = if rolls || scales {
        item.meta.generation
    } else {
        1
    };
    for number in (2..=newest).rev() {
        let write = generation(record, number).ok_or_else(|| why_missing(record))?;
        let changed = |field: &str| write.changed.iter().any(|it| it == field);
        let manager = write.manager.as_deref();
        if rolls && changed("template") {
            return Ok(Origin::new(write.time, "template changed", manager));
        }
        if !changed("replicas") {
            continue;
        }
        let before = generation(record, number - 1).ok_or_else(|| why_missing(record))?;
        if write.replicas > before.replicas {
            let what = format!("scaled to {}", write.replicas.unwrap_or(0));
            return Ok(Origin::new(write.time, &what, manager));
        }
    }
    let manager = record.created.manager.as_deref();
    Ok(Origin::new(record.created.at()?, "created", manager))
}

fn why_missing(record: &Record) -> String {
    if record.generations.len() < KEPT_GENERATIONS {
        NOT_RECORDED.to_owned()
    } else {
        format!("the API server keeps only the last {KEPT_GENERATIONS} writes of a spec")
    }
}

/// The first write of a ReplicaSet since `start`, and whether that created it. `None`: there was none.
pub(super) fn first_write(record: &Record, start: Timestamp) -> Option<(Time, bool)> {
    if let Some(created) = record.created.time.filter(|time| *time >= start) {
        return Some((Ok(created), true));
    }
    let at = record.generations.iter().position(|it| it.time >= start)?;
    let time = if at == 0 && record.generations.len() >= KEPT_GENERATIONS {
        Err(why_missing(record))
    } else {
        Ok(record.generations[at].time)
    };
    Some((time, false))
}
