//! The group of servers that keeps the cluster's state in Pintle's own store.
//!
//! Watches nothing; opens this server's member of it and the port for the others, has it vote once
//! it has caught up, and adds and removes members. A cluster whose state lies in an etcd has no
//! such group ([`crate::datastore`]).

mod start;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use pintle_pki::MemberTls;
use pintle_proto::admin::Check;
use pintle_store::{GrpcTransport, Store, StoreConfig, StoreHealth};

use crate::config::{ControlPlaneConfig, Joins};
use crate::error::{BuildError, MoveError};
use crate::health::check;
use crate::peers::{PeerError, PeerListener};
use crate::probe;

/// Pause before taking part in the group is tried again.
const PART_RETRY: Duration = Duration::from_secs(2);
/// The store's page cache where the etcd API is served, since every read of its clients goes to the store.
const ETCD_API_CACHE_BYTES: usize = 8 << 20;

/// See the module.
pub(crate) struct Group {
    pub(crate) store: Store,
    pub(crate) peers: PeerListener,
}

impl Group {
    /// Opens the store and, when it is one of several, the port for the others; answers when it
    /// has what the API needs to start.
    pub(crate) async fn open(
        config: &ControlPlaneConfig,
        tls: &MemberTls,
    ) -> Result<Self, BuildError> {
        let refused = |source| BuildError::Store {
            path: config.data_dir.clone(),
            source,
        };
        let mut store = StoreConfig {
            data_dir: config.state_dir(),
            write_out: config.write_out,
            keep_memory: config.keep_memory,
            prioritize_thread: config.prioritize_thread,
            ..StoreConfig::default()
        };
        if config.etcd_listen.is_some() {
            store.cache_bytes = ETCD_API_CACHE_BYTES;
        }
        if let Some(joins) = &config.joins {
            store.join = true;
            store.node_id = joins.member_id;
            store.cluster_id = Some(joins.cluster_id.clone());
        }
        let transport = Arc::new(GrpcTransport::new(tls.client.clone()));
        let store = Store::open_with(store, transport).await.map_err(refused)?;
        let members = store.members().into_iter().map(|member| member.address);
        let members = members.filter(|address| !address.is_empty());
        config.raft_members.send_replace(members.collect());
        let bind = SocketAddr::new(config.bind, config.raft_port);
        let peers = PeerListener::new(
            store.clone(),
            tls.server.clone(),
            bind,
            config.raft_address(),
        );
        if config.joins.is_some() || store.members().len() != 1 {
            Box::pin(start::rejoin(config, tls, &store, &peers)).await?;
        } else if let Some(before) = config.startup.previous_endpoint
            && probe::serves_api(tls, before).await
        {
            let (id, address) = (store.member_id(), before.to_string());
            store.shutdown().await;
            return Err(MoveError::Copy { id, address }.into());
        } else if store.former_members() > 1 && !config.is_loopback_only() {
            // After a restore, the former members may still be a quorum. They stop once this one rejects them.
            if let Err(error) = peers.open().await {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "former members cannot learn of their removal"
                );
            }
        }
        Ok(Self { store, peers })
    }

    /// Adds a new server whose store will be reached at `address`, HOST:PORT; it follows at once
    /// and votes once it has caught up. It must be started with what this answers. A member at
    /// that address that has never voted is one whose joining was interrupted: it is replaced.
    pub(crate) async fn add(&self, address: &str) -> Result<Joins, PeerError> {
        self.peers.advertise().await?;
        let mut members = self.store.members().into_iter();
        if let Some(other) = members.find(|member| member.address == address) {
            if other.voter {
                return Err(PeerError::Taken {
                    address: other.address,
                    id: other.id,
                });
            }
            self.store.remove_member(other.id).await?;
        }
        Ok(Joins {
            member_id: self.store.add_member(address).await?,
            cluster_id: self.store.cluster_id().to_owned(),
        })
    }

    /// Makes this server's address known to the group and, when it is new, has it vote.
    pub(crate) async fn take_part(&self) {
        while let Err(error) = self.try_to_take_part().await {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "failed to join the Raft group; retrying"
            );
            tokio::time::sleep(PART_RETRY).await;
        }
    }

    async fn try_to_take_part(&self) -> Result<(), PeerError> {
        let id = self.store.member_id();
        let members = self.store.members();
        if members.len() > 1 {
            self.peers.advertise().await?;
        }
        if members
            .iter()
            .any(|member| member.id == id && !member.voter)
        {
            self.store.promote(id).await?;
            tracing::info!("this server is a voting member");
        }
        Ok(())
    }

    /// Closes the port for others.
    pub(crate) async fn close(&self) {
        self.peers.close().await;
    }

    /// What `pintle status` shows of it.
    pub(crate) fn status(&self) -> Check {
        let health = self.store.health();
        check(
            "control plane",
            "store",
            health.failure.is_none()
                && health.full.is_none()
                && health.refused.is_none()
                && health.leader.is_some(),
            detail(&health),
            if health.full.is_some() {
                "free disk space, which `kubectl delete` can still do: writes resume automatically"
            } else if health.failure.is_some() {
                "repair the disk under --data-dir, then restart `pintle up`"
            } else if health.refused.is_some() {
                "see `pintle member rejoin --help`"
            } else {
                start::NO_QUORUM
            },
        )
    }
}

fn detail(health: &StoreHealth) -> String {
    let causes = [&health.failure, &health.full, &health.refused];
    if let Some(cause) = causes.into_iter().flatten().next() {
        return cause.clone();
    }
    let (revision, log) = (health.revision, health.log_bytes / 1024);
    if health.members <= 1 {
        return format!("revision {revision}, log {log} KiB");
    }
    let leader = match health.leader {
        None => "no leader".to_owned(),
        Some(id) if id == health.node_id => "leading".to_owned(),
        Some(id) => format!("leader is member {id}"),
    };
    let members = health.members;
    format!("revision {revision}, log {log} KiB, {members} members, {leader}")
}
