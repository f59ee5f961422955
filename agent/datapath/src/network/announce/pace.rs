//! The length of the election's rounds, which follows the link's round trip.
//!
//! A reply counts only for [`REPLY_WINDOW`] rounds. With rounds that are too short for the link, every follower would
//! take the holder for dead, claim its address, lose it to the holder, and claim it again.

use std::collections::BTreeMap;
use std::time::Duration;

use pintle_ebpf_abi::announce::REPLY_WINDOW;
use pintle_progress::Latency;
use tokio::time::Instant;

/// The interval of rounds on a fast link while a decision is pending, and otherwise.
const ROUND: Duration = Duration::from_millis(100);
const QUIET_ROUND: Duration = Duration::from_millis(400);
/// Each round is also the holder's heartbeat, so this is below every grace period.
const MAX_ROUND: Duration = Duration::from_secs(1);
/// A round trip spans at most this many rounds, which leaves a margin to the window.
const ROUNDS_PER_TRIP: u32 = 3;
const HALF_LIFE: Duration = Duration::from_mins(1);

pub(super) struct Pace {
    /// The start of each recent round that has had no reply yet.
    unanswered: BTreeMap<u64, Instant>,
    current: u64,
    round_trip: Latency,
}

impl Pace {
    pub(super) fn new() -> Self {
        Self {
            unanswered: BTreeMap::new(),
            current: 0,
            round_trip: Latency::new(HALF_LIFE),
        }
    }

    pub(super) fn begin(&mut self, round: u64) {
        self.current = round;
        self.unanswered.insert(round, Instant::now());
        self.unanswered.retain(|it, _| round - it <= REPLY_WINDOW);
    }

    /// Takes a reply to a query of this round. Only the first counts, so a replay delays no failover. One to the current
    /// round is on time, however long this process was paused before reading it.
    pub(super) fn replied(&mut self, round: u64) {
        if let Some(began) = self.unanswered.remove(&round)
            && round != self.current
        {
            self.round_trip.record(began.elapsed());
        }
    }

    /// The interval while a decision is pending.
    pub(super) fn round(&self) -> Duration {
        (self.round_trip.peak() / ROUNDS_PER_TRIP).clamp(ROUND, MAX_ROUND)
    }

    pub(super) fn quiet_round(&self) -> Duration {
        self.round().max(QUIET_ROUND)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rounds_stretch_for_a_slow_link_but_not_for_a_pause_or_a_replay() {
        let mut pace = Pace::new();
        pace.begin(1);
        advance(Duration::from_secs(9)).await;
        pace.replied(1);
        pace.begin(2);
        pace.replied(1);
        assert_eq!([pace.round(), pace.quiet_round()], [ROUND, QUIET_ROUND]);

        for round in 3..=5 {
            advance(QUIET_ROUND).await;
            pace.begin(round);
        }
        advance(Duration::from_millis(300)).await;
        pace.replied(2);
        assert_eq!(pace.round().as_millis(), 500);
        assert_eq!(pace.quiet_round(), pace.round());
        advance(HALF_LIFE * 3).await;
        assert_eq!(pace.round(), ROUND);
    }
}
