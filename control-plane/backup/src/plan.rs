//! From the records of all servers: which one takes backups, when, and what `pintle status` says. Pure.
//!
//! Records are ordered by store revisions, never by clocks.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use pintle_proto::admin::{Check, Health};
use pintle_store::Revision;
use pintle_util::duration::show;
use serde::{Deserialize, Serialize};

use crate::catalog::{Backup, Kind, TIME_FORMAT};

/// A backup that is dated further ahead has an unknown age.
const MAX_SKEW: SignedDuration = SignedDuration::from_mins(5);
/// A backup is overdue after two intervals and this.
const GRACE: Duration = Duration::from_mins(10);
const RETRY_HINT: &str = "fix the cause, then run `pintle backup now` on that server";

/// One server's settings and results. Only that server writes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    pub(crate) node: String,
    pub(crate) settings: Settings,
    pub(crate) success: Option<Success>,
    /// The last scheduled backup, if `success` is a manual one.
    pub(crate) scheduled: Option<Success>,
    pub(crate) failure: Option<Failure>,
    /// `None` for a server that keeps no copies: it has a destination, or 0.4.0 wrote the record.
    pub(crate) copy: Option<LocalCopy>,
    /// It may have written a backup that `success` does not name yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_saving: bool,
    /// Its backups have [`Coverage::Reachable`](crate::Coverage::Reachable). No setting, since an upgrade changes it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) saves_reachable: bool,
    /// The [`Settings::target`] that it had, while it has none and the operator has not confirmed that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lost_target: Option<String>,
}

impl Record {
    fn last_scheduled(&self) -> Option<&Success> {
        let mut both = self.success.iter().chain(&self.scheduled);
        both.find(|it| it.kind == Kind::Scheduled)
    }

    pub(crate) fn succeed(&mut self, success: Success) {
        let scheduled = self.last_scheduled().cloned();
        self.scheduled = scheduled.filter(|_| success.kind == Kind::Manual);
        self.success = Some(success);
    }
}

/// What a server last found when it looked for a backup in its data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LocalCopy {
    /// The [`Success::id`] of that backup.
    pub(crate) id: String,
    /// Why the server neither has it nor could fetch it.
    pub(crate) error: Option<String>,
}

/// The settings that should be equal on all servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    /// The destination and the key's ID; `None` for local snapshots.
    pub(crate) target: Option<String>,
    pub(crate) interval: Duration,
    /// The other settings, as text.
    pub(crate) options: String,
}

impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let target = self.target.as_deref().unwrap_or("no destination");
        write!(
            f,
            "{target}, interval {}, {}",
            show(self.interval),
            self.options
        )
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Success {
    pub(crate) revision: Revision,
    pub(crate) time: Timestamp,
    pub(crate) target: Option<String>,
    pub(crate) ca: String,
    pub(crate) bytes: u64,
    /// 0.4.0 does not record it.
    pub(crate) id: Option<String>,
    pub(crate) kind: Kind,
    /// The server's last listing of the destination lacked it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_lost: bool,
}

impl Success {
    /// The backup's ID, or the start of it.
    pub(crate) fn id(&self) -> String {
        self.id
            .clone()
            .unwrap_or_else(|| self.time.strftime(TIME_FORMAT).to_string())
    }

