//! Clients of one server: each does one operation after the other through etcd's API and writes
//! down what it was told, while one more watches all of it.
//!
//! They run on a thread of their own, started on the server's machine, and reach the server over
//! its loopback: what is pulled or stopped is between the servers, and the server itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use pintle_proto::etcd::etcdserverpb as pb;
use pintle_proto::etcd::mvccpb;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::history::{Done, KEYS, Operation, Outcome, State, Time, Value};
use super::watched::{Event, Watched};

pub(crate) const SERVERS: usize = 3;
pub(crate) const GROUPS: usize = 6;
/// Clients of each server.
const CLIENTS: usize = 4;
/// Where each server serves its own machine.
pub(crate) const LISTEN: &str = "http://127.0.0.1:2379";
/// Longer than a server takes to say that it does not know.
const ANSWER: Duration = Duration::from_secs(4);
/// A client pauses up to this after an operation: two cores are all there is.
const PAUSE: Duration = Duration::from_millis(8);
/// Pause after a failure.
const RETRY: Duration = Duration::from_millis(20);
/// How often a watcher asks how far it has been shown everything.
const PROGRESS: Duration = Duration::from_millis(250);
/// How long everything may take in the end.
const PATIENCE: Duration = Duration::from_mins(1);
const PREFIX: &str = "lin/";
const PREFIX_END: &str = "lin0";

type Kv = pb::kv_client::KvClient<Channel>;

/// What all clients share.
pub(crate) struct Shared {
    began: Instant,
    seed: u64,
    numbers: AtomicU32,
    stop: AtomicBool,
    /// Operations done through each server.
    done: [AtomicUsize; SERVERS],
    /// Servers whose clients have ended, and the newest revision that any was told then.
    ended: AtomicUsize,
    newest: AtomicI64,
}

/// What the clients of one server saw.
pub(crate) struct Saw {
    pub(crate) operations: Vec<Operation>,
    pub(crate) watched: Watched,
}

impl Shared {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            began: Instant::now(),
            seed,
            numbers: AtomicU32::new(1),
            stop: AtomicBool::new(false),
            done: Default::default(),
            ended: AtomicUsize::new(0),
            newest: AtomicI64::new(0),
        }
    }

    pub(crate) fn now(&self) -> Time {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(Time::MAX)
    }

    /// Operations done so far, by server.
    pub(crate) fn done(&self) -> [usize; SERVERS] {
        std::array::from_fn(|server| self.done[server].load(Ordering::Relaxed))
    }

    pub(crate) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// The newest revision, once the clients have ended.
    pub(crate) fn newest(&self) -> i64 {
        self.newest.load(Ordering::Acquire)
    }

    fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn all_ended(&self) -> bool {
        self.ended.load(Ordering::Acquire) == SERVERS
    }
}

/// Runs the clients of a server until told to stop. Call on its machine's thread.
pub(crate) fn start(server: usize, shared: Arc<Shared>) -> std::thread::JoinHandle<Saw> {
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime");
        runtime.block_on(run(server, shared))
    })
}

async fn run(server: usize, shared: Arc<Shared>) -> Saw {
    let channel = || {
        Endpoint::from_static(LISTEN)
            .tcp_nodelay(true)
            .connect_lazy()
    };
    let watcher = tokio::spawn(watch(channel(), Arc::clone(&shared)));
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let mut client = Client::new(server, client, Kv::new(channel()), Arc::clone(&shared));
        clients.spawn(async move {
            client.work().await;
            client.operations
        });
    }
    let mut operations = Vec::new();
    while let Some(client) = clients.join_next().await {
        operations.extend(client.expect("a client ended"));
    }
    // What is there in the end.
    let mut last = Client::new(server, CLIENTS, Kv::new(channel()), Arc::clone(&shared));
    last.look_at_all().await;
    operations.extend(last.operations);
    let revisions = operations.iter().filter_map(Operation::done);
    let newest = revisions.map(|done| done.revision).max().unwrap_or(0);
    shared.newest.fetch_max(newest, Ordering::AcqRel);
    shared.ended.fetch_add(1, Ordering::AcqRel);
    let watched = tokio::time::timeout(PATIENCE, watcher).await;
    Saw {
        operations,
        watched: watched
            .expect("the watch shows the newest revision in time")
            .expect("the watcher ended"),
    }
}

