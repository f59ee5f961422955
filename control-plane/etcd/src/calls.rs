//! The calls of one connection, run in the connection's own task.
//!
//! Watches a connection's requests, which hyper hands over one by one, and drives them beside the
//! connection itself; changes nothing. A batch of writes is answered at one moment, and most of
//! them came over few connections: so it wakes one task for each connection and not for each
//! write, and their answers leave in one piece. What takes long or much CPU time must therefore
//! run elsewhere, as ranges and streams do.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use pintle_http::server::{self, Settings};

type Call = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Takes calls from a connection.
#[derive(Clone, Default)]
pub struct Calls {
    new: Arc<Mutex<Vec<Call>>>,
}

impl Calls {
    /// The settings of a connection that hands over its calls.
    pub fn settings(&self) -> Settings {
        let new = self.new.clone();
        server::settings_with(move |call| new.lock().push(call))
    }

    /// Drives a connection, and the calls it hands over, until the connection ends.
    pub fn beside<C>(self, connection: C) -> Beside<C> {
        Beside {
            connection,
            new: self.new,
            running: FuturesUnordered::new(),
        }
    }
}

/// A connection and its calls.
pub struct Beside<C> {
    /// The connection itself.
    pub connection: C,
    new: Arc<Mutex<Vec<Call>>>,
    running: FuturesUnordered<Call>,
}

impl<C: Future + Unpin> Future for Beside<C> {
    type Output = C::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<C::Output> {
        loop {
            // First the calls, so that the connection sends all their answers at once.
            while let Poll::Ready(Some(())) = self.running.poll_next_unpin(context) {}
            if let Poll::Ready(ended) = self.connection.poll_unpin(context) {
                return Poll::Ready(ended);
            }
            let new = std::mem::take(&mut *self.new.lock());
            if new.is_empty() {
                return Poll::Pending;
            }
            self.running.extend(new);
        }
    }
}
