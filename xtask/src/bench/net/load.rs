//! The clients and servers that no common tool provides for trials of a tenth of a second. They run in pods as
//! `xtask bench net-load`, and spend their time in blocking system calls, so they need no optimized build.

use std::ffi::OsString;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::process::{Child, ChildStdout, Stdio};
use std::thread::{self, sleep};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};

use super::lab::{Host, Lab, TIMEOUT};
use super::objects::{ANSWER_PORT, ECHO_PORT, SINK_PORT, UDP_ECHO_PORT};
use super::site::Role;
use super::{batched, frames};

const WARM_UP: Duration = Duration::from_millis(20);
const TRIAL: Duration = Duration::from_millis(100);
/// How long the sink lets datagrams queue: waking up for each would cost the sender more than its delivery.
const SINK_PAUSE: Duration = Duration::from_micros(50);
pub(super) const DATAGRAM: [u8; 64] = [0; 64];
/// Asks the sink how many datagrams it has received.
pub(super) const QUERY: [u8; 1] = [0];

/// A client prints this line before and after the measured work, and waits for a line of input each time.
pub(super) const CHECKPOINT: &str = "checkpoint";

/// The subcommands of `bench net-load`. A client prints its figure, and then the number of operations.
#[derive(clap::Subcommand)]
pub(crate) enum Load {
    /// Serve the other subcommands, answering connections with this byte
    Serve { answer: u8 },
    /// For each line of input, print the seconds for which these CPUs have been busy
    Meter { cpus: Vec<usize> },
    /// Print the rate of connections, each opened, answered with one byte and closed by the server
    Connections { target: SocketAddr },
    /// Print the median microseconds of a one-byte exchange on an open connection
    RoundTrip { target: SocketAddr },
    /// Print the rate of `connections`, and then the p99 of one in microseconds
    Latency {
        target: SocketAddr,
        /// Time the exchanges of `round-trip` instead
        #[arg(long)]
        echo: bool,
    },
    /// Print the rate at which 64-byte datagrams arrive
    Datagrams { target: SocketAddr },
    /// Print the rate of UDP exchanges, each from a new socket as a resolver's queries are
    Exchanges { target: SocketAddr },
    /// Serve the batched subcommands
    ServeBatches,
    /// Like `connections`, with many open at once
    BatchedConnections { target: SocketAddr },
    /// Like `datagrams`, with many per system call
    BatchedDatagrams { target: SocketAddr },
    /// Print the Gbit/s of a stream that neither end copies
    BatchedStream { target: SocketAddr },
    /// Print only the number of frames that the near node forwards from a NodePort to this backend
    Frames { backend: Ipv4Addr },
    /// Once standard input ends, wait until every target answers, and print the time in microseconds since 1970
    Probe {
        timeout_ms: u64,
        targets: Vec<SocketAddr>,
        /// Accept only this answer
        #[arg(long)]
        answer: Option<u8>,
    },
}

/// The command line of a [`Load`].
pub(super) fn arguments(lab: &Lab, words: &str) -> Vec<OsString> {
    let words = ["bench", "net-load"].into_iter().chain(words.split(' '));
    let program = lab.tools.xtask.clone().into();
    [program].into_iter().chain(words.map(Into::into)).collect()
}

