//! The load of `cargo xtask bench store`: puts, reads and watches over the etcd v3 API, against
//! whatever server speaks it.
//!
//! `store-load URL[,URL…] put|get|fill|watch CLIENTS CONNECTIONS AMOUNT`: for `put` and `get` the
//! amount is a number of seconds, or of operations with `x` before it; so it is for `fill`, which
//! puts every key once; for `watch`, where the clients are watchers of one key, it is a number of
//! events. Connections are shared out among the members at the URLs. For `fail-over` the amount is
//! the members' process ids, of which one is killed, see [`fail_over`]. Prints one line of JSON.

#![allow(
    clippy::cast_precision_loss,
    clippy::print_stdout,
    reason = "figures for people, on standard output"
)]

mod fail_over;
mod http2;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http2::{Connection, Messages, Part};
use pintle_proto::etcd::etcdserverpb as pb;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

/// Bytes of a value.
const VALUE: usize = 1024;
/// Keys that are written and read.
const KEYS: u64 = 10_000;
/// Nothing takes longer, unless something hangs.
const PATIENCE: Duration = Duration::from_mins(1);

const PUT: &str = "/etcdserverpb.KV/Put";

type Kv = pb::kv_client::KvClient<Channel>;

fn main() -> Result<()> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [url, work, clients, connections, amount] = &words[..] else {
        bail!(
            "usage: store-load URL[,URL…] put|get|fill|watch|fail-over CLIENTS CONNECTIONS \
             SECONDS|xOPERATIONS|EVENTS|PID,PID…"
        );
    };
    let load = Load {
        urls: url.split(',').map(str::to_owned).collect(),
        clients: clients.parse().context("CLIENTS")?,
        connections: connections.parse().context("CONNECTIONS")?,
    };
    // One thread is enough, and leaves more to the servers.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let line = runtime.block_on(async {
        match work.as_str() {
            "put" => load.operations(Work::Put, Amount::parse(amount)?).await,
            "get" => load.operations(Work::Get, Amount::parse(amount)?).await,
            "fill" => load.operations(Work::Fill, Amount::parse(amount)?).await,
            "fail-over" => load.fail_over(amount).await,
            "watch" => load.watch(amount.parse().context("EVENTS")?).await,
            other => bail!("no such work: {other}"),
        }
    })?;
    println!("{line}");
    Ok(())
}

struct Load {
    urls: Vec<String>,
    clients: usize,
    connections: usize,
}

#[derive(Clone, Copy)]
enum Work {
    Put,
    Get,
    /// Puts a key nobody else puts.
    Fill,
}

#[derive(Clone, Copy)]
enum Amount {
    Time(Duration),
    /// Shared by all clients.
    Operations(u64),
}

impl Amount {
    fn parse(text: &str) -> Result<Self> {
        Ok(match text.strip_prefix('x') {
            Some(operations) => Self::Operations(operations.parse().context("OPERATIONS")?),
            None => Self::Time(Duration::from_secs_f64(text.parse().context("SECONDS")?)),
        })
    }
}

impl Load {
    async fn connect(&self) -> Result<Vec<Channel>> {
        let mut channels = Vec::with_capacity(self.connections);
        for url in self.urls.iter().cycle().take(self.connections.max(1)) {
            let endpoint = Endpoint::from_shared(url.clone())?.tcp_nodelay(true);
            channels.push(endpoint.connect().await.context("connecting")?);
        }
        Ok(channels)
    }

    /// The URL of each connection.
    fn each(&self) -> impl Iterator<Item = &String> {
        self.urls.iter().cycle().take(self.connections.max(1))
    }