struct Client {
    server: usize,
    kv: Kv,
    random: StdRng,
    shared: Arc<Shared>,
    /// What it saw last.
    known: [State; GROUPS],
    operations: Vec<Operation>,
}

impl Client {
    fn new(server: usize, client: usize, kv: Kv, shared: Arc<Shared>) -> Self {
        let stream = (server * (CLIENTS + 1) + client) as u64;
        Self {
            server,
            kv,
            random: StdRng::seed_from_u64(shared.seed.wrapping_mul(1_000) + stream),
            shared,
            known: [[None; KEYS]; GROUPS],
            operations: Vec::new(),
        }
    }

    async fn work(&mut self) {
        while !self.shared.stopped() {
            let plan = self.plan();
            let is_done = self.execute(plan).await;
            let pause = if is_done {
                self.random.random_range(Duration::ZERO..PAUSE)
            } else {
                RETRY
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Reads every group, however often it takes.
    async fn look_at_all(&mut self) {
        let deadline = Instant::now() + PATIENCE;
        for group in 0..GROUPS {
            while !self.execute(Plan::of(group, Kind::Read)).await {
                assert!(
                    Instant::now() < deadline,
                    "server {} answers no reads: {:?}",
                    self.server,
                    self.operations.last()
                );
                tokio::time::sleep(RETRY).await;
            }
        }
    }

    fn plan(&mut self) -> Plan {
        let group = self.random.random_range(0..GROUPS);
        let key = self.random.random_range(0..KEYS);
        let kind = match self.random.random_range(0..100) {
            0..25 => Kind::Read,
            25..30 => Kind::ReadHere,
            30..35 => Kind::ReadInTransaction,
            35..50 => Kind::Put(key),
            50..75 => Kind::Swap(key),
            75..92 => Kind::SwapAll,
            _ => Kind::Delete(key),
        };
        Plan {
            look: self.random.random(),
            ..Plan::of(group, kind)
        }
    }

    /// Does it and writes it down; whether it is done.
    async fn execute(&mut self, plan: Plan) -> bool {
        let number = self.shared.numbers.fetch_add(1, Ordering::Relaxed);
        let known = self.known[plan.group];
        let mut operation = plan.operation(self.server, number, known);
        operation.began = self.shared.now();
        let answer = tokio::time::timeout(ANSWER, self.ask(&plan, &operation)).await;
        let ended = self.shared.now();
        operation.outcome = match answer {
            Ok(Ok(done)) => {
                if let Some(seen) = done.seen {
                    self.known[plan.group] = seen;
                }
                Outcome::Done(Done { ended, ..done })
            }
            Ok(Err(status)) if has_failed(&status) => Outcome::Failed {
                words: status.message().to_owned(),
            },
            Ok(Err(status)) => Outcome::Unknown {
                words: format!("{:?}: {}", status.code(), status.message()),
            },
            Err(_) => Outcome::Unknown {
                words: "no answer".to_owned(),
            },
        };
        let is_done = operation.done().is_some();
        if is_done {
            self.shared.done[self.server].fetch_add(1, Ordering::Relaxed);
        }
        self.operations.push(operation);
        is_done
    }

    async fn ask(&mut self, plan: &Plan, operation: &Operation) -> Result<Done, Status> {
        if let Kind::Read | Kind::ReadHere = plan.kind {
            let mut request = range(plan.group);
            request.serializable = operation.serializable;
            let answer = self.kv.range(request).await?.into_inner();
            return Ok(Done {
                ended: 0,
                held: true,
                seen: Some(state(&answer.kvs)),
                revision: revision(answer.header),
            });
        }
        let answer = self.kv.txn(transaction(operation, plan.look)).await?;
        let answer = answer.into_inner();
        let seen = answer
            .responses
            .into_iter()
            .find_map(|op| match op.response {
                Some(pb::response_op::Response::ResponseRange(range)) => Some(state(&range.kvs)),
                _ => None,
            });
        Ok(Done {
            ended: 0,
            held: answer.succeeded,
            seen,
            revision: revision(answer.header),
        })
    }
}

#[derive(Clone, Copy)]
enum Kind {
    /// Linearizable.
    Read,
    /// Of the server's own state, which may be behind.
    ReadHere,
    ReadInTransaction,
    Put(usize),
    /// Writes a key if it is as last seen.
    Swap(usize),
    /// Writes all keys if all are as last seen.
    SwapAll,
    /// Deletes a key if it is as last seen.
    Delete(usize),
}

struct Plan {
    group: usize,
    kind: Kind,
    /// A transaction that held looks at what is there then.
    look: bool,
}

impl Plan {
    fn of(group: usize, kind: Kind) -> Self {
        Self {
            group,
            kind,
            look: true,
        }
    }

    fn operation(&self, server: usize, number: u32, known: State) -> Operation {
        let mut compares: Vec<(usize, Value)> = Vec::new();
        let mut writes: Vec<(usize, Value)> = Vec::new();
        match self.kind {
            Kind::Read | Kind::ReadHere | Kind::ReadInTransaction => {}
            // There must be something to delete.
            Kind::Delete(key) if known[key].is_some() => {
                compares.push((key, known[key]));
                writes.push((key, None));
            }
            Kind::Put(key) | Kind::Delete(key) => writes.push((key, Some(number))),
            Kind::Swap(key) => {
                compares.push((key, known[key]));
                writes.push((key, Some(number)));
            }
            Kind::SwapAll => {
                for (key, value) in known.into_iter().enumerate() {
                    compares.push((key, value));
                    writes.push((key, Some(number)));
                }
            }
        }
        Operation {
            server,
            group: self.group,
            number,
            serializable: matches!(self.kind, Kind::ReadHere),
            began: 0,
            compares,
            writes,
            outcome: Outcome::Unknown {
                words: String::new(),
            },
        }
    }
}

/// Whether the server says that the operation has not happened and never will. That it has no
/// leader is said of writes that are in nobody's log.
fn has_failed(status: &Status) -> bool {
    const FAILED: [&str; 2] = ["etcdserver: no leader", "etcdserver: leader changed"];
    status.code() == Code::Unavailable
        && (FAILED.contains(&status.message()) || has_not_left(status))
}

/// Whether there was not even a connection.
fn has_not_left(status: &Status) -> bool {
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        if let Some(io) = error.downcast_ref::<std::io::Error>() {
            return io.kind() == std::io::ErrorKind::ConnectionRefused;
        }
        cause = error.source();
    }
    false
}

fn key(group: usize, key: usize) -> String {
    format!("{PREFIX}{group:02}/{key}")
}

fn place(key: &[u8]) -> Option<(usize, usize)> {
    let (group, key) = std::str::from_utf8(key)
        .ok()?
        .strip_prefix(PREFIX)?
        .split_once('/')?;
    Some((group.parse().ok()?, key.parse().ok()?))
}

fn range(group: usize) -> pb::RangeRequest {
    pb::RangeRequest {
        key: format!("{PREFIX}{group:02}/").into(),
        range_end: format!("{PREFIX}{group:02}0").into(),
        ..pb::RangeRequest::default()
    }
}

fn transaction(operation: &Operation, look: bool) -> pb::TxnRequest {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};
    use pb::request_op::Request;
    let op = |request| pb::RequestOp {
        request: Some(request),
    };
    let compare = operation.compares.iter().map(|(at, value)| {
        let (target, union) = match value {
            Some(value) => (
                CompareTarget::Value,
                TargetUnion::Value(value.to_string().into()),
            ),
            // Nothing is there.
            None => (CompareTarget::Create, TargetUnion::CreateRevision(0)),
        };
        pb::Compare {
            result: CompareResult::Equal.into(),
            target: target.into(),
            key: key(operation.group, *at).into(),
            target_union: Some(union),
            ..pb::Compare::default()
        }
    });
    let look_at = op(Request::RequestRange(range(operation.group)));
    let mut success: Vec<_> = operation
        .writes
        .iter()
        .map(|(at, value)| {
            let key = key(operation.group, *at).into();
            op(match value {
                Some(value) => Request::RequestPut(pb::PutRequest {
                    key,
                    value: value.to_string().into(),
                    ..pb::PutRequest::default()
                }),
                None => Request::RequestDeleteRange(pb::DeleteRangeRequest {
                    key,
                    ..pb::DeleteRangeRequest::default()
                }),
            })
        })
        .collect();
    if look || success.is_empty() {
        success.push(look_at.clone());
    }
    pb::TxnRequest {
        compare: compare.collect(),
        success,
        failure: vec![look_at],
    }
}

fn revision(header: Option<pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

fn value(bytes: &[u8]) -> Value {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

fn state(kvs: &[mvccpb::KeyValue]) -> State {
    let mut state = [None; KEYS];
    for kv in kvs {
        if let Some((_, key)) = place(&kv.key) {
            state[key] = value(&kv.value);
        }
    }
    state
}

/// Watches everything, from stream to stream, until it has been shown the newest revision.
async fn watch(channel: Channel, shared: Arc<Shared>) -> Watched {
    let mut watched = Watched::default();
    while !is_whole(&watched, &shared) {
        watched.streams += 1;
        if let Err(status) = stream(channel.clone(), &shared, &mut watched).await {
            if status.code() == Code::OutOfRange {
                let words = status.message();
                watched.faults.push(format!("the history ends: {words}"));
                return watched;
            }
            tokio::time::sleep(RETRY).await;
        }
    }
    watched
}

fn is_whole(watched: &Watched, shared: &Shared) -> bool {
    shared.all_ended() && watched.shown() >= shared.newest()
}

/// One stream, until it breaks or everything was shown.
async fn stream(channel: Channel, shared: &Shared, watched: &mut Watched) -> Result<(), Status> {
    use pb::watch_request::RequestUnion;
    let request = |union| pb::WatchRequest {
        request_union: Some(union),
    };
    let (requests, receiver) = tokio::sync::mpsc::channel(16);
    let create = RequestUnion::CreateRequest(pb::WatchCreateRequest {
        key: PREFIX.into(),
        range_end: PREFIX_END.into(),
        start_revision: watched.next().max(1),
        ..pb::WatchCreateRequest::default()
    });
    let ended = || Status::unavailable("the stream has ended");
    requests
        .send(request(create))
        .await
        .map_err(|_closed| ended())?;
    let mut client = pb::watch_client::WatchClient::new(channel);
    let opened = tokio::time::timeout(ANSWER, client.watch(ReceiverStream::new(receiver))).await;
    let mut answers = opened
        .map_err(|_elapsed| Status::deadline_exceeded("no stream"))??
        .into_inner();
    let mut ask = tokio::time::interval(PROGRESS);
    while !is_whole(watched, shared) {
        tokio::select! {
            _ = ask.tick() => {
                let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                // One that does not fit is for a server that stands still.
                drop(requests.try_send(request(progress)));
            }
            answer = answers.message() => {
                let Some(answer) = answer? else {
                    return Err(ended());
                };
                if answer.compact_revision > 0 {
                    return Err(Status::out_of_range(answer.cancel_reason));
                }
                if answer.canceled {
                    return Err(Status::unavailable(answer.cancel_reason));
                }
                if !answer.created {
                    let events = answer.events.into_iter().filter_map(event).collect();
                    watched.answer(revision(answer.header), events);
                }
            }
        }
    }
    Ok(())
}

fn event(event: mvccpb::Event) -> Option<Event> {
    let is_put = event.r#type() == mvccpb::event::EventType::Put;
    let kv = event.kv?;
    let (group, key) = place(&kv.key)?;
    Some(Event {
        revision: kv.mod_revision,
        group,
        key,
        value: if is_put { value(&kv.value) } else { None },
        created: kv.create_revision,
        version: kv.version,
    })
}
