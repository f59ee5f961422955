//! `/journey`: when pods arrived and started on this node, and when it had their addresses as backends.
//!
//! The API server merges the nodes' pages into the journey of a workload.

use pintle_datapath::service::ServiceBackends;
use serde::Serialize;

use super::Sources;
use super::query::{JourneyQuery, Part};
use crate::pod::journey::Timeline;

/// Services per request to the synchroniser, which writes no maps while it answers.
const CHUNK: usize = 256;

/// Times are microseconds since the Unix epoch.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct JourneyPage {
    node: String,
    now_us: i64,
    agent_started_us: i64,
    pods: Vec<Timeline>,
    services_synced: bool,
    services: Vec<ServiceBackends>,
}

pub(super) async fn page(sources: &Sources, query: &JourneyQuery) -> JourneyPage {
    let services = services(sources, query).await;
    let pods = if query.only == Some(Part::Services) {
        Vec::new()
    } else {
        let matches = |uid: &str| query.pods.is_empty() || query.pods.contains(uid);
        sources.table.journeys().select(&query.namespace, matches)
    };
    JourneyPage {
        node: sources.node_name.clone(),
        now_us: sources.clock.now().as_microsecond(),
        agent_started_us: sources.started.as_microsecond(),
        pods,
        services_synced: services.is_some(),
        services: services.unwrap_or_default(),
    }
}

/// `None` while the node has no Service data path.
async fn services(sources: &Sources, query: &JourneyQuery) -> Option<Vec<ServiceBackends>> {
    let is_synced = sources.services.status().borrow().synced;
    if !is_synced || query.only == Some(Part::Pods) {
        return is_synced.then(Vec::new);
    }
    let key = |name: &String| format!("{}/{name}", query.namespace);
    let keys: Vec<String> = if query.services.is_empty() {
        let all = sources.state.services(&query.namespace);
        let names = all.iter().filter_map(|it| it.metadata.name.as_ref());
        names.map(key).collect()
    } else {
        query.services.iter().map(key).collect()
    };
    let mut services = Vec::new();
    for keys in keys.chunks(CHUNK) {
        let found = sources.services.backends(keys.to_vec()).await?;
        services.extend(found.into_iter().filter_map(|it| narrow(it, query)));
    }
    Some(services)
}

/// Keeps the addresses that are asked for. A Service with none of them stays only if it is named.
fn narrow(mut service: ServiceBackends, query: &JourneyQuery) -> Option<ServiceBackends> {
    let asked = &query.addresses;
    if asked.is_empty() {
        return Some(service);
    }
    service.backends.retain(|it| asked.contains(&it.address));
    service.unselected.retain(|it| asked.contains(it));
    let is_empty = service.backends.is_empty() && service.unselected.is_empty();
    (!is_empty || !query.services.is_empty()).then_some(service)
}
