//! Fetches the nodes' `/stats/usage` when a request needs it, and keeps it for a few seconds.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::request::warnings;
use crate::stream::{NodeProxy, page};

/// How long a report or a failure is reused.
const TTL: Duration = Duration::from_secs(5);
/// Includes the second that an idle node takes for its two samples.
const TIMEOUT: Duration = Duration::from_secs(4);
/// How long a node that timed out is not asked again, so that it delays few requests.
const SILENT_TTL: Duration = Duration::from_secs(30);
/// Nodes that one request asks at a time.
const CONCURRENCY: usize = 256;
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

struct Fetched {
    result: Result<Arc<Report>, String>,
    expires: Instant,
}

/// The latest fetch from each node. Concurrent requests share one.
#[derive(Default)]
pub(super) struct Reports(Mutex<HashMap<String, Arc<OnceCell<Fetched>>>>);

impl Reports {
    /// The reports of those nodes that respond; the response gets a warning for the others.
    pub(super) async fn get(
        &self,
        proxy: &Arc<dyn NodeProxy>,
        nodes: BTreeSet<String>,
    ) -> HashMap<String, Arc<Report>> {
        let fetches = self.slots(nodes).into_iter().map(|(node, slot)| {
            let proxy = proxy.clone();
            async move {
                let fetched = slot.get_or_init(|| Box::pin(fetch(&*proxy, &node))).await;
                (node, fetched.result.clone())
            }
        });
        let fetches: Vec<_> = fetches.collect();
        let mut results = stream::iter(fetches).buffer_unordered(CONCURRENCY);
        let (mut reports, mut failures) = (HashMap::new(), Vec::new());
        while let Some((node, result)) = results.next().await {
            match result {
                Ok(report) => drop(reports.insert(node, report)),
                Err(why) => failures.push(format!("no metrics from node {node}: {why}")),
            }
        }
        failures.sort();
        failures.truncate(MAX_WARNINGS);
        warnings::add(failures);
        reports
    }

    fn slots(&self, nodes: BTreeSet<String>) -> Vec<(String, Arc<OnceCell<Fetched>>)> {
        let (mut slots, now) = (self.0.lock(), Instant::now());
        slots.retain(|_, slot| match slot.get() {
            Some(fetched) => now < fetched.expires,
            None => Arc::strong_count(slot) > 1,
        });
        let slot = |node: String| (node.clone(), slots.entry(node).or_default().clone());
        nodes.into_iter().map(slot).collect()
    }
}

async fn fetch(proxy: &dyn NodeProxy, node: &str) -> Fetched {
    let response = tokio::time::timeout(TIMEOUT, page(proxy, node, "/stats/usage", "")).await;
    let ttl = if response.is_ok() { TTL } else { SILENT_TTL };
    let result = match response {
        Ok(Ok(response)) => serde_json::from_slice::<Report>(response.body())
            .map(Arc::new)
            .map_err(|error| format!("invalid response: {error}")),
        Ok(Err(status)) => Err(status.message),
        Err(_elapsed) => Err(format!("no response within {TIMEOUT:?}")),
    };
    Fetched {
        result,
        expires: Instant::now() + ttl,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use async_trait::async_trait;
    use pintle_kube_types::Status;
    use pintle_proto::node::open_stream::Target;

    use super::*;
    use crate::stream::NodeStream;

    /// Nodes that never respond.
    #[derive(Default)]
    struct Silent(AtomicUsize);

    #[async_trait]
    impl NodeProxy for Silent {
        async fn open(&self, _: &str, _: Target) -> Result<NodeStream, Status> {
            self.0.fetch_add(1, Ordering::Relaxed);
            std::future::pending().await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_nodes_cost_one_timeout_for_all_requests() {
        let (silent, reports) = (Arc::new(Silent::default()), Reports::default());
        let proxy: Arc<dyn NodeProxy> = silent.clone();
        let get = || reports.get(&proxy, (0..100).map(|i| format!("n{i}")).collect());
        let (began, calls) = (Instant::now(), || silent.0.load(Ordering::Relaxed));
        let (one, other) = tokio::join!(get(), get());
        assert!(one.is_empty() && other.is_empty() && get().await.is_empty());
        assert_eq!((began.elapsed(), calls()), (TIMEOUT, 100));
        tokio::time::sleep(SILENT_TTL).await;
        get().await;
        assert_eq!(calls(), 200);
    }
}
