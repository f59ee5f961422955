//! What the servers report of themselves: a slow disk, link or CPU, and a full store.

use std::collections::BTreeMap;

use pintle_kube_types::lookup::text;
use pintle_rest::Resource;
use pintle_util::slow::{self, Slow};
use pintle_util::store_quota::{self, Warning};
use serde_json::Value;

use super::document::Document;
use super::inquiry::{Inquiry, Need};
use super::{Cause, Code, Link};

const ROLE: &str = "node-role.kubernetes.io/control-plane";
const COMPONENT: Resource = Resource::new("", "v1", "componentstatuses", "ComponentStatus", false);
const STORE: &str = "etcd-0";

/// The object that reports on the store.
pub(super) fn store() -> Link {
    Link::new(&COMPONENT.kind, "", STORE)
}

/// For the list of all problems: a store that is full or nearly so.
pub(super) async fn quota(inquiry: &mut Inquiry<'_>) -> Option<Cause> {
    let store = inquiry.get(&COMPONENT, "", STORE, Need::Detail).await;
    quota_cause(&store.found()?["metadata"])
}

/// For a workload that is short of pods, because a full store also refuses the Events that would say so. Most users may
/// not read the ComponentStatus, so a failure is not listed.
pub(super) async fn refuses_pods(inquiry: &mut Inquiry<'_>) -> Option<Cause> {
    let body = inquiry.body(&COMPONENT.object("", STORE)).await.ok()?;
    let store: Value = serde_json::from_slice(&body).ok()?;
    quota_cause(&store["metadata"]).filter(|it| it.severity == super::Severity::Problem)
}

fn quota_cause(metadata: &Value) -> Option<Cause> {
    let warning = text(&metadata["annotations"][store_quota::ANNOTATION]);
    let warning: Warning = serde_json::from_str(warning).ok()?;
    let cause = if warning.exceeded {
        Cause::problem(
            Code::StoreFull,
            "the store is full, and refuses new objects",
        )
    } else {
        Cause::note(Code::StoreFull, "the store has used over 80 % of its quota")
    };
    let cause = cause.at(store()).facts([warning.usage, warning.largest]);
    Some(cause.advise(
        "Delete objects, or run `pintle status` on a server to see which one sets the quota",
    ))
}

/// Notes, because a slow server works.
pub(super) async fn slow(inquiry: &mut Inquiry<'_>, node: &Document) -> Vec<Cause> {
    if node["metadata"]["labels"][ROLE].is_null() {
        return Vec::new();
    }
    let store = inquiry.get(&COMPONENT, "", STORE, Need::Detail).await;
    let Some(store) = store.found() else {
        return Vec::new();
    };
    let servers = text(&store["metadata"]["annotations"][slow::ANNOTATION]);
    let servers: BTreeMap<String, Vec<Slow>> = serde_json::from_str(servers).unwrap_or_default();
    let name = node.name();
    let cause = |slow: &Slow| {
        Cause::note(Code::ServerSlow, format!("server {name} has a {slow}"))
            .fact("writes and failovers take longer while a quorum needs this server")
            .advise(format!("On that machine, {}", slow.part.advice()))
    };
    servers.get(name).into_iter().flatten().map(cause).collect()
}
