//! Runs one probe of a peer. A firewall on the peer may drop it while the pods still serve, so a silent probe is checked
//! against the backends themselves, the node's own address, and the connections that this node has sent them.

use std::convert::Infallible;
use std::net::IpAddr;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use pintle_util::sort::Order as _;
use tokio::time::{Instant, sleep};

use super::Networking;
use crate::network::paths::detector::{ATTEMPTS, Attempt, Outcome};
use crate::network::paths::echo::{Probe, Reply};
use crate::service::DataPath;

/// The attempts for which only the peer itself is probed.
const HEAD_START: u8 = 3;
/// The most backends of a peer that are probed.
const BACKENDS: usize = 4;

pub(super) async fn gather(net: &Networking, data_path: &DataPath, attempt: Attempt) -> Outcome {
    // An earlier connection may have been answered just before the peer failed.
    let since = Instant::now() + attempt.interval;
    let is_answered = || match data_path.answered_within(since.elapsed()) {
        Ok(backends) => backends.iter().any(|it| attempt.target.contains(it)),
        Err(error) => {
            tracing::warn!(%error, "failed to read the samples of connections");
            false
        }
    };
    let (mut was_answered, mut has_host_replied) = (false, false);
    let host = async {
        sleep(attempt.interval * HEAD_START.into()).await;
        let reply = attempt.host?.repeat(attempt.interval, ATTEMPTS).await;
        has_host_replied = matches!(reply, Ok(Some(_)));
        None::<Infallible>
    };
    let backends = async {
        sleep(attempt.interval * HEAD_START.into()).await;
        // A later sample replaces this one, and may still be in flight at the end.
        was_answered = is_answered();
        probe_backends(net, attempt).await
    };
    let result = tokio::select! {
        result = attempt.probe.repeat(attempt.interval, ATTEMPTS) => result,
        Some(never) = host => match never {},
        Some(reply) = backends => Ok(Some(reply)),
    };
    match result {
        Ok(Some(reply)) => Outcome::Replied(reply),
        Ok(None) if was_answered || is_answered() => Outcome::Filtered,
        Ok(None) if has_host_replied => Outcome::HostOnly,
        Ok(None) => Outcome::Silent,
        Err(error) => {
            tracing::debug!(?attempt, %error, "failed to send a probe");
            Outcome::Void
        }
    }
}

async fn probe_backends(net: &Networking, attempt: Attempt) -> Option<Reply> {
    if attempt.target.prefix_len() == attempt.target.max_prefix_len() {
        return None;
    }
    let probe = |destination| {
        let source = attempt.probe.source;
        Probe {
            source,
            destination,
        }
        .repeat(attempt.interval, ATTEMPTS - HEAD_START)
    };
    let mut probes: FuturesUnordered<_> = backends(net, attempt).into_iter().map(probe).collect();
    while let Some(result) = probes.next().await {
        if let Ok(Some(reply)) = result {
            return Some(reply);
        }
    }
    None
}

/// Endpoints in the target's CIDR, from as many namespaces as possible, since a NetworkPolicy may drop the probe too.
fn backends(net: &Networking, attempt: Attempt) -> Vec<IpAddr> {
    let slices = net.view.state.all_endpoint_slices();
    let mut found = Vec::new();
    for slice in &slices {
        let endpoints = slice.endpoints.iter().flatten();
        let addresses = endpoints.filter_map(|it| it.addresses.first()?.parse::<IpAddr>().ok());
        let addresses = addresses.filter(|it| attempt.target.contains(it));
        found.extend(addresses.map(|it| (&slice.metadata.namespace, it)));
    }
    found.order();
    found.dedup();
    let nth_of_each = |nth: usize| {
        found
            .chunk_by(|a, b| a.0 == b.0)
            .filter_map(move |it| it.get(nth))
    };
    (0..BACKENDS)
        .flat_map(nth_of_each)
        .take(BACKENDS)
        .map(|it| it.1)
        .collect()
}
