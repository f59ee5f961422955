//! The feeder: a process of its own that holds the node's lease, feeds its watchdog and is a witness for other nodes.
//!
//! It outlives the agent and needs no server, disk or log. It has the UDP socket as standard input and, as standard output,
//! the socket on which agents of this and later releases send it [`Order`]s.

use std::ffi::CStr;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::Duration;

use pintle_fencing::lease::{Action, Lease};
use pintle_fencing::message::{Key, LENGTH, Message};
use pintle_fencing::planning::Assignment;
use pintle_fencing::witness::Witness;
use pintle_fencing::{INTERVAL, Millis};
use pintle_kube_types::external::FENCING_PORT;
use pintle_util::formats::FEEDER_PROTOCOL;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};

use super::device::{Device, DeviceError};
use crate::sys::watchdog::{boot_time, lock_memory, run_in_real_time};

/// The hidden command that runs [`main`].
pub const COMMAND: &str = "feed-watchdog";
/// The name of the process.
pub const NAME: &CStr = c"watchdog-feeder";
/// How long a refused watchdog stays closed, because opening it starts it.
const REOPEN_DELAY: Millis = 30_000;
/// The most datagrams between two looks at the watchdog.
const BATCH: usize = 256;
/// The largest order or status.
pub(super) const MAX_BYTES: usize = 16 << 10;

/// What an agent wants.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Order {
    /// The response is a [`Status`].
    Run(Settings),
    /// The node cannot be fenced any more, or runs no pods.
    Stop,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Settings {
    pub(super) node: String,
    pub(super) key: Key,
    pub(super) device: Option<PathBuf>,
    pub(super) assignment: Assignment,
    /// The machine is shutting down.
    pub(super) is_retired: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Status {
    /// The ticket of the plan that is enforced.
    pub(super) enforced: Option<u64>,
    /// The watchdog's timeout, or why it cannot be used. `None` until it has been opened.
    pub(super) watchdog: Option<Result<u32, String>>,
    /// The witnesses without a valid promise.
    pub(super) silent: Vec<String>,
    /// The boots that this witness tracks.
    pub(super) tracked: usize,
    pub(super) is_retired: bool,
}

impl Status {
    pub(super) fn decode(json: &[u8]) -> io::Result<Self> {
        FEEDER_PROTOCOL.decode(json)
    }
}

/// Entry point of `pintle feed-watchdog`.
pub fn main() -> ExitCode {
    // A host may refuse each of these. The name keeps the process from `pkill pintle`.
    let _name = rustix::thread::set_name(NAME);
    let _score = std::fs::write("/proc/self/oom_score_adj", "-1000");
    let _memory = lock_memory();
    let _nice = rustix::process::setpriority_process(None, -20);
    let _real_time = run_in_real_time();
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(_agent_restarts_it) => ExitCode::FAILURE,
    }
}

fn run() -> io::Result<()> {
    let peers = UdpSocket::from(io::stdin().as_fd().try_clone_to_owned()?);
    let control = UnixDatagram::from(io::stdout().as_fd().try_clone_to_owned()?);
    let path = control.local_addr()?.as_pathname().map(PathBuf::from);
    let null = std::fs::File::open("/dev/null")?;
    crate::sys::watchdog::replace_standard_streams(&null)?;
    let mut buffer = vec![0; MAX_BYTES];
    let length = control.recv(&mut buffer)?;
    let Order::Run(settings) = FEEDER_PROTOCOL.decode(&buffer[..length])? else {
        return Ok(());
    };
    peers.set_nonblocking(true)?;
    control.set_nonblocking(true)?;
    let mut feeder = Feeder::new(settings, peers);
    while feeder.obey(&control, &mut buffer) {
        feeder.receive();
        feeder.tick();
        let mut sockets = [feeder.peers.as_fd(), control.as_fd()]
            .map(|it| PollFd::from_borrowed_fd(it, PollFlags::IN));
        let timeout = Timespec {
            tv_sec: 0,
            tv_nsec: (feeder.heartbeat_due - boot_time()).clamp(0, 999) * 1_000_000,
        };
        let _interrupted = poll(&mut sockets, Some(&timeout));
    }
    drop(control);
    // With `nowayout`, the watchdog needs a feeder until the next one has started.
    let Some(device) = feeder.leave() else {
        return Ok(());
    };
    let is_replaced = |path| UnixDatagram::unbound().is_ok_and(|it| it.connect(path).is_ok());
    loop {
        device.feed()?;
        if path.as_ref().is_some_and(is_replaced) {
            return Ok(());
        }
        sleep(Duration::from_secs(1));
    }
}

