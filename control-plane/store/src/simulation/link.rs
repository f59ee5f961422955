//! Distance and bandwidth. Each member has one uplink with a queue, which both lanes to all peers share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pintle_progress::Progress;
use tokio::time::{Instant, sleep_until};

use crate::raft::transport::{LARGE_BYTES, Lane};

/// Concurrent messages on one connection take turns in frames of this size.
const FRAME_BYTES: usize = 16 << 10;
/// The headers of a message, from Ethernet to gRPC.
const HEADER_BYTES: usize = 180;
/// How far a bulk connection fills the queue, and so delays the control lane.
const QUEUE: Duration = Duration::from_millis(200);

/// The links between all members. The default costs no time.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Shape {
    pub(super) round_trip: Duration,
    pub(super) bits_per_second: Option<u32>,
}

impl Shape {
    /// How long the uplink is busy with so many bytes.
    pub(super) fn time_of(self, bytes: usize) -> Duration {
        let bits = Duration::from_secs(8 * bytes as u64);
        self.bits_per_second
            .map_or(Duration::ZERO, |rate| bits / rate)
    }
}

#[derive(Default)]
pub(super) struct Links(Mutex<State>);

#[derive(Default)]
struct State {
    shape: Shape,
    /// When each member's queue is empty.
    drained: BTreeMap<u64, Instant>,
    /// From, to.
    connections: BTreeMap<(u64, u64), Arc<tokio::sync::Mutex<()>>>,
    bulk: BTreeMap<u64, Progress>,
    bulk_bytes: usize,
}

impl Links {
    pub(super) fn set_shape(&self, shape: Shape) {
        self.0.lock().shape = shape;
    }

    pub(super) fn one_way(&self) -> Duration {
        self.0.lock().shape.round_trip / 2
    }

    /// See [`crate::raft::transport::Transport::bulk`].
    pub(super) fn bulk(&self, member: u64) -> Progress {
        self.0.lock().bulk.entry(member).or_default().clone()
    }

    /// Bytes of large messages that were sent so far.
    pub(super) fn bulk_bytes(&self) -> usize {
        self.0.lock().bulk_bytes
    }

    /// Returns when the last byte has left `from`. Dropping it abandons the rest.
    pub(super) async fn send(&self, from: u64, to: u64, lane: Lane, bytes: usize) {
        let connection = Arc::clone(self.0.lock().connections.entry((from, to)).or_default());
        let mut left = bytes + HEADER_BYTES;
        let mut sent = Instant::now();
        while left > 0 {
            let frame = left.min(FRAME_BYTES);
            left -= frame;
            if lane == Lane::Control {
                sent = self.enqueue(from, frame);
                continue;
            }
            let _turn = connection.lock().await;
            sent = self.enqueue(from, frame);
            if sent > Instant::now() + QUEUE {
                sleep_until(sent - QUEUE).await;
            }
            if bytes >= LARGE_BYTES {
                self.0.lock().bulk_bytes += frame;
                self.bulk(from).advance();
                self.bulk(to).advance();
            }
        }
        if sent > Instant::now() {
            sleep_until(sent).await;
        }
    }

    fn enqueue(&self, from: u64, bytes: usize) -> Instant {
        let (mut state, now) = (self.0.lock(), Instant::now());
        if state.shape.bits_per_second.is_none() {
            return now;
        }
        let takes = state.shape.time_of(bytes);
        let drained = state.drained.entry(from).or_insert(now);
        *drained = now.max(*drained) + takes;
        *drained
    }
}

#[tokio::test(start_paused = true)]
async fn the_control_lane_waits_only_for_the_queue() {
    let links = Links::default();
    links.set_shape(Shape {
        bits_per_second: Some(1_000_000),
        ..Shape::default()
    });
    let began = Instant::now();
    let send = async |lane, bytes| {
        links.send(1, 2, lane, bytes).await;
        began.elapsed().as_millis()
    };
    let (bulk, control) = tokio::join!(send(Lane::Bulk, 1_000_000), send(Lane::Control, 50));
    assert!((8000..8100).contains(&bulk), "{bulk}");
    assert!((200..400).contains(&control), "{control}");
}
