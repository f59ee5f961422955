//! Replication: the only place that knows openraft.
//!
//! Watches proposals and other members; changes the log and, through committed entries, the
//! state machine; the proposer's callers react to the outcome. [`Engine`] is what the rest of
//! the store sees, and it speaks only of requests, outcomes, members and leadership.
//!
//! ```text
//!   propose ──▶ openraft core ──▶ log.rs ──▶ wal/      append, one sync
//!      │             │ ▲ │ committed
//!      │             │ │ └──────▶ machine.rs ──▶ mvcc/ apply
//!      │ not leader  │ inbox ◀── messages of other members ◀─┐
//!      ▼             ▼ network                               │
//!     mail ──────▶ Transport (gRPC over mutual TLS) ─────────┘
//! ```
//! openraft syncs once per write it is given, so batching is done before it: the proposer
//! gathers what waits while the batch before is being synced (see [`propose`]).
//!
//! | module | watches | changes |
//! |---|---|---|
//! | [`propose`] | submitted requests | the log, here or on the leader |
//! | [`commit`] | batches that all members propose | the log of the leader |
//! | [`rhythm`], [`expected`] | sizes and times of batches; requests in progress | nothing: say how long the next batch waits for more |
//! | [`reads`] | linearizable reads that wait | nothing: finds how far they must have applied |
//! | [`pulse`], [`heartbeat`] | silence, while there are other members | heartbeats, whether there is a leader |
//! | [`election`] | the loss of the leader | pre-votes, campaigns |
//! | [`timing`], [`wait`] | syncs, round trips, pauses, progress | nothing: say how long anything waits |
//! | [`members`] | calls to change the group | the membership |
//! | [`status`], [`quorum`] | the members' health, on demand | nothing: refuse a removal that loses the quorum |
//! | [`inbox`] | messages of other members | what they say, after checking whose they are |
//! | [`network`], [`appends`], [`transport`], [`grpc`] | openraft's calls | sends them |
//! | [`snapshot`] | - | a state's way to another member |
//! | [`catch_up`] | members that receive a snapshot | nothing: says which log they need |
//! | [`unsynced`] | the leader's syncs | nothing: holds back what they are not done for |

pub(crate) mod appends;
mod catch_up;
pub(crate) mod commit;
mod election;
pub(crate) mod expected;
pub(crate) mod group;
pub(crate) mod grpc;
pub(crate) mod heartbeat;
pub(crate) mod inbox;
pub(crate) mod log;
pub(crate) mod machine;
pub(crate) mod members;
pub(crate) mod message;
pub(crate) mod network;
pub(crate) mod propose;
pub(crate) mod pulse;
mod quorum;
pub(crate) mod reads;
pub(crate) mod rhythm;
pub(crate) mod runtime;
pub(crate) mod snapshot;
pub(crate) mod status;
#[cfg(test)]
mod suite;
pub(crate) mod timing;
pub(crate) mod transport;
pub(crate) mod types;
pub(crate) mod unsynced;
mod wait;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::metrics::RaftServerMetrics;
use openraft::{BasicNode, Config, Raft, ServerState, SnapshotPolicy};
use pintle_progress::Stalled;
use pintle_util::error::chain;
use pintle_util::sort::Tree as _;
use tokio::time::{Instant, sleep, timeout};

use crate::config::StoreConfig;
use crate::error::StoreError;
use crate::failure::Failure;
use crate::keeper::Wake;
use crate::mvcc::Machine;
use crate::signal::Listener;
use crate::wal::frame::Position;
use commit::Commits;
use group::Group;
use inbox::Receiving;
use log::LogStore;
use machine::Applier;
use network::{Mail, Peers};
use reads::Reads;
use transport::{Peer, Transport};
use types::TypeConfig;

/// How long a member that is the whole group may go without applying an entry when it starts.
const REPLAY_TIMEOUT: Duration = Duration::from_mins(10);
/// After this, a checkpoint that was not taken is asked for again.
const CHECKPOINT_AGAIN: Duration = Duration::from_secs(1);