struct Feeder {
    settings: Settings,
    peers: UdpSocket,
    lease: Lease,
    witness: Witness<SocketAddr>,
    device: Option<Device>,
    /// As in [`Status`].
    watchdog: Option<Result<u32, String>>,
    is_unstoppable: bool,
    is_reset: bool,
    heartbeat_due: Millis,
    feed_due: Millis,
    open_due: Millis,
}

fn new_witness(node: &str) -> Witness<SocketAddr> {
    Witness::new(node, rand::random_range(1..=u64::MAX))
}

impl Feeder {
    fn new(settings: Settings, peers: UdpSocket) -> Self {
        let assignment = &settings.assignment;
        Self {
            lease: Lease::new(assignment.plan.clone(), assignment.is_enforced, boot_time()),
            witness: new_witness(&settings.node),
            settings,
            peers,
            device: None,
            watchdog: None,
            is_unstoppable: false,
            is_reset: false,
            heartbeat_due: 0,
            feed_due: 0,
            open_due: 0,
        }
    }

    /// Takes the waiting orders. False after [`Order::Stop`].
    fn obey(&mut self, control: &UnixDatagram, buffer: &mut [u8]) -> bool {
        while let Ok((length, agent)) = control.recv_from(buffer) {
            let settings = match FEEDER_PROTOCOL.decode(&buffer[..length]) {
                Ok(Order::Run(settings)) => settings,
                Ok(Order::Stop) => return false,
                Err(_) => continue,
            };
            self.lease.follow(&settings.assignment.plan, boot_time());
            if settings.is_retired {
                self.witness.retire();
                self.send(self.witness.farewells());
            } else if self.witness.is_retired() {
                self.witness = new_witness(&settings.node);
            }
            if settings.device != self.settings.device && self.device.is_none() {
                (self.watchdog, self.open_due) = (None, 0);
            }
            self.settings = settings;
            let silent = self.lease.silent(boot_time()).map(|it| it.name.clone());
            let status = Status {
                enforced: self.lease.enforced(),
                watchdog: self.watchdog.clone(),
                silent: silent.collect(),
                tracked: self.witness.tracked(),
                is_retired: self.witness.is_retired(),
            };
            if let Ok(status) = serde_json::to_vec(&status) {
                let _agent_is_gone = control.send_to_addr(&status, &agent);
            }
        }
        true
    }

    fn send(&self, messages: impl IntoIterator<Item = (SocketAddr, Message)>) {
        for (address, message) in messages {
            let _lost = (self.peers).send_to(&message.encode(&self.settings.key), address);
        }
    }

    fn receive(&mut self) {
        let mut buffer = [0; LENGTH + 1];
        for _ in 0..BATCH {
            let Ok((length, sender)) = self.peers.recv_from(&mut buffer) else {
                return;
            };
            if let Some(message) = Message::decode(&buffer[..length], &self.settings.key) {
                let now = boot_time();
                self.lease.receive(&message, now);
                let response = self.witness.receive(&message, sender, now);
                self.send(response.map(|it| (sender, it)));
            }
        }
    }

    fn tick(&mut self) {
        let now = boot_time();
        if now >= self.heartbeat_due {
            self.heartbeat_due = now + INTERVAL;
            let heartbeats = self.lease.heartbeats(now);
            self.send(heartbeats.map(|(peer, it)| ((peer.address, FENCING_PORT).into(), it)));
        }
        if now < self.feed_due {
            return;
        }
        match self.lease.action(now) {
            Action::Starve => return,
            Action::Reset => self.reset(),
            Action::Stop => self.stop(),
            Action::Feed => {
                if let Some(timeout) = self.feed() {
                    self.lease.fed(now, boot_time(), timeout);
                } else if self.lease.enforced().is_none() {
                    self.close();
                }
            }
        }
        // Earlier than the next heartbeat, which wakes the process.
        self.feed_due = now + INTERVAL / 2;
    }

