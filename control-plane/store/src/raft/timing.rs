//! What this member measures of its disk, its links and its CPU, and the timeouts that follow.
//!
//! [`super::log`] reports syncs, [`super::heartbeat`] round trips and the figures of other members, and [`super::pulse`]
//! pauses. An operation that never completes is no sample, so a member that is down lengthens no timeout. No timeout
//! here matters for safety.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use pintle_progress::Latency;
use pintle_util::sort::Order as _;
use tokio::time::Instant;

use super::group::{BEAT, PATIENCE};
use crate::health::Timing;

/// The election timeout of healthy machines: it outlasts a pause of 0.5 s, and replaces a leader within 1 s.
pub(crate) const MIN_ELECTION_TIMEOUT: Duration = Duration::from_millis(650);
/// The longest election timeout, and the longest wait for a response that needs no disk.
pub(crate) const MAX_ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// A sync counts as stalled after this time, unless syncs are known to be that slow.
const MIN_STALL: Duration = Duration::from_secs(3);
const MAX_STALL: Duration = Duration::from_secs(30);
/// A longer pause is an outage, which no election timeout should outlast.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// Keeps a lost connection from going unnoticed, and measurements recent.
const MAX_INTERVAL: Duration = Duration::from_millis(500);
/// A full link drops heartbeats, and TCP then needs several round trips. The election timeout allows at most this for it.
const MAX_RETRANSMISSIONS: Duration = Duration::from_secs(2);
const HALF_LIFE: Duration = Duration::from_secs(30);
/// The samples of which a median is taken.
const WINDOW: usize = 7;

/// The longest gap between a leader's heartbeats. At every beat they take 150 kbit/s with two followers, so they get up to
/// half of what the election timeout has grown by. The margin for a pause then never shrinks.
pub(crate) fn heartbeat_interval(election_timeout: Duration) -> Duration {
    let growth = election_timeout.saturating_sub(MIN_ELECTION_TIMEOUT);
    (BEAT + growth / 2)
        .min(election_timeout / 8)
        .min(MAX_INTERVAL)
}

/// The durations of one repeated operation.
#[derive(Debug)]
struct Samples {
    /// The newest first.
    recent: [Duration; WINDOW],
    /// The worst that two consecutive samples reached. One alone may have spanned an outage.
    sustained: Latency,
}

impl Default for Samples {
    fn default() -> Self {
        Self {
            recent: [Duration::ZERO; WINDOW],
            sustained: Latency::new(HALF_LIFE),
        }
    }
}

impl Samples {
    fn record(&mut self, took: Duration) {
        self.recent.rotate_right(1);
        self.recent[0] = took;
        self.sustained.record(self.current());
    }

    fn current(&self) -> Duration {
        self.recent[0].min(self.recent[1])
    }

    /// The median, which decays while there are no samples.
    fn typical(&self) -> Duration {
        let mut sorted = self.recent;
        sorted.order();
        sorted[WINDOW / 2].min(self.sustained.peak())
    }
}

/// Recent worst cases, as members exchange them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Figures {
    pub(crate) sync: Duration,
    pub(crate) round_trip: Duration,
    pub(crate) pause: Duration,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Timings {
    syncs: Mutex<Samples>,
    longest_sync: Latency,
    /// When the log operation in flight began, and its number of syncs.
    running: Mutex<Option<(Instant, u32)>>,
    links: Mutex<BTreeMap<u64, Samples>>,
    pause: Latency,
    /// When this member last began to catch up with the leader, and when it had done so.
    catching_up: Mutex<Option<(Instant, Option<Instant>)>>,
    others_sync: Latency,
    others_round_trip: Latency,
    others_pause: Latency,
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            syncs: Mutex::default(),
            longest_sync: Latency::new(HALF_LIFE),
            running: Mutex::new(None),
            links: Mutex::default(),
            pause: Latency::new(HALF_LIFE),
            catching_up: Mutex::new(None),
            others_sync: Latency::new(HALF_LIFE),
            others_round_trip: Latency::new(HALF_LIFE),
            others_pause: Latency::new(HALF_LIFE),
        }
    }
}

