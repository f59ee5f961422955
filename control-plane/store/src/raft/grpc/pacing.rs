//! Keeps large messages from filling the queue of a narrow link.
//!
//! TCP fills that queue, and a small write then waits in it twice: as a proposal and as an acknowledgement. So while a
//! [`Path`] is narrow, large messages take a connection of their own, with little more in flight than the link
//! holds. That needs a separate connection because `SO_SNDBUF` ends the kernel's tuning for good. The receiver takes no part.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::compression::{SAMPLE_BYTES, SLOW_TIME};
use crate::raft::transport::Lane;

/// In bytes per second: 4 Mbit/s. A slow disk looks the same, and costs little, because the window follows the socket's own rate.
const NARROW_RATE: u128 = 500_000;
/// Only an unpaced message shows what the link can do, so one is sent this often.
const NARROW_TTL: Duration = Duration::from_mins(1);
/// On a longer path the window would take long to open, and the queue matters less.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(100);
/// The shortest round trip is that of the last one or two such periods, so a longer route is noticed.
const PERIOD: Duration = Duration::from_secs(5);
/// The window is set again after the socket has been full for this long.
const SAMPLE_TIME: Duration = Duration::from_millis(100);
/// A socket that takes longer to fill again lacked data, and says nothing about the link.
const REFILL_TIME: Duration = Duration::from_millis(20);

/// What the calls to one member show of the path to it.
#[derive(Debug, Default)]
pub(super) struct Path(Mutex<Samples>);

#[derive(Debug, Default)]
struct Samples {
    narrow: Option<Narrow>,
    /// The start and the shortest call of the current period, and of the one before.
    periods: [Option<(Instant, Duration)>; 2],
}

/// A slow message that was not paced.
#[derive(Debug)]
struct Narrow {
    at: Instant,
    rate: u128,
    /// Pacing has halved that rate, as it does where most round trips are far longer than the shortest.
    is_throttled: bool,
}

impl Path {
    /// A message of so many bytes, after compression, was answered after `took`.
    pub(super) fn record(&self, lane: Lane, bytes: usize, took: Duration) {
        let mut samples = self.0.lock();
        match &mut samples.periods {
            [Some((start, shortest)), _] if start.elapsed() < PERIOD => {
                *shortest = took.min(*shortest);
            }
            [current, previous] => *previous = current.replace((Instant::now(), took)),
        }
        if bytes < SAMPLE_BYTES {
            return;
        }
        let rate = bytes as u128 * 1_000_000 / took.as_micros().max(1);
        let is_paced = lane == Lane::Paced;
        match &mut samples.narrow {
            narrow if rate >= NARROW_RATE => *narrow = None,
            Some(narrow) if narrow.at.elapsed() < NARROW_TTL => {
                narrow.is_throttled |= is_paced && rate < narrow.rate / 2;
            }
            narrow => {
                *narrow = (!is_paced && took > SLOW_TIME).then(|| Narrow {
                    at: Instant::now(),
                    rate,
                    is_throttled: false,
                });
            }
        }
    }

    /// Whether a message of so many bytes takes the paced connection.
    pub(super) fn paces(&self, bytes: usize) -> bool {
        let applies = |narrow: &Narrow| !narrow.is_throttled && narrow.at.elapsed() < NARROW_TTL;
        let is_narrow = self.0.lock().narrow.as_ref().is_some_and(applies);
        bytes >= SAMPLE_BYTES && is_narrow && self.round_trip() < MAX_ROUND_TRIP
    }

    /// An upper bound, since a call includes the member's work.
    fn round_trip(&self) -> Duration {
        let periods = self.0.lock().periods.into_iter().flatten();
        let recent = periods.filter(|(start, _)| start.elapsed() < 2 * PERIOD);
        let shortest = recent.map(|(_, shortest)| shortest).min();
        shortest.unwrap_or(MAX_ROUND_TRIP)
    }
}

/// The bytes that a paced connection may have in flight.
#[derive(Debug)]
struct Window {
    path: Arc<Path>,
    segment: usize,
    bytes: usize,
    full_since: Option<Instant>,
    /// When the socket last took bytes again, and how long it had been full.
    resumed: Option<(Instant, Duration)>,
    written_since: usize,
    /// The next bytes fill the difference to the last window. Counting them would make it oscillate.
    is_resized: bool,
    /// Bytes that the link took in so much time.
    sample: (usize, Duration),
}

impl Window {
    fn new(path: Arc<Path>, segment: usize) -> Self {
        Self {
            path,
            segment,
            bytes: Self::minimum(segment),
            full_since: None,
            resumed: None,
            written_since: 0,
            is_resized: false,
            sample: (0, Duration::ZERO),
        }
    }

    /// With less in flight, the receiver would delay its acknowledgements.
    fn minimum(segment: usize) -> usize {
        3 * segment
    }

    /// The kernel checks its limit only between writes.
    fn longest_write(&self) -> usize {
        (self.bytes / 4 / self.segment).max(1) * self.segment
    }

