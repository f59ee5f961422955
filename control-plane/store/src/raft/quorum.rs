//! Refuses to remove a voter if the remaining ones would have no working quorum.
//!
//! The member that takes the request checks their health. The leader
//! checks that they replicate, under its lock on membership changes, so two removals cannot count on each other.

use tokio::time::{Instant, sleep};

use super::Engine;
use super::group::{BEAT, PATIENCE};
use super::status::MemberHealth;
use crate::error::StoreError;
use crate::key_value::Txn;
use crate::request::Request;
use crate::space::Priority;

impl Engine {
    /// Fails unless a quorum of the voters other than `id` responds and can write.
    pub(crate) async fn check_health_without(&self, id: u64) -> Result<(), StoreError> {
        let Some(remaining) = self.voters_without(id) else {
            return Ok(());
        };
        let statuses = self.statuses().await;
        let is_healthy =
            (statuses.iter()).any(|it| it.member.id == id && it.health == MemberHealth::Healthy);
        let faulty = statuses.iter().filter(|it| match it.health {
            _ if !remaining.contains(&it.member.id) => false,
            MemberHealth::Unreachable | MemberHealth::Failed | MemberHealth::Stalled => true,
            // It still votes, and so is better than a dead one.
            MemberHealth::DiskFull => is_healthy,
            _ => false,
        });
        let faults: Vec<_> = faulty
            .map(|it| format!("member {}: {}", it.member.id, it.health))
            .collect();
        check(id, remaining.len(), &faults)
    }

    /// As leader: fails unless a quorum of the voters other than `id` acknowledges a new entry.
    pub(super) async fn check_replication_without(&self, id: u64) -> Result<(), StoreError> {
        let Some(remaining) = self.voters_without(id) else {
            return Ok(());
        };
        let empty = [Request::Txn(Txn::default())];
        let written = self.write_here(empty.into(), Priority::Cleanup).await;
        let no_leader = || StoreError::NotLeader { leader: None };
        let index = written.map_err(|_failed| no_leader())?.index;
        let deadline =
            Instant::now() + (PATIENCE / 2).max(self.group.timings.response_timeout() * 2);
        while self.is_leader() {
            let matched = self.matched();
            let faults: Vec<_> = (remaining.iter())
                .filter(|it| **it != self.node_id && matched.get(*it) < Some(&index))
                .map(|it| format!("member {it}: not replicating"))
                .collect();
            let checked = check(id, remaining.len(), &faults);
            if checked.is_ok() || Instant::now() >= deadline {
                return checked;
            }
            sleep(BEAT / 4).await;
        }
        Err(no_leader())
    }

    /// `None` if `id` does not vote, or is the last voter, whose removal is refused anyway.
    fn voters_without(&self, id: u64) -> Option<Vec<u64>> {
        let mut voters: Vec<u64> = self
            .server_metrics()
            .membership_config
            .voter_ids()
            .collect();
        voters.remove(voters.iter().position(|voter| *voter == id)?);
        (!voters.is_empty()).then_some(voters)
    }
}

fn check(id: u64, voters: usize, faults: &[String]) -> Result<(), StoreError> {
    let working = voters - faults.len();
    if working * 2 > voters {
        return Ok(());
    }
    let cause = format!(
        "unhealthy cluster: removing member {id} would lose quorum, with {working} of {voters} \
         remaining voters working ({}); repair or remove the faulty members first, or override \
         with `pintle member remove --force`",
        faults.join(", ")
    );
    Err(StoreError::Members { cause })
}
