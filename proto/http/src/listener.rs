//! The accept loop of a local socket, whose clients need no limits.

use axum::serve::Listener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::server::{self, Handler, Settings};

/// Settings for gRPC: only HTTP/2, with any number of calls at a time.
pub fn grpc_settings() -> Settings {
    let mut settings = server::settings().http2_only();
    settings.http2().max_concurrent_streams(None);
    settings
}

/// Serves each connection with its own `handler` until `shutdown`. It then closes the listener, and waits for the
/// requests in flight. If the future is dropped, open connections go on.
pub async fn serve<L: Listener>(
    mut listener: L,
    settings: Settings,
    handler: impl Fn(&L::Io) -> Handler,
    shutdown: CancellationToken,
) {
    let connections = TaskTracker::new();
    // axum logs a failed accept, and pauses if descriptors have run out.
    while let Some((stream, _)) = shutdown.run_until_cancelled(listener.accept()).await {
        let handler = handler(&stream);
        let connection = server::serve(&settings, stream, handler);
        let served = connection.until(shutdown.clone().cancelled_owned());
        connections.spawn(async move {
            if let Err(error) = served.await {
                tracing::debug!(error, "connection failed");
            }
        });
    }
    drop(listener);
    connections.close();
    connections.wait().await;
}
