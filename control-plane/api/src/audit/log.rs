//! The buffer between requests and the thread that writes their events.
//!
//! A client's request waits while the buffer is full, as in kube-apiserver's blocking mode, so that no flood hides it. The
//! server's own components never wait, or a stalled disk would make every node look lost. Their events are counted and
//! dropped once a larger limit is reached, as are events that cannot be written.

use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use serde::Serialize;
use tokio::sync::Notify;

/// From this size on, no client's request begins. Those in flight still add their events.
const BUFFER_BYTES: usize = 16 << 20;
/// From this size on, the events of the server's own components are dropped.
const OVERFLOW_BYTES: usize = 64 << 20;
/// Losses are logged at most this often.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Whose request an event describes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// It has waited for [`Log::capacity`].
    Client,
    InProcess,
}

/// Dropping it ends the thread, after the buffered events.
pub(super) struct Log(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    emptied: Notify,
    events: Counter,
    lost: Counter,
    reported: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct State {
    lines: Vec<u8>,
    is_writing: bool,
    is_closed: bool,
}

impl Log {
    /// `write` advances its argument past the lines that it wrote; on an error the rest is lost.
    pub(super) fn start(
        mut write: impl FnMut(&mut &[u8]) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Self> {
        let shared = Arc::<Shared>::default();
        let log = Self(shared.clone());
        let thread = std::thread::Builder::new().name("pintle-audit".to_owned());
        thread.spawn(move || {
            while let Some(batch) = shared.next_batch() {
                let mut rest = &batch[..];
                if let Err(error) = write(&mut rest) {
                    let lines = rest.split_inclusive(|byte| *byte == b'\n');
                    shared.lose(lines.count() as u64, &error);
                }
            }
        })?;
        Ok(log)
    }

    pub(super) fn is_full(&self) -> bool {
        self.0.state.lock().lines.len() >= BUFFER_BYTES
    }

    /// Waits while the buffer is full.
    pub(super) async fn capacity(&self) {
        loop {
            let emptied = self.0.emptied.notified();
            if !self.is_full() {
                return;
            }
            emptied.await;
        }
    }

    pub(super) fn push(&self, event: &impl Serialize, origin: Origin) {
        let shared = &self.0;
        shared.events.inc();
        let line = match serde_json::to_vec(event) {
            Ok(line) => line,
            Err(error) => return shared.lose(1, &error),
        };
        let mut state = shared.state.lock();
        if origin == Origin::InProcess && state.lines.len() >= OVERFLOW_BYTES {
            drop(state);
            return shared.lose(1, &"the log is written too slowly");
        }
        state.lines.extend(line);
        state.lines.push(b'\n');
        shared.changed.notify_all();
    }

    /// Blocks until the buffer is written; false if that takes longer than `timeout`.
    pub(super) fn flush(&self, timeout: Duration) -> bool {
        let is_busy = |state: &mut State| state.is_writing || !state.lines.is_empty();
        let mut state = self.0.state.lock();
        self.0.changed.wait_while_for(&mut state, is_busy, timeout);
        !is_busy(&mut state)
    }

    pub(super) fn register_metrics(&self, registry: &mut Registry) {
        let (events, lost) = (self.0.events.clone(), self.0.lost.clone());
        registry.register("apiserver_audit_event", "Audit events generated", events);
        registry
            .sub_registry_with_label(("plugin".into(), "log".into()))
            .register("apiserver_audit_error", "Audit events lost", lost);
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        self.0.state.lock().is_closed = true;
        self.0.changed.notify_all();
    }
}

impl Shared {
    fn next_batch(&self) -> Option<Vec<u8>> {
        let mut state = self.state.lock();
        state.is_writing = false;
        self.changed.notify_all();
        let is_idle = |state: &mut State| state.lines.is_empty() && !state.is_closed;
        self.changed.wait_while(&mut state, is_idle);
        state.is_writing = !state.lines.is_empty();
        let batch = state.is_writing.then(|| std::mem::take(&mut state.lines));
        self.emptied.notify_waiters();
        batch
    }

    fn lose(&self, events: u64, error: &dyn Display) {
        let total = self.lost.inc_by(events) + events;
        let mut reported = self.reported.lock();
        if reported.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            *reported = Some(Instant::now());
            drop(reported);
            tracing::error!(%error, total, "audit events were lost");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt as _;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    #[tokio::test]
    async fn a_stalled_disk_holds_clients_up_and_loses_none_of_their_events() {
        let (resume, stalled) = mpsc::channel::<()>();
        let ((began, writing), (written, received)) = (mpsc::channel(), mpsc::channel());
        let log = Log::start(move |lines| {
            began.send(()).unwrap();
            stalled.recv().unwrap_err();
            written.send(std::mem::take(lines).len()).unwrap();
            Ok(())
        })
        .unwrap();
        // One MiB with its quotes and its newline.
        let event = "x".repeat((1 << 20) - 3);
        log.push(&event, Origin::Client);
        writing.recv().unwrap();
        let mut admitted = 0;
        while log.capacity().now_or_never().is_some() {
            log.push(&event, Origin::Client);
            admitted += 1;
        }
        assert_eq!(admitted, 16);
        for _ in 0..50 {
            log.push(&event, Origin::InProcess);
        }
        // The last stage of a request in flight.
        log.push(&event, Origin::Client);
        assert_eq!(log.0.lost.get(), 2);
        assert!(!log.flush(Duration::ZERO));
        tokio::join!(biased; log.capacity(), async { drop(resume) });
        assert!(log.flush(TIMEOUT));
        assert_eq!(received.try_iter().sum::<usize>() >> 20, 1 + 64 + 1);
    }

    #[test]
    fn the_log_recovers_from_a_full_disk() {
        let mut is_full = true;
        let (written, received) = mpsc::channel();
        let log = Log::start(move |lines| {
            if std::mem::take(&mut is_full) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            written.send(std::mem::take(lines).to_vec()).unwrap();
            Ok(())
        })
        .unwrap();
        for event in [1, 2] {
            log.push(&event, Origin::Client);
            assert!(log.flush(TIMEOUT));
        }
        assert_eq!((log.0.events.get(), log.0.lost.get()), (2, 1));
        assert_eq!(received.try_iter().collect::<Vec<_>>(), [b"2\n"]);
    }
}
