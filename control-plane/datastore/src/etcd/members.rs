//! The members that the endpoints resolve to, and which of them a call tries next.
//!
//! Only members of one etcd cluster are used. At the start, that is the cluster of most members. Another one, such as
//! a restored cluster, replaces it only if that has most members, or if all others are down. Members are counted by
//! their IDs, so neither a second address of one nor an address that has never responded has a vote.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use pintle_store::Revision;
use pintle_util::sort::Order as _;

use super::connection::Endpoint;
use super::member::{Expected, Link, Member, Unfit, Use};

/// See the module.
#[derive(Debug)]
pub(super) struct Members {
    endpoints: Vec<Arc<Endpoint>>,
    expected: Expected,
    /// In the order in which they are tried.
    resolved: Mutex<Vec<Arc<Member>>>,
    /// etcd's cluster ID.
    cluster: AtomicU64,
}

impl Members {
    pub(super) fn new(endpoints: impl Iterator<Item = Endpoint>, expected: Expected) -> Self {
        Self {
            endpoints: endpoints.map(Arc::new).collect(),
            expected,
            resolved: Mutex::default(),
            cluster: AtomicU64::new(0),
        }
    }

    pub(super) fn cluster(&self) -> u64 {
        self.cluster.load(Ordering::Relaxed)
    }

    /// Drops all links, which were verified against another state of the mirror.
    pub(super) fn disconnect(&self) {
        for member in self.resolved.lock().iter() {
            member.disconnect();
        }
    }

    /// Tries each member at most once. The verification of a new link may take `limit`.
    pub(super) fn search(&self, purpose: Use, limit: Duration) -> Search<'_> {
        Search {
            members: self,
            purpose,
            limit,
            tried: Vec::new(),
            has_resolved: false,
            strangers: Vec::new(),
            down: 0,
            replaced: Vec::new(),
            has_timed_out: false,
            causes: Vec::new(),
        }
    }

    /// Looks the names up, and returns the errors. A name whose lookup fails keeps its members.
    async fn resolve(&self) -> Vec<String> {
        let lookups = self.endpoints.iter();
        let lookups = lookups.map(|endpoint| tokio::net::lookup_host(&endpoint.address));
        let found = join_all(lookups).await;
        let (mut resolved, mut causes) = (self.resolved.lock(), Vec::new());
        for (endpoint, found) in self.endpoints.iter().zip(found) {
            let addresses: Vec<_> = match found {
                Ok(addresses) => addresses.collect(),
                Err(error) => {
                    causes.push(format!("{}: {error}", endpoint.address));
                    continue;
                }
            };
            let is_its = |member: &Member| Arc::ptr_eq(&member.endpoint, endpoint);
            resolved.retain(|member| !is_its(member) || addresses.contains(&member.address));
            for address in addresses {
                let is_known = |member: &Arc<Member>| is_its(member) && member.address == address;
                if !resolved.iter().any(is_known) {
                    resolved.push(Arc::new(Member::new(Arc::clone(endpoint), address)));
                }
            }
        }
        causes
    }
}

/// How many members have responded at these addresses.
fn distinct<'m>(addresses: impl Iterator<Item = &'m Arc<Member>>) -> usize {
    let identities = addresses.filter_map(|member| member.identity());
    identities.collect::<HashSet<_>>().len()
}

/// One pass over the members.
pub(super) struct Search<'a> {
    members: &'a Members,
    purpose: Use,
    limit: Duration,
    tried: Vec<Arc<Member>>,
    has_resolved: bool,
    /// The members of other clusters that have this cluster's state.
    strangers: Vec<(Arc<Member>, Link)>,
    /// How many addresses were [`Unfit::Down`].
    down: usize,
    /// Those that were [`Unfit::Replaced`], with the causes.
    replaced: Vec<(Arc<Member>, String)>,
    pub(super) has_timed_out: bool,
    causes: Vec<String>,
}