    fn age(&self, now: Timestamp) -> Option<Duration> {
        let age = now.duration_since(self.time);
        (age >= -MAX_SKEW).then(|| age.try_into().unwrap_or_default())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Failure {
    pub(crate) revision: Revision,
    pub(crate) message: String,
}

/// The cluster as one server sees it.
pub(crate) struct Plan {
    pub(crate) own: u64,
    pub(crate) leader: Option<u64>,
    /// By member ID. It has `own`, but no server of a release without backups.
    pub(crate) records: BTreeMap<u64, Record>,
}

impl Plan {
    /// The server that takes the backups: the leader, unless only others have a destination and a schedule.
    fn owner(&self) -> u64 {
        let best = self
            .records
            .iter()
            .max_by_key(|(id, Record { settings, .. })| {
                (
                    !settings.interval.is_zero(),
                    settings.target.is_some(),
                    Some(**id) == self.leader,
                )
            });
        best.map_or(self.own, |(id, _)| *id)
    }

    /// The settings in effect.
    pub(crate) fn settings(&self) -> &Settings {
        &self.records[&self.owner()].settings
    }

    /// The last good backup with the destination and key in effect, and its server.
    pub(crate) fn success(&self) -> Option<(&str, &Success)> {
        let target = &self.settings().target;
        let all = self
            .records
            .values()
            .filter_map(|it| Some((it.node.as_str(), it.success.as_ref()?)));
        all.filter(|(_, it)| it.target == *target)
            .max_by_key(|(_, it)| it.revision)
    }

    /// Whether the last good backup is gone from the destination.
    pub(crate) fn is_lost(&self) -> bool {
        self.success().is_some_and(|(_, it)| it.is_lost)
    }

    /// The last scheduled backup with the destination and key in effect. A manual one does not delay the next.
    pub(crate) fn scheduled(&self) -> Option<&Success> {
        let all = self.records.values().filter_map(Record::last_scheduled);
        all.filter(|it| it.target == self.settings().target)
            .max_by_key(|it| it.revision)
    }

    /// The last failure and its server, unless a good backup followed.
    pub(crate) fn failure(&self) -> Option<(&str, &Failure)> {
        let since = self.success().map_or(0, |(_, it)| it.revision);
        let all = self
            .records
            .values()
            .filter_map(|it| Some((it.node.as_str(), it.failure.as_ref()?)));
        all.filter(|(_, it)| it.revision >= since)
            .max_by_key(|(_, it)| it.revision)
    }

    /// The newest of the series' `backups`, if no server of this cluster has saved it. `known` is the ID of one that
    /// a former member may have saved.
    pub(crate) fn foreign<'a>(&self, backups: &'a [Backup], known: &str) -> Option<&'a Backup> {
        let ((_, last), newest) = (self.success()?, backups.last()?);
        let is_of = |backup: &Backup, success: &Success| backup.id().starts_with(&success.id());
        let is_own = self.records.values().any(|record| {
            record.is_saving || record.success.iter().any(|success| is_of(newest, success))
        });
        let is_later = newest.time > last.time || backups.iter().any(|backup| is_of(backup, last));
        (last.target.is_some() && is_later && !is_own && newest.id() != known).then_some(newest)
    }

    /// The ID of the backup that every server should have in its data directory.
    pub(crate) fn to_copy(&self) -> Option<String> {
        let (_, last) = self.success()?;
        last.target.is_none().then(|| last.id())
    }

    /// By server, the results of the attempts to hold that backup. `None` unless all servers keep copies.
    fn copies(&self) -> Option<BTreeMap<&str, Option<&str>>> {
        let (id, mut results) = (self.to_copy()?, BTreeMap::new());
        for record in self.records.values() {
            let copy = record.copy.as_ref()?;
            if copy.id == id {
                results.insert(record.node.as_str(), copy.error.as_deref());
            }
        }
        Some(results)
    }

    /// Whether the servers without the backup could outlive those with it, and keep their quorum.
    fn lacks_copies(&self) -> bool {
        let holders = self
            .copies()
            .map(|all| all.values().filter(|it| it.is_none()).count());
        holders.is_some_and(|it| 2 * it <= self.records.len())
    }

    /// Whether too few servers have the backup, and some have yet to try.
    pub(crate) fn is_copying(&self) -> bool {
        self.lacks_copies()
            && self
                .copies()
                .is_some_and(|it| it.len() < self.records.len())
    }

