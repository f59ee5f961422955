//! Traffic of which every byte and every datagram is counted, for what has to go on whatever happens to
//! the agents.

use std::fs;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::ensure;
use pintle_lab::{Netns, Wait};

use crate::harness::http;
use crate::harness::node::PATIENCE;

/// Where streams come back as they are.
pub(crate) const STREAMS: u16 = 7001;
/// Where datagrams do.
pub(crate) const DATAGRAMS: u16 = 7002;

/// Between two things that a flow sends.
const PACE: Duration = Duration::from_millis(10);
/// Numbers in what a stream sends at once.
const NUMBERS: u64 = 512;
/// What each flow has to do to go on.
const STEPS: u64 = 20;
/// Longest wait for an answer that is not to come: short, so that hardly a moment passes without an attempt.
const KNOCK: Duration = Duration::from_millis(50);

/// Segments that were sent again because they, and not only their acknowledgements, were lost.
pub(crate) fn lost_segments(netns: &Netns) -> u64 {
    netns.run(|| {
        let sent_again = counter("snmp", "Tcp:", "RetransSegs");
        sent_again.saturating_sub(counter("netstat", "TcpExt:", "TCPDSACKRecvSegs"))
    })
}

/// The counters that tell why segments were sent again.
pub(crate) fn retransmissions(netns: &Netns) -> [(&'static str, u64); 6] {
    let names = [
        "TCPSynRetrans",
        "TCPTimeouts",
        "TCPFastRetrans",
        "TCPLossProbes",
        "TCPDSACKRecvSegs",
        "TCPRetransFail",
    ];
    netns.run(|| names.map(|name| (name, counter("netstat", "TcpExt:", name))))
}

/// One of the kernel's counters: a line of names is followed by one of values.
fn counter(file: &str, group: &str, name: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/thread-self/net/{file}")).unwrap();
    let mut lines = text.lines().filter(|line| line.starts_with(group));
    let (names, values) = (lines.next().unwrap(), lines.next().unwrap());
    let mut pairs = names.split(' ').zip(values.split(' '));
    let value = pairs.find(|(other, _)| *other == name).unwrap().1;
    value.parse().unwrap()
}

/// What a flow is told, and tells.
#[derive(Clone, Default)]
pub(crate) struct Progress {
    stop: Arc<AtomicBool>,
    count: Arc<AtomicU64>,
}

impl Progress {
    pub(crate) fn is_over(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    pub(crate) fn step(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
        thread::park_timeout(PACE);
    }
}

struct Flow {
    name: String,
    progress: Progress,
    thread: JoinHandle<io::Result<()>>,
}

/// Everything that is under way.
#[derive(Default)]
pub(crate) struct Traffic {
    flows: Vec<Flow>,
    servers: Vec<JoinHandle<()>>,
    /// For the servers, which answer until all flows have ended.
    stop: Arc<AtomicBool>,
}

impl Traffic {
    /// Has streams and datagrams come back from there.
    pub(crate) fn serve(&mut self, place: &Netns) {
        let bind = || {
            let listener = TcpListener::bind(("0.0.0.0", STREAMS)).unwrap();
            listener.set_nonblocking(true).unwrap();
            let socket = UdpSocket::bind(("0.0.0.0", DATAGRAMS)).unwrap();
            socket.set_read_timeout(Some(10 * PACE)).unwrap();
            (listener, socket)
        };
        let (listener, socket) = place.run(bind);
        let stop = self.stop.clone();
        self.servers.push(thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                match listener.accept() {
                    Ok((stream, _)) => drop(thread::spawn(move || come_back(&stream))),
                    Err(_nobody) => thread::park_timeout(PACE),
                }
            }
        }));
        let stop = self.stop.clone();
        self.servers.push(thread::spawn(move || {
            let mut buffer = [0; 8];
            while !stop.load(Ordering::Relaxed) {
                if let Ok((length, from)) = socket.recv_from(&mut buffer) {
                    socket.send_to(&buffer[..length], from).unwrap();
                }
            }
        }));
    }

    /// Starts a flow.
    pub(crate) fn add(
        &mut self,
        name: &str,
        from: &Netns,
        work: impl FnOnce(SocketAddr, &Progress) -> io::Result<()> + Send + 'static,
        to: SocketAddr,
    ) {
        let progress = Progress::default();
        let own = progress.clone();
        self.flows.push(Flow {
            name: format!("{name} to {to}"),
            progress,
            thread: from.spawn(move || work(to, &own)),
        });
    }

    /// Waits until all of it has gone on for a while.
    pub(crate) fn goes_on(&mut self) {
        let count = |flow: &Flow| flow.progress.count.load(Ordering::Relaxed);
        let before: Vec<u64> = self.flows.iter().map(count).collect();
        let progress = || {
            if let Some(ended) = self.flows.iter().position(|flow| flow.thread.is_finished()) {
                let flow = self.flows.swap_remove(ended);
                panic!("{}: {:?}", flow.name, flow.thread.join());
            }
            for (flow, before) in self.flows.iter().zip(&before) {
                ensure!(count(flow) >= before + STEPS, "{} is stuck", flow.name);
            }
            Ok(())
        };
        Wait::default().retry("traffic", progress).unwrap();
    }

    /// Ends it in order. Every datagram must have come back; answers what there was of it.
    pub(crate) fn end(self) -> (usize, u64) {
        let mut steps = 0;
        let flows = self.flows.len();
        for flow in &self.flows {
            flow.progress.stop.store(true, Ordering::Relaxed);
        }
        for flow in self.flows {
            let ended = flow.thread.join().unwrap();
            assert!(ended.is_ok(), "{}: {ended:?}", flow.name);
            steps += flow.progress.count.load(Ordering::Relaxed);
        }
        self.stop.store(true, Ordering::Relaxed);
        for server in self.servers {
            server.join().unwrap();
        }
        (flows, steps)
    }
}

