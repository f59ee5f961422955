//! Finds the sockets in some directories and waits for changes by inotify.
//!
//! A directory may not exist, and may be removed; its nearest ancestor is watched then.

use std::collections::BTreeSet;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::io::Errno;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The scan interval while inotify fails, as when the host's limit of watches is reached.
const POLL: Duration = Duration::from_secs(5);
const EVENTS: WatchFlags = WatchFlags::CREATE
    .union(WatchFlags::DELETE)
    .union(WatchFlags::MOVED_FROM)
    .union(WatchFlags::MOVED_TO)
    .union(WatchFlags::DELETE_SELF)
    .union(WatchFlags::MOVE_SELF)
    .union(WatchFlags::ONLYDIR);

/// A socket file. One that is recreated under the same name is another socket.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Socket {
    pub(crate) path: PathBuf,
    inode: u64,
    /// Inode numbers are reused at once.
    modified: (i64, i64),
}

impl Socket {
    pub(crate) fn new(path: PathBuf, metadata: &std::fs::Metadata) -> Self {
        Self {
            path,
            inode: metadata.ino(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
        }
    }
}

pub(crate) struct Watcher {
    directories: Vec<PathBuf>,
    events: Option<AsyncFd<OwnedFd>>,
    watches: BTreeSet<i32>,
    is_polling: bool,
}

impl Watcher {
    pub(crate) fn new(directories: Vec<PathBuf>) -> Self {
        Self {
            directories,
            events: None,
            watches: BTreeSet::new(),
            is_polling: false,
        }
    }

    /// Lists the sockets, also in subdirectories, except those with a leading dot.
    pub(crate) fn scan(&mut self) -> BTreeSet<Socket> {
        let (mut sockets, mut watches) = (BTreeSet::new(), BTreeSet::new());
        let (mut queue, mut result) = (self.directories.clone(), Ok(true));
        for directory in &queue {
            result = result.and(self.watch_nearest(directory, &mut watches));
        }
        while let Some(directory) = queue.pop() {
            // Watched before it is read, so no entry is missed.
            result = result.and(self.watch(&directory, &mut watches));
            let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
            for entry in entries {
                let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
                match entry.metadata() {
                    _ if is_hidden => {}
                    Ok(metadata) if metadata.is_dir() => queue.push(entry.path()),
                    Ok(metadata) if metadata.file_type().is_socket() => {
                        sockets.insert(Socket::new(entry.path(), &metadata));
                    }
                    _ => {}
                }
            }
        }
        if let Some(events) = &self.events {
            for watch in self.watches.difference(&watches) {
                // The kernel has already removed the watch of a deleted directory.
                let _gone = inotify::remove_watch(events.get_ref(), *watch);
            }
        }
        self.watches = watches;
        if let Err(error) = &result
            && !self.is_polling
        {
            let directories = &self.directories;
            tracing::warn!(%error, ?directories, "failed to watch for plugins; polling instead");
        }
        self.is_polling = result.is_err();
        sockets
    }

    /// Watches the directory, or else the ancestor in which its next component will appear.
    fn watch_nearest(&mut self, path: &Path, watches: &mut BTreeSet<i32>) -> io::Result<bool> {
        if self.watch(path, watches)? {
            return Ok(true);
        }
        match path.parent() {
            // It may have appeared before its parent was watched.
            Some(parent) if self.watch_nearest(parent, watches)? => self.watch(path, watches),
            _ => Ok(false),
        }
    }

    /// Returns whether the directory exists.
    fn watch(&mut self, directory: &Path, watches: &mut BTreeSet<i32>) -> io::Result<bool> {
        let events = if let Some(events) = &self.events {
            events
        } else {
            let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
            self.events
                .insert(crate::sys::watch(events, Interest::READABLE)?)
        };
        match inotify::add_watch(events.get_ref(), directory, EVENTS) {
            Ok(watch) => {
                watches.insert(watch);
                Ok(true)
            }
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits until another scan may find something else. Cancel safe.
    pub(crate) async fn changed(&self) {
        if let Some(events) = self.events.as_ref().filter(|_| !self.is_polling)
            && let Ok(mut guard) = events.readable().await
        {
            let mut buffer = [const { MaybeUninit::<u8>::uninit() }; 1024];
            let mut reader = inotify::Reader::new(events.get_ref(), &mut buffer);
            while reader.next().is_ok() {}
            guard.clear_ready();
            return;
        }
        tokio::time::sleep(POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    async fn until(watcher: &mut Watcher, count: usize) -> BTreeSet<Socket> {
        loop {
            watcher.changed().await;
            let sockets = watcher.scan();
            assert!(!watcher.is_polling);
            if sockets.len() == count {
                return sockets;
            }
        }
    }

    #[tokio::test]
    async fn sockets_are_found_in_a_directory_that_comes_and_goes() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("kubelet/registry");
        let mut watcher = Watcher::new(vec![directory.clone()]);
        assert!(watcher.scan().is_empty());
        assert!(!directory.exists());
        for _round in 0..2 {
            std::fs::create_dir_all(directory.join("sub")).unwrap();
            UnixListener::bind(directory.join(".hidden")).unwrap();
            std::fs::write(directory.join("file"), "").unwrap();
            until(&mut watcher, 0).await;
            UnixListener::bind(directory.join("sub/a")).unwrap();
            let before = until(&mut watcher, 1).await;
            assert_eq!(before.first().unwrap().path, directory.join("sub/a"));
            assert_eq!(watcher.watches.len(), 2);

            UnixListener::bind(directory.join("b")).unwrap();
            std::fs::rename(directory.join("b"), directory.join("sub/a")).unwrap();
            assert_ne!(until(&mut watcher, 1).await, before);

            std::fs::remove_dir_all(root.path().join("kubelet")).unwrap();
            until(&mut watcher, 0).await;
        }
    }
}
