//! This node's BGP sessions: in `pintle status`, metrics, Events and its report to the server.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use pintle_bgp::{State, Status};
use pintle_kube_types::bgp::{self, Neighbor, SessionState};
use pintle_kube_types::node_session::NodeReport;
use pintle_metrics::node::{BGP_ESTABLISHED, BGP_ROUTES, BGP_SESSION_UP};
use pintle_proto::admin::{Check, Health};
use pintle_util::sort::CollectTree as _;
use pintle_view::health::check;
use pintle_view::{ClusterState, ControlPlane, View};
use tokio::sync::watch;

use super::plan::Plan;

/// By neighbor.
pub(super) type Sessions = BTreeMap<String, Session>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Session {
    router: String,
    pub(super) is_up: bool,
    /// Why the node announces nothing, or less than it should.
    error: Option<String>,
    warning: Option<String>,
    routes: usize,
    established_total: u64,
    lacks_restart: bool,
}

impl Session {
    pub(super) fn of(
        name: &str,
        neighbor: &Neighbor,
        plan: &Plan,
        statuses: &BTreeMap<String, Status>,
    ) -> Self {
        let mut session = Self {
            router: format!("{} (AS {})", neighbor.address, neighbor.peer_asn),
            error: plan
                .errors
                .get(name)
                .cloned()
                .or_else(|| plan.note.map(str::to_owned)),
            ..Self::default()
        };
        if let Some(status) = statuses.get(name).filter(|_| plan.peers.contains_key(name)) {
            session.is_up = status.state == State::Established;
            session.error = status.error.clone().or(session.error);
            session.warning.clone_from(&status.warning);
            if session.is_up && session.warning.is_none() {
                session.warning = plan.unannounced(name, statuses);
            }
            session.routes = status.announced;
            session.established_total = status.established_total;
            session.lacks_restart = neighbor.restart_time_seconds > 0 && !status.graceful_restart;
        }
        session
    }

    /// For the report. It has no count of routes, or each new Service would cause a write to every Node.
    fn state(&self) -> SessionState {
        match (&self.error, &self.warning) {
            (Some(error), _) => SessionState::Down(error.clone()),
            _ if !self.is_up => {
                SessionState::Down("waiting for the data path or the router".to_owned())
            }
            (_, Some(warning)) => SessionState::Degraded(warning.clone()),
            _ => SessionState::Established,
        }
    }

    pub(super) fn check(&self, name: &str, node: Option<&Node>) -> Check {
        let (name, router, state) = (format!("bgp {name}"), &self.router, self.state());
        if state != SessionState::Established {
            let hint = "compare `kubectl get bgpneighbors -o yaml` with the router's configuration and log";
            return check(
                "data path",
                &name,
                Health::Degraded,
                format!("{router}: {state}"),
                hint,
            );
        }
        let notes = [
            (
                self.lacks_restart,
                "; the router offers no graceful restart",
            ),
            (node.is_some_and(bgp::is_cordoned), "; the node is cordoned"),
            (
                node.is_some_and(bgp::is_excluded),
                "; the node is excluded from load balancers",
            ),
        ];
        let mut detail = format!("{state} with {router}, routes: {}", self.routes);
        detail.extend(
            notes
                .into_iter()
                .filter_map(|(holds, text)| holds.then_some(text)),
        );
        check("data path", &name, Health::Ok, detail, "")
    }
}

/// Updates the metrics, and records an Event for each change of a session.
pub(super) fn record(view: &View, old: &Sessions, new: &Sessions) {
    for family in [&BGP_SESSION_UP, &BGP_ROUTES] {
        family.retain(|[name]| new.contains_key(name));
    }
    BGP_ESTABLISHED.retain(|[name]| new.contains_key(name));
    for (name, session) in new {
        let old = old.get(name).cloned().unwrap_or_default();
        let labels = [name.as_str()];
        BGP_SESSION_UP.with(labels).set(session.is_up.into());
        BGP_ROUTES
            .with(labels)
            .set(session.routes.try_into().unwrap_or(i64::MAX));
        BGP_ESTABLISHED.with(labels).inc_by(
            session
                .established_total
                .saturating_sub(old.established_total),
        );
        let reason = match (old.is_up, session.is_up) {
            (false, true) => "BGPSessionEstablished",
            (_, false) if session.error.is_some() && session.error != old.error => "BGPSessionDown",
            _ => continue,
        };
        let message = format!(
            "BGPNeighbor {name}, {}: {}",
            session.router,
            session.state()
        );
        view.events.node(
            view.state.node().as_deref(),
            !session.is_up,
            reason,
            message,
        );
    }
}

/// Keeps the server's copy of the states current. Never returns.
pub(super) async fn publish(
    sessions: watch::Receiver<Sessions>,
    state: &ClusterState,
    control_plane: &dyn ControlPlane,
) {
    let report = |sessions: &Sessions| {
        let states = sessions.iter().map(|(name, it)| (name.clone(), it.state()));
        Some(NodeReport::Bgp(states.collect_tree()))
    };
    pintle_view::report::publish(sessions, report, state, control_plane).await;
}
