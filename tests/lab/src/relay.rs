//! Delay and a bandwidth limit between machines, without netem: nftables diverts their frames to a tap device, from
//! which a thread returns them to the switch later.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::poll::{PollFd, PollFlags, poll};

use crate::command::quiet;
use crate::lan::{Lan, Mac};
use crate::netns::Netns;
use crate::sys;
use crate::wait::poll_timeout;

/// A full queue takes this long to drain. Further frames are dropped.
const MAX_BACKLOG: Duration = Duration::from_millis(400);

/// How slow a link is.
#[derive(Clone, Copy, Debug, Default)]
pub struct Shape {
    /// Added once between two machines, also if both are slow.
    pub round_trip: Duration,
    /// For each slow machine and direction; its peers share it.
    pub kbit_per_second: Option<u32>,
}

/// Slow links of some machines on link 0. A LAN has one at a time, and its partitions do not apply to the diverted
/// frames. Dropping delivers those in flight.
#[must_use]
pub struct Relay {
    switch: Netns,
    shape: Arc<Mutex<Shape>>,
    thread: Option<(PipeWriter, JoinHandle<()>)>,
}

impl Relay {
    /// Slows the IP traffic that each of the `slow` machines exchanges with the other slow ones and with `peers`.
    /// Any other machine, such as a client, still reaches them directly.
    pub fn start(lan: &Lan, slow: &[&str], peers: &[&str], shape: Shape) -> Result<Self> {
        ensure!(!slow.is_empty(), "invalid relay: expected a slow machine");
        let switch = lan.netns().clone();
        let mut all = slow.to_vec();
        all.extend(peers.iter().filter(|it| !slow.contains(it)));
        for name in &all {
            switch.ip(&format!("link show dev {name}"))?;
        }
        let tap = switch.run(|| sys::open_tap("relay"));
        let tap = tap.context("failed to create a tap device")?;
        // The switch must keep the machines' addresses on their own ports.
        switch.ip("link set dev relay mtu 65000 txqueuelen 10000 master br0
            link set dev relay type bridge_slave learning off flood off
            link set dev relay up")?;

        let shape = Arc::new(Mutex::new(shape));
        let mut wire = Wire {
            slow: slow.iter().map(|it| Mac::of(it)).collect(),
            ..Wire::default()
        };
        let ((stopped, stop), current) = (io::pipe()?, Arc::clone(&shape));
        let thread = thread::spawn(move || wire.run(&tap, &stopped, &current));
        let this = Self {
            switch,
            shape,
            thread: Some((stop, thread)),
        };
        let [slow_macs, all_macs] = [slow, &all].map(|names| {
            let macs = names.iter().map(|it| Mac::of(it).to_string());
            macs.collect::<Vec<_>>().join(", ")
        });
        let ports = all.join("\", \"");
        let rules = format!(
            r#"table netdev relay {{
                chain divert {{
                    type filter hook ingress devices = {{ "{ports}" }} priority 0
                    meta protocol != {{ ip, ip6 }} accept
                    ether daddr {{ {slow_macs} }} fwd to "relay"
                    ether saddr {{ {slow_macs} }} ether daddr {{ {all_macs} }} fwd to "relay"
                }}
            }}"#
        );
        quiet(this.switch.command("nft").arg(rules))?;
        Ok(this)
    }

    /// Applies to the frames that are sent from now on.
    pub fn set(&self, shape: Shape) {
        *self.shape.lock().unwrap_or_else(PoisonError::into_inner) = shape;
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        let delete = "table netdev relay; delete table netdev relay";
        if let Err(error) = quiet(self.switch.command("nft").arg(delete)) {
            eprintln!("failed to remove the relay: {error:#}");
        }
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            let _panicked = thread.join();
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Direction {
    Egress,
    Ingress,
}

/// The frames in flight. Each passes its source's egress queue, the distance and its destination's ingress queue.
#[derive(Default)]
struct Wire {
    slow: Vec<Mac>,
    /// When each queue will be empty.
    queues: HashMap<(Mac, Direction), Instant>,
    /// By due time and order of arrival, with the next queue to pass.
    frames: BTreeMap<(Instant, u64), (Option<Direction>, Vec<u8>)>,
}

impl Wire {
    fn run(&mut self, mut tap: &File, stopped: &PipeReader, shape: &Mutex<Shape>) {
        let mut buffer = vec![0; 1 << 16];
        for number in 0..u64::MAX {
            let files = [tap.as_fd(), stopped.as_fd()];
            let mut files = files.map(|file| PollFd::new(file, PollFlags::POLLIN));
            let next = self.frames.first_key_value().map(|(key, _)| key.0);
            let _interrupted = poll(&mut files, poll_timeout(next));
            let [is_readable, is_stopped] = files.map(|it| it.any() == Some(true));
            if is_readable {
                let Ok(length) = tap.read(&mut buffer) else {
                    break;
                };
                // The switch floods multicast frames to this port too.
                if length >= 14 && buffer[0] & 1 == 0 {
                    let frame = (Some(Direction::Egress), buffer[..length].to_vec());
                    self.frames.insert((Instant::now(), number), frame);
                }
            } else if is_stopped {
                break;
            }
            self.advance(tap, *shape.lock().unwrap_or_else(PoisonError::into_inner));
        }
        for (_, frame) in self.frames.values() {
            let _link_is_down = tap.write(frame);
        }
    }

    /// Moves each frame that is due. Times follow from the due time, so a late thread does not lower the rate.
    fn advance(&mut self, mut tap: &File, shape: Shape) {
        while let Some(first) = self.frames.first_entry()
            && first.key().0 <= Instant::now()
        {
            let ((mut due, number), (queue, frame)) = first.remove_entry();
            let (direction, offset, distance, next) = match queue {
                Some(it @ Direction::Egress) => {
                    (it, 6, shape.round_trip / 2, Some(Direction::Ingress))
                }
                Some(it @ Direction::Ingress) => (it, 0, Duration::ZERO, None),
                None => {
                    let _link_is_down = tap.write(&frame);
                    continue;
                }
            };
            let machine = Mac(std::array::from_fn(|at| frame[offset + at]));
            if let Some(rate) = shape.kbit_per_second
                && self.slow.contains(&machine)
            {
                let empty = self.queues.entry((machine, direction)).or_insert(due);
                if *empty > due + MAX_BACKLOG {
                    continue;
                }
                due = due.max(*empty) + Duration::from_millis(8 * frame.len() as u64) / rate.max(1);
                *empty = due;
            }
            self.frames.insert((due + distance, number), (next, frame));
        }
    }
}
