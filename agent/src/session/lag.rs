//! Notices that the node's state takes long to reach it.

use std::fmt;
use std::time::Duration;

use k8s_openapi::api::core::v1::{NodeCondition, NodeStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::node_session::BEHIND_CONDITION;
use pintle_reason as reason;
use pintle_util::{duration, text};
use tokio::sync::watch;
use tokio::time::Instant;

/// A node is behind after this long, and its report is updated this often.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The link is saturated while deltas take longer than this, and the gaps between them are shorter.
const BRIEF: Duration = Duration::from_secs(1);

/// How far a node is behind on its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lag {
    /// Since it was last up to date.
    time: Duration,
    missing_bytes: u64,
    bytes_per_second: u64,
}

impl fmt::Display for Lag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [missing, rate] = [self.missing_bytes, self.bytes_per_second].map(text::bytes);
        f.write_str(&reason::BEHIND.with([&duration::show(self.time), &missing, &rate]))
    }
}

/// The Node's condition. A node that was never behind has none.
pub(crate) fn condition(
    lag: Option<Lag>,
    before: Option<&NodeStatus>,
    now: Timestamp,
) -> Option<NodeCondition> {
    let known = before.and_then(|status| status.condition(BEHIND_CONDITION));
    let (status, reason, message) = if let Some(lag) = lag {
        ("True", "SlowTransfer", lag.to_string())
    } else {
        known?;
        ("False", "UpToDate", "has received its state".to_owned())
    };
    let now = Time(Timestamp::from_second(now.as_second()).unwrap_or(now));
    let since = known.filter(|it| it.status == status);
    let since = since.and_then(|it| it.last_transition_time.clone());
    Some(NodeCondition {
        type_: BEHIND_CONDITION.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_transition_time: since.or_else(|| Some(now.clone())),
        last_heartbeat_time: Some(now),
    })
}

/// Follows the deltas in transit, across sessions.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    /// When the node was last up to date, and the earliest time of the next report.
    behind: Option<(Instant, Instant)>,
    /// When the delta in transit began.
    began: Option<Instant>,
    /// Its bytes that have and have not arrived.
    bytes: (usize, usize),
    due: Option<Instant>,
    pub(super) lag: watch::Sender<Option<Lag>>,
}

impl Transfers {
    pub(super) fn receiving(&mut self, bytes: (usize, usize)) {
        self.bytes = bytes;
        if self.began.is_none() {
            let now = Instant::now();
            let (_, report) = *self.behind.get_or_insert((now, now + REPORT_INTERVAL));
            (self.began, self.due) = (Some(now), Some(report.max(now + BRIEF)));
        }
    }

    pub(super) fn applied(&mut self) {
        if self.began.take().is_some_and(|it| it.elapsed() >= BRIEF) {
            self.due = Some(Instant::now() + BRIEF);
        } else {
            self.caught_up();
        }
    }

    /// The session ended.
    pub(super) fn interrupted(&mut self) {
        (self.began, self.due) = (None, None);
    }

    fn caught_up(&mut self) {
        (self.behind, self.due) = (None, None);
        self.lag.send_if_modified(|lag| lag.take().is_some());
    }

    /// Publishes the next change of the lag when it is due. Cancelling loses nothing.
    pub(super) async fn report(&mut self) {
        let Some(due) = self.due else {
            return std::future::pending().await;
        };
        tokio::time::sleep_until(due).await;
        let (Some(began), Some((since, report))) = (self.began, &mut self.behind) else {
            return self.caught_up();
        };
        *report = Instant::now() + REPORT_INTERVAL;
        self.due = Some(*report);
        let rate = self.bytes.0 as u128 * 1000 / began.elapsed().as_millis().max(1);
        self.lag.send_replace(Some(Lag {
            time: since.elapsed(),
            missing_bytes: self.bytes.1 as u64,
            bytes_per_second: u64::try_from(rate).unwrap_or(u64::MAX),
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The report after this many seconds.
    async fn wait(transfers: &mut Transfers, seconds: u64) -> Option<String> {
        let end = Instant::now() + Duration::from_secs(seconds);
        while (tokio::time::timeout_at(end, transfers.report()).await).is_ok() {}
        let lag = *transfers.lag.borrow();
        lag.map(|it| it.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_is_behind_across_deltas_and_sessions_until_its_link_is_idle() {
        let mut transfers = Transfers::default();
        transfers.receiving((1, 1));
        assert_eq!(wait(&mut transfers, 6).await, None);
        transfers.applied();
        transfers.receiving((400 << 10, 3 << 20));
        let expected = "behind on its state for 10s: 3.0MiB still to receive at 100.0KiB/s";
        assert_eq!(wait(&mut transfers, 5).await.unwrap(), expected);
        transfers.interrupted();
        assert!(wait(&mut transfers, 20).await.is_some());
        transfers.receiving((1, 1));
        assert!(wait(&mut transfers, 2).await.unwrap().contains("for 32s"));
        transfers.applied();
        assert_eq!(wait(&mut transfers, 2).await, None);
    }

    #[test]
    fn the_condition_appears_with_the_first_lag_and_then_turns_false() {
        let now = Timestamp::UNIX_EPOCH;
        assert_eq!(condition(None, None, now), None);
        let lag = Lag {
            time: REPORT_INTERVAL,
            missing_bytes: 1,
            bytes_per_second: 1,
        };
        let behind = condition(Some(lag), None, now).unwrap();
        assert_eq!(behind.status, "True");
        let before = NodeStatus {
            conditions: Some(vec![behind]),
            ..NodeStatus::default()
        };
        assert_eq!(condition(None, Some(&before), now).unwrap().status, "False");
    }
}