impl Timings {
    /// The log begins an operation that needs this many syncs. It runs one at a time.
    pub(crate) fn begin_sync(&self, syncs: u32) {
        *self.running.lock() = Some((Instant::now(), syncs.max(1)));
    }

    /// The operation has ended.
    pub(crate) fn end_sync(&self) {
        let running = self.running.lock().take();
        if let Some((began, syncs)) = running {
            let took = began.elapsed() / syncs;
            self.longest_sync.record(took);
            self.syncs.lock().record(took);
        }
    }

    /// How long the sync in flight has taken so far.
    pub(crate) fn running_sync(&self) -> Option<Duration> {
        let running = *self.running.lock();
        running.map(|(began, syncs)| began.elapsed() / syncs)
    }

    /// The last sync, or the one in flight if it is slower.
    pub(crate) fn latest_sync(&self) -> Duration {
        let last = self.syncs.lock().recent[0];
        last.max(self.running_sync().unwrap_or_default())
    }

    /// Whether a sync is in flight for much longer than the syncs of any member take.
    pub(crate) fn is_stalled(&self) -> bool {
        self.running_sync()
            .is_some_and(|time| time > self.stall_timeout())
    }

    /// Whether a sync is in flight and not stalled.
    pub(crate) fn is_syncing(&self) -> bool {
        self.running_sync()
            .is_some_and(|time| time <= self.stall_timeout())
    }

    /// Whether a sync is in flight for much longer than one of another member took.
    pub(crate) fn is_stalled_beside(&self, other: Duration) -> bool {
        self.running_sync().is_some_and(|time| {
            time > MIN_STALL.max(other.saturating_mul(3)) + self.worst().round_trip
        })
    }

    /// A member responded after this time, without using its disk.
    pub(crate) fn record_round_trip(&self, member: u64, took: Duration) {
        let took = took.min(MAX_ELECTION_TIMEOUT);
        self.links.lock().entry(member).or_default().record(took);
    }

    /// The recent worst round trip to a member.
    pub(crate) fn round_trip(&self, member: u64) -> Duration {
        let links = self.links.lock();
        links
            .get(&member)
            .map_or(Duration::ZERO, |link| link.sustained.peak())
    }

    /// The present round trip to a member.
    pub(crate) fn current_round_trip(&self, member: u64) -> Duration {
        let links = self.links.lock();
        links.get(&member).map_or(Duration::ZERO, Samples::current)
    }

    /// Whether this member is far behind the leader.
    pub(crate) fn set_catching_up(&self, is_behind: bool) {
        let mut catching_up = self.catching_up.lock();
        match (&mut *catching_up, is_behind) {
            (Some((_, ended @ None)), false) => *ended = Some(Instant::now()),
            (None | Some((_, Some(_))), true) => *catching_up = Some((Instant::now(), None)),
            _ => {}
        }
    }

    /// The store's timer was late by this much. That says nothing about the CPU of a member that was catching up, because
    /// installing a snapshot or applying a backlog occupies the store's thread.
    pub(crate) fn record_pause(&self, pause: Duration) {
        let was_catching_up = self.catching_up.lock().is_some_and(|(began, ended)| {
            began.elapsed() > pause && ended.is_none_or(|ended| ended.elapsed() < pause)
        });
        if pause <= MAX_PAUSE && !was_catching_up {
            self.pause.record(pause);
        }
    }

    /// Takes over the figures of another member.
    pub(crate) fn record_others(&self, figures: Figures) {
        self.others_sync.record(figures.sync.min(MAX_STALL));
        self.others_round_trip
            .record(figures.round_trip.min(MAX_ELECTION_TIMEOUT));
        self.others_pause.record(figures.pause.min(MAX_PAUSE));
    }

    /// What this member measured. Followers report only this, so that no figure circulates.
    pub(crate) fn own(&self) -> Figures {
        let sync = self.syncs.lock().sustained.peak();
        let links = self.links.lock();
        let round_trips = links.values().map(|link| link.sustained.peak());
        Figures {
            sync,
            round_trip: round_trips.max().unwrap_or_default(),
            pause: self.pause.peak(),
        }
    }

