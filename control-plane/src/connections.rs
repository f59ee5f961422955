//! Limits on the connections of the API and etcd API listeners.
//!
//! A connection is anonymous until its client has shown a valid certificate or token. Anonymous
//! connections have a short lifetime, and the oldest is closed when there are too many, so they
//! cannot lock anybody out. Their input shares a budget of memory. Authenticated ones are closed only when idle, and refused when there
//! are too many. Together they leave file descriptors for the store and the agent.

pub(crate) mod body;
#[cfg(test)]
mod tests;
mod unsent;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use pintle_http::ReadAhead;
use pintle_http::anonymous::{Account, Budget};
use rustix::process::{Resource, getrlimit};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, sleep_until};

use tokio_util::sync::CancellationToken;

/// Finds vanished peers of HTTP/1.1 watches and upgraded streams, which have no pings.
const TCP_KEEPALIVE: Duration = Duration::from_mins(3);
/// Gives connections time to end when `accept` lacks file descriptors or memory.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);
const MAX_ANONYMOUS: usize = 4096;
/// hyper counts the pause before an HTTP/1.1 request as well, so this is kube-apiserver's idle timeout plus its header timeout.
pub(crate) const HEADER_TIMEOUT: Duration = Duration::from_secs(90 + 32);
/// Charges are never refunded, so an anonymous client is asked to reconnect once it has been charged this much.
const SPENT: usize = 1 << 20;

/// The limits; docs/limits.md lists the defaults.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Anonymous connections at a time.
    pub(crate) anonymous: usize,
    /// Bytes that the requests of anonymous connections may occupy together.
    pub(crate) anonymous_memory: usize,
    /// Authenticated connections at a time.
    pub(crate) authenticated: usize,
    /// An anonymous connection takes requests for this long, and has as long again to finish them.
    pub(crate) anonymous_timeout: Duration,
    /// An authenticated connection is closed after this long without a request in flight.
    pub(crate) idle_timeout: Duration,
    /// For the request of a gRPC call without client streaming.
    pub(crate) body_timeout: Duration,
}

impl Default for Limits {
    /// Shares of this process's open-file limit, and kube-apiserver's idle and request timeouts.
    fn default() -> Self {
        let files = getrlimit(Resource::Nofile).current;
        let files = files.and_then(|files| usize::try_from(files).ok());
        let files = files.unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS);
        Self {
            anonymous: (files / 4).min(MAX_ANONYMOUS),
            anonymous_memory: 256 << 20,
            authenticated: files / 2,
            anonymous_timeout: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(90),
            body_timeout: pintle_api::request::body::TIMEOUT,
        }
    }
}

/// An authenticated client is over the connection limit.
#[derive(Debug, thiserror::Error)]
#[error(
    "too many connections: this server accepts {0}, half of its open-file limit; please try again later"
)]
pub(crate) struct TooMany(usize);

impl From<TooMany> for tonic::Status {
    fn from(error: TooMany) -> Self {
        Self::resource_exhausted(error.to_string())
    }
}

/// The open connections of all listeners. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Connections(Arc<Pool>);

#[derive(Debug)]
struct Pool {
    limits: Limits,
    next_id: AtomicU64,
    /// The tokens that close them, oldest first.
    anonymous: Mutex<BTreeMap<u64, CancellationToken>>,
    memory: Budget,
    authenticated: Arc<Semaphore>,
}

impl Default for Connections {
    fn default() -> Self {
        Self::new(Limits::default())
    }
}

impl Connections {
    /// No connections yet.
    pub(crate) fn new(limits: Limits) -> Self {
        Self(Arc::new(Pool {
            limits,
            next_id: AtomicU64::new(0),
            anonymous: Mutex::default(),
            memory: Budget::new(limits.anonymous_memory),
            authenticated: Arc::new(Semaphore::new(limits.authenticated)),
        }))
    }

    /// Waits for the next client. It counts as connected until the stream is dropped, which after
    /// an HTTP upgrade is later than the end of the connection's task.
    pub(crate) async fn accept(
        &self,
        listener: &TcpListener,
    ) -> (
        impl AsyncRead + AsyncWrite + Unpin + Send + use<>,
        SocketAddr,
        Connection,
    ) {
        let (stream, peer) = self.next_stream(listener).await;
        let keepalive = TcpKeepalive::new().with_time(TCP_KEEPALIVE);
        let configured = stream
            .set_nodelay(true)
            .and_then(|()| SockRef::from(&stream).set_tcp_keepalive(&keepalive));
        if let Err(error) = configured {
            tracing::debug!(%error, %peer, "failed to set socket options");
        }
        let connection = self.open();
        if self.evict_above(self.0.limits.anonymous) {
            // Lets its task close the socket before a burst takes the remaining descriptors.
            tokio::task::yield_now().await;
        }
        let owner = connection.clone();
        let stream = ReadAhead::new(unsent::Socket::new(stream), move || {
            owner.is_authenticated()
        });
        (stream, peer, connection)
    }

