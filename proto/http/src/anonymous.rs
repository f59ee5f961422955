//! Bounds the memory that the unauthenticated clients of a listener can occupy together.
//!
//! Credentials arrive in headers, so every client may send large ones. Each connection is charged an upper bound of what
//! the server allocates for its input (`cost`), until it ends or its client is authenticated. Beyond the budget, the
//! connection with the largest charge is evicted, so ordinary requests are served during a flood of large ones.

mod cost;

use std::collections::HashMap;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::CancellationToken;

use crate::Stream;

/// The bytes that anonymous connections share. Clones share them too.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    limit: usize,
    next_id: AtomicU64,
    charges: Mutex<Charges>,
}

#[derive(Debug, Default)]
struct Charges {
    total: usize,
    by_account: HashMap<u64, Charge>,
}

#[derive(Debug)]
struct Charge {
    bytes: usize,
    evicted: CancellationToken,
}

impl Charges {
    fn remove(&mut self, id: u64) -> Option<Charge> {
        let charge = self.by_account.remove(&id)?;
        self.total -= charge.bytes;
        Some(charge)
    }

    fn remove_largest(&mut self) -> Option<Charge> {
        let largest = self.by_account.iter().max_by_key(|(_, it)| it.bytes);
        let id = *largest?.0;
        self.remove(id)
    }
}

impl Budget {
    /// A budget of `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(Shared {
            limit,
            next_id: AtomicU64::new(0),
            charges: Mutex::default(),
        }))
    }

    /// The account of a new connection. The caller must close the connection once `evicted` is cancelled.
    pub fn open(&self, evicted: CancellationToken) -> Account {
        let id = self.0.next_id.fetch_add(1, Ordering::Relaxed);
        let charge = Charge { bytes: 0, evicted };
        self.charges().by_account.insert(id, charge);
        Account(Arc::new(Holder {
            budget: self.clone(),
            id,
            is_exempt: AtomicBool::new(false),
        }))
    }

    fn charges(&self) -> MutexGuard<'_, Charges> {
        let charges = self.0.charges.lock();
        charges.unwrap_or_else(PoisonError::into_inner)
    }
}

/// One connection's part of a [`Budget`], which is released with the last clone.
#[derive(Clone, Debug)]
pub struct Account(Arc<Holder>);

#[derive(Debug)]
struct Holder {
    budget: Budget,
    id: u64,
    is_exempt: AtomicBool,
}

impl Drop for Holder {
    fn drop(&mut self) {
        self.budget.charges().remove(self.id);
    }
}

impl Account {
    /// Charges for what is read from `stream`, which carries HTTP without TLS. Reads fail after an eviction.
    pub fn meter<S: Stream>(&self, stream: S) -> impl Stream + use<S> {
        Metered {
            stream,
            account: self.clone(),
            estimator: cost::Estimator::default(),
        }
    }

    /// Releases the charge and makes no further one, because the client is authenticated.
    pub fn exempt(&self) {
        if !self.0.is_exempt.swap(true, Ordering::SeqCst) {
            self.0.budget.charges().remove(self.0.id);
        }
    }

    /// The sum of all charges so far, or 0 once the account is exempt or evicted.
    pub fn charged(&self) -> usize {
        if self.is_exempt() {
            return 0;
        }
        let charges = self.0.budget.charges();
        charges.by_account.get(&self.0.id).map_or(0, |it| it.bytes)
    }

    fn is_exempt(&self) -> bool {
        self.0.is_exempt.load(Ordering::SeqCst)
    }

    /// Returns whether the connection may go on.
    fn charge(&self, bytes: usize) -> bool {
        let Holder { budget, id, .. } = &*self.0;
        let mut charges = budget.charges();
        if let Some(charge) = charges.by_account.get_mut(id) {
            charge.bytes += bytes;
            charges.total += bytes;
        }
        while charges.total > budget.0.limit
            && let Some(largest) = charges.remove_largest()
        {
            largest.evicted.cancel();
        }
        charges.by_account.contains_key(id) || self.is_exempt()
    }
}

struct Metered<S> {
    stream: S,
    account: Account,
    estimator: cost::Estimator,
}

impl<S: Stream> AsyncRead for Metered<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        if self.account.is_exempt() {
            return Poll::Ready(Ok(()));
        }
        let cost = self.estimator.cost(&buf.filled()[before..]);
        if self.account.charge(cost) {
            return Poll::Ready(Ok(()));
        }
        buf.set_filled(before);
        Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()))
    }
}

impl<S: Stream> AsyncWrite for Metered<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_anonymous_charge_is_evicted() {
        let budget = Budget::new(100);
        let open = || {
            let evicted = CancellationToken::new();
            (budget.open(evicted.clone()), evicted)
        };
        let [small, large, known, closed, late] = [(); 5].map(|()| open());
        assert!(known.0.charge(90));
        known.0.exempt();
        assert!(closed.0.charge(90));
        drop(closed);
        assert!(small.0.charge(10) && large.0.charge(80) && known.0.charge(500));
        assert!(!large.1.is_cancelled());

        assert!(late.0.charge(20));
        assert!(large.1.is_cancelled() && !large.0.charge(1));
        assert!(!late.0.charge(80), "it has become the largest");
        assert!(!small.1.is_cancelled() && !known.1.is_cancelled());
        assert_eq!(budget.charges().total, 10);
    }
}
