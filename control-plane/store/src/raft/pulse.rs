//! The timer of a group: sends heartbeats, notices silence and pauses, and makes an unfit leader step down.
//!
//! It changes nothing but [`super::group`]; [`super::election`] and openraft react. In a group of one it waits for the
//! membership to change and costs nothing.
//!
//! ```text
//!   leader     a heartbeat per beat, fewer while timeouts are long; it leads while a quorum responded within the election timeout
//!   candidate  a heartbeat per beat
//!   follower   no heartbeat within the election timeout ─▶ it has no leader
//!   any        the timer fires late ─▶ this process was paused, and that time is nobody's silence
//! ```

use std::time::Duration;

use openraft::Vote;
use tokio::time::{Instant, sleep_until};

use super::group::BEAT;
use super::heartbeat::{DiskState, Heartbeats};
use super::timing::heartbeat_interval;
use super::{Engine, ServerMetrics, election, is_majority};

/// A timer that fires no later than this is on time.
const TIMER_SLACK: Duration = Duration::from_millis(10);

/// Runs until the future is dropped.
pub(crate) async fn run(engine: Engine) {
    tokio::select! {
        biased;
        () = relay(&engine) => {}
        () = beat(&engine) => {}
        () = Box::pin(election::run(&engine)) => {}
        () = engine.finish_changes() => {}
    }
}

/// Tells everybody that waits when openraft's metrics change.
async fn relay(engine: &Engine) {
    let mut server = engine.raft.server_metrics();
    while server.changed().await.is_ok() {
        engine.group.turned();
    }
    std::future::pending::<()>().await;
}

async fn beat(engine: &Engine) {
    let group = &engine.group;
    let (mut turns, mut heard) = (group.turns(), group.heartbeats());
    let mut sender = Sender {
        engine,
        heartbeats: Heartbeats::default(),
        next_beat: Instant::now(),
        last_sent: None,
        resigned: false,
    };
    let mut due: Option<Instant> = None;
    loop {
        let late = due.map_or(Duration::ZERO, |due| due.elapsed());
        if late > TIMER_SLACK {
            group.discount(late);
            sender.heartbeats.discount(late);
        }
        let shape = engine.server_metrics();
        let has_peers = (shape.membership_config.nodes()).any(|(id, _)| *id != engine.node_id);
        let vote = engine.own_vote().filter(|_| has_peers);
        let next_beat = sender.turn(&shape, vote).await;
        let is_alone = !has_peers && engine.is_leader();
        let next_check = if is_alone {
            None
        } else {
            group.check_silence()
        };
        due = next_beat.into_iter().chain(next_check).min();
        let timer = async {
            match due {
                Some(due) => sleep_until(due).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = turns.changed() => {}
            // Moves the timer, so that it does not fire while heartbeats arrive.
            () = heard.changed() => {}
            () = sender.heartbeats.receive(engine) => {}
            () = timer => {}
        }
    }
}

/// This member as leader or candidate.
struct Sender<'a> {
    engine: &'a Engine,
    heartbeats: Heartbeats,
    next_beat: Instant,
    /// When heartbeats were last sent. On a slow link some beats have none.
    last_sent: Option<Instant>,
    /// It has stepped down since its disk filled.
    resigned: bool,
}

impl Sender<'_> {
    /// Decides whether this member leads, and sends the heartbeats that are due. Returns when the next ones are.
    async fn turn(&mut self, shape: &ServerMetrics, vote: Option<Vote<u64>>) -> Option<Instant> {
        let (engine, now) = (self.engine, Instant::now());
        let group = &engine.group;
        self.resigned &= engine.machine.space().is_full();
        self.heartbeats
            .enter(vote.map_or(0, |vote| vote.leader_id().term));
        let Some(vote) = vote else {
            group.set_fresh(false);
            return None;
        };
        group.timings.set_catching_up(false);
        let (leads, limit) = (vote.is_committed(), group.timings.election_timeout());
        // A fenced leader keeps sending heartbeats, so that the rest of its group elects no other.
        let is_fresh = leads
            && self.heartbeats.has_quorum(shape, engine.node_id, limit)
            && group.expire_refusal();
        let is_due = now >= self.next_beat;
        if is_due && leads && !group.is_handing_over() {
            self.step_down_if_unfit(shape, limit);
        }
        let is_silent = leads && group.is_handing_over();
        group.set_fresh(is_fresh && !is_silent);
        if is_due {
            self.next_beat = now + BEAT;
        }
        if is_due && !is_silent {
            let disk = engine.disk_state();
            let is_working = disk != DiskState::Stalled
                && (is_fresh
                    || !leads
                        && (disk == DiskState::Syncing || self.heartbeats.is_any_syncing(limit)));
            if is_working {
                group.progress.advance();
                if !leads {
                    group.election.progress.advance();
                }
            }
            let is_spaced = leads && self.heartbeats.is_acknowledged();
            let interval = heartbeat_interval(limit);
            if is_spaced && (self.last_sent).is_some_and(|at| now + BEAT <= at + interval) {
                return Some(self.next_beat);
            }
            self.last_sent = Some(now);
            self.heartbeats.send(engine, shape, vote, is_working);
            // A stalled core would only queue them.
            if leads && disk != DiskState::Stalled && self.heartbeats.wants_append(limit) {
                // The next turn notices an engine that has stopped.
                drop(engine.raft.trigger().heartbeat().await);
            }
        }
        Some(self.next_beat)
    }

    /// Falls silent, so that another member is elected: if this one's log is stalled or waits for space, or its server
    /// hangs, and the others do better; and once if its disk is full. If no member takes over, it goes on as well as it can.
    fn step_down_if_unfit(&mut self, shape: &ServerMetrics, limit: Duration) {
        let (engine, others) = (self.engine, &self.heartbeats);
        let group = &engine.group;
        let is_faster = |id| {
            others.reports(id, limit, |it| {
                it.disk != DiskState::Stalled && group.timings.is_stalled_beside(it.latest_sync)
            })
        };
        let runs = |id| others.reports(id, limit, |it| !it.is_hung);
        let writes = |id| others.reports(id, limit, |it| it.disk != DiskState::Stalled);
        let is_full = engine.machine.space().is_full();
        let is_stuck = engine.machine.space().is_stuck() && is_majority(shape, writes);
        let why =
            if group.timings.is_stalled_beside(Duration::ZERO) && is_majority(shape, is_faster) {
                "its disk is stalled"
            } else if group.is_hung() && shape.membership_config.voter_ids().any(runs) {
                "its API threads do not respond"
            } else if is_stuck || is_full && !self.resigned {
                "its disk is full"
            } else {
                return;
            };
        self.resigned = is_full;
        tracing::warn!(why, "stepping down as leader");
        group.hand_over(Some(Instant::now() + limit * 2));
    }
}

impl Engine {
    /// The vote in whose name this member sends heartbeats, if it leads or campaigns.
    fn own_vote(&self) -> Option<Vote<u64>> {
        // The metrics of an engine that has stopped say for ever that this member leads.
        if self.failure.text().is_some() || self.raft.server_metrics().has_changed().is_err() {
            return None;
        }
        match self.leading_term() {
            Some(term) => Some(Vote::new_committed(term, self.node_id)),
            None => (self.group.election.campaign()).map(|term| Vote::new(term, self.node_id)),
        }
    }
}
