//! Refuses and ends the requests for resources while the server is unavailable.

use std::time::Duration;

use ::http::{Method, Response, StatusCode};
use axum::body::Body;
use pintle_kube_types::status::Status;
use tokio::time::timeout;

use crate::request::path::ResourcePath;
use crate::serving::{Serving, State};

/// A client may learn of a recovery just before the probe does.
const RECOVERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Marks a response after which the listener closes the connection gracefully. An HTTP/2 client would otherwise keep
/// using this server after it has left the `kubernetes` Service or a load balancer.
#[derive(Clone, Copy, Debug)]
pub struct Reconnect;

/// ComponentStatuses report an outage, so they are served during one.
pub(super) fn applies_to(path: &ResourcePath) -> bool {
    !(path.group.is_empty() && path.resource == "componentstatuses")
}

/// Runs `request` for as long as the server is available.
pub(super) async fn while_available<T>(
    serving: &Serving,
    method: Method,
    request: impl Future<Output = Result<T, Status>> + Unpin,
) -> Result<T, Status> {
    let is_down = |state: &State| matches!(state, State::Unavailable(_));
    let mut states = serving.subscribe();
    if is_down(&states.borrow()) {
        let recovered = timeout(RECOVERY_TIMEOUT, states.wait_for(|it| !is_down(it)));
        if recovered.await.is_err() {
            return Err(Status::service_unavailable(message(serving)));
        }
    }
    tokio::select! {
        biased;
        result = request => return result,
        () = async { drop(states.wait_for(is_down).await) } => {}
    }
    let message = message(serving);
    Err(if method.is_safe() {
        Status::service_unavailable(message)
    } else {
        Status::timeout(format!("the outcome is unknown: {message}"), 0)
    })
}

fn message(serving: &Serving) -> String {
    let state = serving.state();
    let cause = state.cause().unwrap_or("it is recovering");
    format!("this server is unavailable: {cause}")
}

/// Adds [`Reconnect`] to a failure that another server might not have.
pub(super) fn mark(serving: &Serving, response: &mut Response<Body>) {
    let failures = [StatusCode::SERVICE_UNAVAILABLE, StatusCode::GATEWAY_TIMEOUT];
    if failures.contains(&response.status()) && serving.state() != State::Ready {
        response.extensions_mut().insert(Reconnect);
    }
}
