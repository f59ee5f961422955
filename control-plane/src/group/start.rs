//! The start of one server among several: checks a change of its address, announces it and waits for a quorum.
//!
//! Owns `control-plane/moving`, which exists while the group may have an address for this member that the member's own
//! log lacks: the leader cannot replicate a wrong address to the member that it belongs to.

use std::net::SocketAddr;
use std::time::Duration;

use pintle_pki::{MemberTls, files};
use pintle_store::{Store, StoreError};

use crate::config::ControlPlaneConfig;
use crate::error::{BuildError, MoveError};
use crate::peers::PeerListener;
use crate::probe;

const MOVING: &str = "moving";
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
pub(super) const NO_QUORUM: &str = "start the other servers to restore quorum; if they are permanently lost, see `pintle member recover --help`; if one was restored or recovered, see `pintle member rejoin --help` instead";

/// Opens the Raft port, and returns once this member has all that a quorum has.
pub(super) async fn rejoin(
    config: &ControlPlaneConfig,
    tls: &MemberTls,
    store: &Store,
    peers: &PeerListener,
) -> Result<(), BuildError> {
    let failed = |source| BuildError::Store {
        path: config.data_dir.clone(),
        source,
    };
    let (id, startup) = (store.member_id(), &config.startup);
    let wanted = SocketAddr::new(config.raft_address(), config.raft_port).to_string();
    let own = store.members().into_iter().find(|member| member.id == id);
    let is_known = own.is_some();
    let before = own.map(|own| own.address).filter(|it| *it != wanted);
    check(config, tls, store, before.as_deref()).await?;
    let address = peers.open().await?.to_string();
    let marker = config.state_dir().join(MOVING);
    if before.is_some() {
        files::write_secret(&marker, b"").map_err(|source| BuildError::Path {
            option: "--data-dir",
            path: config.data_dir.clone(),
            source,
        })?;
    }
    // Not at every start: the stale copy of a member that has moved must not take its place back.
    let announces = is_known && (marker.exists() || startup.reconfigures);

    startup.set_store(Some(store.clone().into()));
    startup.wait_for(
        "store",
        "no leader, waiting for quorum".to_owned(),
        NO_QUORUM,
    );
    tokio::select! {
        done = catch_up(store, announces.then_some(&*address)) => done.map_err(failed)?,
        () = report(config, tls, store, &address, before.as_deref()) => {}
    }
    if announces && let Err(error) = std::fs::remove_file(marker) {
        tracing::debug!(%error, "failed to remove the marker of an address change");
    }
    Ok(())
}

/// Refuses a change that the other servers cannot follow. `before` is the Raft address, if that changes.
async fn check(
    config: &ControlPlaneConfig,
    tls: &MemberTls,
    store: &Store,
    before: Option<&str>,
) -> Result<(), MoveError> {
    let (id, mut others) = (store.member_id(), store.members());
    others.retain(|member| member.id != id);
    if let Some(before) = config.startup.previous_port
        && before != config.port
        && !others.is_empty()
        && !config.startup.reconfigures
    {
        return Err(MoveError::Port {
            port: config.port,
            before,
        });
    }
    let address = config.raft_address();
    let is_local =
        config.is_loopback_only() || address.is_loopback() || config.pod_cidr.contains(address);
    let is_remote = |at: &str| {
        at.parse()
            .is_ok_and(|at: SocketAddr| !at.ip().is_loopback())
    };
    if is_local && others.iter().any(|other| is_remote(&other.address)) {
        let address = if config.is_loopback_only() {
            config.bind
        } else {
            address
        };
        return Err(MoveError::Unreachable(address));
    }
    if let Some(before) = before
        && probe::member(store, tls, id, before).await.is_none()
    {
        return Err(MoveError::Copy {
            id,
            address: before.to_owned(),
        });
    }
    Ok(())
}

async fn catch_up(store: &Store, mut announce: Option<&str>) -> Result<(), StoreError> {
    loop {
        if let Some(address) = announce {
            // For a member, this only sets the address.
            match store.add_learner(store.member_id(), address).await {
                Ok(()) => announce = None,
                Err(error) => {
                    tracing::debug!(%error, "failed to advertise this server's Raft address");
                }
            }
        }
        match store.linearizable().await {
            Err(StoreError::NotLeader { .. } | StoreError::Unavailable { .. }) => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            done => return done.map(drop),
        }
    }
}

/// Keeps the cause in `pintle status` and the log current. Never returns.
async fn report(
    config: &ControlPlaneConfig,
    tls: &MemberTls,
    store: &Store,
    address: &str,
    before: Option<&str>,
) {
    let mut logged = String::new();
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        if let Some(leader) = store.health().leader.filter(|id| *id != store.member_id()) {
            let detail = format!("catching up with the leader, member {leader}");
            let hint = "wait: a slow link or disk delays this, and it continues for as long as it advances";
            config.startup.wait_for("store", detail, hint);
            continue;
        }
        let probes = probe::others(store, tls).await;
        let causes: Vec<&str> = probes.iter().flatten().map(String::as_str).collect();
        let detail = [&["no leader, waiting for quorum"], &causes[..]]
            .concat()
            .join("; ");
        let hint = if causes.iter().any(|cause| probe::is_clock_skew(cause)) {
            "the servers' clocks disagree: correct the wrong one; no restart is needed".to_owned()
        } else if causes.is_empty() {
            format!(
                "check that the other servers can reach {address}; if `pintle member list` there shows another address for this one, restart it with --reconfigure and its addresses"
            )
        } else if let Some(before) = before {
            format!(
                "moving this server from {before} to {address} needs a quorum of servers that keep their addresses: {NO_QUORUM}"
            )
        } else {
            NO_QUORUM.to_owned()
        };
        if hint != logged {
            tracing::warn!("{detail}; {hint}");
        }
        config.startup.wait_for("store", detail, &hint);
        logged = hint;
    }
}