    /// Every client does one thing after the other.
    async fn operations(&self, work: Work, amount: Amount) -> Result<String> {
        let path = match work {
            Work::Put | Work::Fill => PUT,
            Work::Get => "/etcdserverpb.KV/Range",
        };
        let mut connections = Vec::with_capacity(self.connections);
        for url in self.each() {
            connections.push(Connection::open(url, path).await?);
        }
        let left = Arc::new(AtomicU64::new(match amount {
            Amount::Time(_) => u64::MAX,
            Amount::Operations(operations) => operations,
        }));
        let started = Instant::now();
        let until = match amount {
            Amount::Time(time) => started + time,
            Amount::Operations(_) => started + 10 * PATIENCE,
        };
        let mut running = JoinSet::new();
        let share = connections.len();
        for (at, connection) in connections.into_iter().enumerate() {
            let clients = (at..self.clients).step_by(share);
            let clients = clients.map(|client| Client::new(client as u64));
            let run = Run {
                work,
                until,
                left: Arc::clone(&left),
            };
            running.spawn(run.clients(connection, clients.collect()));
        }
        let mut micros = Vec::new();
        while let Some(done) = running.join_next().await {
            micros.extend(done??);
        }
        let took = started.elapsed().as_secs_f64();
        ensure!(!micros.is_empty(), "nothing was done");
        micros.sort_unstable();
        let percentile = |percent: usize| micros[(micros.len() - 1) * percent / 100];
        Ok(format!(
            r#"{{"operations":{},"per_second":{:.1},"p50_us":{},"p99_us":{},"cpu_us":{}}}"#,
            micros.len(),
            micros.len() as f64 / took,
            percentile(50),
            percentile(99),
            own_cpu_us()?
        ))
    }

    /// All watchers watch one key; how long until the last has an event, counted from the start
    /// of the put that caused it.
    async fn watch(&self, events: usize) -> Result<String> {
        let (created, delivered) = (Arc::new(Meter::default()), Arc::new(Meter::default()));
        let mut streams = JoinSet::new();
        for (stream, url) in self.each().enumerate() {
            let connection = Connection::open(url, "/etcdserverpb.Watch/Watch").await?;
            let watches = self.clients / self.connections
                + usize::from(stream < self.clients % self.connections);
            let (created, delivered) = (Arc::clone(&created), Arc::clone(&delivered));
            streams.spawn(watch_stream(connection, watches, created, delivered));
        }
        created.reach(self.clients as u64).await?;
        let mut puts = Connection::open(&self.urls[0], PUT).await?;
        let mut micros = Vec::with_capacity(events);
        for event in 1..=events {
            let started = Instant::now();
            puts.call(
                &put("bench/watched".into(), vec![b'x'; VALUE].into()),
                false,
            )?;
            while !matches!(puts.next().await?, Part::End(_)) {}
            delivered.reach((self.clients * event) as u64).await?;
            micros.push(started.elapsed().as_micros());
        }
        streams.abort_all();
        micros.sort_unstable();
        let total: u128 = micros.iter().sum();
        let all = (self.clients * events) as f64;
        Ok(format!(
            r#"{{"operations":{all},"per_second":{:.1},"p50_us":{},"p99_us":{},"cpu_us":{}}}"#,
            all / (total as f64 / 1e6),
            micros[micros.len() / 2],
            micros[micros.len() - 1],
            own_cpu_us()?
        ))
    }
}

fn put(key: Bytes, value: Bytes) -> pb::PutRequest {
    pb::PutRequest {
        key,
        value,
        ..pb::PutRequest::default()
    }
}

/// What the clients of a connection do, and until when.
struct Run {
    work: Work,
    until: Instant,
    left: Arc<AtomicU64>,
}

/// One of them.
struct Client {
    number: u64,
    started: Instant,
    answered: bool,
}

impl Client {
    fn new(client: u64) -> Self {
        Self {
            // Any odd number steps through all keys.
            number: client.wrapping_mul(0x9e37_79b9_7f4a_7c15),
            started: Instant::now(),
            answered: false,
        }
    }
}

