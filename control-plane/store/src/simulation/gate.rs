//! A simulated process: tasks that stop and die together.
//!
//! Everything a member spawns runs behind its gate. While it is closed nothing of it runs, as if
//! the process were stopped by a signal or its machine suspended: when it opens again, time has
//! jumped. Once it is dead its tasks are dropped where they are, as by `kill -9`. A sync that a
//! task makes itself blocks the store's only thread, and so stops all of them for its time.

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::disk::Drive;

/// Steps of one process in which no time passes, from which on it is not going to.
const STEPS: u32 = 200_000;

thread_local! {
    /// Behind which gate the task that runs is.
    static CURRENT: RefCell<Option<Arc<Gate>>> = const { RefCell::new(None) };
}

/// One process.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    state: Mutex<State>,
    drive: Option<Drive>,
}

#[derive(Debug, Default)]
struct State {
    mode: Mode,
    /// Its thread is in a sync.
    is_blocked: bool,
    next: u64,
    /// Of tasks that wait, in the order they were made.
    wakers: BTreeMap<u64, Waker>,
    /// What a task panicked with.
    panic: Option<String>,
    /// When a task last ran, and how many steps were taken at that time.
    last: Option<Instant>,
    steps: u32,
}

impl State {
    /// Whether the process only keeps the processor busy. In virtual time nobody would notice.
    fn spins(&mut self) -> bool {
        let now = Instant::now();
        if self.last.replace(now) != Some(now) {
            self.steps = 0;
        }
        self.steps += 1;
        self.steps > STEPS
    }
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Mode {
    #[default]
    Open,
    Closed,
    Dead,
}

impl Gate {
    /// A process that uses this disk.
    pub(super) fn on(drive: Drive) -> Self {
        Self {
            state: Mutex::default(),
            drive: Some(drive),
        }
    }

    /// Stops the process for the time of the syncs that a task has just made.
    fn block(self: &Arc<Self>) {
        let time = self.drive.as_ref().map(Drive::take_sync_time);
        let Some(time) = time.filter(|time| !time.is_zero()) else {
            return;
        };
        self.state.lock().is_blocked = true;
        let gate = Arc::clone(self);
        drop(tokio::spawn(async move {
            sleep(time).await;
            let mode = {
                let mut state = gate.state.lock();
                state.is_blocked = false;
                state.mode
            };
            gate.turn(mode);
        }));
    }

    fn turn(&self, mode: Mode) {
        let woken = {
            let mut state = self.state.lock();
            if state.mode == Mode::Dead {
                return;
            }
            state.mode = mode;
            std::mem::take(&mut state.wakers)
        };
        for waker in woken.into_values() {
            waker.wake();
        }
    }

    /// Nothing runs until [`Gate::open`].
    pub(super) fn close(&self) {
        self.turn(Mode::Closed);
    }

    /// It goes on.
    pub(super) fn open(&self) {
        self.turn(Mode::Open);
    }

    /// Its tasks are dropped.
    pub(super) fn kill(&self) {
        self.turn(Mode::Dead);
    }

    /// What a task panicked with, if one did.
    pub(super) fn panicked(&self) -> Option<String> {
        self.state.lock().panic.clone()
    }

    /// Spawns a task in this process.
    pub(super) fn spawn<F>(self: &Arc<Self>, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let gated = Gated::new(Some(Arc::clone(self)), future);
        drop(tokio::spawn(gated));
    }
}

/// A future in the process of the task that runs, if that is one.
pub(crate) fn within<F: Future>(future: F) -> Gated<F> {
    let gate = CURRENT.with_borrow(Clone::clone);
    Gated::new(gate, future)
}

/// A future behind a gate.
pub(crate) struct Gated<F> {
    gate: Option<Arc<Gate>>,
    id: u64,
    /// `None` once it was dropped with the process.
    future: Option<Pin<Box<F>>>,
}

impl<F: Future> Gated<F> {
    fn new(gate: Option<Arc<Gate>>, future: F) -> Self {
        let id = gate.as_ref().map_or(0, |gate| {
            let mut state = gate.state.lock();
            state.next += 1;
            state.next
        });
        Self {
            gate,
            id,
            future: Some(Box::pin(future)),
        }
    }
}

impl<F> Drop for Gated<F> {
    fn drop(&mut self) {
        if let Some(gate) = &self.gate {
            gate.state.lock().wakers.remove(&self.id);
        }
    }
}

impl<F: Future> Future for Gated<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = &mut *self;
        let Some(future) = &mut this.future else {
            return Poll::Pending;
        };
        let Some(gate) = &this.gate else {
            return future.as_mut().poll(context);
        };
        let (mode, spins) = {
            let mut state = gate.state.lock();
            if state.mode != Mode::Dead {
                state.wakers.insert(this.id, context.waker().clone());
            }
            let mode = match state.mode {
                Mode::Open if state.is_blocked => Mode::Closed,
                mode => mode,
            };
            (mode, state.spins())
        };
        match mode {
            Mode::Closed => return Poll::Pending,
            Mode::Dead => {
                this.future = None;
                return Poll::Pending;
            }
            Mode::Open => {}
        }
        let outside = CURRENT.replace(Some(Arc::clone(gate)));
        let polled = catch_unwind(AssertUnwindSafe(|| {
            assert!(!spins, "it works without end, and no time passes");
            future.as_mut().poll(context)
        }));
        CURRENT.set(outside);
        gate.block();
        match polled {
            Ok(polled) => polled,
            Err(panic) => {
                let gate = Arc::clone(gate);
                gate.state.lock().panic.get_or_insert(text(&*panic));
                gate.kill();
                this.future = None;
                Poll::Pending
            }
        }
    }
}

/// What a panic says.
pub(super) fn text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_else(|| "a panic without words".to_owned())
}

#[tokio::test(start_paused = true)]
async fn a_process_that_never_rests_is_noticed() {
    let gate = Arc::new(Gate::default());
    gate.spawn(async {
        loop {
            tokio::task::yield_now().await;
        }
    });
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    let panic = gate.panicked().unwrap_or_default();
    assert!(panic.contains("no time passes"), "{panic}");
}