fn come_back(stream: &TcpStream) {
    stream.set_nonblocking(false).unwrap();
    stream.set_nodelay(true).unwrap();
    // The client tells what was wrong.
    let _ended = io::copy(&mut &*stream, &mut &*stream);
}

fn wrong(what: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, what)
}

/// One connection on which numbers go out and have to come back in their order.
pub(crate) fn stream(to: SocketAddr, progress: &Progress) -> io::Result<()> {
    let mut stream = TcpStream::connect(to)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let mut next = 0;
    while !progress.is_over() {
        let sent: Vec<u8> = (next..next + NUMBERS).flat_map(u64::to_be_bytes).collect();
        stream.write_all(&sent)?;
        let mut back = vec![0; sent.len()];
        stream.read_exact(&mut back)?;
        if back != sent {
            return Err(wrong(format!("other bytes after {next} numbers")));
        }
        next += NUMBERS;
        progress.step();
    }
    stream.shutdown(std::net::Shutdown::Write)?;
    match stream.read(&mut [0])? {
        0 => Ok(()),
        _ => Err(wrong("bytes that nobody sent".to_owned())),
    }
}

/// Numbered datagrams of a socket that is connected.
pub(crate) fn connected(to: SocketAddr, progress: &Progress) -> io::Result<()> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect(to)?;
    datagrams(&socket, to, progress, |number| socket.send(number))
}

/// Numbered datagrams of a socket that names the other side each time.
pub(crate) fn unconnected(to: SocketAddr, progress: &Progress) -> io::Result<()> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    datagrams(&socket, to, progress, |number| socket.send_to(number, to))
}

fn datagrams(
    socket: &UdpSocket,
    to: SocketAddr,
    progress: &Progress,
    send: impl Fn(&[u8]) -> io::Result<usize>,
) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    let (mut sent, mut back) = (0_u64, 0_u64);
    let mut waiting = None;
    loop {
        if !progress.is_over() {
            send(&sent.to_be_bytes())?;
            sent += 1;
        } else if back == sent {
            return Ok(());
        } else if waiting.get_or_insert_with(Instant::now).elapsed() > PATIENCE {
            return Err(wrong(format!(
                "{} of {sent} datagrams are lost",
                sent - back
            )));
        }
        progress.step();
        let mut number = [0; 8];
        loop {
            let from = match socket.recv_from(&mut number) {
                Ok((_, from)) => from,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            };
            let number = u64::from_be_bytes(number);
            if (from, number) != (to, back) {
                return Err(wrong(format!("after {back} came {number}, from {from}")));
            }
            back += 1;
        }
    }
}

/// Connections that are not to get there, again and again. Whoever refuses one has heard of it.
pub(crate) fn in_vain(to: SocketAddr, progress: &Progress) -> io::Result<()> {
    while !progress.is_over() {
        match TcpStream::connect_timeout(&to, KNOCK) {
            Err(error) if error.kind() != ErrorKind::ConnectionRefused => progress.step(),
            answer => return Err(wrong(format!("somebody answers: {answer:?}"))),
        }
    }
    Ok(())
}

/// A new connection, and a page, again and again.
pub(crate) fn pages(to: SocketAddr, progress: &Progress) -> io::Result<()> {
    while !progress.is_over() {
        // The test notices a failure only later, and then needs its place in the nodes' logs.
        let began = jiff::Timestamp::now();
        http::get(to).map_err(|error| io::Error::other(format!("request at {began}: {error}")))?;
        progress.step();
    }
    Ok(())
}
