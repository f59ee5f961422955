//! Waits for more of a log.
//!
//! Watches the directory of the log by inotify, and the pod table for the end of the run; no
//! polling. Survives the log's rotation.

use std::fs::File;
use std::io::{self, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pintle_host::regular;
use pintle_proto::node::Channel;
use pintle_streaming::FRAME_BYTES;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::Sender;
use super::logs::{PARTS, Printer, part};
use super::seek::read_entry;
use crate::pod::PodTable;

/// Follows one log.
#[derive(Debug)]
pub struct Follow {
    log: PathBuf,
    events: AsyncFd<rustix::fd::OwnedFd>,
    table: PodTable,
    uid: String,
    container: String,
    attempt: u32,
}

impl Follow {
    /// Begins to watch; what is written from now on is seen.
    pub fn new(
        log: &Path,
        table: PodTable,
        uid: &str,
        container: &str,
        attempt: u32,
    ) -> io::Result<Self> {
        let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        if let Some(directory) = log.parent() {
            inotify::add_watch(
                &events,
                directory,
                WatchFlags::MODIFY | WatchFlags::CREATE | WatchFlags::MOVED_TO,
            )?;
        }
        Ok(Self {
            log: log.to_path_buf(),
            events: pintle_host::sys::watch(events, Interest::READABLE)?,
            table,
            uid: uid.to_owned(),
            container: container.to_owned(),
            attempt,
        })
    }

    /// Sends what comes, until the run has ended and all of it is sent. `partial` is what has been read of an entry.
    pub async fn run(
        self,
        mut reader: Option<BufReader<File>>,
        mut partial: Vec<u8>,
        printer: &mut Printer,
        sender: &Sender,
    ) -> io::Result<()> {
        let mut changes = self.table.watch();
        loop {
            changes.borrow_and_update();
            // Asked before reading: what is written before the end is read after it.
            let running = self.is_running();
            let mut out = Vec::new();
            let more = self.read(&mut reader, &mut partial, printer, &mut out);
            let behind = out.len() >= FRAME_BYTES;
            if !out.is_empty() && sender.data(Channel::Stdout, out).await.is_err() {
                return Ok(());
            }
            if !more? {
                return Ok(());
            }
            if behind {
                continue;
            }
            if !running {
                return Ok(());
            }
            tokio::select! {
                () = sender.hung_up() => return Ok(()),
                changed = changes.changed() => if changed.is_err() { return Ok(()) },
                read = self.drain() => read?,
            }
        }
    }

    fn is_running(&self) -> bool {
        self.table.get(&self.uid).is_some_and(|pod| {
            pod.containers.iter().any(|container| {
                container.name == self.container
                    && container.running.is_some()
                    && container.attempt == Some(self.attempt)
            })
        })
    }

    /// Reads one chunk or to the end, across rotations; false when the limit is reached.
    fn read(
        &self,
        reader: &mut Option<BufReader<File>>,
        partial: &mut Vec<u8>,
        printer: &mut Printer,
        out: &mut Vec<u8>,
    ) -> io::Result<bool> {
        loop {
            if reader.is_none() {
                match regular::open(&self.log) {
                    Ok(file) => *reader = Some(BufReader::with_capacity(FRAME_BYTES, file)),
                    Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
                    Err(error) => return Err(error),
                }
            }
            let Some(open) = reader.as_mut() else {
                return Ok(true);
            };
            let rotated = self.is_rotated(open.get_ref());
            while read_entry(open, partial)? {
                if partial.last() != Some(&b'\n') {
                    continue;
                }
                let fits = printer.print(partial, out);
                partial.clear();
                if !fits {
                    return Ok(false);
                }
                if out.len() >= FRAME_BYTES {
                    return Ok(true);
                }
            }
            if !rotated {
                return Ok(true);
            }
            match self.successor(open.get_ref())? {
                Some(next) => *reader = Some(BufReader::with_capacity(FRAME_BYTES, next)),
                None => return Ok(true),
            }
        }
    }

    /// The file written after `open`, which may be several rotations old. `None` during a
    /// rotation, whose next step raises an inotify event.
    fn successor(&self, open: &File) -> io::Result<Option<File>> {
        let inode = open.metadata()?.ino();
        let is_at = |number| {
            part(&self.log, number)
                .metadata()
                .is_ok_and(|it| it.ino() == inode)
        };
        let number = (1..=PARTS)
            .find(|number| is_at(*number))
            .ok_or_else(|| io::Error::other("it was rotated away before the client read it"))?;
        match regular::open(&part(&self.log, number - 1)) {
            // Rotation renames the oldest file first: if `open` has not moved, neither has this.
            Ok(next) => Ok(is_at(number).then_some(next)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether the open file is no longer the one with the log's name.
    fn is_rotated(&self, open: &File) -> bool {
        match (std::fs::metadata(&self.log), open.metadata()) {
            (Ok(named), Ok(open)) => (named.dev(), named.ino()) != (open.dev(), open.ino()),
            _ => false,
        }
    }

    /// Waits for an event and takes all there are.
    async fn drain(&self) -> io::Result<()> {
        let mut guard = self.events.readable().await?;
        let mut buffer = [const { std::mem::MaybeUninit::<u8>::uninit() }; 4096];
        let mut reader = inotify::Reader::new(self.events.get_ref(), &mut buffer);
        loop {
            match reader.next() {
                Ok(_) => {}
                Err(rustix::io::Errno::AGAIN) => {
                    guard.clear_ready();
                    return Ok(());
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pintle_proto::node::stream_frame::Frame;

    use super::*;
    use crate::stream::logs::Selection;

    const LINES: usize = 20_000;

    /// Follows a finished log from three rotations behind.
    async fn catch_up(oldest_is_deleted: bool) -> (io::Result<()>, Vec<u8>) {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("0.log");
        for number in 0..=3 {
            let entry = format!("2026-01-01T00:00:00Z stdout F {number}\n");
            std::fs::write(part(&log, number), entry.repeat(LINES)).unwrap();
        }
        let reader = BufReader::new(File::open(part(&log, 3)).unwrap());
        if oldest_is_deleted {
            std::fs::remove_file(part(&log, 3)).unwrap();
        }
        let follow = Follow::new(&log, PodTable::default(), "uid", "app", 0).unwrap();
        let (sender, mut frames) = Sender::channel();
        let mut printer = Printer::new(Selection::default());
        let send = async move {
            follow
                .run(Some(reader), Vec::new(), &mut printer, &sender)
                .await
        };
        let receive = async {
            let mut all = Vec::new();
            while let Some(Frame::Data(data)) = frames.recv().await.and_then(|it| it.frame) {
                assert!(data.data.len() <= FRAME_BYTES);
                all.extend(data.data);
            }
            all
        };
        tokio::join!(send, receive)
    }

    #[tokio::test]
    async fn a_slow_follower_gets_every_rotated_file_in_bounded_frames() {
        let (result, received) = catch_up(false).await;
        result.unwrap();
        let expected = ["3\n", "2\n", "1\n", "0\n"].map(|line| line.repeat(LINES));
        assert_eq!(received, expected.concat().as_bytes());
    }

    #[tokio::test]
    async fn a_gap_in_the_log_is_an_error() {
        let (result, received) = catch_up(true).await;
        assert!(result.unwrap_err().to_string().contains("rotated away"));
        assert_eq!(received, "3\n".repeat(LINES).as_bytes());
    }
}
