//! Changing the group while it works: a learner first, a voter once it has caught up, removed
//! for ever.
//!
//! Watches calls, here or forwarded by other members; changes the membership through openraft
//! (joint consensus); every member's replication and elections follow it. A leader that is to be
//! removed hands the leadership over first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{BasicNode, ChangeMembers, RaftMetrics};
use pintle_progress::Stalled;
use pintle_proto::raft::{Kind, Reason};
use pintle_util::error::chain;
use pintle_util::sort::{CollectTree as _, Tree as _};
use tokio::time::{Instant, sleep, timeout};

use super::group::{BEAT, LEASE, PATIENCE};
use super::message::{self, MemberChange};
use super::network::MailError;
use super::runtime;
use super::transport::{Peer, TransportError};
use super::{Engine, peer};
use crate::error::StoreError;
use crate::key_value::LeaseId;
use crate::lease::{Kept, LeaseBook};
use crate::raft::reads::Unready;

/// A learner this many entries behind, or fewer, has caught up.
pub(super) const CAUGHT_UP: u64 = 128;
/// A promotion fails when the learner has neither advanced nor responded for this long.
const SILENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Or when it responds and has not advanced for this long, which covers the largest message on a narrow link.
const STUCK_TIMEOUT: Duration = Duration::from_mins(2);
/// The shortest wait for a quorum to store a change. It goes on for as long as the quorum works.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// One member of the group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its id; never used again once removed.
    pub id: u64,
    /// Where other members reach it, `HOST:PORT`.
    pub address: String,
    /// It votes; otherwise it is a learner, which only follows.
    pub voter: bool,
    /// It leads, as far as this member knows.
    pub leader: bool,
}

impl MemberChange {
    fn id(&self) -> u64 {
        match self {
            Self::Learner { id, .. }
            | Self::Promote { id }
            | Self::Remove { id }
            | Self::ForceRemove { id }
            | Self::Lead { id } => *id,
        }
    }
}

fn refused(cause: String) -> StoreError {
    StoreError::Members { cause }
}

/// The last entry that a member has acknowledged to this one, which leads; `None`: it was not reached yet.
fn matched(metrics: &RaftMetrics<u64, BasicNode>, id: u64) -> Option<u64> {
    Some(metrics.replication.as_ref()?.get(&id)?.as_ref()?.index)
}

/// How many entries it lacks.
fn behind(metrics: &RaftMetrics<u64, BasicNode>, id: u64) -> Option<u64> {
    Some(
        metrics
            .last_log_index?
            .saturating_sub(matched(metrics, id)?),
    )
}

fn has_caught_up(metrics: &RaftMetrics<u64, BasicNode>, id: u64) -> bool {
    behind(metrics, id).is_some_and(|behind| behind <= CAUGHT_UP)
}

impl Engine {
    /// The members, as this one knows them.
    pub(crate) fn members(&self) -> Vec<Member> {
        let leader = self.refresh().leader;
        let metrics = self.server_metrics();
        let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect_tree();
        metrics
            .membership_config
            .nodes()
            .map(|(id, node)| Member {
                id: *id,
                address: node.addr.clone(),
                voter: voters.contains(id),
                leader: leader == Some(*id),
            })
            .collect()
    }

