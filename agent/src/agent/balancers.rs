//! Answers for the addresses of load balancers that name this node.
//!
//! Watches the session's Services, the node's uplink and whether the addresses stay there. Changes the
//! addresses that the node has and tells its link of them, again and again if that fails. Who reacts
//! next: the machines on the link, which send here, and the data path.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use pintle_datapath::network::{LinkMonitor, Network};
use pintle_datapath::service::Uplink;
use pintle_kube_types::ANNOUNCED_BY;
use pintle_kube_types::external::Reserved;
use pintle_util::backoff::Backoff;
use pintle_util::error::chain;
use pintle_view::ClusterChange;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Networking;

const RETRY: Backoff = Backoff::from_millis(500, 10_000);

/// Follows them until nothing changes any more.
pub(super) async fn follow(
    net: &Networking,
    network: &Network,
    mut uplinks: watch::Receiver<Option<Uplink>>,
) {
    let mut changes = net.view.state.subscribe_cluster();
    let mut by_service: BTreeMap<String, BTreeSet<IpAddr>> = BTreeMap::new();
    let mut reserved = net.services.reserved();
    let mut synced = false;
    let mut attempts = Attempts::default();
    let mut links = LinkMonitor::open(&net.config.instance_id)
        .inspect_err(|error| tracing::warn!(%error, "failed to watch link changes"))
        .ok();
    loop {
        let wanted = Announcement::new(
            &by_service,
            &reserved.borrow_and_update(),
            uplinks.borrow_and_update().as_ref(),
        );
        if synced && attempts.is_due(&wanted, Instant::now()) {
            let Announcement { addresses, uplink } = wanted.clone();
            let result = network.announce(addresses, uplink).await;
            if let Err(error) = &result
                && attempts.next_at().is_none()
            {
                tracing::warn!("load balancers: {}", chain(error));
            }
            attempts.record(wanted, result.is_ok(), Instant::now());
        }
        let retry = async {
            match attempts.next_at() {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        let heard = async {
            match &mut links {
                Some(links) => links.changed().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            change = changes.recv() => match change {
                Some(ClusterChange::Service(key, service)) => {
                    let own = service.map(|it| announced_here(&it, &net.config.node_name));
                    match own.filter(|own| !own.is_empty()) {
                        Some(own) => by_service.insert(key, own),
                        None => by_service.remove(&key),
                    };
                }
                Some(ClusterChange::Synced) => synced = true,
                Some(_) => {}
                None => return,
            },
            Ok(()) = uplinks.changed() => {}
            Ok(()) = reserved.changed() => {}
            () = retry => {}
            heard = heard => {
                if let Err(error) = heard {
                    tracing::warn!(%error, "stopped receiving link notifications");
                    links = None;
                }
                let Announcement { addresses, uplink } = attempts.last.clone();
                if !addresses.is_empty() && !matches!(network.answers(addresses, uplink).await, Ok(true)) {
                    attempts = Attempts::default();
                }
            }
        }
    }
}

/// What a link is told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Announcement {
    addresses: BTreeSet<IpAddr>,
    uplink: Option<Uplink>,
}

impl Announcement {
    fn new(
        by_service: &BTreeMap<String, BTreeSet<IpAddr>>,
        reserved: &Reserved,
        uplink: Option<&Uplink>,
    ) -> Self {
        let addresses = by_service.values().flatten().copied();
        let addresses: BTreeSet<_> = addresses.filter(|it| reserved.may_announce(*it)).collect();
        // Without addresses it does not matter where.
        let uplink = uplink.cloned().filter(|_| !addresses.is_empty());
        Self { addresses, uplink }
    }
}

/// What was told last, and when it is told again because that failed.
#[derive(Debug, Default)]
struct Attempts {
    last: Announcement,
    failed: Option<(Instant, Duration)>,
}

impl Attempts {
    fn is_due(&self, wanted: &Announcement, now: Instant) -> bool {
        *wanted != self.last || self.next_at().is_some_and(|at| at <= now)
    }

    /// When to try again.
    fn next_at(&self) -> Option<Instant> {
        self.failed.map(|(since, wait)| since + wait)
    }

    fn record(&mut self, announcement: Announcement, is_done: bool, now: Instant) {
        let wait = match self.failed {
            Some((_, wait)) if announcement == self.last => RETRY.after(wait),
            _ => RETRY.first,
        };
        self.failed = (!is_done).then_some((now, wait));
        self.last = announcement;
    }
}

/// The addresses of a Service that the control plane has this node answer for.
fn announced_here(service: &Service, node: &str) -> BTreeSet<IpAddr> {
    let annotations = service.metadata.annotations.as_ref();
    let announcer = annotations.and_then(|all| all.get(ANNOUNCED_BY));
    let status = service
        .status
        .as_ref()
        .filter(|_| announcer.is_some_and(|name| name == node));
    let balancer = status.and_then(|status| status.load_balancer.as_ref());
    let ingress = balancer
        .into_iter()
        .flat_map(|balancer| balancer.ingress.iter().flatten());
    ingress
        .filter_map(|ingress| ingress.ip.as_ref()?.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn what_failed_is_tried_again_at_growing_intervals() {
        let wanted = |last: u8| Announcement {
            addresses: BTreeSet::from([Ipv4Addr::new(192, 0, 2, last).into()]),
            uplink: None,
        };
        let mut attempts = Attempts::default();
        let mut now = Instant::now();
        assert!(
            !attempts.is_due(&Announcement::default(), now),
            "nothing to tell"
        );
        assert!(attempts.is_due(&wanted(1), now));
        let mut waits = Vec::new();
        for _ in 0..7 {
            attempts.record(wanted(1), false, now);
            assert!(!attempts.is_due(&wanted(1), now), "not at once");
            assert!(attempts.is_due(&wanted(2), now), "but something else is");
            let next = attempts.next_at().unwrap();
            waits.push((next - now).as_millis());
            now = next;
            assert!(attempts.is_due(&wanted(1), now));
        }
        assert_eq!(waits, [500, 1_000, 2_000, 4_000, 8_000, 10_000, 10_000]);
        attempts.record(wanted(1), true, now);
        assert_eq!(attempts.next_at(), None);
        assert!(!attempts.is_due(&wanted(1), now));
    }
}