impl Search<'_> {
    /// Chooses the cluster at the start. Returns whether any member has responded.
    pub(super) async fn choose_cluster(&mut self) -> bool {
        let (members, limit) = (self.members, self.limit);
        self.causes = members.resolve().await;
        let all = members.resolved.lock().clone();
        let link = async |member: Arc<Member>| {
            let linked = member.link(Use::Calls, &members.expected, limit).await;
            (member, linked)
        };
        let mut pending: FuturesUnordered<_> = all.iter().cloned().map(link).collect();
        let mut votes: BTreeMap<u64, (usize, bool, Revision)> = BTreeMap::new();
        let mut voters = HashSet::new();
        while let Some((member, linked)) = pending.next().await {
            match linked {
                Err(unfit) => self.unfit(&member, unfit),
                Ok(link) => {
                    let vote = votes.entry(link.cluster).or_default();
                    let is_new = voters.insert(member.identity());
                    *vote = (vote.0 + usize::from(is_new), link.has_state, link.revision);
                    if vote.0 > all.len() / 2 {
                        break;
                    }
                }
            }
        }
        let chosen = votes.into_iter().max_by_key(|(_, vote)| *vote);
        chosen
            .map(|(cluster, _)| members.cluster.store(cluster, Ordering::Relaxed))
            .is_some()
    }

    /// The best member that has not been tried and has a link.
    pub(super) async fn next(&mut self) -> Option<(Arc<Member>, Link)> {
        let members = self.members;
        loop {
            let Some(member) = self.untried() else {
                if std::mem::replace(&mut self.has_resolved, true) {
                    return self.change_cluster();
                }
                self.causes.extend(Box::pin(members.resolve()).await);
                continue;
            };
            let linked = member.link(self.purpose, &members.expected, self.limit);
            match linked.await {
                Err(unfit) => self.unfit(&member, unfit),
                Ok(link) if link.cluster == members.cluster() => return Some((member, link)),
                Ok(link) => {
                    let (found, own) = (link.cluster, members.cluster());
                    let cause = format!("it belongs to etcd cluster {found:x}, not {own:x}");
                    self.failed(&member, Some(&link), &cause);
                    self.strangers.push((member, link));
                }
            }
        }
    }

    fn untried(&mut self) -> Option<Arc<Member>> {
        let mut resolved = self.members.resolved.lock();
        resolved.order_by_cached_key(|member| member.rank());
        let is_tried = |member| self.tried.iter().any(|tried| Arc::ptr_eq(tried, member));
        let member = Arc::clone(resolved.iter().find(|member| !is_tried(member))?);
        self.tried.push(Arc::clone(&member));
        Some(member)
    }

    fn change_cluster(&mut self) -> Option<(Arc<Member>, Link)> {
        let strangers = std::mem::take(&mut self.strangers);
        let of = |cluster| {
            let theirs = strangers
                .iter()
                .filter(move |(_, it)| it.cluster == cluster);
            theirs.map(|(member, _)| member)
        };
        let (member, link) = strangers
            .iter()
            .max_by_key(|(_, link)| distinct(of(link.cluster)))?;
        let are_others_down = of(link.cluster).count() + self.down == self.tried.len();
        if !self.is_majority(of(link.cluster)) && !are_others_down {
            return None;
        }
        let before = self.members.cluster.swap(link.cluster, Ordering::Relaxed);
        if before != link.cluster {
            tracing::warn!(%member, "etcd was replaced by a cluster that has our state; using it");
        }
        Some((Arc::clone(member), link.clone()))
    }

    fn is_majority<'m>(&self, some: impl Iterator<Item = &'m Arc<Member>>) -> bool {
        distinct(some) > distinct(self.tried.iter()) / 2
    }

    fn unfit(&mut self, member: &Arc<Member>, unfit: Unfit) {
        self.failed(member, None, &unfit.to_string());
        match unfit {
            Unfit::Down(_) => self.down += 1,
            Unfit::Stalled => self.has_timed_out = true,
            Unfit::Refused(_) => {}
            Unfit::Replaced(cause) => self.replaced.push((Arc::clone(member), cause)),
        }
    }

    /// Records that a member has failed.
    pub(super) fn failed(&mut self, member: &Member, link: Option<&Link>, cause: &str) {
        member.failed(link, cause);
        self.causes.push(format!("{member}: {cause}"));
    }

    /// Why the state is lost, if most members lack it.
    pub(super) fn lost(&self) -> Option<&str> {
        let is_most = self.is_majority(self.replaced.iter().map(|(member, _)| member));
        let (_, cause) = self.replaced.first().filter(|_| is_most)?;
        Some(cause)
    }

    /// Why no member has served.
    pub(super) fn cause(&self) -> String {
        format!("etcd is unreachable: {}", self.causes.join("; "))
    }
}
