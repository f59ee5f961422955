//! Asks a server which nodes are stale, for as long as a pod address of this node is in quarantine.

use std::time::Duration;

use pintle_util::error::chain;

use super::Networking;
use crate::network::Network;

/// Half the interval of the heartbeats, which are what changes the response.
const INTERVAL: Duration = Duration::from_secs(5);

/// Until a server responds, the addresses stay in quarantine.
pub(super) async fn follow(net: &Networking, network: &Network) {
    if net.config.is_standalone {
        return;
    }
    loop {
        net.control_plane.connected().await;
        match net.control_plane.stale_nodes().await {
            Ok(nodes) => match network.set_stale_nodes(nodes).await {
                Ok(true) => {}
                Ok(false) => network.quarantined().await,
                Err(error) => {
                    let error = chain(&error);
                    tracing::warn!(error, "failed to update the quarantine of pod addresses");
                }
            },
            Err(error) => tracing::debug!(%error, "failed to list the stale nodes"),
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
