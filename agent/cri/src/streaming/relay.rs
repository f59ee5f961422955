//! Relays the output of a process to its client.

use std::io;
use std::time::Duration;

use pintle_host::sys::Terminal;
use pintle_proto::node::Channel;
use pintle_runtime::Tail;
use pintle_streaming::{FRAME_BYTES, Hangup, Sender};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Bytes that a session relays once it is ending, at most: more than an unprivileged process and its shim can have buffered.
const BUFFERED_LIMIT: usize = 2 << 20;

/// Where a process writes to.
pub(super) enum Source<'a> {
    /// Standard output or standard error.
    Pipe(pipe::Receiver, Option<Tail>),
    /// Its terminal.
    Terminal(&'a Terminal),
}

/// Why the client did not get all output.
#[derive(Debug, thiserror::Error)]
pub(super) enum RelayError {
    #[error(transparent)]
    Hangup(#[from] Hangup),
    #[error("detached from the container: the client read no output for {}s", .0.as_secs())]
    Stalled(Duration),
    #[error("failed to read the container's output: {0}")]
    Read(io::Error),
}

/// The rules of one session's output.
pub(super) struct Relay<'a> {
    pub(super) sender: &'a Sender,
    /// A client that accepts nothing for this long is detached.
    pub(super) stall_timeout: Duration,
    /// Cancelled when the session no longer waits for the end of the streams.
    pub(super) ending: &'a CancellationToken,
    /// How long it then waits for output, in all. Time spent waiting for the client does not count.
    pub(super) linger: Duration,
}

impl Relay<'_> {
    /// Sends standard output and standard error. Neither is closed before the other has ended or lingered, since a write
    /// to a closed pipe kills the writer.
    pub(super) async fn run<'s>(
        &self,
        mut stdout: Option<Source<'s>>,
        mut stderr: Option<Source<'s>>,
    ) -> Result<(), RelayError> {
        let (mut out, mut errors) = (vec![0; FRAME_BYTES], vec![0; FRAME_BYTES]);
        let (mut time_left, mut bytes_left) = (self.linger, BUFFERED_LIMIT);
        while (stdout.is_some() || stderr.is_some()) && bytes_left > 0 {
            let either = async {
                tokio::select! {
                    read = read(stdout.as_mut(), &mut out) => (Channel::Stdout, read),
                    read = read(stderr.as_mut(), &mut errors) => (Channel::Stderr, read),
                }
            };
            let mut waits_since = None;
            let lingered = async {
                self.ending.cancelled().await;
                waits_since = Some(Instant::now());
                tokio::time::sleep(time_left).await;
            };
            let (channel, length) = tokio::select! {
                biased;
                (channel, read) = either => (channel, read.map_err(RelayError::Read)?),
                () = lingered => break,
            };
            if self.ending.is_cancelled() {
                let waited = waits_since.map(|since| since.elapsed());
                time_left = time_left.saturating_sub(waited.unwrap_or_default());
                bytes_left = bytes_left.saturating_sub(length);
            }
            let (source, buffer) = if channel == Channel::Stdout {
                (&mut stdout, &out)
            } else {
                (&mut stderr, &errors)
            };
            self.send(channel, &buffer[..length]).await?;
            if length == 0 {
                if let Some(Source::Pipe(_, Some(tail))) = source.take() {
                    let rest = tail.read().map_err(RelayError::Read)?;
                    self.send(channel, &rest).await?;
                }
                self.unless_stalled(self.sender.close(channel)).await?;
            }
        }
        Ok(())
    }

    async fn send(&self, channel: Channel, bytes: &[u8]) -> Result<(), RelayError> {
        for chunk in bytes.chunks(FRAME_BYTES) {
            let sent = self.sender.data(channel, chunk.to_vec());
            self.unless_stalled(sent).await?;
        }
        Ok(())
    }

    async fn unless_stalled(
        &self,
        sent: impl Future<Output = Result<(), Hangup>>,
    ) -> Result<(), RelayError> {
        let sent = tokio::time::timeout(self.stall_timeout, sent).await;
        Ok(sent.map_err(|_elapsed| RelayError::Stalled(self.stall_timeout))??)
    }
}