/// One member of the Raft group.
#[derive(Clone)]
pub(crate) struct Engine {
    raft: Raft<TypeConfig>,
    node_id: u64,
    machine: Arc<Machine>,
    log: LogStore,
    failure: Arc<Failure>,
    wake: Arc<Wake>,
    group: Arc<Group>,
    mail: Mail,
    reads: Reads,
    /// Where the log ended when this member started.
    resumed_at: Option<Position>,
    commits: Commits,
    /// A snapshot being received; one at a time.
    receiving: Arc<tokio::sync::Mutex<Option<Receiving>>>,
    /// Why the last snapshot that failed could not be stored.
    pub(crate) snapshot_failure: Arc<parking_lot::Mutex<Option<String>>>,
    /// Changes of members are made one at a time.
    changing: Arc<tokio::sync::Mutex<()>>,
    log_keep_bytes: u64,
}

/// Who leads, as this member knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Leadership {
    /// The leader, when it was heard lately.
    pub(crate) leader: Option<u64>,
    pub(crate) term: u64,
    /// This member leads, and a quorum said so lately.
    pub(crate) leads: bool,
}

/// What is needed to start a member.
pub(crate) struct Start<'a> {
    pub(crate) config: &'a StoreConfig,
    pub(crate) cluster_id: &'a str,
    /// It waits to be added to a group and never forms one.
    pub(crate) joins: bool,
    pub(crate) log: LogStore,
    pub(crate) machine: Arc<Machine>,
    pub(crate) wake: Arc<Wake>,
    pub(crate) failure: Arc<Failure>,
    pub(crate) group: Arc<Group>,
    pub(crate) transport: Arc<dyn Transport>,
}

type ServerMetrics = RaftServerMetrics<u64, BasicNode>;

impl Engine {
    /// Starts the member. A member that is the whole group leads, and has applied its whole
    /// log, when this returns.
    pub(crate) async fn start(start: Start<'_>) -> Result<Self, StoreError> {
        let failed = |cause: String| StoreError::Start { cause };
        let config = start.config;
        let raft_config = Config {
            cluster_name: start.cluster_id.to_owned(),
            // All timing is this module's. These are the least values that openraft takes: `runtime` lifts the timeouts
            // that follow from them, and the pre-vote does the job of the lease in which a voter refuses candidates.
            heartbeat_interval: 1,
            election_timeout_min: 2,
            election_timeout_max: 3,
            enable_tick: false,
            // The keeper decides when to checkpoint; see `machine.rs` for what a snapshot is.
            snapshot_policy: SnapshotPolicy::Never,
            // And what to purge then, by size.
            max_in_snapshot_log_to_keep: u64::MAX,
            ..Config::default()
        };
        let raft_config = raft_config
            .validate()
            .map_err(|error| failed(chain(&error)))?;
        let mail = Mail {
            runtime: tokio::runtime::Handle::current(),
            cluster_id: start.cluster_id.into(),
            sender: config.node_id,
            transport: start.transport,
            group: Arc::clone(&start.group),
        };
        let applier = Applier::new(
            Arc::clone(&start.machine),
            Arc::clone(&start.wake),
            Arc::clone(&start.failure),
            Arc::clone(&start.group),
        );
        let resumed_at = start.log.last_position();
        let raft = Raft::new(
            config.node_id,
            Arc::new(raft_config),
            Peers {
                mail: mail.clone(),
                log: start.log.clone(),
            },
            start.log.clone(),
            applier,
        )
        .await
        .map_err(|error| match start.failure.text() {
            Some(_) => start.failure.error(),
            None => failed(chain(&error)),
        })?;
        let engine = Self {
            raft,
            node_id: config.node_id,
            machine: start.machine,
            log: start.log,
            failure: start.failure,
            wake: start.wake,
            group: start.group,
            mail,
            reads: Reads::default(),
            resumed_at,
            commits: Commits::default(),
            receiving: Arc::default(),
            snapshot_failure: Arc::default(),
            changing: Arc::default(),
            log_keep_bytes: config.log_keep_bytes,
        };
        if engine.lead(&config.peer_address, start.joins).await? {
            engine.advertise(&config.peer_address).await?;
        }
        Ok(engine)
    }

