//! Waits by inotify until another scan of some directories may find something else.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;
use tokio::net::unix::pipe::Receiver;

/// The scan interval while inotify fails, as when the host's limit of watches is reached.
const POLL: Duration = Duration::from_secs(5);
const ENTRIES: WatchFlags = WatchFlags::CREATE
    .union(WatchFlags::DELETE)
    .union(WatchFlags::MOVED_FROM)
    .union(WatchFlags::MOVED_TO)
    .union(WatchFlags::DELETE_SELF)
    .union(WatchFlags::MOVE_SELF);
const CONTENTS: WatchFlags = WatchFlags::MODIFY.union(WatchFlags::ATTRIB);

/// A scan names each path before it reads it, and ends with [`Self::commit`].
#[derive(Debug, Default)]
pub struct DirectoryWatch {
    /// The inotify descriptor. It is read like a pipe, and `AsyncFd` would need `unsafe`.
    events: Option<Receiver>,
    /// Those of the last scan, and of the present one.
    watches: BTreeSet<i32>,
    added: BTreeSet<i32>,
    error: Option<io::Error>,
    is_polling: bool,
}

impl DirectoryWatch {
    /// Watches the entries of a directory, or else of the ancestor in which its next component will appear.
    /// Returns whether the directory is watched.
    pub fn entries(&mut self, directory: &Path) -> bool {
        let flags = ENTRIES | WatchFlags::ONLYDIR;
        // It may have appeared before its parent was watched.
        self.add(directory, flags)
            || (directory.parent().is_some_and(|it| self.entries(it)) && self.add(directory, flags))
    }

    /// Watches the contents of a file, or of the files in a directory.
    pub fn contents(&mut self, path: &Path) {
        self.add(path, ENTRIES | CONTENTS);
    }

    fn add(&mut self, path: &Path, flags: WatchFlags) -> bool {
        let mut add = || -> io::Result<Option<i32>> {
            let events = if let Some(events) = &self.events {
                events
            } else {
                let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
                self.events
                    .insert(Receiver::from_owned_fd_unchecked(events)?)
            };
            match inotify::add_watch(events, path, flags | WatchFlags::MASK_ADD) {
                Ok(watch) => Ok(Some(watch)),
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
                Err(error) => Err(error.into()),
            }
        };
        let watch = add().unwrap_or_else(|error| {
            self.error = Some(error);
            None
        });
        self.added.extend(watch);
        watch.is_some()
    }

    /// Drops the watches that this scan did not name. `what` is for the log.
    pub fn commit(&mut self, what: &str) {
        if let Some(events) = &self.events {
            for watch in self.watches.difference(&self.added) {
                // The kernel has already removed the watch of a deleted directory.
                let _gone = inotify::remove_watch(events, *watch);
            }
        }
        self.watches = std::mem::take(&mut self.added);
        let error = self.error.take();
        if let Some(error) = error.as_ref().filter(|_| !self.is_polling) {
            tracing::warn!(%error, "failed to watch for {what}; polling instead");
        }
        self.is_polling = error.is_some();
    }

    /// The number of watches; `None` while polling.
    pub fn count(&self) -> Option<usize> {
        (!self.is_polling).then_some(self.watches.len())
    }

    /// Cancel safe.
    pub async fn changed(&self) {
        if let Some(events) = self.events.as_ref().filter(|_| !self.is_polling)
            && events.readable().await.is_ok()
        {
            while matches!(events.try_read(&mut [0; 1024]), Ok(1..)) {}
            return;
        }
        tokio::time::sleep(POLL).await;
    }
}
