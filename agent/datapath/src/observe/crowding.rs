//! Says which table is nearly full or refuses entries, and who fills it. Pure.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use pintle_ebpf_abi::table::{self, Counter};
use pintle_view::ClusterChange;
use tokio::time::Instant;

use crate::service::tables::Usage;

/// How long a refusal is reported.
pub(crate) const RECENT: Duration = Duration::from_mins(1);

/// The refusals of one table.
#[derive(Debug, Default)]
pub(crate) struct Refusals {
    /// The counter at the last look.
    count: Option<u32>,
    last: Option<Instant>,
}

impl Refusals {
    /// Whether there was one within [`RECENT`].
    pub(crate) fn note(&mut self, usage: &Usage, now: Instant) -> bool {
        let count = usage.of(Counter::Refusals);
        if self
            .count
            .replace(count)
            .is_some_and(|before| before != count)
        {
            self.last = Some(now);
        }
        self.last.is_some_and(|last| now - last < RECENT)
    }
}

/// A table that needs attention.
#[derive(Debug)]
pub(crate) struct Crowded {
    /// For the node's administrator.
    pub(crate) message: String,
    /// The Service with the most entries, and a message that names no other.
    pub(crate) service: Option<(Arc<Service>, String)>,
}

/// `None` while the table refuses nothing and is below three quarters of its limit.
pub(crate) fn describe(
    usage: &Usage,
    is_refusing: bool,
    cluster: impl FnOnce() -> Vec<ClusterChange>,
) -> Option<Crowded> {
    let (used, limit, title) = (usage.of(Counter::Total), usage.room.limit, usage.spec.title);
    if !is_refusing && used < limit / 4 * 3 {
        return None;
    }
    let condition = if is_refusing {
        "has no room for some new entries"
    } else {
        "is nearly full"
    };
    let summary = format!("the {title} {condition}: {used} of {limit} entries are in use");
    let mut message = summary.clone();
    let percent = |count: u32| u64::from(count) * 100 / u64::from(used.max(count).max(1));
    let largest = |is_meant: &dyn Fn(&Counter) -> bool| {
        let counters = usage
            .counters
            .iter()
            .filter(|(counter, _)| is_meant(counter));
        counters
            .max_by_key(|(_, count)| **count)
            .map(|(counter, count)| (*counter, *count))
    };
    let (holders, mut service) = (holders(cluster()), None);
    if let Some((Counter::Namespace(owner), count)) =
        largest(&|it| matches!(it, Counter::Namespace(_)))
    {
        let key = Counter::Namespace(owner).key(0);
        let is_member = |member: u32| Counter::Namespace(member).key(0) == key;
        let member = largest(&|it| matches!(it, Counter::Member(it) if is_member(*it)));
        let holder = member.and_then(|(member, count)| {
            let holder = holders
                .iter()
                .find(|it| Counter::Member(it.owner) == member)?;
            Some((holder, percent(count)))
        });
        if let Some((holder, share)) = holder {
            // Writing to a string cannot fail.
            _ = write!(message, "; {} holds {share} %", holder.name);
            if percent(count) > share {
                _ = write!(message, ", and {} {} %", holder.group, percent(count));
            }
            let own = format!("{summary}; this Service holds {share} %");
            service = holder.service.clone().map(|it| (it, own));
        }
    }
    message.push_str(if usage.room.capacity < limit {
        "; hint: it is growing"
    } else {
        "; hint: raise `dataPathMemory` and restart Pintle, which keeps open connections"
    });
    Some(Crowded { message, service })
}

/// A Service or a pod of this node, under one of its owner numbers.
struct Holder {
    owner: u32,
    name: String,
    /// Those with whom it has a common share.
    group: String,
    service: Option<Arc<Service>>,
}

fn holders(cluster: Vec<ClusterChange>) -> Vec<Holder> {
    let mut holders = Vec::new();
    for change in cluster {
        let (kind, key, service, address) = match change {
            ClusterChange::Service(key, service @ Some(_)) => ("Service", key, service, None),
            ClusterChange::Pod(key, Some(pod)) => {
                let address = pod
                    .status
                    .as_ref()
                    .and_then(|it| it.pod_ip.as_deref()?.parse().ok());
                ("Pod", key, None, address)
            }
            _ => continue,
        };
        let (namespace, name) = key.split_once('/').unwrap_or(("", &key));
        let by_name = (
            table::owner(namespace, name),
            format!("namespace {namespace}"),
        );
        let by_address = address.map(|address: std::net::Ipv4Addr| {
            let owner = table::pod_owner(u32::from_ne_bytes(address.octets()));
            (owner, "all pods together".to_owned())
        });
        holders.extend(
            [by_name]
                .into_iter()
                .chain(by_address)
                .map(|(owner, group)| Holder {
                    owner,
                    name: format!("{kind} {key}"),
                    group,
                    service: service.clone(),
                }),
        );
    }
    holders
}
