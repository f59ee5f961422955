//! The components of one process and their health.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a component may have work without finishing any.
pub const STALL_TIMEOUT: Duration = Duration::from_mins(5);
/// How long a failure affects health and backoff.
const RECOVERY: Duration = Duration::from_mins(1);
/// After this many failures in a row, a restart does not count as a recovery.
const CRASH_LOOP: u32 = 3;

/// What follows a component's failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// It starts again, with backoff.
    Restart,
    /// Its supervisor shuts down, and the process exits with an error.
    Exit,
}

impl Policy {
    /// The name in status output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Restart => "restart",
            Self::Exit => "exit",
        }
    }
}

/// How a component is doing. A text is the cause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// It is working, or waiting for work.
    Running,
    /// It is running, but it restarted or one of its objects panicked within the last minute.
    Degraded(String),
    /// It has had work for this long without finishing any.
    Stalled(Duration),
    /// It waits for its restart, or is in a crash loop.
    Restarting(String),
    /// It has failed with [`Policy::Exit`].
    Failed(String),
}

impl Health {
    /// Whether the component does its work.
    pub fn is_working(&self) -> bool {
        matches!(self, Self::Running | Self::Degraded(_))
    }

    /// The name in status output.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Degraded(_) => "degraded",
            Self::Stalled(_) => "stalled",
            Self::Restarting(_) => "restarting",
            Self::Failed(_) => "failed",
        }
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name();
        match self {
            Self::Running => f.write_str(name),
            Self::Stalled(time) => write!(f, "{name}: no progress for {} min", time.as_secs() / 60),
            Self::Degraded(cause) | Self::Restarting(cause) | Self::Failed(cause) => {
                write!(f, "{name}: {cause}")
            }
        }
    }
}

/// One component at one instant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Stable across releases, such as `server/scheduler`.
    pub id: String,
    /// What follows a failure.
    pub policy: Policy,
    /// How it is doing.
    pub health: Health,
    /// How often it has failed.
    pub failures: u64,
    /// How many panics were [contained](crate::contain) to one object.
    pub object_panics: u64,
}

/// The components of a process. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Registry(Arc<Mutex<BTreeMap<String, Weak<Component>>>>);

impl Registry {
    /// Every component that has not stopped, ordered by ID.
    pub fn reports(&self) -> Vec<Report> {
        let components = self.0.lock();
        let live = components.values().filter_map(Weak::upgrade);
        live.map(|it| it.report()).collect()
    }

    /// Makes a component panic at its current await point, for fault tests. Returns whether it exists.
    pub fn inject_panic(&self, id: &str) -> bool {
        let component = self.0.lock().get(id).and_then(Weak::upgrade);
        component.map(|it| it.fault.notify_one()).is_some()
    }

    /// The component is listed until it is dropped, or another takes its ID.
    pub(crate) fn register(&self, id: String, policy: Policy) -> Arc<Component> {
        let component = Arc::new(Component {
            id: id.clone(),
            policy,
            fault: Notify::new(),
            state: Mutex::new(State {
                started: Some(Instant::now()),
                ..State::default()
            }),
        });
        let mut components = self.0.lock();
        components.retain(|_, it| it.strong_count() > 0);
        components.insert(id, Arc::downgrade(&component));
        component
    }
}

#[derive(Debug)]
pub(crate) struct Component {
    pub(crate) id: String,
    pub(crate) policy: Policy,
    pub(crate) fault: Notify,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` between a failure and the restart.
    started: Option<Instant>,
    cause: String,
    failures: u64,
    /// Failures since it last ran for [`RECOVERY`].
    streak: u32,
    object_panics: u64,
    last_object_panic: Option<(Instant, String)>,
    /// Units of work in flight.
    busy: usize,
    /// While there are any: when the first began or the last ended.
    progress: Option<Instant>,
    /// When each [`Blocked`](crate::Blocked) began.
    blocked: Vec<Instant>,
}

impl Component {
    fn report(&self) -> Report {
        let state = self.state.lock();
        let is_recent = |time: Instant| time.elapsed() < RECOVERY;
        let is_recovering = state.streak > 0 && state.started.is_some_and(is_recent);
        let waiting = state.progress.iter().chain(&state.blocked).min();
        let waiting = waiting.map_or(Duration::ZERO, Instant::elapsed);
        let health = if state.started.is_none() && self.policy == Policy::Exit {
            Health::Failed(state.cause.clone())
        } else if state.started.is_none() {
            Health::Restarting(state.cause.clone())
        } else if is_recovering && state.streak >= CRASH_LOOP {
            let (cause, streak) = (&state.cause, state.streak);
            Health::Restarting(format!(
                "{cause} (up again for less than a minute, after {streak} failures in a row)"
            ))
        } else if waiting >= STALL_TIMEOUT {
            Health::Stalled(waiting)
        } else if is_recovering {
            Health::Degraded(format!("restarted after it {}", state.cause))
        } else {
            match &state.last_object_panic {
                Some((time, cause)) if is_recent(*time) => Health::Degraded(cause.clone()),
                _ => Health::Running,
            }
        };
        Report {
            id: self.id.clone(),
            policy: self.policy,
            health,
            failures: state.failures,
            object_panics: state.object_panics,
        }
    }

    /// Records a failure, and returns how many came directly before it.
    pub(crate) fn fail(&self, cause: String) -> u32 {
        let mut state = self.state.lock();
        let had_recovered = state
            .started
            .take()
            .is_some_and(|it| it.elapsed() >= RECOVERY);
        let earlier = if had_recovered { 0 } else { state.streak };
        state.streak = earlier.saturating_add(1);
        state.failures += 1;
        state.cause = cause;
        earlier
    }

    pub(crate) fn restart(&self) {
        self.state.lock().started = Some(Instant::now());
    }

    pub(crate) fn record_object_panic(&self, cause: String) {
        let mut state = self.state.lock();
        state.object_panics += 1;
        state.last_object_panic = Some((Instant::now(), cause));
    }

    pub(crate) fn begin_work(&self) {
        let mut state = self.state.lock();
        state.busy += 1;
        state.progress.get_or_insert_with(Instant::now);
    }

    pub(crate) fn end_work(&self) {
        let mut state = self.state.lock();
        state.busy -= 1;
        state.progress = (state.busy > 0).then(Instant::now);
    }

    pub(crate) fn block(&self) -> Instant {
        let now = Instant::now();
        self.state.lock().blocked.push(now);
        now
    }

    pub(crate) fn unblock(&self, since: Instant) {
        let blocked = &mut self.state.lock().blocked;
        if let Some(index) = blocked.iter().position(|it| *it == since) {
            blocked.swap_remove(index);
        }
    }
}
