//! API Priority and Fairness (KEP-1040): which HTTP requests are served now, later or not at all.
//!
//! A FlowSchema assigns a request to a priority level and a flow ([`config`]). The level's seats bound how many
//! requests are in progress ([`queue_set`]), and the [`pacer`] bounds their share of the worker threads.
//! In-process clients are subject to neither.

use std::future::poll_fn;
use std::hash::{BuildHasher as _, RandomState};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use ::http::{HeaderMap, Response};
use axum::body::{Body, HttpBody};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use parking_lot::{Mutex, RwLock};
use pintle_datastore::Datastore;
use pintle_kube_types::Status;
use tokio::sync::oneshot;

use self::config::{Config, Schema};
use self::controller::Objects;
use self::pacer::{Paced, Pacer};
use self::queue_set::{Overflow, QueueSet, Rejection, Ticket};
use crate::access::Access;
use crate::storage::persist::Storage;

mod config;
mod controller;
pub mod defaults;
mod metrics;
mod pacer;
mod queue_set;

pub(crate) use metrics::Metrics;

pub(crate) const GROUP: &str = "flowcontrol.apiserver.k8s.io";
pub(crate) const SCHEMAS: &str = "flowschemas";
pub(crate) const LEVELS: &str = "prioritylevelconfigurations";

/// How long a request keeps seats that others are waiting for, besides the time that the datastore takes.
const LEASE: Duration = Duration::from_secs(2);
/// The most that a slow datastore adds to that.
const MAX_EXTENSION: Duration = Duration::from_secs(10);
/// The longest wait in a queue: a quarter of Kubernetes' request timeout.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(15);
/// How often a queued request looks for expired leases.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);
const BYTES_PER_SEAT: usize = 100_000;
const RETRY_AFTER_SECONDS: i32 = 1;
/// Rejections beyond a schema's rate are answered this late.
const REJECTION_DELAY: Duration = Duration::from_secs(1);
/// Rejections are logged at most this often per schema.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

type Seats = QueueSet<oneshot::Sender<()>>;

/// The flow control of one server.
pub struct FlowControl {
    /// Locked before `seats`, so that a request arrives at a level that exists.
    config: RwLock<Config>,
    seats: Mutex<Seats>,
    store: Datastore,
    /// When the lease last followed the datastore's latency; `None` if it is fixed.
    adapted: Mutex<Option<Instant>>,
    pacer: Arc<Pacer>,
    /// Random, so that no client can choose the queues of another.
    flows: RandomState,
}

/// The schema and the level of a request.
pub(crate) struct Class(Arc<Schema>);

impl Class {
    /// UIDs rather than names, which the client may not be allowed to know.
    pub(crate) fn add_headers(&self, headers: &mut HeaderMap) {
        const SCHEMA: ::http::HeaderName =
            ::http::HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
        const LEVEL: ::http::HeaderName =
            ::http::HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");
        headers.insert(SCHEMA, self.0.uid.clone());
        headers.insert(LEVEL, self.0.level.uid.clone());
    }
}

impl FlowControl {
    pub(crate) fn new(storage: &Storage) -> Arc<Self> {
        let workers = tokio::runtime::Handle::current().metrics().num_workers();
        let control = Self {
            config: RwLock::default(),
            seats: Mutex::new(QueueSet::new(LEASE)),
            store: storage.store().clone(),
            adapted: Mutex::new(Some(Instant::now())),
            pacer: Pacer::new(workers),
            flows: RandomState::new(),
        };
        control.load(&Objects::read(storage));
        Arc::new(control)
    }

    fn load(&self, objects: &Objects) {
        let new = Config::new(&objects.schemas, &objects.levels, &self.config.read());
        let mut config = self.config.write();
        let levels = new.levels.iter().map(|it| (it.name.clone(), it.limits));
        self.with_seats(|seats| seats.configure(levels, Instant::now()));
        *config = new;
    }

    /// Fixes how long a request keeps seats that others are waiting for.
    pub fn set_lease(&self, lease: Duration) {
        *self.adapted.lock() = None;
        self.seats.lock().set_lease(lease);
    }

