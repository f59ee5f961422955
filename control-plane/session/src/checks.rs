//! The lines of `pintle status` about nodes that wait for admission or for their state.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::node_session::BEHIND_CONDITION;
use pintle_proto::admin::{Check, Health};
use pintle_util::duration;
use pintle_util::sort::Order as _;

use crate::admission::Admission;

/// The nodes that a line names.
const MAX_NAMED: usize = 3;

fn degraded(name: &str, detail: String, hint: &str) -> Check {
    Check {
        component: "control plane".to_owned(),
        name: name.to_owned(),
        health: Health::Degraded.into(),
        detail,
        hint: hint.to_owned(),
    }
}

pub(super) fn admission(admission: &Admission) -> Option<Check> {
    admission.is_backlogged().then(|| {
        let time = duration::go(admission.start_time());
        let detail =
            format!("nodes wait for their turn to connect; a session takes {time} to start");
        let hint = "this ends by itself, and the wait does not count against the nodes";
        degraded("session admission", detail, hint)
    })
}

/// The report of a node that has become unreachable since is out of date.
fn lag(node: &Node) -> Option<String> {
    let behind = node
        .true_condition(BEHIND_CONDITION)
        .filter(|_| !node.is_disconnected())?;
    let (name, message) = (node.metadata.name.as_ref()?, behind.message.as_ref()?);
    Some(format!("{name} is {message}"))
}

pub(super) fn behind(nodes: &[Arc<Node>]) -> Option<Check> {
    let mut lags: Vec<_> = nodes.iter().filter_map(|it| lag(it)).collect();
    lags.order();
    if lags.len() > MAX_NAMED {
        let more = lags.drain(MAX_NAMED..).count();
        lags.push(format!("and {more} more"));
    }
    let hint =
        "their pods keep running, but changes reach them late; check their links to the servers";
    (!lags.is_empty()).then(|| degraded("nodes behind", lags.join("; "), hint))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_reachable_nodes_that_are_behind_are_named() {
        let node = |name: &str, behind: &str, ready: &str| -> Arc<Node> {
            let node = json!({"metadata": {"name": name}, "status": {"conditions": [
                {"type": BEHIND_CONDITION, "status": behind, "message": "late"},
                {"type": "Ready", "status": ready},
            ]}});
            Arc::new(serde_json::from_value(node).unwrap())
        };
        let mut nodes = vec![
            node("well", "False", "True"),
            node("lost", "True", "Unknown"),
        ];
        assert_eq!(behind(&nodes), None);
        nodes.extend(["e", "d", "c", "b", "a"].map(|name| node(name, "True", "True")));
        let detail = behind(&nodes).unwrap().detail;
        assert_eq!(detail, "a is late; b is late; c is late; and 2 more");
    }
}