    fn wrote(&mut self, bytes: usize) {
        if let Some(since) = self.full_since.take() {
            self.resumed = Some((Instant::now(), since.elapsed()));
            self.written_since = 0;
        }
        self.written_since = self.written_since.saturating_add(bytes);
    }

    /// The socket is full. Returns the new window, if one is due.
    ///
    /// It is twice the product of rate and round trip, so it doubles while it is what limits the rate.
    fn filled(&mut self) -> Option<usize> {
        self.full_since.get_or_insert_with(Instant::now);
        let (at, waited) = self.resumed.take()?;
        if std::mem::take(&mut self.is_resized) || at.elapsed() > REFILL_TIME {
            return None;
        }
        self.sample.0 += self.written_since;
        self.sample.1 += waited + at.elapsed();
        if self.sample.1 < SAMPLE_TIME {
            return None;
        }
        let (bytes, time) = std::mem::take(&mut self.sample);
        let product = bytes as u128 * self.path.round_trip().as_micros() / time.as_micros();
        self.bytes = Self::minimum(self.segment) + usize::try_from(2 * product).ok()?;
        self.is_resized = true;
        Some(self.bytes)
    }
}

/// A socket that is paced if it has a [`Window`].
pub(super) struct Paced {
    stream: TcpStream,
    window: Option<Window>,
}

fn limit(stream: &TcpStream, bytes: usize) -> io::Result<()> {
    // Linux doubles it.
    SockRef::from(stream).set_send_buffer_size(bytes / 2)
}

impl Paced {
    /// Without a `path`, all writes pass unchanged.
    pub(super) fn new(stream: TcpStream, path: Option<Arc<Path>>) -> io::Result<Self> {
        let mut window = None;
        if let Some(path) = path {
            let segment = SockRef::from(&stream).tcp_mss()?.max(1) as usize;
            limit(&stream, window.insert(Window::new(path, segment)).bytes)?;
        }
        Ok(Self { stream, window })
    }
}

impl AsyncRead for Paced {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Paced {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { stream, window } = self.get_mut();
        let Some(window) = window else {
            return Pin::new(stream).poll_write_vectored(context, slices);
        };
        let mut left = window.longest_write();
        let shortened = slices.iter().map(|slice| {
            let length = slice.len().min(left);
            left -= length;
            IoSlice::new(&slice[..length])
        });
        let shortened: Vec<_> = shortened.collect();
        let written = Pin::new(&mut *stream).poll_write_vectored(context, &shortened)?;
        if let Poll::Ready(length) = written {
            window.wrote(length);
        } else if let Some(bytes) = window.filled() {
            limit(stream, bytes)?;
        }
        written.map(Ok)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const LARGE: usize = 100_000;
    const SEGMENT: usize = 1448;

    fn millis(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[tokio::test(start_paused = true)]
    async fn only_large_messages_on_a_narrow_and_short_path_are_paced() {
        let path = Path::default();
        let paces_after = |bytes, took| {
            let lane = if path.paces(bytes) {
                Lane::Paced
            } else {
                Lane::Bulk
            };
            path.record(lane, bytes, millis(took));
            path.paces(LARGE)
        };
        assert!(!paces_after(100, 5));
        assert!(!paces_after(100, 900), "a small message is no sample");
        assert!(!paces_after(SAMPLE_BYTES, 90));
        assert!(paces_after(LARGE, 900));
        assert!(!path.paces(2000));
        assert!(!paces_after(LARGE, 20), "it was the disk");
        assert!(paces_after(LARGE, 900));
        assert!(paces_after(LARGE, 1500));
        assert!(!paces_after(LARGE, 2000), "pacing has halved the rate");
        assert!(!paces_after(LARGE, 900));
        advance(NARROW_TTL).await;
        assert!(!paces_after(100, 5));
        assert!(paces_after(LARGE, 900));
        advance(2 * PERIOD).await;
        assert!(!paces_after(100, 300), "the route has become longer");
    }

    /// The window after 100 round trips on a link of this rate, and the bytes that the link holds.
    async fn settled(bytes_per_second: u32, round_trip: Duration) -> (usize, usize) {
        let path = Arc::new(Path::default());
        let mut window = Window::new(Arc::clone(&path), SEGMENT);
        for _ in 0..100 {
            path.record(Lane::Control, 100, round_trip);
            window.wrote(window.bytes);
            let sending = Duration::from_secs(window.bytes as u64) / bytes_per_second;
            window.filled();
            advance(sending.max(round_trip)).await;
        }
        let holds = (round_trip * bytes_per_second).as_secs();
        (window.bytes, usize::try_from(holds).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_fills_the_link_and_not_its_queue() {
        for (rate, round_trip) in [(125_000, 8), (125_000, 80), (10_000_000, 50)] {
            let (window, holds) = settled(rate, millis(round_trip)).await;
            let wanted = holds..=2 * holds + 4 * SEGMENT;
            assert!(wanted.contains(&window), "{window} beside {holds}");
        }
    }
}
