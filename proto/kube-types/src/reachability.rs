//! How nodes report the peers that they cannot reach, and how the leader records its verdict.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use pintle_util::formats::UNREACHABLE_PEERS;
use pintle_util::sort::CollectTree as _;
use serde_json::{Value, json};

use crate::access::prelude::*;

/// The Node condition that is true while a node has no session and its peers cannot reach it. Its pods' endpoints are
/// then not ready.
pub const CONDITION: &str = "Unreachable";
/// The annotation with a node's [`Report`].
pub const REPORT: &str = "pintle.io/unreachable-peers";
/// The most peers in a report.
pub const MAX_REPORTED: usize = 24;
/// Fits that many of the longest names.
const MAX_REPORT_BYTES: usize = 8_192;

/// Whether [`CONDITION`] is true.
pub fn is_unreachable(node: &Node) -> bool {
    node.has_condition(CONDITION)
}

/// The watched peers that a node cannot reach, and since when by its clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report(pub BTreeMap<String, Timestamp>);

impl Report {
    /// A node's report. One that is invalid, too large or of a newer version is empty.
    pub fn of(node: &Node) -> Self {
        let read = || -> Option<BTreeMap<String, Timestamp>> {
            let text = node.metadata.annotations.as_ref()?.get(REPORT);
            let text = text.filter(|it| it.len() <= MAX_REPORT_BYTES)?;
            let peers: BTreeMap<String, String> = UNREACHABLE_PEERS.decode(text.as_bytes()).ok()?;
            let peers = Some(peers).filter(|it| it.len() <= MAX_REPORTED)?;
            let parse = |(name, since): (String, String)| Some((name, since.parse().ok()?));
            peers.into_iter().map(parse).collect()
        };
        Self(read().unwrap_or_default())
    }

    /// The merge patch that stores it in a Node. Version 1 has no `format` field, since its readers take every field for a peer.
    pub fn patch(&self) -> Value {
        let peers = self.0.iter().map(|(name, it)| (name, it.to_string()));
        let peers: BTreeMap<_, _> = peers.collect_tree();
        let text = (!peers.is_empty()).then(|| json!(peers).to_string());
        json!({"metadata": {"annotations": {REPORT: text}}})
    }
}
