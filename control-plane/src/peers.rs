//! The port on which the store's members reach each other.
//!
//! Watches nothing; binds the port when the group has, or is to get, more than one member - a
//! single server has no such port - and hands what arrives to the store, which reacts. The
//! address it is reached at is made known to the group; where that is another of this machine's
//! than the API's, it is listened on too.

use std::io;
use std::net::{IpAddr, SocketAddr};

use pintle_store::{Store, StoreError, serve_peers};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::server;

/// What was asked for needs a group of servers that keeps the state itself.
#[derive(Debug, thiserror::Error)]
#[error("the cluster state is stored in {address}: {way_out}")]
pub struct NoGroup {
    /// Where it lies.
    pub(crate) address: String,
    /// What to do instead.
    pub(crate) way_out: &'static str,
}

/// Why the port could not be opened, or the group not be told of it.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The port cannot be bound.
    #[error("--raft-port {port}: failed to listen on {address}")]
    Listen {
        /// Its value.
        port: u16,
        /// What was tried.
        address: SocketAddr,
        /// The system's reason.
        source: io::Error,
    },
    /// Another server is there.
    #[error(
        "{address} is already used by member {id}; to replace that member, remove it first: pintle member remove {id}"
    )]
    Taken {
        /// The address.
        address: String,
        /// Whose it is.
        id: u64,
    },
    /// There is no group.
    #[error(transparent)]
    NoGroup(#[from] NoGroup),
    /// The group does not take it.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// See the module.
pub(crate) struct PeerListener {
    store: Store,
    tls: rustls::ServerConfig,
    bind: SocketAddr,
    advertise: IpAddr,
    stop: CancellationToken,
    tasks: TaskTracker,
    /// Where others reach it, once it is open.
    address: tokio::sync::Mutex<Option<SocketAddr>>,
}

impl PeerListener {
    /// Opens nothing yet.
    pub(crate) fn new(
        store: Store,
        tls: rustls::ServerConfig,
        bind: SocketAddr,
        advertise: IpAddr,
    ) -> Self {
        Self {
            store,
            tls,
            bind,
            advertise,
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
            address: tokio::sync::Mutex::new(None),
        }
    }

    /// Opens the port if it is not, and answers where others reach it.
    pub(crate) async fn open(&self) -> Result<SocketAddr, PeerError> {
        let mut open = self.address.lock().await;
        if let Some(address) = *open {
            return Ok(address);
        }
        let listen = |address: SocketAddr, freebind| {
            server::bind(address, freebind).map_err(|source| PeerError::Listen {
                port: address.port(),
                address,
                source,
            })
        };
        let own = listen(self.bind, false)?;
        let port = own.local_addr().map_or(self.bind.port(), |own| own.port());
        let mut listeners = vec![own];
        let address = SocketAddr::new(self.advertise, port);
        if !self.bind.ip().is_unspecified() && self.advertise != self.bind.ip() {
            // The address may come late, or be that of a machine that forwards to this one.
            listeners.push(listen(address, true)?);
        }
        for listener in listeners {
            self.tasks.spawn(serve_peers(
                listener,
                self.tls.clone(),
                self.store.peer_service(),
                self.stop.clone(),
            ));
        }
        tracing::info!(%address, "listening for Raft peers");
        *open = Some(address);
        Ok(address)
    }

    /// Opens the port and makes its address known to the group.
    pub(crate) async fn advertise(&self) -> Result<(), PeerError> {
        let address = self.open().await?;
        Ok(self.store.advertise(&address.to_string()).await?)
    }

    /// Closes the port.
    pub(crate) async fn close(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl Drop for PeerListener {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}
