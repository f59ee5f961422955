//! What the data path drops, as it happens.
//!
//! Watches the ring buffer of the BPF programs, in which some of what they drop is; it wakes nobody while
//! nothing is dropped. What was put there while no agent ran is read by the next one. Keeps the newest
//! and hands each to those who follow, and to [`denials`](super::denials), which makes Events of what
//! NetworkPolicies do not allow.

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::sync::Arc;

use aya::maps::MapError;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use pintle_ebpf_abi::{Dropped, Entry, Reason, map};
use pintle_proto::admin::Drop;
use pintle_view::Clock;
use tokio::io::Interest;
use tokio::sync::broadcast;

use super::denials::Denials;
use super::maps::LiveMaps;
use super::names::{Names, protocol_name};
use crate::sys;

/// How many are kept for who asks later.
const KEPT: usize = 256;

/// One of them.
#[derive(Clone, Copy, Debug)]
pub struct Seen {
    /// When it was dropped.
    pub at: Timestamp,
    /// What is known of it.
    pub dropped: Dropped,
    /// Where it came from; the unspecified address for the node itself, asking for a Service.
    pub source: IpAddr,
    /// Where it was to go.
    pub destination: IpAddr,
}

/// The newest, and those to come. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Drops {
    newest: Arc<Mutex<VecDeque<Seen>>>,
    news: broadcast::Sender<Seen>,
}

impl Default for Drops {
    fn default() -> Self {
        Self {
            newest: Arc::default(),
            news: broadcast::Sender::new(KEPT),
        }
    }
}

/// Why nothing is heard of what is dropped.
#[derive(Debug, thiserror::Error)]
pub enum DropsError {
    /// The ring buffer cannot be opened.
    #[error("failed to open the BPF ring buffer {}", map::DROPPED)]
    Open(#[from] MapError),
    /// It cannot be waited for.
    #[error("failed to poll the BPF ring buffer {}", map::DROPPED)]
    Wait(#[from] io::Error),
}

impl Drops {
    /// The newest, the oldest of them first, and a receiver of those that follow.
    pub fn follow(&self) -> (Vec<Seen>, broadcast::Receiver<Seen>) {
        let newest = self.newest.lock();
        (newest.iter().copied().collect(), self.news.subscribe())
    }

    fn add(&self, seen: Seen) {
        let mut newest = self.newest.lock();
        if newest.len() == KEPT {
            newest.pop_front();
        }
        newest.push_back(seen);
        // Nobody may follow.
        drop(self.news.send(seen));
    }

    /// Reads for as long as it is let.
    pub async fn run(
        self,
        maps: &LiveMaps,
        mut denials: Denials,
        clock: &Clock,
    ) -> Result<(), DropsError> {
        let mut ring = maps.ring(map::DROPPED)?;
        let descriptor = ring.as_fd().try_clone_to_owned()?;
        let watched = sys::watch(descriptor, Interest::READABLE)?;
        loop {
            // Emptied after the descriptor is said not to be ready, or news could come between.
            while let Some(item) = ring.next() {
                let dropped = Dropped::from_slice(&item);
                drop(item);
                let Some(dropped) = dropped else { continue };
                let destination = maps.address(dropped.destination);
                self.add(Seen {
                    at: when(dropped.time, clock),
                    dropped,
                    source: maps.address_towards(dropped.source, destination),
                    destination,
                });
                denials.take(&dropped, &|wire| maps.address(wire));
            }
            let mut ready = watched.readable().await?;
            ready.clear_ready();
        }
    }
}

impl Seen {
    /// For people, in the names of the cluster.
    pub fn describe(&self, names: &Names) -> Drop {
        let dropped = &self.dropped;
        let reason = Reason::of(dropped.reason);
        let protocol = u8::try_from(dropped.protocol).unwrap_or_default();
        let end = |address, port| names.end(address, u16::from_be(port), protocol);
        Drop {
            time_unix_ms: self.at.as_millisecond(),
            // One of a newer version's programs.
            reason: reason.map_or("unknown", Reason::name).to_owned(),
            meaning: reason.map_or_default(Reason::words).to_owned(),
            protocol: protocol_name(protocol),
            source: Some(end(self.source, dropped.source_port)),
            destination: Some(end(self.destination, dropped.destination_port)),
            count: dropped.count,
        }
    }
}

/// The time of something that the programs have seen, which they tell by the monotonic clock.
pub(super) fn when(time: u64, clock: &Clock) -> Timestamp {
    let now = sys::clock::monotonic_nanoseconds().unwrap_or(time);
    let age = i64::try_from(now.saturating_sub(time)).unwrap_or_default();
    clock.now() - SignedDuration::from_nanos(age)
}
