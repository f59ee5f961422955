//! The API's port while a server waits for its quorum or its etcd.
//!
//! Responds with 503 and the cause, so that clients and nodes move on to another server. Keeps the certificates valid,
//! because the clock may be corrected meanwhile.

use std::pin::pin;
use std::time::Duration;

use axum::body::Body;
use axum::routing::get;
use axum::{Json, Router};
use http::StatusCode;
use pintle_kube_types::status::Status;
use pintle_pki::{MemberTls, Pki, clock};
use pintle_util::error::chain;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::certificates::INTERVAL;
use crate::connections::Connections;
use crate::server::{self, Services};
use crate::startup::Startup;
use crate::trust::ListenerTls;

/// During a normal restart, clients wait in the listen backlog instead.
const DELAY: Duration = Duration::from_secs(3);

/// Stands in for the API until `work` is done.
pub(crate) async fn during<T>(
    work: impl Future<Output = T>,
    startup: &Startup,
    (pki, member): &(Pki, MemberTls),
    listeners: &[TcpListener],
) -> T {
    let mut work = pin!(work);
    let delay = async {
        startup.blocked().await;
        tokio::time::sleep(DELAY).await;
    };
    tokio::select! {
        done = &mut work => return done,
        () = delay => {}
    }
    let stop = CancellationToken::new();
    let _stops = stop.clone().drop_guard();
    if let Ok(tls) = ListenerTls::new(pki) {
        let listeners = listeners.iter().flat_map(duplicate).collect();
        tokio::spawn(server::serve(listeners, tls, services(), stop));
    }
    loop {
        if let Ok(done) = tokio::time::timeout(INTERVAL, &mut work).await {
            return done;
        }
        let now = clock::now();
        let renewed = pki.renew_member(&member.certificate, now);
        if let Err(error) = renewed
            .and(pki.renew_serving(now))
            .and(pki.renew_admin(now))
        {
            tracing::warn!(error = chain(&error), "failed to renew a certificate");
        }
    }
}

fn duplicate(listener: &TcpListener) -> std::io::Result<TcpListener> {
    TcpListener::from_std(socket2::SockRef::from(listener).try_clone()?.into())
}

/// Clients are not authenticated here, so they do not learn the members' addresses.
fn services() -> Services {
    const CAUSE: &str =
        "this server is waiting for its quorum or its etcd; see `pintle status` there";
    let rest = || async {
        (
            StatusCode::SERVICE_UNAVAILABLE,
            Json(Status::service_unavailable(CAUSE)),
        )
    };
    let grpc = || async { tonic::Status::unavailable(CAUSE).into_http::<Body>() };
    Services {
        rest: Router::new().route("/livez", get("ok")).fallback(rest),
        grpc: Router::new().fallback(grpc),
        connections: Connections::default(),
    }
}
