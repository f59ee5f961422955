//! The addresses that this node holds: in `pintle status`, in its report to the server, and for a planned stop.

use std::net::IpAddr;
use std::time::Duration;

use pintle_kube_types::announce::Report;
use pintle_kube_types::node_session::NodeReport;
use pintle_proto::admin::{Check, Health};
use pintle_view::health::check;
use pintle_view::{ClusterState, ControlPlane};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// For requests in flight, which the successor forwards here.
const DRAIN: Duration = Duration::from_secs(2);
/// Items in one line of `pintle status`.
const SHOWN: usize = 5;

/// Cheap to clone.
#[derive(Clone, Default)]
pub(in crate::reconcile) struct Announcements {
    report: watch::Sender<Option<Report>>,
    problems: watch::Sender<Vec<String>>,
    api_problem: watch::Sender<Option<String>>,
    pub(super) leaving: CancellationToken,
}

fn holds_any(report: Option<&Report>) -> bool {
    report.is_some_and(|it| !it.held.is_empty())
}

fn summary(items: &[String], separator: &str) -> String {
    match items.split_at_checked(SHOWN) {
        Some((shown, rest)) if !rest.is_empty() => {
            format!("{} and {} more", shown.join(separator), rest.len())
        }
        _ => items.join(separator),
    }
}

impl Announcements {
    pub(super) fn set(
        &self,
        report: Option<Report>,
        problems: Vec<(Option<IpAddr>, String)>,
        api: Option<IpAddr>,
    ) {
        self.report
            .send_if_modified(|known| std::mem::replace(known, report) != *known);
        let (mut of_api, others): (Vec<_>, Vec<_>) = problems
            .into_iter()
            .partition(|(address, _)| api.is_some() && *address == api);
        self.api_problem
            .send_replace(of_api.pop().map(|(_, text)| text));
        self.problems
            .send_replace(others.into_iter().map(|(_, text)| text).collect());
    }

    /// Gives all addresses to other nodes, for good.
    pub(in crate::reconcile) async fn hand_over(&self, state: &ClusterState) {
        if !state.has_peers() {
            return;
        }
        let mut report = self.report.subscribe();
        let held_any = holds_any(report.borrow().as_ref());
        self.leaving.cancel();
        if held_any {
            let released = async { drop(report.wait_for(|it| !holds_any(it.as_ref())).await) };
            if tokio::time::timeout(HANDOVER_TIMEOUT, released)
                .await
                .is_err()
            {
                tracing::warn!("timed out handing over the announced addresses");
            }
            tokio::time::sleep(DRAIN).await;
        }
    }

    /// Why other machines may not reach the API's address. A server reaches it even then.
    pub(in crate::reconcile) fn api_check(&self) -> Option<Check> {
        let detail = self.api_problem.borrow().clone()?;
        let hint = "it must be an unused address on the subnet of a running server, or a BGPNeighbor must announce it; see `kubectl get clusterconfig cluster -o yaml`";
        Some(check(
            "data path",
            "api address",
            Health::Degraded,
            detail,
            hint,
        ))
    }

    /// `None` if the node holds nothing and knows of no problem.
    pub(in crate::reconcile) fn check(&self) -> Option<Check> {
        let problems = self.problems.borrow().clone();
        let (health, detail, hint) = if problems.is_empty() {
            let report = self
                .report
                .borrow()
                .clone()
                .filter(|it| !it.held.is_empty())?;
            let held: Vec<_> = report.held.keys().map(ToString::to_string).collect();
            (Health::Ok, format!("holds {}", summary(&held, ", ")), "")
        } else {
            let hint = "an address must be unused, and needs a node in its subnet that is not excluded from load balancers, \
                and with externalTrafficPolicy: Local has an endpoint";
            (Health::Degraded, summary(&problems, "; "), hint)
        };
        Some(check("data path", "announcements", health, detail, hint))
    }

    /// Keeps the server's copy of the report current. Never returns.
    pub(super) async fn publish(&self, state: &ClusterState, control_plane: &dyn ControlPlane) {
        let report = |it: &Option<Report>| it.clone().map(NodeReport::Announcements);
        pintle_view::report::publish(self.report.subscribe(), report, state, control_plane).await;
    }
}
