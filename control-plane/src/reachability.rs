//! Marks a node whose session is lost and whose peers cannot reach it.
//!
//! Runs on the leader. Watches the [`Report`]s of the Nodes, and asks a reported node's agent for a page. Writes the
//! Node's [`CONDITION`], and Events. Reacts next: the endpoint controllers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::{Node, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use pintle_api::stream::NodeProxy;
use pintle_client::{Client, EventRecorder, Informer, InformerEvent, Patch};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::cluster_config::{self, Spec};
use pintle_kube_types::reachability::{CONDITION, Report, is_unreachable};
use pintle_proto::node::MetricsTarget;
use pintle_proto::node::open_stream::Target;
use pintle_util::sort::CollectTree as _;
use serde_json::json;
use tokio::time::sleep;

/// The peers that must agree, so that no single node can take another one out.
const QUORUM: usize = 2;
/// How long a reported node's agent has to respond.
const SESSION_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before it is asked again, and the same once its grace period is over.
const RECHECK: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];
const RETRY: Duration = Duration::from_secs(1);
/// The witnesses that a message names.
const NAMED: usize = 3;

/// The nodes that cannot reach a node, and since when.
type Witnesses<'a> = Vec<(&'a str, Timestamp)>;

/// What the Nodes say.
struct Evidence {
    nodes: Informer<Node>,
    /// The leader's node.
    own: String,
    /// Those that are not empty, by the node that wrote them.
    reports: BTreeMap<String, Report>,
    marked: BTreeSet<String>,
}

/// The report of any other node may be out of date.
fn is_witness(node: &Node) -> bool {
    node.is_ready() && !is_unreachable(node)
}

impl Evidence {
    fn note(&mut self, event: &InformerEvent<Node>) {
        let (InformerEvent::Added(node)
        | InformerEvent::Updated { new: node, .. }
        | InformerEvent::Deleted(node)) = event
        else {
            return;
        };
        let name = node.name();
        self.reports.remove(name);
        self.marked.remove(name);
        let Some(node) = self.nodes.get(name) else {
            return;
        };
        let report = Report::of(&node);
        if !report.0.is_empty() && is_witness(&node) {
            self.reports.insert(name.to_owned(), report);
        }
        if is_unreachable(&node) {
            self.marked.insert(name.to_owned());
        }
    }

    /// The nodes that are unreachable unless their agent responds. One witness keeps a mark, so that it outlasts the
    /// loss of another witness. The leader's own node decides alone where no other could confirm.
    fn suspects(&self) -> BTreeMap<&str, Witnesses<'_>> {
        let mut suspects = BTreeMap::<&str, Witnesses<'_>>::new();
        for (witness, report) in &self.reports {
            for (node, since) in report.0.iter().filter(|it| it.0 != witness) {
                suspects.entry(node).or_default().push((witness, *since));
            }
        }
        suspects.retain(|node, witnesses| {
            let could_confirm =
                |it: &Arc<Node>| is_witness(it) && ![*node, &self.own].contains(&it.name());
            self.nodes.get(node).is_some()
                && (witnesses.len() >= QUORUM
                    || self.marked.contains(*node)
                    || witnesses[0].0 == self.own && !self.nodes.list().iter().any(could_confirm))
        });
        suspects
    }
}

