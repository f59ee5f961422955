//! A TCP connection between members that fails once the peer has gone silent, and not while data moves.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use pintle_progress::{Latency, Progress, Stalled};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::raft::transport::{LARGE_BYTES, Lane};

/// The shortest silence that ends an outbound connection: three pings.
const MIN_SILENCE: Duration = Duration::from_secs(3);
/// The longest one, and that of an inbound connection, for which no caller waits.
pub(super) const MAX_SILENCE: Duration = Duration::from_secs(30);
const HALF_LIFE: Duration = Duration::from_secs(30);
/// The kernel takes no more while this much is unsent, so a write that resumes shows that the peer acknowledges data.
const UNSENT_BYTES: u32 = 128 << 10;

/// What the connections to one member show of it.
#[derive(Debug)]
pub(super) struct Liveness {
    control: Progress,
    bulk: Progress,
    /// Between arrivals on the control lane: at most the ping interval and a round trip.
    silence: Latency,
    min_silence: Duration,
}

impl Liveness {
    pub(super) fn outbound() -> Arc<Self> {
        Self::with(MIN_SILENCE)
    }

    pub(super) fn inbound() -> Arc<Self> {
        Self::with(MAX_SILENCE)
    }

    fn with(min_silence: Duration) -> Arc<Self> {
        Arc::new(Self {
            control: Progress::default(),
            bulk: Progress::default(),
            silence: Latency::new(HALF_LIFE),
            min_silence,
        })
    }

    /// Advances when bytes arrive or are acknowledged.
    pub(super) fn activity(&self, lane: Lane) -> &Progress {
        match lane {
            Lane::Control => &self.control,
            Lane::Bulk | Lane::Paced => &self.bulk,
        }
    }

    pub(super) fn timeout(&self) -> Duration {
        self.silence.timeout(self.min_silence, MAX_SILENCE)
    }

    /// Returns when the connection of `lane` is dead. Pings on the bulk lane wait behind data, so the control lane
    /// vouches for it.
    async fn lost(self: Arc<Self>, lane: Lane) -> Stalled {
        let position = || (self.control.steps(), self.activity(lane).steps());
        loop {
            Stalled::when_constant(self.min_silence, position).await;
            let (seen, limit) = (position(), self.timeout());
            pintle_progress::sleep(limit.saturating_sub(self.min_silence)).await;
            if position() == seen {
                if lane == Lane::Control {
                    // The next connection gets half as long again.
                    self.silence.record(limit / 2);
                }
                return Stalled(limit);
            }
        }
    }
}

/// See the module.
pub(super) struct Socket<T = TcpStream> {
    stream: T,
    liveness: Arc<Liveness>,
    lane: Lane,
    /// See [`crate::raft::transport::Transport::bulk`].
    large: Progress,
    last_read: Instant,
    is_blocked: bool,
    lost: Result<BoxFuture<'static, Stalled>, Stalled>,
}

/// Sets the options that [`Socket`] relies on.
pub(super) fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    socket.set_tcp_notsent_lowat(UNSENT_BYTES)?;
    // A lost heartbeat is retransmitted without exponential backoff. This affects no connection with four packets in flight.
    socket.set_tcp_thin_linear_timeouts(true)?;
    // For a bulk lane whose packets are dropped while the control lane works.
    socket.set_tcp_user_timeout(Some(MAX_SILENCE))
}

impl<T> Socket<T> {
    pub(super) fn new(stream: T, liveness: Arc<Liveness>, lane: Lane, large: Progress) -> Self {
        liveness.activity(lane).advance();
        Self {
            stream,
            lost: Ok(Arc::clone(&liveness).lost(lane).boxed()),
            liveness,
            lane,
            large,
            last_read: Instant::now(),
            is_blocked: false,
        }
    }

    fn poll_lost<R>(&mut self, context: &mut Context<'_>) -> Poll<io::Result<R>> {
        let stalled = match &mut self.lost {
            Ok(lost) => std::task::ready!(lost.poll_unpin(context)),
            Err(stalled) => *stalled,
        };
        self.lost = Err(stalled);
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, stalled)))
    }

    fn wrote(
        &mut self,
        written: Poll<io::Result<usize>>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let was_blocked = std::mem::replace(&mut self.is_blocked, written.is_pending());
        match written {
            Poll::Pending => return self.poll_lost(context),
            Poll::Ready(Ok(_)) if was_blocked => {
                self.liveness.activity(self.lane).advance();
                self.large.advance();
            }
            Poll::Ready(_) => {}
        }
        written
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Socket<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(context, buffer) else {
            return self.poll_lost(context);
        };
        self.liveness.activity(self.lane).advance();
        if buffer.filled().len() - before >= LARGE_BYTES {
            self.large.advance();
        }
        if self.lane == Lane::Control {
            let now = Instant::now();
            let last = std::mem::replace(&mut self.last_read, now);
            self.liveness.silence.record(now - last);
        }
        Poll::Ready(read)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Socket<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.wrote(written, context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.wrote(written, context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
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
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn pair(liveness: &Arc<Liveness>, lane: Lane) -> (Socket<DuplexStream>, DuplexStream) {
        let (ours, theirs) = duplex(1);
        let socket = Socket::new(ours, Arc::clone(liveness), lane, Progress::default());
        (socket, theirs)
    }

    async fn seconds_until_dead(socket: &mut Socket<DuplexStream>) -> u64 {
        let began = Instant::now();
        let error = socket.read_to_end(&mut Vec::new()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_lives_while_the_peer_takes_bytes() {
        let (mut ours, mut theirs) = pair(&Liveness::outbound(), Lane::Bulk);
        let take = async {
            for _ in 0..30 {
                sleep(SECOND * 2).await;
                theirs.read_u8().await.unwrap();
            }
        };
        let began = Instant::now();
        let (written, ()) = tokio::join!(ours.write_all(&[0; 40]), take);
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(began.elapsed().as_secs(), 63);
        assert_eq!(ours.large.steps(), 30);
    }

    #[tokio::test(start_paused = true)]
    async fn the_control_lane_sets_the_timeout_of_both() {
        let liveness = Liveness::outbound();
        let (mut control, mut theirs) = pair(&liveness, Lane::Control);
        let (mut bulk, _silent) = pair(&liveness, Lane::Bulk);
        let pongs = async {
            for gap in [2, 4, 4] {
                sleep(SECOND * gap).await;
                theirs.write_u8(0).await.unwrap();
            }
        };
        let (control, bulk, ()) = tokio::join!(
            seconds_until_dead(&mut control),
            seconds_until_dead(&mut bulk),
            pongs
        );
        assert!((20..24).contains(&control), "{control}");
        assert!((20..24).contains(&bulk), "{bulk}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_peer_is_noticed_and_the_next_connection_waits_longer() {
        let liveness = Liveness::outbound();
        for seconds in [3, 4] {
            let (mut ours, _theirs) = pair(&liveness, Lane::Control);
            assert_eq!(seconds_until_dead(&mut ours).await, seconds);
        }
    }
}
