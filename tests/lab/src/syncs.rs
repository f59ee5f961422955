//! Slow syncs for any program: a seccomp filter holds each `fsync`, `fdatasync` and `syncfs` until a thread releases it.

use std::collections::BTreeSet;
use std::fs;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::process::{Child, Command};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::poll::{PollFd, PollFlags, poll};

use crate::netns::on_thread;
use crate::sys;
use crate::wait::poll_timeout;

/// What each sync of a machine's daemons waits. Without a value, they start without the filter.
#[derive(Clone, Default)]
pub(crate) struct SyncDelay(Arc<Mutex<Option<Duration>>>);

impl SyncDelay {
    pub(crate) fn get(&self) -> Option<Duration> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set(&self, delay: Duration) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(delay);
    }

    pub(crate) fn spawn(&self, command: &mut Command) -> Result<Child> {
        if self.get().is_none() {
            return Ok(command.spawn()?);
        }
        // A thread cannot remove its filter, and its children inherit it.
        let (listener, child) = on_thread(|| anyhow::Ok((sys::hold_syncs()?, command.spawn()?)))?;
        let delay = self.clone();
        thread::spawn(move || delay.serve(&listener));
        Ok(child)
    }

    /// Runs until the last process with the filter has ended, which may be a container that outlives the daemon.
    fn serve(&self, listener: &OwnedFd) {
        let mut held = BTreeSet::<(Instant, u64)>::new();
        loop {
            let mut files = [PollFd::new(listener.as_fd(), PollFlags::POLLIN)];
            let _interrupted = poll(&mut files, poll_timeout(held.first().map(|it| it.0)));
            let events = files[0].revents().unwrap_or(PollFlags::empty());
            if events.contains(PollFlags::POLLHUP) {
                return;
            }
            // Both calls fail if the caller was killed meanwhile.
            if events.contains(PollFlags::POLLIN)
                && let Ok((id, thread)) = sys::receive_sync(listener)
            {
                let delay = self
                    .get()
                    .filter(|it| !it.is_zero() && !is_container(thread));
                held.insert((Instant::now() + delay.unwrap_or_default(), id));
            }
            while let Some(&(due, id)) = held.first()
                && due <= Instant::now()
            {
                held.pop_first();
                let _killed = sys::release_sync(listener, id);
            }
        }
    }
}

fn is_container(thread: u32) -> bool {
    let identity = |root: &str| fs::metadata(root).ok().map(|it| (it.dev(), it.ino()));
    identity(&format!("/proc/{thread}/root")) != identity("/")
}