impl Load {
    pub(crate) fn run(self) -> Result<()> {
        match self {
            Self::Serve { answer } => serve(answer)?,
            Self::Meter { cpus } => super::meter::serve(&cpus)?,
            Self::Connections { target } => print_rate(&time_connections(target)?),
            Self::Exchanges { target } => print_rate(&repeat(|| exchange_datagram(target))?),
            Self::RoundTrip { target } => {
                let mut times = time_exchanges(target)?;
                times.sort_unstable();
                println!(
                    "{} {}",
                    times[times.len() / 2].as_secs_f64() * 1e6,
                    times.len()
                );
            }
            Self::Latency { target, echo } => {
                let trial = if echo {
                    time_exchanges
                } else {
                    time_connections
                };
                // One trial has too few samples for a p99.
                let mut times = [trial(target)?, trial(target)?].concat();
                times.sort_unstable();
                let took: Duration = times.iter().sum();
                println!(
                    "{} {}",
                    times.len() as f64 / took.as_secs_f64(),
                    times[times.len() * 99 / 100].as_secs_f64() * 1e6
                );
            }
            Self::Datagrams { target } => {
                let (count, took) = send_datagrams(target)?;
                println!("{} {count}", count as f64 / took.as_secs_f64());
            }
            Self::ServeBatches => batched::serve()?,
            Self::BatchedConnections { target } => batched::connections(target)?,
            Self::BatchedDatagrams { target } => batched::datagrams(target)?,
            Self::BatchedStream { target } => batched::stream(target)?,
            Self::Frames { backend } => frames::forward(backend)?,
            Self::Probe {
                timeout_ms,
                targets,
                answer,
            } => {
                println!("ready");
                io::stdin().read_to_end(&mut Vec::new())?;
                if probe(&targets, answer, Duration::from_millis(timeout_ms)) {
                    println!("{}", UNIX_EPOCH.elapsed()?.as_micros());
                }
            }
        }
        Ok(())
    }
}

fn print_rate(times: &[Duration]) {
    let (count, took) = (times.len(), times.iter().sum::<Duration>());
    println!("{} {count}", count as f64 / took.as_secs_f64());
}

fn exchange_datagram(target: SocketAddr) -> Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(target)?;
    socket.send(&DATAGRAM)?;
    Ok(socket.recv(&mut [0]).map(drop)?)
}

fn time_connections(target: SocketAddr) -> Result<Vec<Duration>> {
    repeat(|| Ok(read_answer(TcpStream::connect(target)?).map(drop)?))
}

fn time_exchanges(target: SocketAddr) -> Result<Vec<Duration>> {
    let mut stream = TcpStream::connect(target)?;
    stream.set_nodelay(true)?;
    repeat(|| {
        stream.write_all(&[0])?;
        Ok(stream.read_exact(&mut [0])?)
    })
}

/// The duration of each repetition of `work` after the warm-up; there is at least one.
pub(super) fn repeat(mut work: impl FnMut() -> Result<()>) -> Result<Vec<Duration>> {
    let mut times = Vec::with_capacity(1 << 16);
    for length in [WARM_UP, TRIAL] {
        times.clear();
        let mut before = Instant::now();
        let end = before + length;
        while before < end {
            work()?;
            let now = Instant::now();
            times.push(now - before);
            before = now;
        }
        checkpoint()?;
    }
    Ok(times)
}

pub(super) fn checkpoint() -> io::Result<()> {
    println!("{CHECKPOINT}");
    io::stdin().read_line(&mut String::new()).map(drop)
}

