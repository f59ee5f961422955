//! Whether an upstream nameserver responds.
//!
//! A failed query proves nothing, since one name may be slow to resolve and the next server may not know the LAN's
//! names. It starts health checks, and the server is down from the first that fails until its next response of any kind.

use std::io;
use std::sync::{Arc, Weak};

use futures_util::future::select_ok;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use parking_lot::Mutex;
use pintle_util::backoff::Backoff;

use super::exchange::ask_server;
use super::nameserver::Nameserver;

const CHECK_INTERVAL: Backoff = Backoff::from_millis(500, 5_000);

/// A nameserver and its health.
#[derive(Debug)]
pub(super) struct Upstream {
    pub(super) server: Nameserver,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The latest query that failed or skipped the server since its last response.
    missed: Option<Query>,
    /// Why it is down.
    error: Option<String>,
    is_checking: bool,
}

impl Upstream {
    pub(super) fn new(server: Nameserver) -> Arc<Self> {
        Arc::new(Self {
            server,
            state: Mutex::default(),
        })
    }

    /// The server and why it is down, if it is.
    pub(super) fn problem(&self) -> Option<String> {
        let error = self.state.lock().error.clone()?;
        Some(format!("{} is down: {error}", self.server))
    }

    /// Whether the server is down. If so, the next health check repeats `query`.
    pub(super) fn skips(&self, query: &Query) -> bool {
        let mut state = self.state.lock();
        if state.error.is_some() {
            state.missed = Some(query.clone());
        }
        state.error.is_some()
    }

    /// Sends one query, and records the outcome.
    pub(super) async fn query(
        self: &Arc<Self>,
        query: &Query,
        dnssec: bool,
    ) -> io::Result<Message> {
        let result = self.exchange(query, dnssec).await;
        if let Err(error) = &result {
            tracing::debug!(server = %self.server, %error, name = %query.name(), "upstream DNS query failed");
            self.suspect(query);
        }
        result
    }

    /// Starts health checks because `query` has failed or is overdue.
    pub(super) fn suspect(self: &Arc<Self>, query: &Query) {
        let mut state = self.state.lock();
        state.missed = Some(query.clone());
        if !std::mem::replace(&mut state.is_checking, true) {
            tokio::spawn(check_until_up(Arc::downgrade(self)));
        }
    }

    async fn exchange(&self, query: &Query, dnssec: bool) -> io::Result<Message> {
        let response = ask_server(self.server.destination()?, query, dnssec).await?;
        let mut state = self.state.lock();
        state.missed = None;
        if state.error.take().is_some() {
            tracing::info!(server = %self.server, "upstream nameserver is up");
        }
        Ok(response)
    }

    /// One health check; `None` if no more are needed.
    async fn check(&self) -> Option<()> {
        let missed = {
            let mut state = self.state.lock();
            state.is_checking = state.missed.is_some();
            state.missed.clone()?
        };
        // Some home routers ignore a query for the root zone.
        let queries = [Query::query(Name::root(), RecordType::NS), missed];
        let exchanges = [
            Box::pin(self.exchange(&queries[0], false)),
            Box::pin(self.exchange(&queries[1], false)),
        ];
        if let Err(error) = select_ok(exchanges).await {
            let mut state = self.state.lock();
            if state.missed.is_some() && state.error.replace(error.to_string()).is_none() {
                tracing::warn!(server = %self.server, %error, "upstream nameserver is down");
            }
        }
        Some(())
    }
}

/// Also ends when the server is no longer configured.
async fn check_until_up(upstream: Weak<Upstream>) -> Option<()> {
    let mut pause = CHECK_INTERVAL.first;
    loop {
        upstream.upgrade()?.check().await?;
        tokio::time::sleep(pause).await;
        pause = CHECK_INTERVAL.after(pause);
    }
}