    /// The time until this server's next backup, if it is the one to take it.
    pub(crate) fn due_in(&self, now: Timestamp, ca: &str) -> Option<Duration> {
        let record @ Record { node, settings, .. } = &self.records[&self.own];
        if self.leader.is_none() || self.owner() != self.own || settings.interval.is_zero() {
            return None;
        }
        if self.is_lost() {
            return Some(Duration::ZERO);
        }
        // The last local backup is lost, or out of reach.
        if self.lacks_copies()
            && self
                .copies()
                .is_some_and(|it| matches!(it.get(node.as_str()), Some(Some(_))))
        {
            return Some(Duration::ZERO);
        }
        // Its own last backup counts too. Otherwise, with skewed clocks, each election would displace an old backup.
        let recent = self.scheduled().into_iter().chain(record.last_scheduled());
        let usable = recent.filter(|it| it.ca == ca && it.target == settings.target);
        let age = usable.filter_map(|it| it.age(now)).min();
        Some(age.map_or(Duration::ZERO, |age| settings.interval.saturating_sub(age)))
    }

    pub(crate) fn check(&self, now: Timestamp) -> Check {
        let (settings, success) = (self.settings(), self.success());
        let (is_local, is_scheduled) = (settings.target.is_none(), !settings.interval.is_zero());
        let place = settings
            .target
            .as_deref()
            .unwrap_or("the data directory only (no backup.destination)");
        let age = success.and_then(|(_, it)| it.age(now));
        let mut details = vec![match (success, age) {
            (Some((node, _)), Some(age)) => {
                format!("last verified {} ago by {node}, in {place}", show(age))
            }
            (Some((node, it)), None) => format!("the last one, by {node}, is dated {}", it.time),
            (None, _) => format!("none yet, in {place}"),
        }];
        if self.is_lost() {
            details.push("that backup is gone from the destination".to_owned());
        }
        let mut hints = Vec::new();
        let limit = settings.interval.saturating_mul(2).saturating_add(GRACE);
        let mut is_unprotected = is_scheduled && age.is_some_and(|age| age > limit);
        if is_unprotected {
            details.push("overdue".to_owned());
        } else if !is_scheduled {
            details.push("the schedule is off".to_owned());
        }
        if let Some((node, failure)) = self.failure() {
            is_unprotected |= success.is_none();
            details.push(format!("{node}: {}", failure.message));
            hints.push(RETRY_HINT);
        } else if is_unprotected || self.is_lost() || (success.is_none() && !is_local) {
            hints.push("run `pintle backup now`");
        }
        let mut lost = self
            .records
            .values()
            .filter_map(|it| it.lost_target.as_ref());
        if let Some(target) = lost.next().filter(|_| is_local) {
            details.push(format!("the destination was {target}"));
            hints
                .push("set backup.destination again, or set it to `none`, and restart the servers");
        }
        if let Some(copies) = self.copies() {
            let holders = copies.iter().filter(|it| it.1.is_none());
            let holders: Vec<_> = holders.map(|it| *it.0).collect();
            if self.records.len() > 1 && !holders.is_empty() {
                details.push(format!("stored on {}", holders.join(", ")));
            }
            let lacking = copies.iter();
            details.extend(
                lacking.filter_map(|(node, error)| Some(format!("{node} lacks it: {}", (*error)?))),
            );
        }
        if self.lacks_copies() {
            hints.push("too few servers have the backup; if that lasts, run `pintle backup now`");
        }
        if success.is_some() && age.is_none() {
            hints.push("synchronise the servers' clocks");
        }
        if self.records.values().any(|it| it.settings != *settings) {
            details.extend(
                self.records
                    .values()
                    .map(|it| format!("{} has {}", it.node, it.settings)),
            );
            hints.push("give every server the same `backup` section and key file");
        }
        let health = if hints.is_empty() {
            Health::Ok
        } else if is_unprotected && !is_local {
            Health::Failed
        } else {
            Health::Degraded
        };
        check(health, details.join("; "), hints.join("; "))
    }
}

pub(crate) fn check(health: Health, detail: String, hint: String) -> Check {
    let (component, name) = ("control plane".to_owned(), "backups".to_owned());
    Check {
        component,
        name,
        health: health.into(),
        detail,
        hint,
    }
}
