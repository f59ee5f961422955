//! How long an attempt to open a session may take, and when the next one starts.

use std::time::Duration;

use pintle_progress::Latency;
use pintle_proto::pieces::PUSHBACK;
use pintle_util::backoff::Backoff;

use super::servers::Servers;

pub(super) const BACKOFF: Backoff = Backoff::from_millis(50, 5_000);
const MIN_TLS_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_TLS_TIMEOUT: Duration = Duration::from_secs(40);
/// The whole handshake gets this many TLS timeouts. The server may wait for a slot and for a leader, and probe the
/// previous agent.
const HANDSHAKE_FACTOR: u32 = 4;
const MAX_PUSHBACK: Duration = Duration::from_mins(1);

/// Why there is no session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The server said to return after this long.
    Busy(Duration),
    /// The server accepted the connection and did not complete the handshake.
    Timeout,
    Other,
}

impl From<&tonic::Status> for Failure {
    fn from(status: &tonic::Status) -> Self {
        let millis = status.metadata().get(PUSHBACK);
        let millis = millis.and_then(|it| it.to_str().ok()?.parse().ok());
        millis.map_or(Self::Other, |it| Self::Busy(Duration::from_millis(it)))
    }
}

/// The state between attempts.
#[derive(Debug)]
pub(super) struct Retry {
    pub(super) backoff: Duration,
    latency: Latency,
    /// Handshakes that timed out since a server last completed one, or since the limit was raised.
    timeouts: usize,
    was_busy: bool,
}

impl Default for Retry {
    fn default() -> Self {
        Self {
            backoff: BACKOFF.first,
            latency: Latency::new(Duration::from_mins(5)),
            timeouts: 0,
            was_busy: false,
        }
    }
}

impl Retry {
    pub(super) fn tls_timeout(&self) -> Duration {
        self.latency.timeout(MIN_TLS_TIMEOUT, MAX_TLS_TIMEOUT)
    }

    /// From connecting to the Welcome.
    pub(super) fn handshake_timeout(&self) -> Duration {
        self.tls_timeout() * HANDSHAKE_FACTOR
    }

    /// A handshake succeeded in this time.
    pub(super) fn established(&mut self, took: Duration) {
        self.latency.record(took / HANDSHAKE_FACTOR);
        (self.timeouts, self.was_busy) = (0, false);
    }

    /// Moves to the next server, and returns the pause before trying it.
    pub(super) fn failed(&mut self, failure: Failure, servers: &mut Servers) -> Duration {
        let is_round_over = servers.fails();
        match failure {
            Failure::Busy(delay) => {
                self.timeouts = 0;
                // Another server may be idle. If it is busy too, more attempts only cost them TLS handshakes.
                if !std::mem::replace(&mut self.was_busy, true) && servers.all().len() > 1 {
                    return Duration::ZERO;
                }
                let jitter = rand::random_range(1.0..1.2);
                return delay.min(MAX_PUSHBACK).mul_f64(jitter);
            }
            Failure::Timeout => self.timeouts += 1,
            Failure::Other => {}
        }
        if self.timeouts >= servers.all().len().max(1) {
            // Doubles the timeouts. Unlike a longer pause, that does not delay the session once a server responds.
            self.latency.record(self.tls_timeout() * 2 / 3);
            self.timeouts = 0;
        }
        if !is_round_over {
            return Duration::ZERO;
        }
        let pause = self.backoff.mul_f64(rand::random_range(0.8..1.2));
        self.backoff = BACKOFF.after(self.backoff);
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> Servers {
        Servers::new(["a", "b", "c"].map(str::to_owned).into(), Vec::new())
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_tries_one_other_server_and_then_honors_each_return_time() {
        let mut refusal = tonic::Status::unavailable("busy");
        assert_eq!(Failure::from(&refusal), Failure::Other);
        refusal.metadata_mut().insert(PUSHBACK, 20_000.into());
        let (mut retry, mut servers) = (Retry::default(), three());
        assert_eq!(
            retry.failed((&refusal).into(), &mut servers),
            Duration::ZERO
        );
        for next in ["c", "a", "b"] {
            let pause = retry.failed((&refusal).into(), &mut servers);
            assert!((20..=24).contains(&pause.as_secs()), "{pause:?}");
            assert_eq!(servers.current(), next);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn timeouts_double_only_when_all_servers_are_slow() {
        let (mut retry, mut servers) = (Retry::default(), three());
        for _ in 0..5 {
            retry.failed(Failure::Timeout, &mut servers);
            retry.established(Duration::from_secs(1));
        }
        for expected in [5.0, 10.0, 20.0, 40.0, 40.0] {
            for _ in 0..3 {
                assert!((retry.tls_timeout().as_secs_f64() - expected).abs() < 0.01);
                retry.failed(Failure::Timeout, &mut servers);
            }
        }
    }
}
