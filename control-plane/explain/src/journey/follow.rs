//! A journey as a stream: the objects are watched, and the records are read again when the objects
//! change or a step that no watch announces is in flight.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream, SelectAll};
use pintle_rest::{Api, ApiError, Change, Target, watch};
use pintle_util::sort::CollectTree as _;
use tokio::time::{Instant, sleep, sleep_until};

use super::snapshot::{Snapshot, Source};
use super::{Journey, JourneyError, State, StepName, StepState, report};

/// The shortest pause between two reports.
const MIN_PAUSE: Duration = Duration::from_millis(100);
/// A pause is at least this many times as long as the report before it took, so that following a large
/// workload does not keep the server busy.
const PAUSE_FACTOR: u32 = 4;
/// How often the nodes' phases are polled, and a failed request is repeated.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The journey of an object, again whenever it differs, and also after it is complete.
///
/// The stream goes on after a [transient](JourneyError::is_transient) error, and ends after any other.
pub fn follow(
    api: Arc<dyn Api>,
    target: Target,
) -> BoxStream<'static, Result<Journey, JourneyError>> {
    let follower = Follower {
        api,
        target,
        attempted: false,
        watching: None,
    };
    let step = |follower: Option<Box<Follower>>| async move {
        let mut follower = follower?;
        let item = follower.next().await;
        let goes_on = item.as_ref().err().is_none_or(JourneyError::is_transient);
        Some((item, goes_on.then_some(follower)))
    };
    stream::unfold(Some(Box::new(follower)), step).boxed()
}

struct Follower {
    api: Arc<dyn Api>,
    target: Target,
    attempted: bool,
    watching: Option<Watching>,
}

type Changes = BoxStream<'static, (Source, Result<Change, ApiError>)>;

struct Watching {
    snapshot: Snapshot,
    changes: SelectAll<Changes>,
    /// The sources that have not been listed yet, or not since an error.
    unsynced: BTreeSet<Source>,
    /// When to report; `None`: after the next change.
    due: Option<Instant>,
    not_before: Instant,
    /// The last item, unless that was an error.
    last: Option<Journey>,
}

impl Follower {
    async fn next(&mut self) -> Result<Journey, JourneyError> {
        let watching = if let Some(watching) = &mut self.watching {
            watching
        } else {
            if std::mem::replace(&mut self.attempted, true) {
                sleep(POLL_INTERVAL).await;
            }
            let snapshot = Snapshot::start(&*self.api, &self.target).await?;
            self.watching.insert(Watching::new(&self.api, snapshot))
        };
        let item = watching.next(&*self.api).await;
        watching.last = item.as_ref().ok().cloned();
        item
    }
}

impl Watching {
    fn new(api: &Arc<dyn Api>, snapshot: Snapshot) -> Self {
        let target = &snapshot.target;
        let root = target.resource.collection(&target.namespace);
        let mut sources = snapshot.sources();
        sources.push((Source::Root, root.field("metadata.name", &target.name)));
        Self {
            snapshot,
            unsynced: sources.iter().map(|(source, _)| *source).collect_tree(),
            changes: stream::select_all(sources.into_iter().map(|(source, path)| {
                let changes = watch(Arc::clone(api), path);
                changes.map(move |change| (source, change)).boxed()
            })),
            due: None,
            not_before: Instant::now(),
            last: None,
        }
    }

    async fn next(&mut self, api: &dyn Api) -> Result<Journey, JourneyError> {
        loop {
            let due = self.due.filter(|_| self.unsynced.is_empty());
            tokio::select! {
                // A flood of changes must not keep the reports back.
                biased;
                () = sleep_until(due.unwrap_or(self.not_before)), if due.is_some() => {
                    let journey = self.report(api).await?;
                    if self.last.as_ref() != Some(&journey) {
                        return Ok(journey);
                    }
                }
                (source, change) = self.changes.select_next_some() => {
                    self.unsynced.insert(source);
                    self.snapshot.apply(source, change)?;
                    self.unsynced.remove(&source);
                    self.due = Some(self.not_before);
                }
            }
        }
    }

    async fn report(&mut self, api: &dyn Api) -> Result<Journey, JourneyError> {
        let start = Instant::now();
        let journey = report(api, &self.snapshot).await;
        let now = Instant::now();
        self.not_before = now + MIN_PAUSE.max((now - start) * PAUSE_FACTOR);
        let awaits_maps = |journey: &Journey| {
            let mut steps = journey.steps.iter();
            steps.any(|it| it.name == StepName::Reachable && it.state == StepState::Waiting)
        };
        self.due = match &journey {
            Ok(journey) if journey.state != State::InProgress => None,
            Ok(journey) if awaits_maps(journey) => Some(self.not_before),
            _ => Some(self.not_before.max(now + POLL_INTERVAL)),
        };
        journey
    }
}