/// Runs until it is dropped. `own` is the name of this server's node.
pub(crate) async fn run(client: Client, agents: &dyn NodeProxy, own: String) {
    let nodes: Informer<Node> = client.informer();
    let settings = client.dyn_informer(&cluster_config::RESOURCE);
    let (mut changes, mut edits) = (nodes.subscribe(), settings.subscribe());
    nodes.synced().await;
    settings.synced().await;
    let recorder = EventRecorder::new(&client, "node-controller");
    let mut evidence = Evidence {
        nodes: nodes.clone(),
        own,
        reports: BTreeMap::new(),
        marked: BTreeSet::new(),
    };
    // Whether each suspect's agent has responded; `None` during the first check.
    let mut sessions = BTreeMap::<String, Option<bool>>::new();
    let (mut checks, mut checking) = (FuturesUnordered::new(), BTreeSet::new());
    let (mut is_on, mut has_failed) = (true, false);
    loop {
        tokio::select! {
            biased;
            Some(_) = edits.next() => {
                let spec = settings.get(cluster_config::NAME).map(|it| Spec::of(&it.object));
                is_on = spec.and_then(|it| it.traffic_failover) != Some(false);
            }
            Some((node, has_session)) = checks.next() => {
                checking.remove(&node);
                if let Some(known) = sessions.get_mut(&node) {
                    *known = Some(has_session);
                }
            }
            Some(change) = changes.next() => evidence.note(&change),
            () = sleep(RETRY), if has_failed => {}
            else => return,
        }
        while let Some(change) = changes.try_next() {
            evidence.note(&change);
        }
        let mut suspects = evidence.suspects();
        suspects.retain(|_, _| is_on);
        sessions.retain(|node, _| suspects.contains_key(node.as_str()));
        let concerned = suspects.keys().copied();
        let concerned = concerned.chain(evidence.marked.iter().map(String::as_str));
        let concerned: BTreeSet<&str> = concerned.collect_tree();
        let mut writes = Vec::new();
        for node in concerned.into_iter().filter_map(|it| nodes.get(it)) {
            let mut witnesses = suspects.get(node.name());
            if witnesses.is_some() {
                let has_session = *sessions.entry(node.name().to_owned()).or_default();
                if checking.insert(node.name().to_owned()) {
                    let is_overdue = node.is_disconnected();
                    let delay = has_session.map(|_| RECHECK[usize::from(is_overdue)]);
                    checks.push(check(agents, node.name().to_owned(), delay));
                }
                let Some(has_session) = has_session else {
                    continue;
                };
                witnesses = witnesses.filter(|_| !has_session);
            }
            if witnesses.is_some() != is_unreachable(&node) {
                writes.push(mark(&client, &recorder, node, witnesses));
            }
        }
        has_failed = futures_util::future::join_all(writes)
            .await
            .contains(&false);
    }
}

/// Whether the node's agent opens a stream, via any server.
async fn check(agents: &dyn NodeProxy, node: String, delay: Option<Duration>) -> (String, bool) {
    sleep(delay.unwrap_or_default()).await;
    let page = Target::Metrics(MetricsTarget {
        path: "/healthz".to_owned(),
        query: String::new(),
    });
    let opened = pintle_progress::timeout(SESSION_TIMEOUT, agents.open(&node, page)).await;
    (node, matches!(opened, Ok(Ok(_))))
}

/// Sets the condition, or without witnesses clears it. False if that has to be repeated.
async fn mark(
    client: &Client,
    recorder: &EventRecorder,
    node: Arc<Node>,
    witnesses: Option<&Witnesses<'_>>,
) -> bool {
    let (status, reason, type_, event, message) = if let Some(witnesses) = witnesses {
        let named = witnesses.iter().take(NAMED);
        let named = named.map(|(name, since)| format!("{name} (since {since:.0})"));
        let named = named.collect::<Vec<_>>().join(", ");
        let message = format!("no session, and no response to probes from {named}");
        (
            "True",
            "NoPeerResponse",
            "Warning",
            "NodeUnreachable",
            message,
        )
    } else {
        let message = "the node has a session, or no peer reports it any more".to_owned();
        ("False", "Reachable", "Normal", "NodeReachable", message)
    };
    let patch = Patch::Strategic(json!({
        "metadata": {"resourceVersion": node.metadata.resource_version},
        "status": {"conditions": [{
            "type": CONDITION, "status": status, "reason": reason, "message": message,
            "lastTransitionTime": Time(client.now()),
        }]},
    }));
    let written = client.patch_raw::<Node>(None, node.name(), &patch, Some("status"));
    match written.await {
        Ok(_) => {
            tracing::info!(node = node.name(), "{event}: {message}");
            let regarding = ObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Node".to_owned()),
                name: node.metadata.name.clone(),
                uid: node.metadata.uid.clone(),
                ..ObjectReference::default()
            };
            recorder.record(regarding, type_, event, message);
            true
        }
        // The informer is about to deliver the newer Node.
        Err(error) if error.is_conflict() || error.is_not_found() => true,
        Err(error) => {
            tracing::warn!(node = node.name(), %error, "failed to write the condition {CONDITION}");
            pintle_supervisor::retrying("write a Node's reachability", &error, RETRY);
            false
        }
    }
}

#[cfg(test)]
mod tests;