impl Run {
    async fn clients(self, mut connection: Connection, clients: Vec<Client>) -> Result<Vec<u32>> {
        let value = Bytes::from(vec![b'x'; VALUE]);
        let mut waiting = HashMap::new();
        for client in clients {
            self.next(&mut connection, client, &value, &mut waiting)?;
        }
        let mut micros = Vec::new();
        while !waiting.is_empty() {
            match connection.next().await? {
                Part::Data(stream, _) => {
                    if let Some(client) = waiting.get_mut(&stream) {
                        client.answered = true;
                    }
                }
                Part::End(stream) => {
                    let client = waiting.remove(&stream).context("an answer to nothing")?;
                    ensure!(client.answered, "the server answered with an error");
                    let took = client.started.elapsed().as_micros();
                    micros.push(u32::try_from(took).unwrap_or(u32::MAX));
                    self.next(&mut connection, client, &value, &mut waiting)?;
                }
            }
        }
        Ok(micros)
    }

    /// Has a client do the next thing, if there is one.
    fn next(
        &self,
        connection: &mut Connection,
        mut client: Client,
        value: &Bytes,
        waiting: &mut HashMap<u32, Client>,
    ) -> Result<()> {
        let take = |left: u64| left.checked_sub(1);
        client.started = Instant::now();
        let turn = self
            .left
            .try_update(Ordering::Relaxed, Ordering::Relaxed, take);
        let (true, Ok(turn)) = (client.started < self.until, turn) else {
            return Ok(());
        };
        client.number = client
            .number
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        client.answered = false;
        let key = format!("bench/{:016}", (client.number >> 33) % KEYS).into();
        let stream = match self.work {
            Work::Put => connection.call(&put(key, value.clone()), false)?,
            Work::Fill => {
                let key = format!("fill/{turn:016}").into();
                connection.call(&put(key, value.clone()), false)?
            }
            Work::Get => {
                let range = pb::RangeRequest {
                    key,
                    ..pb::RangeRequest::default()
                };
                connection.call(&range, false)?
            }
        };
        waiting.insert(stream, client);
        Ok(())
    }
}

/// Many watches on one stream; ends when it is aborted or the stream breaks.
async fn watch_stream(
    mut connection: Connection,
    watches: usize,
    created: Arc<Meter>,
    delivered: Arc<Meter>,
) -> Result<()> {
    let create = pb::WatchCreateRequest {
        key: "bench/watched".into(),
        ..pb::WatchCreateRequest::default()
    };
    let request = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
    };
    let stream = connection.call(&request, true)?;
    for _ in 1..watches {
        connection.say(stream, &request, true)?;
    }
    let mut messages = Messages::default();
    while let Part::Data(_, data) = connection.next().await? {
        messages.add(data, |bytes| {
            // An answer without an event says that a watch was created.
            let meter = if bytes < VALUE { &created } else { &delivered };
            meter.add(1);
        });
    }
    bail!("the server ended a watch stream");
}

/// CPU time of this process (proc_pid_stat in proc(5)), in microseconds.
fn own_cpu_us() -> Result<u64> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let fields = stat.rsplit(") ").next().context("a stat line")?;
    let mut ticks = 0;
    // utime and stime are fields 14 and 15, counted from the one after the name as 3.
    for field in fields.split(' ').skip(11).take(2) {
        ticks += field.parse::<u64>()?;
    }
    // USER_HZ is 100 on every Linux that Debian supports (time(7)).
    Ok(ticks * 10_000)
}

/// Counts, and tells who waits for a count.
#[derive(Default)]
struct Meter {
    count: AtomicU64,
    wanted: AtomicU64,
    reached: Notify,
}

impl Meter {
    fn add(&self, more: u64) {
        let count = self.count.fetch_add(more, Ordering::AcqRel) + more;
        if more > 0 && count >= self.wanted.load(Ordering::Acquire) {
            self.reached.notify_one();
        }
    }

    async fn reach(&self, wanted: u64) -> Result<()> {
        self.wanted.store(wanted, Ordering::Release);
        let reached = async {
            while self.count.load(Ordering::Acquire) < wanted {
                self.reached.notified().await;
            }
        };
        tokio::time::timeout(PATIENCE, reached)
            .await
            .with_context(|| {
                let count = self.count.load(Ordering::Acquire);
                format!("{count} of {wanted} answers came")
            })
    }
}
