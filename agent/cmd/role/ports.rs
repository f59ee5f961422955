//! Tests the connections between servers that a promotion will need, while the machine is still a worker.
//!
//! A worker has neither port open, and a single server has no Raft port. So each machine first listens in their place.

use std::net::{SocketAddr, TcpListener};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pintle_control_plane::ControlPlaneConfig;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The listeners close after this if the command was interrupted.
const HOLD: Duration = Duration::from_mins(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);

static LISTENERS: Mutex<Vec<(Instant, TcpListener)>> = Mutex::new(Vec::new());

fn listeners() -> MutexGuard<'static, Vec<(Instant, TcpListener)>> {
    LISTENERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Where the other servers reach one of a server's ports.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Port {
    node: String,
    purpose: String,
    address: SocketAddr,
}

/// Listens on those of a server's ports that are free, and returns all.
pub(super) fn listen(config: &ControlPlaneConfig) -> Vec<Port> {
    release();
    let ports = [
        (
            "API",
            SocketAddr::new(config.advertise_address(), config.port),
        ),
        (
            "Raft",
            SocketAddr::new(config.raft_address(), config.raft_port),
        ),
    ];
    let end = Instant::now() + HOLD;
    for (_, address) in ports {
        let bound = [config.bind, address.ip()].map(|ip| TcpListener::bind((ip, address.port())));
        listeners().extend(bound.into_iter().flatten().map(|listener| (end, listener)));
    }
    tokio::spawn(async move {
        tokio::time::sleep_until(end).await;
        listeners().retain(|(until, _)| *until > end);
    });
    let port = |(purpose, address): (&str, _)| Port {
        node: config.node_name.clone(),
        purpose: purpose.to_owned(),
        address,
    };
    ports.map(port).into()
}

pub(super) fn release() {
    listeners().clear();
}

/// Returns a line for each port that accepts no connection.
pub(super) async fn connect(ports: Vec<Port>) -> Vec<String> {
    let mut attempts = JoinSet::new();
    for Port {
        node,
        purpose,
        address,
    } in ports
    {
        attempts.spawn(async move {
            let connected = pintle_progress::timeout(CONNECT_TIMEOUT, TcpStream::connect(address));
            let cause = match connected.await {
                Ok(Ok(_stream)) => return None,
                Ok(Err(error)) => error.to_string(),
                Err(_stalled) => "no response".to_owned(),
            };
            Some(format!(
                "the {purpose} port of node {node}, {address}: {cause}"
            ))
        });
    }
    attempts.join_all().await.into_iter().flatten().collect()
}