    /// Waits until the members' addresses differ from `known`.
    pub(crate) async fn addresses_changed(&self, known: &[Member]) {
        let mut metrics = self.raft.server_metrics();
        let is_same = || {
            let now = self.members();
            now.iter()
                .map(|it| &it.address)
                .eq(known.iter().map(|it| &it.address))
        };
        while is_same() {
            if metrics.changed().await.is_err() {
                // The store is closed.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Makes a change on the leader, wherever it is.
    pub(crate) async fn change(&self, change: &MemberChange) -> Result<(), StoreError> {
        let mut wait = self.leader_wait();
        let mut changes = self.changes();
        // Whom the leader does not reach, because it has another address now, may be wrong about
        // who leads: it asks the others in turn.
        let metrics = self.server_metrics();
        let others = metrics.membership_config.nodes().map(|(id, _)| *id);
        let others = others.filter(|id| *id != self.node_id);
        let others: Vec<Peer> = others.filter_map(|id| peer(&metrics, id)).collect();
        let mut others = others.into_iter().cycle();
        let mut known = None;
        loop {
            let changed = if self.is_leader() {
                self.change_here(change).await
            } else {
                known = if known.is_none() { self.leader() } else { None };
                let asked = known.clone().or_else(|| others.next());
                self.change_there(asked, change).await
            };
            match changed {
                // What may have happened is asked for again: a change that was made is one that
                // need not be made.
                Err(StoreError::NotLeader { .. } | StoreError::OutcomeUnknown { .. })
                    if !wait.is_over() && self.failure.text().is_none() => {}
                changed => return changed,
            }
            changes.changed_within(BEAT).await;
        }
    }

    /// Has another member make a change, once.
    pub(crate) async fn change_there(
        &self,
        leader: Option<Peer>,
        change: &MemberChange,
    ) -> Result<(), StoreError> {
        let Some(leader) = leader else {
            return match self.group.refusal() {
                Some(cause) => Err(StoreError::Refused { cause }),
                None => Err(StoreError::NotLeader { leader: None }),
            };
        };
        let id = leader.id;
        let sent = self
            .mail
            .send(leader, Kind::ChangeMembers, message::encode_change(change));
        let least = SILENT_TIMEOUT + CHANGE_TIMEOUT * 2;
        match self.await_change(least, sent).await {
            Some(Ok(_)) => Ok(()),
            Some(Err(MailError::Refused { refusal, .. })) => Err(match refusal.reason() {
                Reason::NotLeader => StoreError::NotLeader { leader: None },
                Reason::Members => refused(refusal.text),
                Reason::Removed => StoreError::Refused {
                    cause: refusal.text,
                },
                _ => StoreError::OutcomeUnknown {
                    cause: refusal.text,
                },
            }),
            Some(Err(MailError::Transport(TransportError::Unsent { .. }))) => {
                Err(StoreError::NotLeader { leader: Some(id) })
            }
            Some(Err(error)) => Err(StoreError::OutcomeUnknown {
                cause: error.to_string(),
            }),
            None => Err(StoreError::OutcomeUnknown {
                cause: format!("timed out waiting for the leader, member {id}"),
            }),
        }
    }

    /// Makes a change as the leader, to its end even if this is cancelled.
    pub(crate) async fn change_here(&self, change: &MemberChange) -> Result<(), StoreError> {
        // Before the lock, so that a long catch-up holds up no other change.
        if let MemberChange::Promote { id } = change {
            self.await_learner(*id).await?;
        }
        let (engine, change) = (self.clone(), change.clone());
        let changed = runtime::spawn(async move { engine.make_change(&change).await });
        changed.await.unwrap_or_else(|error| {
            Err(StoreError::OutcomeUnknown {
                cause: format!("failed to change the membership: {error}"),
            })
        })
    }

    async fn make_change(&self, change: &MemberChange) -> Result<(), StoreError> {
        let _one_at_a_time = self.changing.lock().await;
        if !self.is_leader() {
            return Err(StoreError::NotLeader {
                leader: self.leader().map(|leader| leader.id),
            });
        }
        if change.id() == 0 {
            return Err(refused("invalid member ID 0".to_owned()));
        }
        self.finish_change().await?;
        match change {
            MemberChange::Learner { id, address } => self.add(*id, address).await,
            MemberChange::Promote { id } => self.promote(*id).await,
            MemberChange::Remove { id } => {
                self.check_replication_without(*id).await?;
                self.remove(*id).await
            }
            MemberChange::ForceRemove { id } => self.remove(*id).await,
            MemberChange::Lead { id } if *id == self.node_id => Ok(()),
            MemberChange::Lead { id } => {
                self.could_lead(*id).await?;
                self.hand_over(Some(*id)).await?;
                // Whoever leads now knows whether it is that one.
                Err(StoreError::NotLeader { leader: None })
            }
        }
    }

    /// While this member leads, finishes changes of voters that were interrupted between openraft's
    /// two steps. Until then a quorum of the voters before and one of those after is needed for
    /// everything, so that the group bears the loss of fewer members than it seems to.
    pub(crate) async fn finish_changes(&self) {
        let mut changes = self.changes();
        loop {
            if !self.is_leader() || !self.is_changing_voters() {
                changes.changed().await;
                continue;
            }
            {
                // It may be under way, and then is finished after this.
                let _one_at_a_time = self.changing.lock().await;
                if let Err(error) = self.finish_change().await {
                    tracing::debug!(
                        error = chain(&error),
                        "failed to complete a membership change"
                    );
                }
            }
            changes.changed_within(LEASE).await;
        }
    }

    async fn finish_change(&self) -> Result<(), StoreError> {
        if !self.is_changing_voters() {
            return Ok(());
        }
        let metrics = self.server_metrics();
        let membership = metrics.membership_config.membership();
        let after = membership.get_joint_config().last();
        if after.is_some_and(|voters| !voters.contains(&self.node_id)) {
            // It is this member that is being removed: one that stays has to do that.
            self.hand_over(None).await?;
            return Err(StoreError::NotLeader { leader: None });
        }
        tracing::info!("completing an interrupted membership change");
        let none = ChangeMembers::AddVoterIds(BTreeSet::new());
        self.submit_change(none, false).await
    }

    fn is_changing_voters(&self) -> bool {
        let metrics = self.server_metrics();
        let membership = metrics.membership_config.membership();
        membership.get_joint_config().len() > 1
    }

    async fn add(&self, id: u64, address: &str) -> Result<(), StoreError> {
        if self.machine.is_removed(id) {
            return Err(refused(format!(
                "member {id} was removed, and its ID cannot be reused: `pintle member rejoin` \
                 gets it a new ID"
            )));
        }
        if address.is_empty() {
            return Err(refused(format!("member {id} requires a peer address")));
        }
        let members = self.members();
        let node = BTreeMap::from_items([(id, BasicNode::new(address))]);
        if let Some(member) = members.iter().find(|member| member.id == id) {
            if member.address == address {
                return Ok(());
            }
            // Members may exchange their addresses, and one of them says so first.
            let moved = ChangeMembers::SetNodes(node);
            return self.submit_change(moved, true).await;
        }
        if let Some(other) = members.iter().find(|other| other.address == address) {
            return Err(refused(format!(
                "{address} is already used by member {}",
                other.id
            )));
        }
        let added = ChangeMembers::AddNodes(node);
        self.submit_change(added, true).await
    }

    async fn promote(&self, id: u64) -> Result<(), StoreError> {
        match self.members().iter().find(|member| member.id == id) {
            None => {
                return Err(refused(format!(
                    "member {id} is not in the group: add it as a learner first"
                )));
            }
            Some(member) if member.voter => return Ok(()),
            Some(_) => {}
        }
        self.submit_change(ChangeMembers::AddVoterIds(BTreeSet::from_items([id])), true)
            .await
    }

    /// If `id` is a learner, waits for as long as it advances until it has caught up. That includes all that the log has
    /// now, because a few entries may be many bytes.
    async fn await_learner(&self, id: u64) -> Result<(), StoreError> {
        let is_learner = || self.members().iter().any(|it| it.id == id && !it.voter);
        let (term, wanted) = (self.leading_term(), self.log.last_index());
        let (mut changes, mut metrics) = (self.changes(), self.raft.metrics());
        let is_moot = async {
            while term.is_some() && self.leading_term() == term && is_learner() {
                changes.changed().await;
            }
        };
        let caught_up = async {
            let is_ready = |it: &_| has_caught_up(it, id) && matched(it, id) >= Some(wanted);
            drop(metrics.wait_for(is_ready).await);
        };
        let position = || {
            let matched = matched(&self.raft.metrics().borrow(), id);
            (matched, self.group.catch_up.last_advanced(id))
        };
        let is_silent = || {
            let responded = self.group.disks.lock().get(&id).map(|(at, _)| *at);
            responded.is_none_or(|at| at.elapsed() >= SILENT_TIMEOUT / 2)
        };
        let silent = async {
            loop {
                Stalled::when_constant(SILENT_TIMEOUT, position).await;
                if is_silent() {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            () = caught_up => return Ok(()),
            () = is_moot => {
                return if term.is_some() && self.leading_term() == term {
                    Ok(())
                } else {
                    Err(StoreError::NotLeader { leader: self.leader().map(|it| it.id) })
                };
            }
            () = silent => {}
            _ = Stalled::when_constant(STUCK_TIMEOUT, position) => {}
        }
        let entries = behind(&self.raft.metrics().borrow(), id);
        Err(refused(match entries {
            Some(entries) => format!(
                "member {id} is {entries} entries behind and does not advance: promote it when it \
                 has caught up"
            ),
            None => format!(
                "member {id} has not been reached yet: check that it is running and that its \
                 address is correct"
            ),
        }))
    }

    /// Runs `work` for `least`, and beyond that while the quorum works.
    async fn await_change<T>(&self, least: Duration, work: impl Future<Output = T>) -> Option<T> {
        let stalled = async {
            // The wait for the quorum takes this long by itself.
            pintle_progress::sleep(least.saturating_sub(PATIENCE)).await;
            self.while_quorum_works(std::future::pending::<()>()).await
        };
        tokio::select! {
            biased;
            done = work => Some(done),
            _ = stalled => None,
        }
    }

    async fn remove(&self, id: u64) -> Result<(), StoreError> {
        let members = self.members();
        let Some(member) = members.iter().find(|member| member.id == id) else {
            if self.machine.is_removed(id) {
                return Ok(());
            }
            return Err(refused(format!("member {id} is not in the group")));
        };
        if !member.voter {
            let nodes = ChangeMembers::RemoveNodes(BTreeSet::from_items([id]));
            return self.submit_change(nodes, false).await;
        }
        if members.iter().filter(|member| member.voter).count() == 1 {
            return Err(refused(format!(
                "member {id} is the last voter: a cluster needs at least one"
            )));
        }
        if id == self.node_id {
            self.hand_over(None).await?;
            // Whoever leads now removes this member.
            return Err(StoreError::NotLeader { leader: None });
        }
        let voters = ChangeMembers::RemoveVoters(BTreeSet::from_items([id]));
        self.submit_change(voters, false).await
    }

    async fn submit_change(
        &self,
        change: ChangeMembers<u64, BasicNode>,
        retain: bool,
    ) -> Result<(), StoreError> {
        self.group.set_changing(true);
        let changed = self.raft.change_membership(change, retain);
        let changed = self.await_change(CHANGE_TIMEOUT, changed).await;
        self.group.set_changing(false);
        self.refresh();
        match changed {
            Some(Ok(_)) => Ok(()),
            Some(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
                // The first of two steps may have been made.
                Err(StoreError::OutcomeUnknown {
                    cause: "this member lost leadership during the change".to_owned(),
                })
            }
            Some(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error)))) => {
                Err(refused(match error {
                    ChangeMembershipError::InProgress(_) => {
                        "another membership change is in progress: try again soon".to_owned()
                    }
                    error => chain(&error),
                }))
            }
            Some(Err(RaftError::Fatal(_))) => Err(self.failure.error()),
            None => Err(StoreError::OutcomeUnknown {
                cause: "timed out waiting for a quorum to commit the membership change".to_owned(),
            }),
        }
    }

    /// Refuses a member that would not be elected now: the group would be without a leader for
    /// nothing, and whoever leads then would be asked to hand over to it again.
    async fn could_lead(&self, id: u64) -> Result<(), StoreError> {
        let Some(next) = peer(&self.server_metrics(), id) else {
            return Err(refused(format!("member {id} is not in the group")));
        };
        // One that follows says at once that it does not lead.
        let asked = self.mail.send(next, Kind::ReadIndex, bytes::Bytes::new());
        let limit = self.group.timings.response_timeout() * 2;
        let answers = match timeout(limit, asked).await {
            Ok(Ok(_)) => true,
            Ok(Err(MailError::Refused { refusal, .. })) => refusal.reason() == Reason::NotLeader,
            _ => false,
        };
        if !answers {
            return Err(refused(format!(
                "member {id} is not responding: transfer leadership to another member, or try \
                 again when it is running"
            )));
        }
        let mut metrics = self.raft.metrics();
        let caught_up = metrics.wait_for(|metrics| has_caught_up(metrics, id));
        if timeout(limit, caught_up).await.is_ok() {
            return Ok(());
        }
        if !self.is_leader() {
            return Err(StoreError::NotLeader { leader: None });
        }
        Err(refused(format!(
            "member {id} is behind the leader: try again when it has caught up"
        )))
    }

    /// Lets the voter `to` lead, or else the one that has most of the log. Nothing is proposed
    /// meanwhile, and no heartbeat sent: the others vote only once they have not heard this member
    /// for a lease.
    async fn hand_over(&self, to: Option<u64>) -> Result<(), StoreError> {
        let metrics = self.raft.metrics().borrow().clone();
        let server = self.server_metrics();
        let voters: BTreeSet<u64> = server.membership_config.voter_ids().collect_tree();
        let next = metrics
            .replication
            .iter()
            .flatten()
            .filter(|(id, _)| **id != self.node_id && voters.contains(id))
            .filter(|(id, _)| to.is_none_or(|to| to == **id))
            .max_by_key(|(_, matched)| **matched)
            .and_then(|(id, _)| peer(&server, *id));
        let Some(next) = next else {
            return Err(refused(
                "no other member is eligible for leadership".to_owned(),
            ));
        };
        let timings = &self.group.timings;
        let (step, round_trip) = (timings.response_timeout(), timings.round_trip(next.id));
        self.group.hand_over(Some(Instant::now() + step * 4));
        let (mut turns, mut metrics) = (self.group.turns(), self.raft.metrics());
        let handed = async {
            // Without the whole log it would not be elected.
            let current = metrics.wait_for(|it| behind(it, next.id) == Some(0));
            tokio::join!(
                biased;
                sleep(LEASE + BEAT + round_trip),
                self.have_others_wait(next.id),
                async { drop(timeout(step, current).await) },
            );
            // It may have stood by itself.
            while self.is_leader() {
                let asked = self
                    .mail
                    .send(next.clone(), Kind::TakeOver, bytes::Bytes::new());
                if let Ok(Err(error)) = timeout(step, asked).await {
                    tracing::warn!(%error, "leadership transfer request failed");
                }
                let lost = turns.wait_for(|()| !self.is_leader());
                drop(timeout(step, lost).await);
            }
        };
        let handed = timeout(step * 4, handed).await;
        self.group.hand_over(None);
        handed.map_err(|_elapsed| {
            refused(format!(
                "leadership transfer to member {} failed: try again",
                next.id
            ))
        })
    }

    /// Has the other voters leave the next election to `next`. One that does not hear of it may be
    /// faster.
    async fn have_others_wait(&self, next: u64) {
        let server = self.server_metrics();
        let others = server.membership_config.voter_ids();
        let others = others.filter(|id| ![self.node_id, next].contains(id));
        let told = others.filter_map(|id| peer(&server, id));
        let told = told.map(|other| self.mail.send(other, Kind::MakeWay, bytes::Bytes::new()));
        let limit = LEASE + self.group.timings.worst().round_trip;
        drop(timeout(limit, join_all(told)).await);
    }

    /// Makes this member known under another address than the group has for it.
    pub(crate) async fn advertise(&self, address: &str) -> Result<(), StoreError> {
        let known = self
            .members()
            .into_iter()
            .find(|member| member.id == self.node_id);
        match known {
            Some(member) if !address.is_empty() && member.address != address => {
                let change = MemberChange::Learner {
                    id: self.node_id,
                    address: address.to_owned(),
                };
                self.change(&change).await
            }
            _ => Ok(()),
        }
    }

    /// As leader: starts a lease's time anew; `None` when there is no such lease.
    pub(crate) async fn keep_alive_here(&self, id: LeaseId) -> Result<Option<Duration>, Unready> {
        // First the proof that nobody else leads: a later leader gives the whole time anew.
        let Some(term) = self.leading_term() else {
            return Err(Unready::NoLeader(self.leader().map(|leader| leader.id)));
        };
        if !self.group.is_alone() {
            let index = self.confirm_leading().await?;
            if self.wait_applied(index).await.is_err() {
                return Err(Unready::NoLeader(None));
            }
        }
        let keep = |book: &mut LeaseBook| {
            // In another term the book has forgotten what was decided in this one, whose end may be in the
            // log and be applied yet.
            let still_leads = self.leading_term() == Some(term);
            still_leads.then(|| book.keep_alive(id, Instant::now()))
        };
        let kept = keep(&mut self.machine.leases().lock());
        match kept.ok_or(Unready::NoLeader(None))? {
            Kept::For(ttl) => {
                self.wake.now();
                Ok(Some(ttl))
            }
            Kept::Unknown => Ok(None),
            // Asked again, it has ended, or another term has begun in which it has not.
            Kept::Ending => Err(Unready::NoLeader(Some(self.node_id))),
        }
    }

    /// Starts a lease's time anew on the leader, wherever it is.
    pub(crate) async fn keep_alive(&self, id: LeaseId) -> Result<Option<Duration>, StoreError> {
        let mut wait = self.leader_wait();
        let mut changes = self.changes();
        loop {
            let mut hint = None;
            if self.is_leader() {
                match self.keep_alive_here(id).await {
                    Ok(kept) => return Ok(kept),
                    Err(Unready::NoLeader(leader)) => hint = leader,
                    Err(Unready::Refused(cause)) => return Err(StoreError::Refused { cause }),
                    Err(Unready::Stopped) => return Err(self.failure.error()),
                }
            } else if let Some(leader) = self.heard_leader() {
                hint = Some(leader.id);
                let body = message::encode_number(id);
                match self.ask_leader(leader, Kind::KeepAlive, body).await {
                    Some(Ok(body)) => {
                        if let Ok(millis) = message::decode_number(body) {
                            return Ok(Some(Duration::from_millis(millis)));
                        }
                    }
                    Some(Err(MailError::Refused { refusal, .. })) => match refusal.reason() {
                        Reason::NoSuchLease => return Ok(None),
                        Reason::NotLeader | Reason::Failed => {}
                        _ => {
                            return Err(StoreError::Refused {
                                cause: refusal.text,
                            });
                        }
                    },
                    // Keeping a lease alive twice does no harm.
                    _ => {}
                }
            }
            if self.failure.text().is_some() {
                return Err(self.failure.error());
            }
            if let Some(cause) = self.group.refusal() {
                return Err(StoreError::Refused { cause });
            }
            if wait.is_over() {
                return Err(StoreError::NotLeader { leader: hint });
            }
            changes.changed_within(BEAT / 2).await;
        }
    }
}
