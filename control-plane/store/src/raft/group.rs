//! What this member knows of its group beyond what openraft does.
//!
//! Watches nothing; [`super::pulse`], [`super::inbox`] and the callers of [`super::Engine`]
//! change it and read it: whether a quorum answered the leader lately, when a follower last
//! heard its leader, whether leadership is being handed over, what a snapshot replaced, whether
//! the group refused this member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::time::Instant;

use super::unsynced::Unsynced;
use crate::background::Background;
use crate::error::StoreError;
use crate::mvcc::base::Base;
use crate::signal::{Listener, Signal};

/// A leader sends a heartbeat this often.
pub(crate) const BEAT: Duration = Duration::from_millis(60);
/// A follower that heard its leader within this time elects no other, and a leader that no
/// quorum answered within it does not lead. Both measure on their own monotonic clock.
pub(crate) const LEASE: Duration = Duration::from_millis(300);
/// How long openraft waits for one answer. Long enough for a slow disk, shorter than the lease.
pub(crate) const ANSWER: Duration = Duration::from_millis(280);
/// An election takes two syncs of a vote and a beat of the new leader.
const WAY: Duration = Duration::from_millis(150);
/// How long a caller waits for a leader, and a leader for a quorum.
pub(crate) const PATIENCE: Duration = Duration::from_secs(5);

/// A member that is told of its removal serves nothing for this long, even if a quorum of its group remains: the cluster
/// was restored or recovered without them. Longer than the interval of its retries.
const FENCE: Duration = Duration::from_secs(15);

/// A server whose async runtime has run no timer for this long must not lead: its controllers do not run either.
pub(crate) const HANG: Duration = Duration::from_secs(15);

/// See the module.
#[derive(Debug)]
pub(crate) struct Group {
    /// When the runtime that called `serve_peers` counts as hung.
    pub(crate) hang_deadline: Mutex<Option<Instant>>,
    /// This member leads and is a quorum by itself: nobody else can acknowledge anything.
    alone: AtomicBool,
    /// There are other members, learners included.
    peers: AtomicBool,
    /// The members are being changed: this one may be no quorum by itself any more.
    changing: AtomicBool,
    /// As leader: a quorum answered within the lease.
    fresh: Signal<bool>,
    /// As follower: when the leader was last heard, or this member started.
    contact: Mutex<Instant>,
    /// Until when this member leaves the election to another, which it has promised its vote.
    way: Mutex<Instant>,
    /// This member asks whether others would vote for it.
    canvassing: AtomicBool,
    /// As leader: until when nothing is proposed, so that another member can take over.
    handover: Signal<Option<Instant>>,
    /// Announces changes of openraft's metrics, and a leader that is heard again, to all that
    /// wait for them.
    turn: Signal<()>,
    /// Index after the last entry that a snapshot took the place of.
    replaced: Signal<u64>,
    /// The newest term in which this member voted or followed.
    term: AtomicU64,
    /// The view that was last sent to others, and the number of its transfers.
    sent: Mutex<(Weak<Base>, u64)>,
    /// What is left to chance: who stands for election when.
    random: Mutex<StdRng>,
    /// The sentence of whoever refused this member, and when that last happened.
    refused: Mutex<Option<(String, Instant)>>,
    /// Members at whose address somebody else answered.
    displaced: Mutex<BTreeSet<u64>>,
    /// When each member last responded, and whether its disk was full.
    pub(crate) disks: Mutex<BTreeMap<u64, (Instant, bool)>>,
    /// As leader: what others may have before this member's disk does.
    pub(crate) unsynced: Unsynced,
    /// Where what waits for the disk runs.
    pub(crate) background: Background,
    /// Tests that let a member crash: it stops without a last checkpoint.
    #[cfg(test)]
    pub(crate) crashed: AtomicBool,
}

