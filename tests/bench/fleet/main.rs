//! A fleet of hollow nodes in one process, for `cargo xtask bench fleet` and `bench scale`.
//!
//! `fleet HOST:PORT,… TOKEN NODES DIR [--light]` joins that many machines to the cluster, each with a key, a
//! certificate, a session, heartbeats, statuses and pod workers of its own: the agent's code
//! throughout. Hollow are only the rooms that would touch the machine ([`rooms`]): images,
//! sandboxes, addresses. The folder has to be in memory, so that the fleet's notes do not wait
//! for the disk that the control plane is measured on.
//!
//! Prints `joined MILLISECONDS` when every machine has its certificate, `ready MILLISECONDS` when
//! every node is Ready in the cluster, both counted from the start; ends when its standard input
//! does. A number on standard input stops the nodes from that one on. With `--light`, a [`reporter`] replaces the pod workers.

#![allow(clippy::print_stdout, reason = "what the bench waits for")]

mod machine;
mod reporter;
mod rooms;

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use pintle_agent::image::{ImageConfig, ImageStore};
use pintle_view::Clock;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use machine::{Fleet, Machine};

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Machines that join at the same time.
const JOINING: usize = 32;
/// How long the fleet waits for any further node to become Ready, and a machine retries its join.
const PROGRESS_TIMEOUT: Duration = Duration::from_mins(5);
const JOIN_RETRY: Duration = Duration::from_secs(2);
/// Open files the process wants: a connection and a checkpoint for each machine, and some.
const FILES_PER_NODE: u64 = 3;

fn main() -> Result<()> {
    let mut words: Vec<String> = std::env::args().skip(1).collect();
    let is_light = words.pop_if(|it| it == "--light").is_some();
    let [server, token, nodes, dir] = &words[..] else {
        bail!("usage: fleet HOST:PORT,… TOKEN NODES DIR [--light]");
    };
    let nodes: u16 = nodes.parse().context("NODES")?;
    ensure!((1..=20_000).contains(&nodes), "1 to 20000 nodes");
    raise_files(u64::from(nodes) * FILES_PER_NODE + 256)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    runtime.block_on(run(server, token, nodes, PathBuf::from(dir), is_light))
}

async fn run(servers: &str, token: &str, nodes: u16, dir: PathBuf, is_light: bool) -> Result<()> {
    let started = Instant::now();
    let images = ImageStore::open(ImageConfig {
        root: dir.join("images"),
        ..ImageConfig::default()
    })
    .await?;
    let fleet = Arc::new(Fleet {
        is_light,
        token: token.parse().context("TOKEN")?,
        images,
        clock: Clock::system(),
        dir,
        shutdown: CancellationToken::new(),
    });
    let turns = Arc::new(Semaphore::new(JOINING));
    let mut joining = JoinSet::new();
    for (number, server) in (0..nodes).zip(servers.split(',').map(str::to_owned).cycle()) {
        let (fleet, turns) = (Arc::clone(&fleet), Arc::clone(&turns));
        joining.spawn(async move {
            let _turn = turns.acquire_owned().await?;
            let name = format!("hollow-{number:05}");
            // One attempt can take as long as the limit, so that counts from the first failure.
            let mut failed = None;
            let mut may_retry =
                || failed.get_or_insert_with(Instant::now).elapsed() < PROGRESS_TIMEOUT;
            loop {
                match Machine::join(&fleet, &server, &name, address(number)).await {
                    Err(error) if may_retry() => {
                        println!("progress {error:#}; retrying");
                        tokio::time::sleep(JOIN_RETRY).await;
                    }
                    joined => return anyhow::Ok((number, joined?)),
                }
            }
        });
    }
    let mut machines = Vec::with_capacity(usize::from(nodes));
    let mut printed = Instant::now();
    while let Some(joined) = joining.join_next().await {
        machines.push(joined??);
        // The benchmark gives up on a fleet that prints nothing.
        if machines.len() % 250 == 0 || printed.elapsed() >= Duration::from_secs(10) {
            printed = Instant::now();
            println!("progress {} nodes have joined", machines.len());
        }
    }
    println!("joined {}", started.elapsed().as_millis());
    wait_ready(&machines).await?;
    println!("ready {}", started.elapsed().as_millis());
    let mut commands = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = commands.next_line().await? {
        let first: u16 = line.parse().context("invalid node number")?;
        machines.retain(|(number, _)| *number < first);
        println!("stopped {}", started.elapsed().as_millis());
    }
    fleet.shutdown.cancel();
    for (_, machine) in machines {
        machine.end().await;
    }
    Ok(())
}

/// Waits until every node has been Ready, for as long as their number grows.
async fn wait_ready(machines: &[(u16, Machine)]) -> Result<()> {
    let mut waiting: Vec<_> = machines.iter().map(|(_, machine)| machine).collect();
    let (mut advanced, mut printed) = (Instant::now(), Instant::now());
    loop {
        let before = waiting.len();
        waiting.retain(|machine| !machine.is_ready());
        let left = waiting.len();
        if left == 0 {
            return Ok(());
        }
        if left < before {
            advanced = Instant::now();
        }
        ensure!(
            advanced.elapsed() < PROGRESS_TIMEOUT,
            "none of the last {left} nodes became Ready in {PROGRESS_TIMEOUT:?}"
        );
        if printed.elapsed() >= Duration::from_secs(10) {
            printed = Instant::now();
            println!("progress {left} nodes are not Ready yet");
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The machines' addresses, from 198.18.4.1 on.
fn address(number: u16) -> IpAddr {
    let (high, low) = (number / 250, number % 250);
    let octet = |value: u16| u8::try_from(value).unwrap_or(u8::MAX);
    IpAddr::V4(Ipv4Addr::new(198, 18, octet(4 + high), octet(1 + low)))
}

fn raise_files(wanted: u64) -> Result<()> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= wanted) {
        return Ok(());
    }
    let maximum = limit.maximum.map(|maximum| maximum.max(wanted));
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: Some(wanted),
            maximum,
        },
    )
    .with_context(|| format!("allowing {wanted} open files"))
}
