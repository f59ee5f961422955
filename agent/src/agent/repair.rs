//! Restores the node's network state when the kernel reports that another program has removed some of it.
//!
//! Each repair is a log line and an Event on the Node. There is no timer, except to retry a failed repair.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Inner;
use super::network::uplink;
use crate::describe;
use crate::network::{Drift, DriftMonitor, Network};

const FIRST_RETRY: Duration = Duration::from_millis(500);
const LAST_RETRY: Duration = Duration::from_secs(30);
/// Items that a message names.
const NAMED: usize = 6;

pub(super) async fn follow(inner: &Inner, network: &Network) {
    if let Err(error) = run(inner, network).await {
        tracing::error!(%error, "failed to watch the host's network; it will not be repaired");
    }
}

async fn run(inner: &Inner, network: &Network) -> std::io::Result<()> {
    let mut monitor = DriftMonitor::open(&inner.config.instance_id)?;
    let event = |reason, message| {
        let node = inner.state.node();
        inner.events.node(node.as_deref(), true, reason, message);
    };
    // Covers the time between building the network and subscribing.
    let mut drift = Drift::unknown();
    let mut retry = FIRST_RETRY;
    loop {
        let repair = network.repair(drift).await;
        if !repair.restored.is_empty() {
            let message = message(&repair.restored);
            tracing::warn!("{message}");
            event("HostNetworkRepaired", message);
            // A new overlay interface needs the data path's programs.
            inner.services.set_uplink(uplink(inner));
        }
        let Some(error) = repair.errors.first() else {
            retry = FIRST_RETRY;
            drift = monitor.next().await?;
            continue;
        };
        // A first failure may be a pod that ended during the pass.
        if retry > FIRST_RETRY {
            let error = describe::chain(error);
            let message = format!("failed to repair the host's network: {error}");
            tracing::error!("{message}");
            event("HostNetworkRepairFailed", message);
        }
        if let Ok(notified) = tokio::time::timeout(retry, monitor.next()).await {
            notified?;
        }
        retry = (retry * 2).min(LAST_RETRY);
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