    /// The worst of all members.
    pub(crate) fn worst(&self) -> Figures {
        let own = self.own();
        Figures {
            sync: own.sync.max(self.others_sync.peak()),
            round_trip: own.round_trip.max(self.others_round_trip.peak()),
            pause: own.pause.max(self.others_pause.peak()),
        }
    }

    /// The silence after which a follower gives up its leader, and a leader its quorum. Heartbeats wait for no disk.
    pub(crate) fn election_timeout(&self) -> Duration {
        let worst = self.worst();
        let retransmissions = (worst.round_trip * 4).min(MAX_RETRANSMISSIONS);
        ((worst.round_trip + worst.pause) * 2 + retransmissions + BEAT)
            .clamp(MIN_ELECTION_TIMEOUT, MAX_ELECTION_TIMEOUT)
    }

    /// The limit of a request that needs a round trip and a few syncs.
    pub(crate) fn response_timeout(&self) -> Duration {
        self.election_timeout() + self.worst().sync * 3
    }

    /// How long a request waits without a quorum.
    pub(crate) fn quorum_timeout(&self) -> Duration {
        PATIENCE.max(self.election_timeout() * 3)
    }

    /// The time after which a sync counts as stalled.
    pub(crate) fn stall_timeout(&self) -> Duration {
        (self.worst().sync * 3).clamp(MIN_STALL, MAX_STALL)
    }

    /// This member's figures, for operators.
    pub(crate) fn report(&self) -> Timing {
        let own = self.own();
        let running = self.running_sync().unwrap_or_default();
        let typical_sync = self.syncs.lock().typical();
        let typical_round_trip = self.links.lock().values().map(Samples::typical).max();
        Timing {
            sync: self.longest_sync.peak().max(running),
            typical_sync,
            round_trip: own.round_trip,
            typical_round_trip: typical_round_trip.unwrap_or_default(),
            pause: own.pause,
            election_timeout: self.election_timeout(),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    async fn sync(timings: &Timings, takes: Duration) {
        timings.begin_sync(1);
        advance(takes).await;
        timings.end_sync();
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_lengthens_no_timeout() {
        let timings = Timings::default();
        timings.record_round_trip(2, SECOND * 8);
        timings.record_round_trip(2, Duration::ZERO);
        timings.record_pause(SECOND * 20);
        timings.set_catching_up(true);
        advance(SECOND * 3).await;
        timings.set_catching_up(false);
        timings.record_pause(SECOND * 2);
        sync(&timings, SECOND * 20).await;
        assert_eq!(timings.response_timeout(), MIN_ELECTION_TIMEOUT);
        assert_eq!(timings.stall_timeout(), MIN_STALL);
        let report = timings.report();
        assert_eq!(report.sync, SECOND * 20);
        assert_eq!(report.typical_sync, Duration::ZERO);
    }

    #[test]
    fn heartbeats_thin_out_without_shrinking_the_margin_for_a_pause() {
        let interval = |millis| heartbeat_interval(Duration::from_millis(millis)).as_millis();
        assert_eq!([650, 700, 2400, 10_000].map(interval), [60, 85, 300, 500]);
        for millis in 650..3000 {
            assert!(u128::from(millis) - interval(millis) >= 590);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn timeouts_follow_a_slow_spell_and_return() {
        let timings = Timings::default();
        for _ in 0..4 {
            sync(&timings, SECOND * 2).await;
            timings.record_round_trip(2, SECOND);
        }
        let report = timings.report();
        assert_eq!(report.typical_sync, SECOND * 2);
        assert_eq!(report.typical_round_trip, SECOND);
        assert_eq!(report.election_timeout, SECOND * 4 + BEAT);
        timings.begin_sync(1);
        advance(SECOND * 4).await;
        assert!(timings.is_syncing() && !timings.is_stalled());
        assert!(timings.is_stalled_beside(BEAT) && !timings.is_stalled_beside(SECOND * 2));
        advance(SECOND * 116).await;
        assert!(timings.is_stalled() && !timings.is_syncing());
        assert_eq!(timings.election_timeout(), MIN_ELECTION_TIMEOUT);
    }
}
