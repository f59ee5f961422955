//! One run: members, their disks, the network, clients, and all the harm there is.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::client;
use super::disk::{Drive, Trouble};
use super::gate::Gate;
use super::history::History;
use super::network::Network;
use super::queue::Queue;
use super::trace::Trace;
use crate::background::Background;
use crate::config::StoreConfig;
use crate::error::StoreError;
use crate::key_value::{ALL_KEYS_END, Revision};
use crate::raft::group::Group;
use crate::store::Store;
use crate::store::simulation::open_on;

/// When a client gives up waiting.
const GIVE_UP: Duration = Duration::from_secs(15);

/// The sizes of segments, checkpoints and the kept log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sizes {
    /// Everything happens often: new segments, checkpoints, purges, snapshots.
    Tiny,
    /// As in production, small writes rarely cause any of that.
    Large,
}

/// What happens in a run, and what is known of it.
pub(super) struct World {
    pub(super) seed: u64,
    pub(super) trace: Trace,
    pub(super) network: Network,
    pub(super) history: Mutex<History>,
    start: Instant,
    drives: Mutex<BTreeMap<u64, Drive>>,
    members: Mutex<BTreeMap<u64, Member>>,
    over: AtomicBool,
    config: StoreConfig,
}

/// One that runs.
#[derive(Clone)]
struct Member {
    gate: Arc<Gate>,
    store: Store,
}

impl World {
    pub(super) fn new(seed: u64, sizes: Sizes, random: &mut StdRng) -> Self {
        let trace = Trace::new();
        let segment = 1 << random.random_range(9..15);
        let mut config = StoreConfig {
            cluster_id: Some(format!("{seed:032x}")),
            segment_bytes: segment,
            checkpoint_bytes: segment * random.random_range(1..4),
            log_keep_bytes: segment * random.random_range(0..6),
            checkpoint_delay: Duration::from_millis(random.random_range(200..20_000)),
            history_retention: None,
            cache_bytes: 1 << 20,
            watch_ring_events: random.random_range(4..64),
            progress_interval: Duration::from_millis(random.random_range(100..5000)),
            ..StoreConfig::default()
        };
        if sizes == Sizes::Large {
            config.segment_bytes = 1 << 20;
            config.checkpoint_bytes = 2 << 20;
            config.log_keep_bytes = 4 << 20;
            config.checkpoint_delay = StoreConfig::default().checkpoint_delay;
        }
        Self {
            seed,
            network: Network::new(random.random(), trace.clone()),
            trace,
            history: Mutex::default(),
            start: Instant::now(),
            drives: Mutex::default(),
            members: Mutex::default(),
            over: AtomicBool::new(false),
            config,
        }
    }

    /// Time since the start.
    pub(super) fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    pub(super) fn is_over(&self) -> bool {
        self.over.load(Ordering::SeqCst)
    }

    /// Clients stop.
    pub(super) fn end(&self) {
        self.over.store(true, Ordering::SeqCst);
    }

    /// Members that run.
    pub(super) fn ids(&self) -> Vec<u64> {
        self.members.lock().keys().copied().collect()
    }

    /// One of them.
    pub(super) fn pick(&self, random: &mut StdRng) -> Option<u64> {
        let ids = self.ids();
        if ids.is_empty() {
            return None;
        }
        Some(ids[random.random_range(0..ids.len())])
    }

    fn member(&self, id: u64) -> Option<Member> {
        self.members.lock().get(&id).cloned()
    }

    /// A member's disk.
    pub(super) fn drive(&self, id: u64) -> Drive {
        let mut drives = self.drives.lock();
        let drive = drives
            .entry(id)
            .or_insert_with(|| Drive::new(self.seed ^ id << 48));
        drive.clone()
    }

