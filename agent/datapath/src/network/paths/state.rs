//! Decides a path's transport, MTU and health from its measurements and the peer's signals. Pure.
//!
//! Traffic moves only to a transport that a probe has just passed. A trial opens the VXLAN port, so it needs the peer's
//! agreement: a node that is down, starting or of an older release causes none.

use std::time::Duration;

use pintle_ebpf_abi::OVERLAY_PORT;
use pintle_ebpf_abi::link::WIREGUARD_PORT;
use tokio::time::Instant;

use super::measure::{Measurement, Reply};
use super::signal::Signal;
use super::{Choice, Mode, Path, PathStatus, Transport};

const INTERVAL: Duration = Duration::from_secs(5);
const FAILING_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Consecutive failures before a path is reported, which take at least `GRACE`.
const FAILURES: u32 = 3;
const GRACE: Duration = Duration::from_secs(5);
/// Consecutive successes before traffic returns to a direct route.
const SUCCESSES: u32 = 3;
/// Longer than a round of probes in a large cluster.
const SIGNAL_TTL: Duration = Duration::from_mins(10);

#[derive(Debug)]
pub(super) struct State {
    pub(super) path: Path,
    /// Differs from the path's until the routes follow.
    pub(super) choice: Choice,
    pub(super) due: Instant,
    /// Whether the next measurement goes ahead of the periodic ones.
    pub(super) is_urgent: bool,
    last: Measurement,
    failures: u32,
    failing_since: Option<Instant>,
    /// When the peer last signalled a failure.
    peer_failed: Option<Instant>,
    direct_successes: u32,
    is_up: Option<bool>,
    problem: Option<String>,
}

impl State {
    pub(super) fn new(path: Path, now: Instant) -> Self {
        Self {
            choice: path.choice,
            path,
            due: now,
            is_urgent: true,
            last: Measurement::default(),
            failures: 0,
            failing_since: None,
            peer_failed: None,
            direct_successes: 0,
            is_up: None,
            problem: None,
        }
    }

    /// The route has changed. A reported failure stands until a probe passes.
    pub(super) fn rerouted(&mut self, path: Path, now: Instant) {
        if (path.address, path.transport) != (self.path.address, self.path.transport) {
            self.is_up.take_if(|is_up| *is_up);
        }
        if path.transport == Transport::WireGuard {
            self.choice.mode = Mode::Default;
        }
        (self.path, self.failures) = (path, 0);
        (self.due, self.is_urgent) = (now, true);
    }

    pub(super) fn status(&self) -> PathStatus {
        PathStatus {
            path: self.path.clone(),
            is_up: self.is_up,
            is_mtu_measured: self.last.mtu.is_some(),
            problem: self.problem.clone(),
        }
    }

    /// Returns the signal for the peer.
    pub(super) fn measured(&mut self, found: Measurement, now: Instant) -> Option<Signal> {
        self.last = found;
        self.direct_successes = if found.direct_works {
            self.direct_successes.saturating_add(1)
        } else {
            0
        };
        if found.pods.is_some() {
            self.passed(now);
        } else {
            self.failed(now);
        }
        self.choice.mode = self.next_mode(now);
        if found.pods.is_none() {
            return found.node.map(|_| Signal::Failing);
        }
        self.can_return().then_some(Signal::DirectWorks)
    }

    /// Returns the signal to respond with.
    pub(super) fn signalled(&mut self, signal: Signal, now: Instant) -> Option<Signal> {
        match signal {
            Signal::Failing => {
                if self.peer_failed.replace(now).is_none() {
                    (self.due, self.is_urgent) = (now, true);
                }
                if self.choice.mode != Mode::Default || !self.needs_trial(now) {
                    return None;
                }
            }
            Signal::DirectWorks if self.can_return() => {}
            Signal::DirectWorks => return None,
        }
        self.choice.mode = Mode::Trial;
        Some(signal)
    }

    fn passed(&mut self, now: Instant) {
        (self.failures, self.failing_since, self.peer_failed) = (0, None, None);
        (self.due, self.is_urgent, self.is_up) = (now + INTERVAL, false, Some(true));
        let Path {
            node,
            pods,
            link_mtu,
            ..
        } = &self.path;
        self.choice.mtu = self
            .last
            .mtu
            .or(self.choice.mtu)
            .filter(|mtu| mtu < link_mtu);
        self.problem = self.choice.mtu.map(|mtu| {
            format!("the path to the pods of node {node} ({pods}) drops packets over {mtu} bytes, although its MTU is {link_mtu}")
        });
    }

    fn failed(&mut self, now: Instant) {
        self.failures = self.failures.saturating_add(1);
        let since = *self.failing_since.get_or_insert(now);
        self.is_urgent = self.failures < FAILURES || now < since + GRACE;
        if self.is_urgent {
            self.due = now + RETRY_INTERVAL;
            self.is_up.take_if(|is_up| *is_up);
            return;
        }
        let Path {
            node,
            address,
            pods,
            transport,
            ..
        } = &self.path;
        let vxlan = format!("VXLAN (UDP {OVERLAY_PORT})");
        let lost = |over: &str| format!("{address} responds, but probes over {over} are lost");
        let cause = match (self.last.node, self.choice.mode, transport) {
            (None, ..) => format!("{address} does not respond"),
            (.., Transport::WireGuard) => lost(&format!("WireGuard (UDP {WIREGUARD_PORT})")),
            (_, Mode::Default, Transport::Direct) => lost("the direct route"),
            (_, Mode::Default, Transport::Vxlan) => lost(&vxlan),
            _ => lost(&format!("the direct route and {vxlan}")),
        };
        self.problem = Some(format!(
            "cannot reach the pods of node {node} ({pods}): {cause}"
        ));
        (self.due, self.is_up) = (now + FAILING_INTERVAL, Some(false));
    }

    fn needs_trial(&self, now: Instant) -> bool {
        let is_agreed = match self.last.node {
            None => false,
            // Signals may be filtered too.
            Some(Reply::Tcp) => true,
            Some(Reply::Echo(_)) => self.peer_failed.is_some_and(|at| now < at + SIGNAL_TTL),
        };
        self.path.is_on_link && self.last.pods.is_none() && is_agreed
    }

    fn can_return(&self) -> bool {
        self.choice.mode == Mode::Fallback && self.direct_successes >= SUCCESSES
    }

    fn next_mode(&self, now: Instant) -> Mode {
        let Measurement {
            pods,
            direct_works,
            vxlan_works,
            ..
        } = self.last;
        let is_peer_direct = pods == Some(Reply::Echo(Transport::Direct));
        match self.choice.mode {
            Mode::Fallback if direct_works && (is_peer_direct || pods.is_none()) => Mode::Trial,
            Mode::Fallback => Mode::Fallback,
            _ if is_peer_direct || !self.path.is_on_link => Mode::Default,
            _ if vxlan_works && !direct_works => Mode::Fallback,
            // The peer may depend on this node's VXLAN link.
            mode if pods == Some(Reply::Tcp) => mode,
            _ if pods.is_some() || self.needs_trial(now) => Mode::Trial,
            _ => Mode::Default,
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
