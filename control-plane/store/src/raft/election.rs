//! When a member without a leader stands for election, and which candidates it supports.
//!
//! ```text
//!   no leader, and a random delay ─▶ pre-vote: would a quorum vote for this member? ─▶ campaign ─▶ leads
//!                      ▲                                                                  │ no progress
//!                      └──────────────────────── back-off ◀───────────────────────────────┘
//! ```
//! The pre-vote keeps a member that was cut off from deposing a leader with a higher term. It changes nothing, so it
//! repeats without back-off, and a response counts however long it took. A member that grants one does not stand for
//! a while, and of two that ask each other only one is granted: two candidates would split the votes.
//!
//! A campaign lasts while the candidate or a voter is syncing, and the candidate's heartbeats keep the others from
//! standing. So an election succeeds without knowing beforehand how slow the disks are.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::raft::VoteRequest;
use openraft::{ServerState, Vote};
use parking_lot::Mutex;
use pintle_progress::Progress;
use pintle_proto::raft::{Kind, Reason};
use pintle_util::sort::Tree as _;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::group::BEAT;
use super::network::MailError;
use super::timing::{MAX_ELECTION_TIMEOUT, Timings};
use super::transport::Peer;
use super::types::log_id;
use super::{Engine, ServerMetrics, is_majority, message, peer};

/// Members stand after a random delay up to this and a round trip, so that two rarely stand at once.
const SPREAD: Duration = Duration::from_millis(50);
/// The time that a member with a pre-vote has to start its campaign, besides round trips and pauses.
const HEAD_START: Duration = Duration::from_millis(150);
/// The delay of a member that should lead only if no other can.
const LAST_RESORT: Duration = Duration::from_millis(1500);
/// The longest back-off, and the pause of a member that the group rejects.
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// The longest campaign, whatever its progress.
pub(super) const CAMPAIGN_TIMEOUT: Duration = Duration::from_mins(1);

/// This member's part in elections.
#[derive(Debug, Default)]
pub(crate) struct Election {
    state: Mutex<State>,
    /// Advances while the members sync their votes.
    pub(super) progress: Progress,
}

#[derive(Debug, Default)]
struct State {
    /// Until when this member leaves the election to another.
    yields_until: Option<Instant>,
    /// When a granted pre-vote may next extend that.
    next_promise: Option<Instant>,
    /// The candidate whose heartbeats arrive, and until when they count.
    candidate: Option<(u64, Instant)>,
    /// This member asks for pre-votes.
    is_canvassing: bool,
    /// Since when it has therefore refused them to rivals.
    contested: Option<Instant>,
    /// The term of its own campaign.
    campaign: Option<u64>,
    /// The leader has asked it to take over.
    is_successor: bool,
}

impl Election {
    /// Leaves the election to another member for this long.
    pub(crate) fn yield_for(&self, time: Duration) {
        let mut state = self.state.lock();
        state.yields_until = state.yields_until.max(Some(Instant::now() + time));
    }

    /// A candidate that could get this member's vote is alive. False if this member campaigns itself.
    pub(super) fn heard_candidate(&self, id: u64, timings: &Timings) -> bool {
        if self.campaign().is_some() {
            return false;
        }
        let time = timings.election_timeout();
        self.yield_for(time);
        self.state.lock().candidate = Some((id, Instant::now() + time));
        true
    }

    /// Campaigns without a pre-vote, unless it does already.
    pub(super) fn take_over(&self) {
        let mut state = self.state.lock();
        state.is_successor = state.campaign.is_none();
    }

    /// The term for which this member campaigns.
    pub(super) fn campaign(&self) -> Option<u64> {
        self.state.lock().campaign
    }

    fn yields_until(&self) -> Option<Instant> {
        self.state.lock().yields_until
    }

    fn set_canvassing(&self, is_canvassing: bool) {
        let mut state = self.state.lock();
        (state.is_canvassing, state.contested) = (is_canvassing, None);
    }

