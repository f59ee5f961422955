//! Fetches the nodes' `/stats/usage` when a request needs it, and keeps it for a few seconds.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use pintle_api::config::ApiConfig;
use pintle_api::request::warnings;
use pintle_util::sort::CollectTree as _;
use serde::Deserialize;

use crate::kinds::node_pages::{NodePage, NodePages, Request, Response};

/// Unreachable nodes that a response names in warnings.
const MAX_WARNINGS: usize = 5;

/// The usage of a node or a container.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Figures {
    pub(super) timestamp_nanos: i64,
    pub(super) window_nanos: u64,
    pub(super) nano_cores: u64,
    pub(super) working_set_bytes: u64,
}

/// What one node reports.
#[derive(Debug, Deserialize)]
pub(super) struct Report {
    pub(super) node: Option<Figures>,
    /// By `NAMESPACE/NAME`, then by container.
    pub(super) pods: HashMap<String, BTreeMap<String, Figures>>,
}

impl NodePage for Report {
    const PATH: &'static str = "/stats/usage";
    /// Includes the second that an idle node takes for its two samples.
    const TIMEOUT: Duration = Duration::from_secs(4);
    const TTL: Duration = Duration::from_secs(5);
    const SILENT_TTL: Duration = Duration::from_secs(30);
}

/// The latest report of each node.
#[derive(Default)]
pub(super) struct Reports(NodePages<Report>);

impl Reports {
    /// The reports of those nodes that respond; the response gets a warning for the others.
    pub(super) async fn get(
        &self,
        config: &ApiConfig,
        nodes: BTreeSet<String>,
    ) -> HashMap<String, Arc<Response<Report>>> {
        let request = |node| Request {
            node,
            query: String::new(),
        };
        let requests = nodes.into_iter().map(request).collect_tree();
        let outcomes = self.0.get(&*config.node_proxy, &*config.clock, requests);
        let (mut reports, mut failures) = (HashMap::new(), Vec::new());
        for (Request { node, .. }, outcome) in outcomes.await {
            match outcome {
                Ok(report) => drop(reports.insert(node, report)),
                Err(why) => failures.push(format!("no metrics from node {node}: {why}")),
            }
        }
        failures.truncate(MAX_WARNINGS);
        warnings::add(failures);
        reports
    }
}
