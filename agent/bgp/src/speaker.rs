//! The set of peers.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::driver::Driver;
use crate::peer::{Peer, Status};

/// Keeps a session with each peer. Dropping it closes the connections as a crash would, so that routers with graceful
/// restart keep the routes.
pub struct Speaker {
    runtime: Handle,
    peers: BTreeMap<String, watch::Sender<Option<Peer>>>,
    /// Also those of removed peers, until they have ended.
    tasks: Vec<JoinHandle<()>>,
    statuses: watch::Sender<BTreeMap<String, Status>>,
}

impl Speaker {
    /// Starts nothing. Keepalives depend on `runtime`, so its threads must not block.
    pub fn new(runtime: Handle) -> Self {
        Self {
            runtime,
            peers: BTreeMap::new(),
            tasks: Vec::new(),
            statuses: watch::Sender::default(),
        }
    }

    /// Sets all peers, by name. After a restart, add a peer only once all its routes are known.
    pub fn apply(&mut self, peers: BTreeMap<String, Peer>) {
        self.tasks.retain(|it| !it.is_finished());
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
                is_restart: true,
            };
            self.tasks.push(self.runtime.spawn(driver.run()));
        }
    }

    /// The session of each peer.
    pub fn status(&self) -> watch::Receiver<BTreeMap<String, Status>> {
        self.statuses.subscribe()
    }

    /// Withdraws all routes, and waits up to a second for the routers to close their sessions.
    pub async fn shutdown(mut self) {
        self.apply(BTreeMap::new());
        futures_util::future::join_all(self.tasks).await;
    }
}