    /// Runs something in a member's process; `None` when there is no answer.
    pub(super) async fn call<T, F>(&self, id: u64, act: impl FnOnce(Store) -> F) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        self.call_within(GIVE_UP, id, act).await
    }

    /// The same for a client that waits for `limit`.
    pub(super) async fn call_within<T, F>(
        &self,
        limit: Duration,
        id: u64,
        act: impl FnOnce(Store) -> F,
    ) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let member = self.member(id)?;
        let (answer, answered) = oneshot::channel();
        let work = act(member.store);
        member.gate.spawn(async move {
            // Who gave up waiting gets no answer.
            drop(answer.send(work.await));
        });
        timeout(limit, answered).await.ok()?.ok()
    }

    /// The revision of a key as a member has it.
    pub(super) fn peek(&self, id: u64, key: &str) -> Revision {
        let member = self.member(id);
        let kv = member.and_then(|member| member.store.get(key.as_bytes()).ok().flatten());
        kv.map_or(0, |kv| kv.mod_revision)
    }

    /// Starts a member from its disk, an empty one if it is new.
    pub(super) async fn open(self: &Arc<Self>, id: u64) -> Result<(), String> {
        self.try_open(id).await?.map_err(|error| {
            let cause = pintle_util::error::chain(&error);
            format!("member {id} does not open: {cause}")
        })
    }

    /// The same, with the error that it answers by itself apart.
    async fn try_open(self: &Arc<Self>, id: u64) -> Result<Result<(), StoreError>, String> {
        let drive = self.drive(id);
        let gate = Arc::new(Gate::on(drive.clone()));
        let config = StoreConfig {
            data_dir: PathBuf::from("/member"),
            node_id: id,
            peer_address: format!("member-{id}:1"),
            join: id != 1,
            ..self.config.clone()
        };
        let disk = Arc::new(drive.mount());
        let access = Arc::new(self.network.access(id));
        let chance = self.seed ^ id << 32 ^ self.trace.sum().1;
        let (ready, opened) = oneshot::channel();
        let world = Arc::clone(self);
        gate.spawn(async move {
            let background = Background::Simulated(Queue::start(drive));
            let group = Group::simulated(background, chance);
            match Box::pin(open_on(config, disk, access, group)).await {
                Ok((store, life)) => {
                    drop(crate::raft::runtime::spawn(tell(world, id, store.clone())));
                    drop(ready.send(Ok(store)));
                    Box::pin(life).await;
                }
                Err(error) => drop(ready.send(Err(error))),
            }
        });
        let opened: Result<Store, StoreError> = opened
            .await
            .map_err(|_closed| format!("member {id} died opening: {:?}", gate.panicked()))?;
        let store = match opened {
            Ok(store) => store,
            Err(error) => {
                // What it has begun ends with the process.
                self.drive(id).lose(false);
                gate.kill();
                return Ok(Err(error));
            }
        };
        self.trace
            .note(format_args!("member {id} starts at {}", store.revision()));
        self.network
            .serve(id, Arc::clone(&gate), store.peer_service());
        self.members.lock().insert(id, Member { gate, store });
        Ok(Ok(()))
    }

    /// Starts a member again. On a disk in trouble it may fail, and then it must not once that
    /// is over.
    pub(super) async fn reopen(self: &Arc<Self>, id: u64) -> Result<(), String> {
        let drive = self.drive(id);
        if drive.is_well() {
            return self.open(id).await;
        }
        let Err(error) = self.try_open(id).await? else {
            return Ok(());
        };
        self.trace
            .note(format_args!("member {id} does not open: {error}"));
        drive.trouble(Trouble::default());
        self.open(id).await
    }

    /// Kills a member; `power`: and its machine loses power.
    pub(super) fn crash(&self, id: u64, power: bool) -> Result<(), String> {
        self.network.silence(id);
        let Some(member) = self.members.lock().remove(&id) else {
            return Ok(());
        };
        self.trace
            .note(format_args!("member {id} dies, power {power}"));
        // The disk first: nothing reaches it from a process that is being torn down.
        self.drive(id).lose(power);
        member.gate.kill();
        match member.gate.panicked() {
            Some(panic) => Err(format!("member {id} panicked: {panic}")),
            None => Ok(()),
        }
    }

    /// A member is removed for ever.
    pub(super) fn forget(&self, id: u64) -> Result<(), String> {
        let crashed = self.crash(id, true);
        self.drives.lock().remove(&id);
        crashed
    }

    /// A member stops and goes on.
    pub(super) async fn freeze(&self, id: u64, time: Duration) {
        let Some(member) = self.member(id) else {
            return;
        };
        self.trace
            .note(format_args!("member {id} stands still for {time:?}"));
        member.gate.close();
        sleep(time).await;
        member.gate.open();
        self.trace.note(format_args!("member {id} goes on"));
    }

    /// The clock of all members jumps ahead, as if they ran on one machine that was suspended.
    pub(super) async fn jump(&self, time: Duration) {
        self.trace.note(format_args!("the clock jumps by {time:?}"));
        tokio::time::advance(time).await;
    }

    /// Starts again what stopped by itself, because of its disk.
    pub(super) async fn repair(self: &Arc<Self>, random: &mut StdRng) -> Result<(), String> {
        for id in self.ids() {
            let Some(member) = self.member(id) else {
                continue;
            };
            if let Some(panic) = member.gate.panicked() {
                return Err(format!("member {id} panicked: {panic}"));
            }
            if let Some(failure) = member.store.health().failure {
                self.trace
                    .note(format_args!("member {id} failed: {failure}"));
                drop(member);
                self.crash(id, random.random())?;
                self.reopen(id).await?;
            }
        }
        Ok(())
    }

    /// The member that leads, as those say that run.
    pub(super) fn leader(&self) -> Option<u64> {
        let members = self.members.lock();
        let leads = |member: &Member| *member.store.leadership().borrow();
        let leader = members.iter().find(|(_, member)| leads(member));
        leader.map(|(id, _)| *id)
    }

    /// A member's store, to look at.
    pub(super) fn store(&self, id: u64) -> Option<Store> {
        self.member(id).map(|member| member.store)
    }
}

/// Tells everything a member has, from the oldest revision it keeps on, while it lives.
async fn tell(world: Arc<World>, id: u64, store: Store) {
    loop {
        let from = store.compacted_revision() + 1;
        let end = Bytes::from_static(ALL_KEYS_END);
        client::follow(&world, &store, id, from, Bytes::new(), end, true).await;
        // A snapshot took the place of its state, or it is closing.
        sleep(Duration::from_millis(100)).await;
    }
}