    /// If every write outlasted its lease, the seats would limit nothing when a limit is needed most.
    fn adapt_lease(&self, now: Instant) {
        if let Some(adapted) = &mut *self.adapted.lock()
            && now.duration_since(*adapted) >= EXPIRY_INTERVAL
        {
            *adapted = now;
            let lease = LEASE + self.store.latency().min(MAX_EXTENSION);
            self.seats.lock().set_lease(lease);
        }
    }

    fn with_seats<T>(&self, change: impl FnOnce(&mut Seats) -> T) -> T {
        let mut seats = self.seats.lock();
        let result = change(&mut seats);
        let ready = std::mem::take(&mut seats.ready);
        drop(seats);
        for waiter in ready {
            // A request that has left returns its seats itself.
            waiter.send(()).unwrap_or_default();
        }
        result
    }

    /// Classifies a request and waits for its seats; `bytes` estimates the size of the response.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        access: &Access<'_>,
        bytes: impl FnOnce() -> usize,
        class: &mut Option<Class>,
    ) -> Result<Permit, Status> {
        let (mut permit, queued) = match self.arrive(access, bytes, class) {
            Ok(arrived) => arrived,
            Err(status) => {
                // A client that ignores `Retry-After` would spend the server's CPU on authentication.
                let stats = class.as_ref().map(|class| &class.0.stats);
                if stats.is_some_and(|stats| stats.exceeds_rejection_rate(Instant::now())) {
                    Box::pin(tokio::time::sleep(REJECTION_DELAY)).await;
                }
                return Err(status);
            }
        };
        let mut started = permit.since;
        if let Some(dispatched) = queued {
            permit.enter_queue();
            if !Box::pin(self.wait(dispatched)).await {
                permit.state = State::TimedOut;
                return Err(reject(&permit.schema, access, Rejection::TimeOut));
            }
            started = Instant::now();
        }
        permit.start(started);
        Ok(permit)
    }

    fn arrive(
        self: &Arc<Self>,
        access: &Access<'_>,
        bytes: impl FnOnce() -> usize,
        class: &mut Option<Class>,
    ) -> Result<(Permit, Option<oneshot::Receiver<()>>), Status> {
        let config = self.config.read();
        let schema = config.classify(access);
        let schema = schema.ok_or_else(|| Status::internal_error("no FlowSchema matches"))?;
        *class = Some(Class(schema.clone()));
        let level = &schema.level;
        let is_limited = level.limits.overflow != Overflow::Exempt;
        let (mut flow, mut width) = (0, 1);
        if is_limited {
            flow = self
                .flows
                .hash_one((&schema.name, schema.distinguisher(access)));
            let wanted = u32::try_from(bytes().div_ceil(BYTES_PER_SEAT)).unwrap_or(u32::MAX);
            width = wanted.clamp(1, level.max_width);
        }
        let (since, mut queued) = (Instant::now(), None);
        self.adapt_lease(since);
        let waiter = || {
            let (sender, receiver) = oneshot::channel();
            queued = Some(receiver);
            sender
        };
        let ticket = self.with_seats(|seats| seats.arrive(&level.name, flow, width, since, waiter));
        let ticket = ticket.map_err(|rejection| reject(schema, access, rejection))?;
        let permit = Permit {
            control: self.clone(),
            schema: schema.clone(),
            ticket,
            width,
            since,
            state: State::Arrived,
            writes: access.stores(),
            paced: is_limited.then(|| self.pacer.pace(&level.lane, flow, ticket.id)),
        };
        Ok((permit, queued))
    }

    /// False if the request is not dispatched in time.
    async fn wait(&self, mut dispatched: oneshot::Receiver<()>) -> bool {
        // At least until the leases of the requests ahead of it can expire.
        let patience = QUEUE_TIMEOUT.max(self.seats.lock().lease());
        // Counted in intervals, which leaves out a pause of this process.
        for _ in 0..patience.as_millis().div_ceil(EXPIRY_INTERVAL.as_millis()) {
            if let Ok(result) = tokio::time::timeout(EXPIRY_INTERVAL, &mut dispatched).await {
                return result.is_ok();
            }
            self.with_seats(|seats| seats.expire(Instant::now()));
        }
        dispatched.try_recv().is_ok()
    }
}

