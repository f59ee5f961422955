//! Finds the sockets in some directories and waits for changes by inotify.
//!
//! A directory may not exist, and may be removed; its nearest ancestor is watched then.

use std::collections::BTreeSet;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::PathBuf;

use pintle_inotify::DirectoryWatch;

/// A socket file. One that is recreated under the same name is another socket.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Socket {
    /// Its path on the host.
    pub path: PathBuf,
    inode: u64,
    /// Inode numbers are reused at once.
    modified: (i64, i64),
}

impl Socket {
    /// The socket that is now at `path`.
    pub fn new(path: PathBuf, metadata: &std::fs::Metadata) -> Self {
        Self {
            path,
            inode: metadata.ino(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
        }
    }
}

/// Finds sockets as they appear and disappear.
pub struct Watcher {
    directories: Vec<PathBuf>,
    watch: DirectoryWatch,
}

impl Watcher {
    /// Watches these directories from the first scan on.
    pub fn new(directories: Vec<PathBuf>) -> Self {
        Self {
            directories,
            watch: DirectoryWatch::default(),
        }
    }

    /// Lists the sockets, also in subdirectories, except those with a leading dot.
    pub fn scan(&mut self) -> BTreeSet<Socket> {
        let (mut sockets, mut queue) = (BTreeSet::new(), self.directories.clone());
        while let Some(directory) = queue.pop() {
            // Watched before it is read, so no entry is missed.
            self.watch.entries(&directory);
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
        self.watch.commit("plugins");
        sockets
    }

    /// Waits until another scan may find something else. Cancel safe.
    pub async fn changed(&self) {
        self.watch.changed().await;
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
            assert!(watcher.watch.count().is_some());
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
            assert_eq!(watcher.watch.count(), Some(2));

            UnixListener::bind(directory.join("b")).unwrap();
            std::fs::rename(directory.join("b"), directory.join("sub/a")).unwrap();
            assert_ne!(until(&mut watcher, 1).await, before);

            std::fs::remove_dir_all(root.path().join("kubelet")).unwrap();
            until(&mut watcher, 0).await;
        }
    }
}