pub(super) fn read_answer(mut stream: TcpStream) -> io::Result<u8> {
    let mut answer = [0];
    stream.read_exact(&mut answer)?;
    match stream.read(&mut [0])? {
        0 => Ok(answer[0]),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// How many arrived, and the time that sending took.
fn send_datagrams(target: SocketAddr) -> Result<(u64, Duration)> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(target)?;
    socket.set_read_timeout(Some(Duration::from_millis(200)))?;
    let send_for = |length| {
        let started = Instant::now();
        while started.elapsed() < length {
            (0..32).try_for_each(|_| socket.send(&DATAGRAM).map(drop))?;
        }
        anyhow::Ok(started.elapsed())
    };
    // The sink's queue may be full at first.
    let received = || {
        let query = || {
            sleep(Duration::from_millis(2));
            let mut count = [0; 8];
            socket.send(&QUERY)?;
            socket.recv(&mut count)?;
            anyhow::Ok(u64::from_be_bytes(count))
        };
        query().or_else(|_| query())
    };
    send_for(WARM_UP)?;
    let before = received()?;
    checkpoint()?;
    let took = send_for(TRIAL)?;
    let count = received()? - before;
    checkpoint()?;
    Ok((count, took))
}

/// Whether all targets answer in time. Pauses grow with the wait, to leave the CPUs to the proxy at an error of 4 %.
fn probe(targets: &[SocketAddr], expected: Option<u8>, timeout: Duration) -> bool {
    let started = Instant::now();
    targets.iter().all(|target| {
        while started.elapsed() < timeout {
            let pause = started.elapsed() / 50;
            let answer = TcpStream::connect_timeout(target, pause.max(Duration::from_millis(2)))
                .and_then(|stream| {
                    stream.set_read_timeout(Some(Duration::from_secs(1)))?;
                    read_answer(stream)
                });
            if answer.is_ok_and(|answer| expected.is_none_or(|expected| answer == expected)) {
                return true;
            }
            sleep(pause);
        }
        false
    })
}

fn serve(answer: u8) -> Result<()> {
    let sink = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, SINK_PORT))?;
    let udp_echo = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, UDP_ECHO_PORT))?;
    let echo = TcpListener::bind((Ipv4Addr::UNSPECIFIED, ECHO_PORT))?;
    let answering = TcpListener::bind((Ipv4Addr::UNSPECIFIED, ANSWER_PORT))?;
    // Clients notice and report every failure.
    thread::spawn(move || count_datagrams(&sink));
    thread::spawn(move || {
        while let Ok((_, client)) = udp_echo.recv_from(&mut [0]) {
            drop(udp_echo.send_to(&DATAGRAM, client));
        }
    });
    thread::spawn(move || {
        for stream in echo.incoming().flatten() {
            drop(echo_bytes(stream));
        }
    });
    loop {
        drop(answering.accept()?.0.write_all(&[answer]));
    }
}

fn echo_bytes(mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut byte = [0];
    while stream.read(&mut byte)? > 0 {
        stream.write_all(&byte)?;
    }
    Ok(())
}

fn count_datagrams(socket: &UdpSocket) -> io::Result<()> {
    let (mut buffer, mut count) = (DATAGRAM, 0_u64);
    loop {
        socket.set_nonblocking(false)?;
        socket.peek(&mut buffer)?;
        sleep(SINK_PAUSE);
        socket.set_nonblocking(true)?;
        while let Ok((length, sender)) = socket.recv_from(&mut buffer) {
            if length == QUERY.len() {
                socket.send_to(&count.to_be_bytes(), sender)?;
            } else {
                count += 1;
            }
        }
    }
}

/// A [`Load::Probe`] that waits for its start.
pub(super) struct Probe {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl Probe {
    pub(super) fn prepare(
        lab: &Lab,
        client: &Host,
        targets: &[SocketAddrV4],
        backend: Option<Role>,
        timeout: Duration,
    ) -> Result<Self> {
        let mut command = client.command("env");
        command.args(arguments(lab, &format!("probe {}", timeout.as_millis())));
        command.args(targets.iter().map(ToString::to_string));
        command.args(backend.map(|role| format!("--answer={}", role as u8)));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().context("failed to start a probe")?;
        let mut output = BufReader::new(process.stdout.take().context("no pipe from the probe")?);
        ensure!(output.read_line(&mut String::new())? > 0, "a probe failed");
        Ok(Self { process, output })
    }

    /// Runs `action`. Returns its result, and the time from its start until all targets answered, if they did.
    pub(super) fn time<T>(
        mut self,
        action: impl FnOnce() -> Result<T>,
    ) -> Result<(T, Option<Duration>)> {
        let started = SystemTime::now();
        drop(self.process.stdin.take());
        let result = action()?;
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        ensure!(self.process.wait()?.success(), "a probe failed");
        if line.is_empty() {
            return Ok((result, None));
        }
        let answered = UNIX_EPOCH + Duration::from_micros(line.trim().parse()?);
        Ok((result, Some(answered.duration_since(started)?)))
    }

    /// Waits until all targets answer the client.
    pub(super) fn reach(lab: &Lab, client: &Host, targets: &[SocketAddrV4]) -> Result<()> {
        let ((), took) = Self::prepare(lab, client, targets, None, TIMEOUT)?.time(|| Ok(()))?;
        ensure!(took.is_some(), "{} cannot reach {targets:?}", client.name);
        Ok(())
    }
}
