//! The health and lag of every member, collected on demand. Each member examines itself, so no quorum is needed.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use pintle_progress::timeout;
use pintle_proto::raft::{Kind, Reason};
use pintle_util::sort::CollectTree as _;
use serde::{Deserialize, Serialize};

use super::Engine;
use super::members::Member;
use super::network::MailError;
use super::transport::Peer;
use crate::health::Timing;

/// How long a member tries to show that it is current, on fast and on the slowest machines.
const MIN_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_CHECK_TIMEOUT: Duration = Duration::from_secs(8);
/// The time for its report to arrive, besides round trips and pauses.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);

/// The state of a member, as seen from this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberHealth {
    /// It has just completed a linearizable read.
    Healthy,
    /// It has a leader, but did not catch up in time.
    Lagging,
    /// It has no leader.
    NoLeader,
    /// Its disk is full.
    DiskFull,
    /// Its log makes no progress.
    Stalled,
    /// A storage failure has stopped it.
    Failed,
    /// It does not respond, or rejects this member.
    Unreachable,
    /// It responds, but its report cannot be decoded.
    Unknown,
}

impl fmt::Display for MemberHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Healthy => "healthy",
            Self::Lagging => "lagging",
            Self::NoLeader => "no-leader",
            Self::DiskFull => "disk-full",
            Self::Stalled => "stalled",
            Self::Failed => "failed",
            Self::Unreachable => "unreachable",
            Self::Unknown => "unknown",
        })
    }
}

/// A member with its health and lag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member.
    pub member: Member,
    /// Its health.
    pub health: MemberHealth,
    /// Log entries that it is behind the most advanced member; `None` if neither it nor the leader says.
    pub lag: Option<u64>,
    /// What it has recently measured; `None` if it does not respond.
    pub timing: Option<Timing>,
}

/// The response to [`Kind::Status`], in JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Report {
    health: MemberHealth,
    applied: Option<u64>,
    /// From the leader: the last entry that each member has acknowledged.
    matched: BTreeMap<u64, u64>,
    #[serde(default)]
    timing: Option<Timing>,
}

impl Report {
    pub(super) fn encode(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }
}

impl Engine {
    /// Asks all members at once.
    pub(crate) async fn statuses(&self) -> Vec<MemberStatus> {
        let members = self.members();
        let reports = join_all(members.iter().map(|member| self.report_of(member))).await;
        let newest = reports.iter().filter_map(|it| it.applied).max();
        let matched = |id| {
            reports
                .iter()
                .filter_map(|it| it.matched.get(&id).copied())
                .max()
        };
        let status = |(member, report): (Member, &Report)| {
            let index = report.applied.or_else(|| matched(member.id));
            MemberStatus {
                member,
                health: report.health,
                timing: report.timing,
                lag: newest
                    .zip(index)
                    .map(|(newest, index)| newest.saturating_sub(index)),
            }
        };
        members.into_iter().zip(&reports).map(status).collect()
    }

    async fn report_of(&self, member: &Member) -> Report {
        if member.id == self.node_id {
            return self.report().await;
        }
        let peer = Peer {
            id: member.id,
            address: member.address.clone(),
        };
        let sent = self.mail.send(peer, Kind::Status, Bytes::new());
        let worst = self.group.timings.worst();
        let limit = self.check_timeout() + RESPONSE_MARGIN + worst.round_trip * 2 + worst.pause;
        let health = match timeout(limit, sent).await {
            Ok(Ok(body)) => match serde_json::from_slice(&body) {
                Ok(report) => return report,
                Err(_) => MemberHealth::Unknown,
            },
            Ok(Err(MailError::Refused { refusal, .. })) => match refusal.reason() {
                Reason::Failed => MemberHealth::Failed,
                _ => MemberHealth::Unreachable,
            },
            _ => MemberHealth::Unreachable,
        };
        Report {
            health,
            applied: None,
            matched: BTreeMap::new(),
            timing: None,
        }
    }

    /// A read needs two round trips, and waits for the syncs in flight.
    fn check_timeout(&self) -> Duration {
        let worst = self.group.timings.worst();
        (MIN_CHECK_TIMEOUT + (worst.sync + worst.round_trip) * 3 + worst.pause)
            .min(MAX_CHECK_TIMEOUT)
    }

    /// Examines this member.
    pub(super) async fn report(&self) -> Report {
        let limit = self.check_timeout();
        let (read, ping) = tokio::join!(
            timeout(limit, self.read_barrier()),
            timeout(limit, self.ping()),
        );
        let health = if self.failure.text().is_some() || ping == Ok(false) {
            MemberHealth::Failed
        } else if self.machine.space().is_full() {
            MemberHealth::DiskFull
        } else if self.log.is_stalled() || ping.is_err() && !self.group.timings.is_syncing() {
            MemberHealth::Stalled
        } else if matches!(read, Ok(Ok(()))) {
            MemberHealth::Healthy
        } else if self.refresh().leader.is_some() {
            MemberHealth::Lagging
        } else {
            MemberHealth::NoLeader
        };
        Report {
            health,
            applied: Some(self.machine.applied_next().saturating_sub(1)),
            matched: self.matched(),
            timing: Some(self.group.timings.report()),
        }
    }

    /// As leader: the last entry that each member has acknowledged.
    pub(super) fn matched(&self) -> BTreeMap<u64, u64> {
        let replication = self.raft.metrics().borrow().replication.clone();
        let members = replication.into_iter().flatten();
        members
            .filter_map(|(id, last)| Some((id, last?.index)))
            .collect_tree()
    }
}
