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
use pintle_progress::Progress;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::catch_up::CatchUp;
use super::election::Election;
use super::timing::Timings;
use super::unsynced::Unsynced;
use crate::background::Background;
use crate::error::StoreError;
use crate::mvcc::base::Base;
use crate::signal::{Listener, Signal};

/// A leader sends a heartbeat this often.
pub(crate) const BEAT: Duration = Duration::from_millis(60);
/// A leader that hands over is silent for this long before its successor stands.
pub(crate) const LEASE: Duration = Duration::from_millis(300);
/// The shortest wait for a leader or a quorum.
pub(crate) const PATIENCE: Duration = Duration::from_secs(5);

/// A member that is told of its removal serves nothing for this long, even if a quorum of its group remains: the cluster
/// was restored or recovered without them. Longer than the interval of its retries.
const FENCE: Duration = Duration::from_secs(15);

/// A server whose async runtime has run no timer for this long must not lead: its controllers do not run either.
pub(crate) const HANG: Duration = Duration::from_secs(15);

/// The last message from a leader.
#[derive(Debug)]
struct Contact {
    /// When it arrived, or this member started, plus this member's pauses since.
    at: Instant,
    /// The election timeout has not passed. The timer decides that, because only it knows of pauses.
    is_recent: bool,
    leader: Option<u64>,
    term: u64,
}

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
    /// As leader: a quorum answered within the election timeout. No read relies on it.
    fresh: Signal<bool>,
    contact: Mutex<Contact>,
    /// Announces each heartbeat that arrives.
    heartbeat: Signal<()>,
    pub(crate) election: Election,
    pub(crate) timings: Timings,
    /// See [`crate::Store::progress`].
    pub(crate) progress: Progress,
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
    /// As leader: the members that catch up from a snapshot.
    pub(crate) catch_up: CatchUp,
    /// As leader: limits the leadership confirmations in flight to each member.
    pub(crate) confirmations: Mutex<BTreeMap<u64, Arc<Semaphore>>>,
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
            contact: Mutex::new(Contact {
                at: Instant::now(),
                is_recent: true,
                leader: None,
                term: 0,
            }),
            heartbeat: Signal::new(()),
            election: Election::default(),
            timings: Timings::default(),
            progress: Progress::default(),
            handover: Signal::new(None),
            turn: Signal::new(()),
            replaced: Signal::new(0),
            term: AtomicU64::new(0),
            sent: Mutex::default(),
            random: Mutex::new(rand::make_rng::<StdRng>()),
            refused: Mutex::new(None),
            displaced: Mutex::default(),
            disks: Mutex::default(),
            unsynced: Unsynced::default(),
            catch_up: CatchUp::default(),
            confirmations: Mutex::default(),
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
            random: Mutex::new(rand::SeedableRng::seed_from_u64(seed)),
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

    /// Announces that openraft's metrics changed, or which leader is heard.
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

    /// A quorum answered within the election timeout, or did not.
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

    /// A message of the leader of `term` arrived. False if that term is over.
    pub(crate) fn heard(&self, leader: u64, term: u64) -> bool {
        if term < self.newest_term() {
            return false;
        }
        let contact = Contact {
            at: Instant::now(),
            is_recent: true,
            leader: Some(leader),
            term,
        };
        let before = std::mem::replace(&mut *self.contact.lock(), contact);
        if !before.is_recent || before.leader != Some(leader) {
            // There is a leader again, whether or not openraft thought otherwise.
            self.turned();
        }
        self.expire_refusal();
        true
    }

    /// The newest term in which this member voted, followed or heard a leader.
    pub(crate) fn newest_term(&self) -> u64 {
        self.term().max(self.contact.lock().term)
    }

    /// A heartbeat arrived.
    pub(crate) fn announce_heartbeat(&self) {
        self.heartbeat.set(());
    }

    /// Announces each heartbeat that arrives.
    pub(crate) fn heartbeats(&self) -> Listener<()> {
        self.heartbeat.listen()
    }

    /// This member was paused, which is neither the leader's silence nor a hang.
    pub(crate) fn discount(&self, pause: Duration) {
        self.timings.record_pause(pause);
        let now = Instant::now();
        if let Some(deadline) = &mut *self.hang_deadline.lock() {
            *deadline = (now + HANG).min(*deadline + pause);
        }
        let mut contact = self.contact.lock();
        contact.at = now.min(contact.at + pause);
    }

    /// For a member that is in contact with a quorum. Returns whether it may serve.
    pub(crate) fn expire_refusal(&self) -> bool {
        let mut refused = self.refused.lock();
        refused.take_if(|(_, at)| at.elapsed() > FENCE);
        refused.is_none()
    }

    /// Gives the leader up after the election timeout. Until then, returns when to check again: at every beat once
    /// heartbeats are missing, so that a pause of this member is noticed.
    pub(crate) fn check_silence(&self) -> Option<Instant> {
        let (now, limit) = (Instant::now(), self.timings.election_timeout());
        {
            let mut contact = self.contact.lock();
            if !contact.is_recent {
                return None;
            }
            if now < contact.at + limit {
                let next = (contact.at + BEAT * 3).max(now + BEAT);
                return Some(next.min(contact.at + limit));
            }
            contact.is_recent = false;
        }
        self.turned();
        None
    }

    /// Whether a leader was heard, or this member started, within the election timeout.
    pub(crate) fn hears_leader(&self) -> bool {
        self.contact.lock().is_recent
    }

    /// The leader that was heard within the election timeout.
    pub(crate) fn heard_leader(&self) -> Option<u64> {
        let contact = self.contact.lock();
        contact.leader.filter(|_| contact.is_recent)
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
