//! Sends the node's reports of its announced addresses, BGP sessions, watchdog, frontends and host ports.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::bgp::SessionState;
use pintle_kube_types::node_session::NodeReport;
use pintle_proto::node::request::Request;
use pintle_proto::node::{BgpSession, ReportAnnouncements, ReportBgpSessions};
use tokio::sync::watch;

use crate::{ClusterState, ControlPlane, RequestError};

/// Limits the rate of writes to the Node.
const INTERVAL: Duration = Duration::from_millis(200);
const RETRY: Duration = Duration::from_secs(2);

/// Sends the report of the newest value, if it has one, whenever the Node lacks it. Never returns.
pub async fn publish<T>(
    mut values: watch::Receiver<T>,
    report: fn(&T) -> Option<NodeReport>,
    state: &ClusterState,
    control_plane: &dyn ControlPlane,
) {
    let mut nodes = state.watch_node();
    loop {
        control_plane.connected().await;
        let report = report(&values.borrow_and_update());
        if let (Some(report), Some(node)) = (report, state.node())
            && !report.is_stored_in(&node)
        {
            let name = node.name();
            if let Err(error) = send(&report, name, control_plane).await {
                tracing::warn!(%error, ?report, "failed to send the node's report");
                pintle_supervisor::retrying("send the node's report", &error, RETRY);
                tokio::time::sleep(RETRY).await;
                continue;
            }
            tokio::time::sleep(INTERVAL).await;
        }
        tokio::select! {
            Ok(()) = values.changed() => {}
            _ = nodes.changed() => {}
        }
    }
}

async fn send(
    report: &NodeReport,
    node: &str,
    control_plane: &dyn ControlPlane,
) -> Result<(), RequestError> {
    let request = match report {
        // The session has no request for these reports.
        NodeReport::Fencing(_) | NodeReport::Frontends(_) | NodeReport::HostPorts(_) => {
            let patch = report.patch();
            return control_plane
                .patch::<Node>(None, node, &patch, None)
                .await
                .map(drop);
        }
        NodeReport::Announcements(report) => {
            let held = report.held.iter();
            Request::ReportAnnouncements(ReportAnnouncements {
                links: report.links.iter().map(ToString::to_string).collect(),
                held: held.map(|(at, term)| (at.to_string(), *term)).collect(),
            })
        }
        NodeReport::Bgp(states) => {
            let session = |state: &SessionState| BgpSession {
                established: state.is_established(),
                problem: match state {
                    SessionState::Established => None,
                    SessionState::Degraded(text) | SessionState::Down(text) => Some(text.clone()),
                },
            };
            let sessions = states.iter().map(|(name, it)| (name.clone(), session(it)));
            Request::ReportBgpSessions(ReportBgpSessions {
                sessions: sessions.collect(),
            })
        }
    };
    control_plane.call(request).await.map(drop)
}

#[cfg(test)]
mod tests {
    use pintle_proto::node::{Change, Delta, Resource};
    use serde_json::json;
    use tokio::sync::mpsc;

    use super::*;
    use crate::testing;

    /// The first two requests of a node whose server is unavailable.
    async fn requests(report: NodeReport) -> [Request; 2] {
        let (sender, mut received) = mpsc::unbounded_channel();
        let server = testing::control_plane(move |request| {
            sender.send(request).unwrap();
            let status = json!({"code": 503}).to_string();
            Err(RequestError::refused(status.as_bytes()))
        });
        let state = ClusterState::new();
        state.apply(&Delta {
            changes: vec![Change {
                resource: Resource::Node.into(),
                key: "a".to_owned(),
                object: r#"{"metadata":{"name":"a"}}"#.into(),
                ..Change::default()
            }],
            ..Delta::default()
        });
        let (_reports, reports) = watch::channel(Some(report));
        let two = async { [received.recv().await, received.recv().await] };
        tokio::select! {
            () = publish(reports, Clone::clone, &state, &*server) => unreachable!(),
            two = two => two.map(Option::unwrap),
        }
    }

    #[tokio::test]
    async fn a_refused_report_is_sent_again() {
        let bgp = NodeReport::Bgp([("tor".into(), SessionState::Degraded("slow".into()))].into());
        let session = BgpSession {
            established: true,
            problem: Some("slow".to_owned()),
        };
        let typed = Request::ReportBgpSessions(ReportBgpSessions {
            sessions: [("tor".to_owned(), session)].into(),
        });
        assert_eq!(requests(bgp).await, [typed.clone(), typed]);
    }
}
