//! A server whose disk, link or CPU is slow.

use std::collections::BTreeMap;

use pintle_kube_types::lookup::text;
use pintle_util::slow::{self, Slow};

use super::document::Document;
use super::inquiry::{Inquiry, Need};
use super::{Cause, Code};
use crate::Resource;

const ROLE: &str = "node-role.kubernetes.io/control-plane";
const COMPONENT: Resource = Resource::new("", "v1", "componentstatuses", "ComponentStatus", false);

/// Notes, because a slow server works.
pub(super) async fn slow(inquiry: &mut Inquiry<'_>, node: &Document) -> Vec<Cause> {
    if node["metadata"]["labels"][ROLE].is_null() {
        return Vec::new();
    }
    let store = inquiry.get(&COMPONENT, "", "etcd-0", Need::Detail).await;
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