fn reject(schema: &Schema, access: &Access<'_>, rejection: Rejection) -> Status {
    let reason = schema.stats.reject(rejection);
    let mut logged = schema.stats.logged.lock();
    if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
        *logged = Some(Instant::now());
        drop(logged);
        tracing::warn!(
            user = access.user.name.as_str(),
            flow_schema = schema.name.as_str(),
            priority_level = &*schema.level.name,
            reason,
            "refusing requests with 429"
        );
    }
    Status::too_many_requests(
        "Too many requests, please try again later.",
        RETRY_AFTER_SECONDS,
    )
}

/// A request's seats, or its place in a queue. Dropping it gives them up.
pub(crate) struct Permit {
    control: Arc<FlowControl>,
    schema: Arc<Schema>,
    ticket: Ticket,
    width: u32,
    state: State,
    /// When it arrived or, once executing, when it started.
    since: Instant,
    writes: bool,
    /// `None` at an exempt level.
    paced: Option<Paced>,
}

#[derive(PartialEq, Eq)]
enum State {
    Arrived,
    Queued,
    TimedOut,
    Executing,
}

impl Permit {
    fn enter_queue(&mut self) {
        self.state = State::Queued;
        self.schema.stats.queued.inc();
    }

    fn start(&mut self, now: Instant) {
        let stats = &self.schema.stats;
        if self.state == State::Queued {
            stats.queued.dec();
        }
        stats.waited[1].observe(now.duration_since(self.since).as_secs_f64());
        stats.dispatched.inc();
        stats.executing.inc();
        stats.seats.inc_by(self.width.into());
        (self.state, self.since) = (State::Executing, now);
    }

    /// Runs the request's handler. The store expects a write while that runs or waits for its turn, but not while it
    /// waits for a client, a webhook or the store itself.
    pub(crate) fn run<F: Future + Unpin>(
        &mut self,
        mut handler: F,
    ) -> impl Future<Output = F::Output> {
        let mut expected = None;
        poll_fn(move |context| {
            if self.writes && expected.is_none() {
                expected = self.control.store.expect_write();
            }
            let mut poll = |context: &mut Context<'_>| Pin::new(&mut handler).poll(context);
            let result = match &mut self.paced {
                Some(paced) => paced.poll(context, poll).unwrap_or(Poll::Pending),
                None => poll(context),
            };
            if !self.paced.as_ref().is_some_and(Paced::is_parked) {
                expected = None;
            }
            result
        })
    }

    /// Keeps the seats while a streamed response has data ready: to the end of a list, and of the initial
    /// events of a watch.
    pub(crate) fn until_sent(self, response: Response<Body>) -> Response<Body> {
        if self.paced.is_none() || response.body().size_hint().exact().is_some() {
            return response;
        }
        let permit = Some(self);
        response.map(|body| Body::new(Sending { body, permit }))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let (now, stats) = (Instant::now(), &self.schema.stats);
        let level = &self.schema.level.name;
        (self.control).with_seats(|seats| seats.finish(level, self.ticket, now));
        let seconds = now.duration_since(self.since).as_secs_f64();
        match self.state {
            State::Arrived => {}
            State::Queued | State::TimedOut => {
                if self.state == State::Queued {
                    stats.reject(Rejection::Cancelled);
                }
                stats.queued.dec();
                stats.waited[0].observe(seconds);
            }
            State::Executing => {
                stats.executing.dec();
                stats.seats.dec_by(self.width.into());
                stats.executed.observe(seconds);
            }
        }
    }
}

struct Sending {
    body: Body,
    permit: Option<Permit>,
}

impl HttpBody for Sending {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let Self { body, permit } = &mut *self;
        let mut poll = |context: &mut Context<'_>| Pin::new(&mut *body).poll_frame(context);
        let Some(paced) = permit.as_mut().and_then(|permit| permit.paced.as_mut()) else {
            return poll(context);
        };
        let Some(frame) = paced.poll(context, poll) else {
            return Poll::Pending;
        };
        if !matches!(frame, Poll::Ready(Some(_))) {
            *permit = None;
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
