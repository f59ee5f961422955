//! The pipe that carries a container's output to one attached client.
//!
//! Output that does not fit is kept, and the shim stops reading that stream until it is written:
//! a slow client slows the container down and loses nothing. The shim itself never blocks.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt as _;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use rustix::io::Errno;
use rustix::pipe::{PipeFlags, fcntl_getpipe_size, fcntl_setpipe_size, pipe_with};

use super::container::nonblocking;

/// The write end of the pipe, and the output that waits for it.
pub(super) struct Attached {
    pipe: OwnedFd,
    backlog: Vec<u8>,
    /// Takes the last backlog.
    tail: Option<File>,
}

impl Attached {
    /// Creates the pipe; the descriptor is its read end.
    pub(super) fn new() -> io::Result<(Self, OwnedFd)> {
        let (read, pipe) = pipe_with(PipeFlags::CLOEXEC)?;
        nonblocking(&pipe)?;
        let attached = Self {
            pipe,
            backlog: Vec::new(),
            tail: None,
        };
        Ok((attached, read))
    }

    /// Creates the file of [`FdRole::StdoutTail`](crate::protocol::FdRole::StdoutTail), and returns the client's descriptor.
    pub(super) fn add_tail(&mut self) -> io::Result<OwnedFd> {
        let tail = memfd_create("tail", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        self.tail = Some(tail.try_clone()?.into());
        Ok(tail)
    }

    /// The pipe, while it is too full for the backlog.
    pub(super) fn blocked(&self) -> Option<BorrowedFd<'_>> {
        (!self.backlog.is_empty()).then(|| self.pipe.as_fd())
    }

    /// Whether the client has closed its end.
    pub(super) fn has_detached(&self) -> bool {
        let mut pipe = [PollFd::new(&self.pipe, PollFlags::empty())];
        poll(&mut pipe, Some(&Timespec::default())) == Ok(1)
    }

    /// Appends to the backlog and writes as much as fits; false once the client has detached.
    pub(super) fn send(&mut self, bytes: &[u8]) -> bool {
        self.backlog.extend_from_slice(bytes);
        match rustix::io::write(&self.pipe, &self.backlog) {
            Ok(written) => {
                self.backlog.drain(..written);
                true
            }
            Err(error) => matches!(error, Errno::AGAIN | Errno::INTR),
        }
    }

    /// Leaves the backlog where the client can read it after the shim is gone.
    pub(super) fn finish(mut self) -> io::Result<()> {
        if let Some(tail) = &self.tail {
            // The file's offset is the client's.
            tail.write_all_at(&self.backlog, 0)?;
            fcntl_add_seals(tail, SealFlags::WRITE)?;
        } else if !self.backlog.is_empty() {
            // Beyond `fs.pipe-max-size` this needs CAP_SYS_RESOURCE.
            let capacity = fcntl_getpipe_size(&self.pipe)? + self.backlog.len();
            fcntl_setpipe_size(&self.pipe, capacity)?;
            self.send(&[]);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn the_backlog_can_be_read_after_the_container_has_exited() {
        let (mut attached, read) = Attached::new().unwrap();
        let output: Vec<u8> = (0..251).cycle().take(300_000).collect();
        assert!(output.chunks(5000).all(|chunk| attached.send(chunk)));
        assert!(attached.blocked().is_some());
        attached.finish().unwrap();
        let mut received = Vec::new();
        std::fs::File::from(read)
            .read_to_end(&mut received)
            .unwrap();
        assert_eq!(received, output);
    }

    #[test]
    fn a_backlog_that_no_pipe_can_hold_goes_to_the_tail() {
        let (mut attached, read) = Attached::new().unwrap();
        let tail = File::from(attached.add_tail().unwrap());
        let is_sealed = || {
            rustix::fs::fcntl_get_seals(&tail)
                .unwrap()
                .contains(SealFlags::WRITE)
        };
        let output: Vec<u8> = (0..251).cycle().take(3 << 20).collect();
        assert!(output.chunks(16 << 10).all(|chunk| attached.send(chunk)));
        assert!(!is_sealed());
        attached.finish().unwrap();
        assert!(is_sealed());
        let mut received = Vec::new();
        let mut both = File::from(read).chain(&tail);
        both.read_to_end(&mut received).unwrap();
        assert!(received == output);
    }
}