/// Never returns for a source that has ended.
async fn read(source: Option<&mut Source<'_>>, buffer: &mut [u8]) -> io::Result<usize> {
    match source {
        Some(Source::Pipe(pipe, _)) => pipe.read(buffer).await,
        Some(Source::Terminal(terminal)) => terminal.read(buffer).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::OwnedFd;
    use std::os::unix::fs::FileExt as _;

    use pintle_proto::node::stream_frame::Frame;
    use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
    use tokio::io::AsyncWriteExt as _;
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const FOREVER: Duration = Duration::MAX;

    /// Relays a pipe to a client that pauses before each frame. The session is ending from the start.
    async fn relay(
        source: Source<'_>,
        linger: Duration,
        stall_timeout: Duration,
        pause: Duration,
    ) -> (Result<(), RelayError>, Vec<u8>) {
        let (sender, mut frames) = Sender::channel();
        let ending = CancellationToken::new();
        ending.cancel();
        let send = async move {
            let relay = Relay {
                sender: &sender,
                stall_timeout,
                ending: &ending,
                linger,
            };
            relay.run(Some(source), None).await
        };
        let receive = async {
            let mut all = Vec::new();
            sleep(pause).await;
            while let Some(Frame::Data(data)) = frames.recv().await.and_then(|it| it.frame) {
                all.extend(data.data);
                sleep(pause).await;
            }
            all
        };
        tokio::join!(send, receive)
    }

    fn pipe() -> (pipe::Sender, Source<'static>) {
        let (process, pipe) = pipe::pipe().unwrap();
        (process, Source::Pipe(pipe, None))
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_gets_all_that_was_written_in_time() {
        let output: Vec<u8> = (0..251).cycle().take(1 << 20).collect();
        // The pipe stays open, as with a silent background process.
        let (mut process, source) = pipe();
        let client = relay(source, SECOND, FOREVER, 3600 * SECOND);
        let ((result, received), written) = tokio::join!(client, process.write_all(&output));
        assert!(result.is_ok() && written.is_ok() && received == output);
    }

    #[tokio::test(start_paused = true)]
    async fn further_output_does_not_prolong_a_session_that_is_ending() {
        let (mut process, source) = pipe();
        let write = async {
            for _ in 0..9 {
                let _closed = process.write_all(b"x").await;
                // In steps, so that the paused clock does not jump past the reader.
                for _ in 0..100 {
                    sleep(SECOND / 100).await;
                }
            }
        };
        let client = relay(source, 5 * SECOND / 2, FOREVER, Duration::ZERO);
        let ((result, received), ()) = tokio::join!(client, write);
        assert_eq!((result.is_ok(), received.len()), (true, 3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_observer_releases_the_container_and_gets_an_error() {
        let (mut container, source) = pipe();
        let client = relay(source, SECOND, 10 * SECOND, 60 * SECOND);
        let flood = vec![0; 4 << 20];
        let ((result, _), written) = tokio::join!(client, container.write_all(&flood));
        assert!(matches!(result, Err(RelayError::Stalled(_))));
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }

    #[tokio::test]
    async fn the_tail_follows_the_pipe_unless_the_shim_has_died() {
        for (is_sealed, expected) in [(true, "pipe tail"), (false, "pipe ")] {
            let tail = File::from(memfd_create("tail", MemfdFlags::ALLOW_SEALING).unwrap());
            tail.write_all_at(b"tail", 0).unwrap();
            if is_sealed {
                fcntl_add_seals(&tail, SealFlags::WRITE).unwrap();
            }
            let (mut shim, pipe) = pipe::pipe().unwrap();
            shim.write_all(b"pipe ").await.unwrap();
            drop(shim);
            let source = Source::Pipe(pipe, Some(OwnedFd::from(tail).into()));
            let (result, received) = relay(source, FOREVER, FOREVER, Duration::ZERO).await;
            assert_eq!(
                (result.is_ok(), &*received),
                (is_sealed, expected.as_bytes())
            );
        }
    }
}
