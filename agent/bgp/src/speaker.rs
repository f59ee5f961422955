//! The set of peers.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use tokio::sync::watch;

use crate::driver::Driver;
use crate::peer::{Peer, Restart, Status};

/// Keeps a session with each peer. Dropping it closes the connections as a crash would, so that routers with graceful
/// restart keep the routes.
///
/// Each session is a child of the calling component. Keepalives depend on its runtime, whose threads must not block.
#[derive(Default)]
pub struct Speaker {
    peers: BTreeMap<String, watch::Sender<Option<Peer>>>,
    /// Each session holds a receiver until it has ended, also that of a removed peer.
    sessions: watch::Sender<()>,
    statuses: watch::Sender<BTreeMap<String, Status>>,
    has_forwarded: bool,
}

impl Speaker {
    /// `has_forwarded`: the node has kept forwarding since the last speaker ended, which it has not after a reboot.
    pub fn new(has_forwarded: bool) -> Self {
        Self {
            has_forwarded,
            ..Self::default()
        }
    }

    /// Sets all peers, by name. After a restart, add a peer only once all its routes are known.
    pub fn apply(&mut self, peers: BTreeMap<String, Peer>) {
        for (_, removed) in self
            .peers
            .extract_if(.., |name, _| !peers.contains_key(name))
        {
            removed.send_replace(None);
        }
        self.statuses.send_if_modified(|all| {
            let is_changed = !all.keys().eq(peers.keys());
            all.retain(|name, _| peers.contains_key(name));
            for name in peers.keys() {
                all.entry(name.clone()).or_default();
            }
            is_changed
        });
        for (name, peer) in peers {
            if let Some(sender) = self.peers.get(&name) {
                sender.send_if_modified(|it| it.replace(peer) != *it);
                continue;
            }
            let (sender, desired) = watch::channel(Some(peer));
            self.peers.insert(name.clone(), sender);
            let driver = Driver {
                name,
                desired,
                statuses: self.statuses.clone(),
                restart: Restart {
                    has_restarted: true,
                    has_forwarded: self.has_forwarded,
                },
            };
            let running = self.sessions.subscribe();
            pintle_supervisor::spawn(async move {
                Box::pin(driver.run()).await;
                drop(running);
            });
        }
    }

    /// The session of each peer.
    pub fn status(&self) -> watch::Receiver<BTreeMap<String, Status>> {
        self.statuses.subscribe()
    }

    /// Withdraws all routes, and waits up to a second for the routers to close their sessions.
    pub async fn shutdown(mut self) {
        self.apply(BTreeMap::new());
        self.sessions.closed().await;
    }
}