    /// Forms the group if there is none, and leads it if it is this member alone; answers
    /// whether it is.
    async fn lead(&self, address: &str, joins: bool) -> Result<bool, StoreError> {
        let initialized = self
            .raft
            .is_initialized()
            .await
            .map_err(|error| self.stopped(&error))?;
        if !initialized {
            if joins {
                return Ok(false);
            }
            let member = BasicNode {
                addr: address.to_owned(),
            };
            self.raft
                .initialize(BTreeMap::from_items([(self.node_id, member)]))
                .await
                .map_err(|error| self.stopped(&error))?;
        }
        let metrics = self.raft.server_metrics().borrow().clone();
        if !self.is_quorum(&metrics) {
            self.refresh();
            return Ok(false);
        }
        if metrics.current_leader != Some(self.node_id) {
            self.raft
                .trigger()
                .elect()
                .await
                .map_err(|error| self.stopped(&error))?;
        }
        let id = self.node_id;
        let mut metrics = self.raft.metrics();
        let replayed = metrics.wait_for(|metrics| {
            metrics.current_leader == Some(id)
                && metrics.last_log_index.is_some()
                && metrics.last_applied.map(|applied| applied.index) >= metrics.last_log_index
        });
        let stalled = Stalled::when_constant(REPLAY_TIMEOUT, || self.machine.applied_next());
        tokio::select! {
            biased;
            replayed = replayed => drop(replayed.map_err(|error| self.stopped(&error))?),
            stalled = stalled => return Err(self.stopped(&stalled)),
        }
        self.refresh();
        Ok(true)
    }

    fn is_quorum(&self, metrics: &ServerMetrics) -> bool {
        metrics.membership_config.voter_ids().eq([self.node_id])
    }

    fn server_metrics(&self) -> ServerMetrics {
        self.raft.server_metrics().borrow().clone()
    }

    /// Takes over who leads now.
    pub(crate) fn refresh(&self) -> Leadership {
        let metrics = self.server_metrics();
        let mine =
            metrics.current_leader == Some(self.node_id) && metrics.state == ServerState::Leader;
        let alone = mine && self.is_quorum(&metrics);
        let peers = metrics
            .membership_config
            .nodes()
            .any(|(id, _)| *id != self.node_id);
        self.group.set_shape(alone, peers);
        let leads = mine && (alone || self.group.is_fresh());
        let heard = if mine {
            leads
        } else {
            metrics.current_leader == self.group.heard_leader()
        };
        Leadership {
            leader: metrics.current_leader.filter(|_| heard),
            term: metrics.vote.leader_id().term,
            leads,
        }
    }

    /// Announces when [`Engine::refresh`] may answer something else.
    pub(crate) fn changes(&self) -> Changes {
        Changes {
            turns: self.group.turns(),
            fresh: self.group.freshness(),
            handovers: self.group.handovers(),
        }
    }

    /// The member that leads as far as the log's vote says, and where to reach it; `None` when
    /// it is this one or unknown.
    fn leader(&self) -> Option<Peer> {
        let metrics = self.server_metrics();
        let id = metrics.current_leader.filter(|id| *id != self.node_id)?;
        peer(&metrics, id)
    }

    /// Whether openraft takes this member for the leader.
    fn is_leader(&self) -> bool {
        self.leading_term().is_some()
    }

