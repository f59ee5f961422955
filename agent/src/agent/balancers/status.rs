//! The addresses that this node holds: in `pintle status`, in the Node's annotation, and for a planned stop.

use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use pintle_kube_types::announce::{ANNOUNCES, Report};
use pintle_proto::admin::{Check, Health};
use pintle_view::{ClusterState, ControlPlane};
use serde_json::json;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::agent::checks::check;
use crate::session::SessionHandle;

/// Limits the rate of writes to the Node.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
const REPORT_RETRY: Duration = Duration::from_secs(2);
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// For requests in flight, which the successor forwards here.
const DRAIN: Duration = Duration::from_secs(2);
/// Items in one line of `pintle status`.
const SHOWN: usize = 5;

/// Cheap to clone.
#[derive(Clone, Default)]
pub(in crate::agent) struct Announcements {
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
    pub(in crate::agent) async fn hand_over(&self, state: &ClusterState) {
        if state.peers().is_empty() {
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
    pub(in crate::agent) fn api_check(&self) -> Option<Check> {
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
    pub(in crate::agent) fn check(&self) -> Option<Check> {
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

    /// Keeps the Node's annotation current.
    pub(super) async fn publish(self, state: ClusterState, session: SessionHandle) {
        let control_plane: &dyn ControlPlane = &session;
        let (mut reports, mut nodes) = (self.report.subscribe(), state.watch_node());
        loop {
            control_plane.connected().await;
            let text = reports.borrow_and_update().as_ref().map(Report::encode);
            if let (Some(text), Some(node)) = (text, state.node())
                && Report::text(&node) != Some(&text)
            {
                let name = node.metadata.name.as_deref().unwrap_or_default();
                let patch = json!({"metadata": {"annotations": {ANNOUNCES: text}}});
                let failure = control_plane
                    .patch::<Node>(None, name, &patch, None)
                    .await
                    .err();
                if let Some(error) = failure {
                    tracing::warn!(%error, "failed to report the announced addresses");
                    tokio::time::sleep(REPORT_RETRY).await;
                    continue;
                }
                tokio::time::sleep(REPORT_INTERVAL).await;
            }
            tokio::select! {
                _ = reports.changed() => {}
                Ok(()) = nodes.changed() => {}
            }
        }
    }
}