    async fn next_stream(&self, listener: &TcpListener) -> (TcpStream, SocketAddr) {
        let mut is_logged = false;
        loop {
            match listener.accept().await {
                Ok(accepted) => return accepted,
                Err(error) if !std::mem::replace(&mut is_logged, true) => {
                    tracing::warn!(%error, "failed to accept a connection; retrying");
                }
                Err(_) => {}
            }
            let half = self.0.anonymous.lock().len() / 2;
            self.evict_above(half);
            sleep(ACCEPT_RETRY).await;
        }
    }

    fn open(&self) -> Connection {
        let id = self.0.next_id.fetch_add(1, Ordering::Relaxed);
        let (evicted, opened) = (CancellationToken::new(), Instant::now());
        self.0.anonymous.lock().insert(id, evicted.clone());
        Connection(Arc::new(State {
            pool: Arc::clone(&self.0),
            id,
            opened,
            account: self.0.memory.open(evicted.clone()),
            evicted,
            permit: OnceLock::new(),
            activity: Mutex::new(Activity {
                in_flight: 0,
                last: opened,
            }),
        }))
    }

    /// Closes the oldest anonymous connections until `limit` remain; true if it closed any.
    fn evict_above(&self, limit: usize) -> bool {
        let mut anonymous = self.0.anonymous.lock();
        let excess = anonymous.len().saturating_sub(limit);
        for (_, evicted) in std::iter::from_fn(|| anonymous.pop_first()).take(excess) {
            evicted.cancel();
        }
        excess > 0
    }
}

/// One connection. Each of its REST requests carries a clone as an extension.
#[derive(Clone, Debug)]
pub(crate) struct Connection(Arc<State>);

#[derive(Debug)]
struct State {
    pool: Arc<Pool>,
    id: u64,
    opened: Instant,
    evicted: CancellationToken,
    account: Account,
    /// Set once the client is authenticated.
    permit: OnceLock<OwnedSemaphorePermit>,
    activity: Mutex<Activity>,
}

#[derive(Clone, Copy, Debug)]
struct Activity {
    in_flight: usize,
    /// When the last response ended.
    last: Instant,
}

impl Drop for State {
    fn drop(&mut self) {
        self.pool.anonymous.lock().remove(&self.id);
    }
}

impl Connection {
    /// Records that the client is authenticated. Over the limit the connection stays anonymous,
    /// and the caller must refuse the request.
    pub(crate) fn authenticate(&self) -> Result<(), TooMany> {
        if self.is_authenticated() {
            return Ok(());
        }
        let State { pool, permit, .. } = &*self.0;
        let Ok(acquired) = Arc::clone(&pool.authenticated).try_acquire_owned() else {
            return Err(TooMany(pool.limits.authenticated));
        };
        permit.get_or_init(|| acquired);
        pool.anonymous.lock().remove(&self.0.id);
        self.0.account.exempt();
        Ok(())
    }

    /// Charges the requests on `stream`, which is decrypted, to the memory of anonymous connections.
    pub(crate) fn meter<S: pintle_http::Stream>(
        &self,
        stream: S,
    ) -> impl pintle_http::Stream + use<S> {
        self.0.account.meter(stream)
    }

    /// Whether the connection is anonymous and should end after this response, long before it would be evicted.
    pub(crate) fn is_spent(&self) -> bool {
        self.0.account.charged() > SPENT
    }

    fn is_authenticated(&self) -> bool {
        self.0.permit.get().is_some()
    }

    /// Counts a request as in flight until the result is dropped.
    pub(crate) fn request(&self) -> InFlight {
        self.0.activity.lock().in_flight += 1;
        InFlight(self.clone())
    }

    /// Waits until the connection should take no more requests and close after its last response.
    pub(crate) async fn expired(&self) {
        let limits = &self.0.pool.limits;
        sleep_until(self.0.opened + limits.anonymous_timeout).await;
        while self.is_authenticated() {
            let activity = *self.0.activity.lock();
            let now = Instant::now();
            let idle_since = match activity.in_flight {
                0 => activity.last,
                _ => now,
            };
            let deadline = idle_since + limits.idle_timeout;
            if deadline <= now {
                return;
            }
            sleep_until(deadline).await;
        }
    }

    /// Runs the connection's task, and aborts it if it is still anonymous when evicted or out of
    /// time. An authenticated one is never aborted: its client may be slow to read the end of a log.
    pub(crate) async fn supervise(self, mut task: impl Future<Output = ()> + Unpin) {
        let deadline = self.0.opened + 2 * self.0.pool.limits.anonymous_timeout;
        tokio::select! {
            () = &mut task => return,
            () = self.0.evicted.cancelled() => {}
            () = sleep_until(deadline) => {}
        }
        if self.is_authenticated() {
            task.await;
        }
    }
}

/// A request whose response has not ended.
#[derive(Debug)]
pub(crate) struct InFlight(Connection);

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut activity = self.0.0.activity.lock();
        activity.in_flight -= 1;
        activity.last = Instant::now();
    }
}