    /// The term in which it does.
    fn leading_term(&self) -> Option<u64> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow();
        let leads =
            metrics.current_leader == Some(self.node_id) && metrics.state == ServerState::Leader;
        // The metrics lag while the core syncs a newer vote.
        let term = metrics.vote.leader_id().term;
        (leads && term >= self.group.term()).then_some(term)
    }

    /// Waits until the local state holds everything acknowledged before the call.
    pub(crate) async fn read_barrier(&self) -> Result<(), StoreError> {
        if self.group.is_alone() && self.failure.text().is_none() {
            return Ok(());
        }
        let index = self.reads.index(self).await?;
        self.wait_applied(index).await
    }

    /// Waits until the entry at `index` is applied here.
    async fn wait_applied(&self, index: u64) -> Result<(), StoreError> {
        if self.machine.applied_next() > index {
            return Ok(());
        }
        let mut applied = self.machine.progress();
        let reached = applied.wait_for(|next| *next > index);
        match self.while_quorum_works(reached).await {
            Ok(_) => Ok(()),
            Err(_) => match self.failure.text() {
                Some(_) => Err(self.failure.error()),
                None => Err(StoreError::NotLeader {
                    leader: self.leader().map(|peer| peer.id),
                }),
            },
        }
    }

    /// Puts the state on disk, then purges the log before it: all of it when nobody else needs
    /// it, else what exceeds the size kept for members that are behind.
    pub(crate) async fn checkpoint(&self) -> Result<(), StoreError> {
        self.log.checkpointing();
        let logged = self.machine.space().logged();
        let wanted = self.machine.applied_next();
        let mut metrics = self.raft.data_metrics();
        let taken = metrics.wait_for(|metrics| {
            metrics.snapshot.map_or(0, |snapshot| snapshot.index + 1) >= wanted
        });
        let ask = async {
            loop {
                // While openraft takes one, which may not go far enough, it does not listen.
                if let Err(error) = self.raft.trigger().snapshot().await {
                    return self.stopped(&error);
                }
                sleep(CHECKPOINT_AGAIN).await;
            }
        };
        tokio::select! {
            biased;
            error = ask => return Err(error),
            taken = taken => drop(taken.map_err(|error| self.stopped(&error))?),
        }
        self.machine.space().set_stored(logged);
        let Some(last) = wanted.checked_sub(1) else {
            return Ok(());
        };
        let upto = if self.group.has_peers() {
            let mut keep = self.log.keep_from(self.log_keep_bytes).await;
            if let Some(needed) = self.group.catch_up.needed()
                && !self.machine.space().is_full()
            {
                let most = self.log_keep_bytes.saturating_mul(catch_up::KEEP_FACTOR);
                // Beyond the limit the member needs another snapshot anyway.
                if needed >= self.log.keep_from(most).await {
                    keep = keep.min(needed);
                }
            }
            keep.checked_sub(1).map(|before| before.min(last))
        } else {
            Some(last)
        };
        let Some(upto) = upto else { return Ok(()) };
        self.raft
            .trigger()
            .purge_log(upto)
            .await
            .map_err(|error| self.stopped(&error))
    }

    /// A round trip through openraft's core; false if it has stopped.
    pub(crate) async fn ping(&self) -> bool {
        self.raft.with_raft_state(|_state| ()).await.is_ok()
    }

    /// This member's id.
    pub(crate) fn node_id(&self) -> u64 {
        self.node_id
    }

    /// The state machine.
    pub(crate) fn machine(&self) -> &Arc<Machine> {
        &self.machine
    }

    /// The log.
    pub(crate) fn log(&self) -> &LogStore {
        &self.log
    }

    /// The first storage failure.
    pub(crate) fn failure(&self) -> &Arc<Failure> {
        &self.failure
    }

    /// What this member knows of its group.
    pub(crate) fn group(&self) -> &Arc<Group> {
        &self.group
    }

    /// Stops the engine's tasks. The state machine applies nothing afterwards.
    pub(crate) async fn stop(&self) {
        self.group.set_shape(false, false);
        self.group.set_fresh(false);
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(error = chain(&error), "Raft did not shut down cleanly");
        }
    }

    fn stopped(&self, error: &dyn std::error::Error) -> StoreError {
        match self.failure.text() {
            Some(_) => self.failure.error(),
            None => StoreError::Start {
                cause: chain(error),
            },
        }
    }
}

/// A member of the group and its address.
fn peer(metrics: &ServerMetrics, id: u64) -> Option<Peer> {
    let node = metrics.membership_config.membership().get_node(&id)?;
    Some(Peer {
        id,
        address: node.addr.clone(),
    })
}

/// Whether the members that are `counted` include a majority of the voters, before and after a change in progress.
fn is_majority(metrics: &ServerMetrics, counted: impl Fn(u64) -> bool) -> bool {
    let configs = metrics.membership_config.membership().get_joint_config();
    configs.iter().all(|voters| {
        let of_them = voters.iter().filter(|id| counted(**id)).count();
        of_them * 2 > voters.len()
    })
}

/// Announces changes of leadership.
pub(crate) struct Changes {
    turns: Listener<()>,
    fresh: Listener<bool>,
    handovers: Listener<Option<Instant>>,
}

impl Changes {
    /// Waits for the next one; for ever once the engine has stopped. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        tokio::select! {
            biased;
            () = self.turns.changed() => {}
            _ = self.fresh.changed() => {}
            _ = self.handovers.changed() => {}
        }
    }

    /// Waits for the next one, or until `pause` is over. Cancel safe.
    pub(crate) async fn changed_within(&mut self, pause: Duration) {
        // Either is a reason to look again.
        drop(timeout(pause, self.changed()).await);
    }
}
