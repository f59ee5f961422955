//! What the servers report of themselves: a slow disk, link or CPU, and a full store.

use std::collections::BTreeMap;

use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::{ComponentStatus, Node};
use pintle_kube_types::access::prelude::*;
use pintle_rest::{Kind as _, Object};
use pintle_util::slow::{self, Slow};
use pintle_util::store_quota::{self, Warning};

use super::inquiry::{Inquiry, Need};
use super::{Cause, Code, Link};

const ROLE: &str = "node-role.kubernetes.io/control-plane";
const STORE: &str = "etcd-0";

/// The object that reports on the store.
pub(super) fn store() -> Link {
    Link::new(ComponentStatus::KIND, "", STORE)
}

/// For the list of all problems: a store that is full or nearly so.
pub(super) async fn quota(inquiry: &mut Inquiry<'_>) -> Option<Cause> {
    let store = inquiry
        .get::<ComponentStatus>("", STORE, Need::Detail)
        .await;
    quota_cause(store.found()?.annotation(store_quota::ANNOTATION)?)
}

/// For a workload that is short of pods, because a full store also refuses the Events that would say so. Most users may
/// not read the ComponentStatus, so a failure is not listed.
pub(super) async fn refuses_pods(inquiry: &mut Inquiry<'_>) -> Option<Cause> {
    let path = ComponentStatus::RESOURCE.object("", STORE);
    let body = inquiry.body(&path).await.ok()?;
    let store = inquiry.decoded(
        ComponentStatus::KIND,
        STORE,
        Object::new(body),
        Need::Detail,
    )?;
    quota_cause(store.annotation(store_quota::ANNOTATION)?)
        .filter(|it| it.severity == super::Severity::Problem)
}

fn quota_cause(warning: &str) -> Option<Cause> {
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
pub(super) async fn slow(inquiry: &mut Inquiry<'_>, node: &Node) -> Vec<Cause> {
    if node.label(ROLE).is_none() {
        return Vec::new();
    }
    let store = inquiry
        .get::<ComponentStatus>("", STORE, Need::Detail)
        .await;
    let Some(store) = store.found() else {
        return Vec::new();
    };
    let servers = store.annotation(slow::ANNOTATION).unwrap_or_default();
    let servers: BTreeMap<String, Vec<Slow>> = serde_json::from_str(servers).unwrap_or_default();
    let name = node.name();
    let cause = |slow: &Slow| {
        Cause::note(Code::ServerSlow, format!("server {name} has a {slow}"))
            .fact("writes and failovers take longer while a quorum needs this server")
            .advise(format!("On that machine, {}", slow.part.advice()))
    };
    servers.get(name).into_iter().flatten().map(cause).collect()
}