    /// Returns the timeout, if the watchdog is usable and was fed.
    fn feed(&mut self) -> Option<u32> {
        let Some(path) = &self.settings.device else {
            let problem = "watchdogDevice is not set, and has no default with this --run-dir";
            self.watchdog.get_or_insert_with(|| Err(problem.to_owned()));
            self.device.as_ref()?.feed().ok()?;
            return self.watchdog.clone()?.ok();
        };
        let describe = |error: DeviceError| format!("{} {error}; {}", path.display(), error.hint());
        if self.device.is_none() && boot_time() >= self.open_due {
            let timeout = Device::open(path).and_then(|it| self.device.insert(it).configure());
            self.watchdog = Some(timeout.map_err(describe));
        }
        if let Err(error) = self.device.as_ref()?.feed() {
            (self.device, self.watchdog) = (None, Some(Err(describe(error.into()))));
        }
        self.watchdog.clone()?.ok()
    }

    /// An idle watchdog is closed, once it is known to be usable.
    fn stop(&mut self) {
        if self.device.is_some() || !matches!(self.watchdog, Some(Ok(_))) {
            self.feed();
        }
        self.close();
    }

    fn close(&mut self) {
        if self.is_unstoppable {
            return;
        }
        let is_closed = self.device.take_if(|it| it.stop().is_ok()).is_some();
        self.is_unstoppable = self.device.is_some();
        if is_closed && matches!(self.watchdog, Some(Err(_))) {
            self.open_due = boot_time() + REOPEN_DELAY;
        }
    }

    /// Only once, because it also feeds.
    fn reset(&mut self) {
        if let Some(device) = &self.device
            && !std::mem::replace(&mut self.is_reset, true)
        {
            let _fires_at_its_timeout = device.reset();
        }
    }

    /// Retires the witness. Returns the watchdog if it cannot be stopped.
    fn leave(mut self) -> Option<Device> {
        self.stop();
        self.witness.retire();
        for _ in 0..5 {
            self.send(self.witness.farewells());
            sleep(Duration::from_millis(50));
        }
        self.device
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn a_refused_watchdog_is_stopped_and_reopened_only_after_a_delay() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("watchdog");
        let listener = UnixListener::bind(&path).unwrap();
        let settings = Settings {
            node: "n".to_owned(),
            key: Key::default(),
            device: Some(path),
            assignment: Assignment::new(1),
            is_retired: false,
        };
        let mut feeder = Feeder::new(settings, UdpSocket::bind("127.0.0.1:0").unwrap());
        let device = std::thread::spawn(move || {
            [b"pintle-watchdog\n\x02", b"pintle-watchdog\n\x0f"].map(|greeting| {
                let mut stream = listener.accept().unwrap().0;
                stream.write_all(greeting).unwrap();
                io::read_to_string(stream).unwrap()
            })
        });
        for _ in 0..2 {
            feeder.stop();
            assert!(matches!(feeder.watchdog, Some(Err(_))));
        }
        feeder.open_due -= REOPEN_DELAY;
        feeder.stop();
        assert_eq!(feeder.watchdog, Some(Ok(15)));
        assert_eq!(device.join().unwrap(), ["\0V"; 2]);
    }

    #[test]
    fn samples_of_the_feeder_protocol() {
        for order in ["run.json", "stop.json"] {
            pintle_samples::of(FEEDER_PROTOCOL, order)
                .open(|it| FEEDER_PROTOCOL.decode::<Order>(it));
        }
        for status in pintle_samples::of(FEEDER_PROTOCOL, "status.json").open(Status::decode) {
            assert_eq!((status.enforced, status.watchdog), (Some(5), Some(Ok(15))));
        }
    }
}