    /// Whether no election in progress speaks against a pre-vote for `id`, which is then given its head start.
    fn promise(&self, id: u64, outranks: bool, timings: &Timings) -> bool {
        let (now, limit, worst) = (Instant::now(), timings.election_timeout(), timings.worst());
        let mut state = self.state.lock();
        let awaits_other = (state.candidate).is_some_and(|(it, until)| it != id && now < until);
        if awaits_other || state.campaign.is_some() {
            return false;
        }
        // Not for ever: this member may be the one that reaches no quorum.
        if state.is_canvassing && !outranks && now < *state.contested.get_or_insert(now) + limit {
            return false;
        }
        // Not again soon: that may be true of `id`, which then never stops asking.
        if state.next_promise.is_none_or(|next| now >= next) {
            let until = now + HEAD_START + worst.round_trip * 2 + worst.pause;
            state.yields_until = state.yields_until.max(Some(until));
            state.next_promise = Some(until + limit);
        }
        true
    }
}

/// The outcome of asking for pre-votes.
enum Canvass {
    /// A quorum granted them; the last one took this long.
    Granted(Duration),
    /// Another member is ahead, or the group has changed.
    Abandoned,
    /// This member was removed.
    Rejected,
}

/// Runs until the future is dropped.
pub(super) async fn run(engine: &Engine) {
    let group = &engine.group;
    let (election, timings) = (&group.election, &group.timings);
    let random = |up_to: Duration| {
        let micros = u64::try_from(up_to.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(group.random(micros))
    };
    let spread = || random(SPREAD + timings.worst().round_trip);
    let mut turns = group.turns();
    // The newest term that a voter told of. Without it, one member with a longer log and one with a newer term would
    // refuse each other for ever.
    let mut newest = 0;
    let mut failures = 0_u32;
    let mut due = None;
    loop {
        let shape = engine.server_metrics();
        let me = engine.node_id;
        let is_eligible = shape.membership_config.voter_ids().any(|id| id == me)
            && !engine.is_leader()
            && engine.failure.text().is_none();
        let is_successor = std::mem::take(&mut election.state.lock().is_successor);
        if is_eligible && is_successor {
            engine.campaign(timings.election_timeout()).await;
            continue;
        }
        if !is_eligible || group.hears_leader() {
            (failures, due) = (0, None);
            turns.changed().await;
            continue;
        }
        let at = *due.get_or_insert_with(|| {
            // A member that is left alone has no rival to be quick for, and one that starts alone is elected already.
            let is_alone = shape.membership_config.nodes().all(|(id, _)| *id == me);
            let is_last_resort = is_alone || engine.machine.space().is_full();
            Instant::now() + spread() + LAST_RESORT * u32::from(is_last_resort)
        });
        let at = election.yields_until().map_or(at, |until| until.max(at));
        if Instant::now() < at {
            tokio::select! {
                biased;
                () = turns.changed() => {}
                () = sleep_until(at) => {}
            }
            continue;
        }
        if engine.log.is_stalled() || group.is_hung() {
            due = Some(Instant::now() + timings.election_timeout());
            continue;
        }
        election.set_canvassing(true);
        let canvass = tokio::select! {
            biased;
            () = turns.changed() => Canvass::Abandoned,
            canvass = engine.canvass(&shape, &mut newest) => canvass,
        };
        election.set_canvassing(false);
        let pause = match canvass {
            Canvass::Abandoned => Duration::ZERO,
            Canvass::Rejected => MAX_BACKOFF,
            // openraft counts from its own term, and learns of the newer one by being refused.
            Canvass::Granted(took) if newest > group.term() => {
                engine.campaign(BEAT + took * 2).await;
                Duration::ZERO
            }
            Canvass::Granted(took) => {
                let limit = timings.election_timeout();
                engine.campaign(limit + took * 2).await;
                failures = failures.saturating_add(1);
                let backoff = (limit / 4 * (1 << failures.min(5))).min(MAX_BACKOFF);
                backoff / 2 + random(backoff / 2)
            }
        };
        due = Some(Instant::now() + pause + spread());
    }
}

impl Engine {
    /// Asks the voters again and again whether they would vote for this member, until a quorum would.
    async fn canvass(&self, shape: &ServerMetrics, newest: &mut u64) -> Canvass {
        let ask = |voter: Peer, delay: Duration, newest: u64| async move {
            sleep(delay).await;
            let vote = Vote::new(self.group.term().max(newest) + 1, self.node_id);
            let request = VoteRequest::new(vote, self.log.last_position().map(log_id));
            let body = message::encode_vote(&request);
            let sent = Instant::now();
            let response = self.mail.send(voter.clone(), Kind::PreVote, body);
            (voter, sent, timeout(MAX_ELECTION_TIMEOUT, response).await)
        };
        let voters = shape.membership_config.voter_ids();
        let mut responses: FuturesUnordered<_> = voters
            .filter(|id| *id != self.node_id)
            .filter_map(|id| peer(shape, id))
            .map(|voter| ask(voter, Duration::ZERO, *newest))
            .collect();
        let mut granted = BTreeSet::from_items([self.node_id]);
        let mut last_sent = Instant::now();
        while !is_majority(shape, |id| granted.contains(&id)) {
            let Some((voter, sent, response)) = responses.next().await else {
                return Canvass::Abandoned;
            };
            last_sent = sent;
            granted.remove(&voter.id);
            match response {
                Ok(Ok(body)) => {
                    (self.group.timings).record_round_trip(voter.id, sent.elapsed());
                    if let Ok(voted) = message::decode_voted(body) {
                        *newest = voted.vote.leader_id().term.max(*newest);
                        granted.extend(voted.vote_granted.then_some(voter.id));
                    }
                }
                Ok(Err(MailError::Refused { refusal, .. }))
                    if refusal.reason() == Reason::Removed =>
                {
                    return Canvass::Rejected;
                }
                _ => {}
            }
            responses.push(ask(voter, BEAT / 2, *newest));
        }
        if self.group.election.yields_until() > Some(last_sent) || self.group.hears_leader() {
            return Canvass::Abandoned;
        }
        Canvass::Granted(last_sent.elapsed())
    }

    /// Calls an election, and waits until it is decided or has made no progress for `limit`. A later vote still counts.
    async fn campaign(&self, limit: Duration) {
        let (group, election) = (&self.group, &self.group.election);
        let term = group.term() + 1;
        let election_timeout = group.timings.election_timeout();
        tracing::info!(term, ?election_timeout, "starting an election");
        election.state.lock().campaign = Some(term);
        group.turned();
        let mut turns = group.turns();
        let is_decided = || {
            let metrics = self.server_metrics();
            let current = metrics.vote.leader_id().term;
            current > term || current == term && metrics.state != ServerState::Candidate
        };
        if self.raft.trigger().elect().await.is_ok() {
            let decided = async {
                while !is_decided() {
                    turns.changed().await;
                }
            };
            let decided = timeout(CAMPAIGN_TIMEOUT, election.progress.timeout(limit, decided));
            if !matches!(decided.await, Ok(Ok(()))) {
                tracing::info!(term, "the election makes no progress");
            }
        }
        election.state.lock().campaign = None;
        group.turned();
    }

    /// Whether this member would vote for a candidate.
    pub(super) fn grant_pre_vote(&self, sender: u64, request: &VoteRequest<u64>) -> bool {
        let group = &self.group;
        let is_led = if self.is_leader() {
            group.is_fresh() && !group.is_handing_over()
        } else {
            group.hears_leader()
        };
        let last = self.log.last_position().map(log_id);
        let outranks = (request.last_log_id, sender) > (last, self.node_id);
        !is_led
            && request.vote.leader_id().term > group.term()
            && request.last_log_id >= last
            && group.election.promise(sender, outranks, &group.timings)
    }
}
