//! The etcd API's listener: TLS or, on loopback, plain; then gRPC, and HTTP for probes.
//!
//! Watches connections; changes no state. Who a client is, is decided once per connection: over
//! TLS only a certificate of the administrators' group may call anything, and others are told so
//! by every answer.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use futures_util::{FutureExt as _, TryFutureExt as _};
use pintle_api::auth::authenticate::{PeerCertificate, certificate_user};
use pintle_etcd::{Calls, Etcd};
use pintle_http::server::Handler;
use pintle_pki::ADMIN_GROUP;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt as _;

use crate::connections::{Connection, Connections, HEADER_TIMEOUT};
use crate::server::is_grpc;
use crate::trust::ListenerTls;

/// A client that does not finish its handshake in this time is cut off.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long connections may finish their requests after a stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// HTTP/2 pings find clients that vanished: their watches cost.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// Requests one connection may have open; clients of etcd share one among all their callers.
const STREAMS: u32 = 16_384;

/// What every connection is served with.
#[derive(Clone)]
struct Services {
    etcd: Etcd,
    http: Router,
    tls: Option<ListenerTls>,
}

/// Serves until `shutdown`, then lets requests finish for a moment. Without `tls` everybody who
/// can connect is an administrator.
pub(crate) async fn serve(
    listener: TcpListener,
    tls: Option<ListenerTls>,
    etcd: Etcd,
    clients: Connections,
    shutdown: CancellationToken,
) {
    let services = Services {
        http: etcd.http(),
        etcd,
        tls,
    };
    let connections = TaskTracker::new();
    while let Some((stream, peer, client)) = shutdown
        .run_until_cancelled(clients.accept(&listener))
        .await
    {
        let (services, shutdown) = (services.clone(), shutdown.clone());
        let serving = connection(stream, peer, client.clone(), services, shutdown);
        connections.spawn(client.supervise(Box::pin(serving)));
    }
    connections.close();
    if tokio::time::timeout(DRAIN_TIMEOUT, connections.wait())
        .await
        .is_err()
    {
        tracing::debug!("timed out draining etcd API connections");
    }
}

async fn connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    peer: SocketAddr,
    client: Connection,
    services: Services,
    shutdown: CancellationToken,
) {
    let Some(acceptor) = services.tls.clone() else {
        return answer(stream, client, services, None, shutdown).await;
    };
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream));
    let (stream, credential) = match handshake.await {
        Ok(Ok(accepted)) => accepted,
        Ok(Err(error)) => {
            tracing::debug!(%peer, %error, "TLS handshake with an etcd API client failed");
            return;
        }
        Err(_) => return,
    };
    let certificate = credential.valid();
    let refusal = refusal(certificate.as_ref());
    if let Some(refusal) = &refusal {
        tracing::info!(%peer, reason = refusal.message(), "rejected an etcd API client");
    }
    answer(stream, client, services, refusal, shutdown).await;
}

/// Why the owner of a certificate may not call anything.
fn refusal(certificate: Option<&PeerCertificate>) -> Option<Status> {
    let Some(certificate) = certificate else {
        return Some(Status::unauthenticated(
            "etcdserver: a client certificate signed by the cluster CA is required",
        ));
    };
    let user = certificate_user(certificate);
    if user
        .as_ref()
        .is_some_and(|user| user.groups.iter().any(|group| group == ADMIN_GROUP))
    {
        return None;
    }
    let name = user.map_or_else(String::new, |user| user.name);
    Some(Status::permission_denied(format!(
        "etcdserver: permission denied: user {name:?} is not in the group {ADMIN_GROUP}"
    )))
}

async fn answer<S>(
    stream: S,
    client: Connection,
    services: Services,
    refusal: Option<Status>,
    shutdown: CancellationToken,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let refusal = refusal.or_else(|| client.authenticate().err().map(Status::from));
    let stream = client.meter(stream);
    let expired = client.clone();
    let handler = Handler::new(move |request| {
        let answer = if !is_grpc(&request) {
            // Probes need no certificate: they learn nothing but that the store is well.
            let answer = services.http.clone().oneshot(request);
            answer.map_ok(|answer| answer.map(Body::new)).boxed()
        } else if let Some(refusal) = &refusal {
            std::future::ready(Ok(refusal.clone().into_http())).boxed()
        } else {
            services
                .etcd
                .grpc(client.limit_grpc(request).map(Body::new))
        };
        let in_flight = client.request();
        answer.map_ok(|answer| in_flight.until_sent(answer))
    });
    let calls = Calls::default();
    let mut builder = calls.settings();
    builder.http1().header_read_timeout(HEADER_TIMEOUT);
    builder
        .http2()
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .max_concurrent_streams(STREAMS)
        .max_pending_accept_reset_streams(STREAMS as usize)
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(4 << 20);
    let mut serving = calls.beside(pintle_http::server::serve(&builder, stream, handler));
    let served = tokio::select! {
        served = &mut serving => served,
        _ = shutdown.run_until_cancelled(expired.expired()) => {
            serving.connection.graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = served {
        tracing::debug!(error, "etcd API connection failed");
    }
}

#[cfg(test)]
mod tests;