impl Default for Group {
    fn default() -> Self {
        Self {
            hang_deadline: Mutex::new(None),
            alone: AtomicBool::new(false),
            peers: AtomicBool::new(false),
            changing: AtomicBool::new(false),
            fresh: Signal::new(false),
            contact: Mutex::new(Instant::now()),
            way: Mutex::new(Instant::now()),
            canvassing: AtomicBool::new(false),
            handover: Signal::new(None),
            turn: Signal::new(()),
            replaced: Signal::new(0),
            term: AtomicU64::new(0),
            sent: Mutex::default(),
            random: Mutex::new(StdRng::from_os_rng()),
            refused: Mutex::new(None),
            displaced: Mutex::default(),
            disks: Mutex::default(),
            unsynced: Unsynced::default(),
            background: Background::default(),
            #[cfg(test)]
            crashed: AtomicBool::new(false),
        }
    }
}

impl Group {
    /// Runs what takes long on a thread of its own, so that the store's goes on.
    pub(crate) async fn off_thread<T: Send + 'static>(
        &self,
        what: &'static str,
        run: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        self.background.run(what, run).await
    }

    /// Of a simulated member.
    #[cfg(test)]
    pub(crate) fn simulated(background: Background, seed: u64) -> Self {
        Self {
            random: Mutex::new(StdRng::seed_from_u64(seed)),
            background,
            ..Self::default()
        }
    }

    /// Whether this member decides by itself.
    pub(crate) fn is_alone(&self) -> bool {
        self.alone.load(Ordering::SeqCst)
    }

    /// Whether there are other members.
    pub(crate) fn has_peers(&self) -> bool {
        self.peers.load(Ordering::Acquire)
    }

    /// The membership or the leadership changed.
    pub(crate) fn set_shape(&self, alone: bool, peers: bool) {
        self.peers.store(peers, Ordering::SeqCst);
        self.alone.store(alone, Ordering::SeqCst);
        if self.changing.load(Ordering::SeqCst) {
            self.alone.store(false, Ordering::SeqCst);
        }
    }

    /// A change of members begins, or has ended.
    pub(crate) fn set_changing(&self, changing: bool) {
        self.changing.store(changing, Ordering::SeqCst);
        if changing {
            self.alone.store(false, Ordering::SeqCst);
        }
    }

    /// Whether a quorum answered lately.
    pub(crate) fn is_fresh(&self) -> bool {
        self.fresh.get()
    }

    /// Announces changes of [`Group::is_fresh`].
    pub(crate) fn freshness(&self) -> Listener<bool> {
        self.fresh.listen()
    }

    /// Announces that a hand-over begins or ends.
    pub(crate) fn handovers(&self) -> Listener<Option<Instant>> {
        self.handover.listen()
    }

    /// Announces that openraft's metrics changed, or that the leader is heard again.
    pub(crate) fn turns(&self) -> Listener<()> {
        self.turn.listen()
    }

    /// openraft's metrics changed.
    pub(crate) fn turned(&self) {
        self.turn.set(());
    }

    /// A snapshot took the place of the entries before `next`.
    pub(crate) fn set_replaced(&self, next: u64) {
        self.replaced.set(next);
    }

    /// Announces the index after the last entry that a snapshot took the place of.
    pub(crate) fn replaced(&self) -> Listener<u64> {
        self.replaced.listen()
    }

    /// From now on the log may hold what the leader of this term says.
    pub(crate) fn enter_term(&self, term: u64) {
        self.term.fetch_max(term, Ordering::SeqCst);
    }

    /// The newest term in which this member voted or followed.
    pub(crate) fn term(&self) -> u64 {
        self.term.load(Ordering::SeqCst)
    }

    /// The number by which others know the transfer of a view. Its bytes are always the same, so that
    /// a second attempt goes on where the first one ended; those of another view at the same place in
    /// the log are not.
    pub(crate) fn transfer(&self, view: &Arc<Base>) -> u64 {
        let view = Arc::downgrade(view);
        let mut sent = self.sent.lock();
        if !sent.0.ptr_eq(&view) {
            *sent = (view, self.random(u64::MAX >> 1));
        }
        sent.1
    }

    /// Chance, below `limit`.
    pub(crate) fn random(&self, limit: u64) -> u64 {
        self.random.lock().random_range(0..limit.max(1))
    }

    /// A quorum answered within the lease, or did not.
    pub(crate) fn set_fresh(&self, fresh: bool) {
        self.fresh
            .set_if(|seen| std::mem::replace(seen, fresh) != fresh);
    }

    /// See [`HANG`].
    pub(crate) fn is_hung(&self) -> bool {
        self.hang_deadline
            .lock()
            .is_some_and(|it| it <= Instant::now())
    }

    /// The leader was heard.
    pub(crate) fn heard(&self) {
        let now = Instant::now();
        let before = std::mem::replace(&mut *self.contact.lock(), now);
        if now.duration_since(before) > LEASE {
            // There is a leader again, whether or not openraft thought otherwise.
            self.turned();
        }
        self.expire_refusal();
    }

    /// For a member that is in contact with a quorum. Returns whether it may serve.
    pub(crate) fn expire_refusal(&self) -> bool {
        let mut refused = self.refused.lock();
        refused.take_if(|(_, at)| at.elapsed() > FENCE);
        refused.is_none()
    }

    /// When the leader was last heard.
    pub(crate) fn contact(&self) -> Instant {
        *self.contact.lock()
    }

    /// When [`Group::hears_leader`] ends unless the leader is heard again.
    pub(crate) fn silence(&self) -> Instant {
        self.contact() + LEASE + Duration::from_millis(1)
    }

    /// Whether the leader was heard within the lease.
    pub(crate) fn hears_leader(&self) -> bool {
        self.contact().elapsed() <= LEASE
    }

    /// Another member is promised this one's vote, and gets the time to be elected. Not again soon: it may be
    /// one that reaches no quorum and never stops asking.
    pub(crate) fn give_way(&self) {
        let now = Instant::now();
        let mut way = self.way.lock();
        if now >= *way + LEASE {
            *way = now + WAY;
        }
    }

    /// The leader hands over to another member, which gets the time to be elected when the lease
    /// is over.
    pub(crate) fn make_way(&self) {
        *self.way.lock() = Instant::now() + LEASE * 2;
    }

    /// Another member has this one's vote.
    pub(crate) fn has_voted(&self) {
        *self.way.lock() = Instant::now() + LEASE;
    }

    /// Until when another member has the time to be elected.
    pub(crate) fn gives_way_until(&self) -> Instant {
        *self.way.lock()
    }

    /// This member begins or ends to ask for promises itself.
    pub(crate) fn set_canvassing(&self, canvassing: bool) {
        self.canvassing.store(canvassing, Ordering::SeqCst);
    }

    /// Whether it does.
    pub(crate) fn is_canvassing(&self) -> bool {
        self.canvassing.load(Ordering::SeqCst)
    }

    /// Nothing is proposed, and no heartbeat sent, until then.
    pub(crate) fn hand_over(&self, until: Option<Instant>) {
        self.handover.set(until);
    }

    /// Whether leadership is being handed over.
    pub(crate) fn is_handing_over(&self) -> bool {
        self.handover
            .get()
            .is_some_and(|until| Instant::now() < until)
    }

    /// Another member refused this one.
    pub(crate) fn refuse(&self, cause: &str) {
        let before = self
            .refused
            .lock()
            .replace((cause.to_owned(), Instant::now()));
        if before.is_none() {
            tracing::error!(cause, "the Raft group rejects this member");
        }
    }

    /// Somebody else lives where a member should; told once.
    pub(crate) fn met_stranger(&self, member: u64, cause: &str) {
        if self.displaced.lock().insert(member) {
            tracing::warn!(
                member,
                cause,
                "a member's address is used by a different server"
            );
        }
    }

    /// Why the group refuses this member.
    pub(crate) fn refusal(&self) -> Option<String> {
        self.refused.lock().as_ref().map(|(cause, _)| cause.clone())
    }
}
