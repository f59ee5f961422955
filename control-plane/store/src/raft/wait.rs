//! How long a request waits: while the group works, however slowly, and a few seconds once it does not.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use pintle_progress::{Progress, Stalled};
use pintle_proto::raft::Kind;
use tokio::time::{Instant, sleep};

use super::election::CAMPAIGN_TIMEOUT;
use super::group::BEAT;
use super::network::MailError;
use super::transport::Peer;
use super::{Engine, peer};

/// How long a request waits beside a working quorum while no entry is transferred, appended or applied.
const LOG_TIMEOUT: Duration = Duration::from_secs(30);

/// The deadline of a loop that looks for a leader. An election in progress extends it.
pub(crate) struct LeaderWait {
    election: Progress,
    steps: u64,
    limit: Duration,
    began: Instant,
    deadline: Instant,
}

impl LeaderWait {
    /// Whether to give up.
    pub(crate) fn is_over(&mut self) -> bool {
        let (now, steps) = (Instant::now(), self.election.steps());
        if std::mem::replace(&mut self.steps, steps) != steps {
            self.deadline = (self.began + CAMPAIGN_TIMEOUT).min(now + self.limit);
        }
        now >= self.deadline
    }
}

impl Engine {
    /// See [`crate::Store::progress`].
    pub(crate) fn progress(&self) -> u64 {
        self.group.progress.steps() + self.machine.applied_next()
    }

    /// Begins to look for a leader.
    pub(crate) fn leader_wait(&self) -> LeaderWait {
        let (began, limit) = (Instant::now(), self.group.timings.quorum_timeout());
        let election = self.group.election.progress.clone();
        LeaderWait {
            steps: election.steps(),
            election,
            limit,
            began,
            deadline: began + limit,
        }
    }

    /// Runs `work` while a quorum with working disks responds, or the log advances.
    pub(crate) async fn while_quorum_works<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Result<T, Stalled> {
        tokio::select! {
            biased;
            done = work => Ok(done),
            stalled = self.stalled() => Err(stalled),
        }
    }

    async fn stalled(&self) -> Stalled {
        let timings = &self.group.timings;
        // A stall is noticed up to a quarter of the limit late.
        let quorum_limit = timings.quorum_timeout() * 4 / 5;
        let log_limit = LOG_TIMEOUT.max(timings.stall_timeout() * 3);
        let bulk = self.mail.transport.bulk();
        let log = || {
            let applied = self.machine.applied_next();
            (self.log.last_index(), applied, bulk.steps())
        };
        tokio::select! {
            biased;
            stalled = Stalled::when_constant(quorum_limit, || self.progress()) => stalled,
            stalled = Stalled::when_constant(log_limit, log) => stalled,
        }
    }

    /// The other member that leads, if it was heard within the election timeout.
    pub(crate) fn heard_leader(&self) -> Option<Peer> {
        let id = self.group.heard_leader()?;
        peer(&self.server_metrics(), id)
    }

    /// Sends a request that may be repeated. `None` once that leader or the quorum is lost.
    pub(crate) async fn ask_leader(
        &self,
        leader: Peer,
        kind: Kind,
        body: Bytes,
    ) -> Option<Result<Bytes, MailError>> {
        let (id, mut turns) = (leader.id, self.group.turns());
        let lost = async {
            while self.group.heard_leader() == Some(id) {
                turns.changed().await;
            }
        };
        tokio::select! {
            biased;
            response = self.while_quorum_works(self.mail.send(leader, kind, body)) => response.ok(),
            () = lost => None,
        }
    }

    /// Returns once another member leads and `former` does not respond. While it does, it will tell the outcome of a
    /// write that it was sent.
    pub(super) async fn replaced_and_silent(&self, former: &Peer) {
        let mut turns = self.group.turns();
        while !self.is_leader() && self.group.heard_leader().is_none_or(|id| id == former.id) {
            turns.changed().await;
        }
        let timings = &self.group.timings;
        loop {
            // Every release refuses this kind at once.
            let ping = (self.mail).send(former.clone(), Kind::Unspecified, Bytes::new());
            let limit = BEAT + timings.round_trip(former.id) * 3 + timings.worst().pause;
            let response = pintle_progress::timeout(limit, ping).await;
            if !matches!(response, Ok(Err(MailError::Refused { .. }))) {
                return;
            }
            sleep(timings.election_timeout()).await;
        }
    }
}
