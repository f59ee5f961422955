//! Decodes a node's reports of its announced addresses and BGP sessions.

use pintle_kube_types::Status;
use pintle_kube_types::announce::Report;
use pintle_kube_types::bgp::SessionState;
use pintle_kube_types::node_session::NodeReport;
use pintle_proto::node::{ReportAnnouncements, ReportBgpSessions};
use pintle_util::sort::CollectTree as _;

pub(super) fn announcements(sent: &ReportAnnouncements) -> Result<NodeReport, Status> {
    let invalid = || Status::bad_request("invalid report: expected IP addresses and CIDRs");
    let links = sent.links.iter().map(|it| it.parse().ok());
    let held = sent.held.iter();
    let held = held.map(|(address, term)| Some((address.parse().ok()?, *term)));
    Ok(NodeReport::Announcements(Report {
        links: links.collect::<Option<_>>().ok_or_else(invalid)?,
        held: held.collect::<Option<_>>().ok_or_else(invalid)?,
    }))
}

pub(super) fn bgp_sessions(sent: ReportBgpSessions) -> NodeReport {
    let states = sent.sessions.into_iter().map(|(name, session)| {
        let state = match (session.established, session.problem) {
            (true, None) => SessionState::Established,
            (true, Some(warning)) => SessionState::Degraded(warning),
            (false, error) => SessionState::Down(error.unwrap_or_default()),
        };
        (name, state)
    });
    NodeReport::Bgp(states.collect_tree())
}
