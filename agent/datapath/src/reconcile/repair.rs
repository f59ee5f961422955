//! Restores the node's network state when the kernel reports that another program has removed some of it.
//!
//! Each repair is a log line and an Event on the Node, and a series of them shows in `pintle status`.
//! There is no timer, except to retry a failed repair.

use std::collections::BTreeSet;

use pintle_supervisor::{repaired, retrying};
use pintle_util::backoff::Backoff;
use pintle_util::error::chain;

use super::Networking;
use super::interfaces::uplink;
use crate::network::{Drift, DriftMonitor, Network};

const RETRY: Backoff = Backoff::from_millis(500, 30_000);
const ACTION: &str = "repair the host's network";
/// Items that a message names.
const NAMED: usize = 6;

pub(super) async fn follow(net: &Networking, network: &Network) {
    while let Err(error) = run(net, network).await {
        tracing::error!(%error, "failed to watch the host's network; retrying");
        retrying("watch the host's network", &error, RETRY.max);
        tokio::time::sleep(RETRY.max).await;
    }
}

async fn run(net: &Networking, network: &Network) -> std::io::Result<()> {
    let mut monitor = DriftMonitor::open(&net.config.instance_id)?;
    // Covers the time between building the network and subscribing.
    let mut drift = Drift::unknown();
    let mut retry = RETRY.first;
    loop {
        let pass = pintle_supervisor::busy();
        let repair = network.repair(drift).await;
        drop(pass);
        if !repair.restored.is_empty() {
            let message = message(&repair.restored);
            tracing::warn!("{message}");
            retrying("keep the host's network configured", &message, RETRY.max);
            net.view.warn("HostNetworkRepaired", message);
            // A new overlay interface needs the data path's programs.
            net.services.set_uplink(uplink(net));
        }
        let Some(error) = repair.errors.first() else {
            repaired(ACTION);
            retry = RETRY.first;
            drift = monitor.next().await?;
            continue;
        };
        retrying(ACTION, &chain(error), retry);
        // A first failure may be a pod that ended during the pass.
        if retry > RETRY.first {
            let error = chain(error);
            let message = format!("failed to repair the host's network: {error}");
            tracing::error!("{message}");
            net.view.warn("HostNetworkRepairFailed", message);
        }
        if let Ok(notified) = tokio::time::timeout(retry, monitor.next()).await {
            notified?;
        }
        retry = RETRY.after(retry);
        drift = Drift::unknown();
    }
}

fn message(restored: &BTreeSet<String>) -> String {
    let named: Vec<&str> = restored.iter().take(NAMED).map(String::as_str).collect();
    let more = match restored.len() - named.len() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!(
        "restored what another program removed or changed: {}{more}",
        named.join(", ")
    )
}
