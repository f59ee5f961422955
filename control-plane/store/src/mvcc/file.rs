//! The file of the state's database, as redb uses it: its syncs hold up those of the log for as little as can be.
//!
//! Watches what redb does; changes that file. Every sync waits until the disk has emptied its cache, whoever filled it.
//! So what is to be synced is written a piece at a time before ([`WriteOut`](crate::WriteOut)). And a file that grows is not synced at
//! once, as redb wants it in the middle of a transaction, with everything that was written since the last checkpoint:
//! its length has to be there only before the file says so itself, in its header, which a checkpoint writes.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use redb::{BackendError, StorageBackend};

use super::Settings;
use crate::disk::as_its_file;

/// See the module's description.
pub(crate) struct StateFile {
    file: Box<dyn StorageBackend>,
    path: PathBuf,
    settings: Settings,
    /// How often it grew, and how much of that is on the disk.
    grown: AtomicU64,
    settled: AtomicU64,
    /// A sync failed, and what it was for is unknown from then on. Another one would say that all is well.
    has_failed: AtomicBool,
    /// Nothing happened since it grew: a sync is for the length alone.
    has_just_grown: AtomicBool,
}

impl StateFile {
    /// Over the file at `path`.
    pub(crate) fn new(file: Box<dyn StorageBackend>, path: &Path, settings: Settings) -> Self {
        Self {
            file,
            path: path.to_path_buf(),
            settings,
            grown: AtomicU64::new(0),
            settled: AtomicU64::new(0),
            has_failed: AtomicBool::new(false),
            has_just_grown: AtomicBool::new(false),
        }
    }

    fn sync(&self) -> io::Result<()> {
        if self.has_failed.load(Ordering::Acquire) {
            return Err(io::Error::other("an earlier sync of this file failed"));
        }
        let grown = self.grown.load(Ordering::Acquire);
        // Without a rest: there is room in memory only for so much of what is applied meanwhile.
        self.settings.write_out(&self.path, 0);
        self.file
            .sync_data()
            .inspect_err(|_error| self.has_failed.store(true, Ordering::Release))?;
        self.settled.fetch_max(grown, Ordering::AcqRel);
        Ok(())
    }
}

impl fmt::Debug for StateFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.fmt(f)
    }
}

impl StorageBackend for StateFile {
    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let grows = len > self.file.len()?;
        self.file.set_len(len)?;
        if grows {
            self.grown.fetch_add(1, Ordering::AcqRel);
            self.has_just_grown.store(true, Ordering::Release);
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        if self.has_just_grown.swap(false, Ordering::AcqRel) {
            return Ok(());
        }
        Ok(self.sync()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.has_just_grown.store(false, Ordering::Release);
        let is_header = offset == 0;
        if is_header && self.settled.load(Ordering::Acquire) < self.grown.load(Ordering::Acquire) {
            // Who waits for space tries again, but nobody may try a sync again.
            self.sync().map_err(io::Error::other)?;
        }
        self.file.write(offset, data)
    }

    as_its_file!();
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    /// Says what is done with it.
    #[derive(Debug, Default)]
    struct Told(Arc<Mutex<Vec<String>>>);

    impl StorageBackend for Told {
        fn len(&self) -> Result<u64, BackendError> {
            Ok(100)
        }

        fn read(&self, _offset: u64, _out: &mut [u8]) -> Result<(), BackendError> {
            Ok(())
        }

        fn set_len(&self, len: u64) -> Result<(), BackendError> {
            self.0.lock().push(format!("length {len}"));
            Ok(())
        }

        fn sync_data(&self) -> Result<(), BackendError> {
            self.0.lock().push("sync".to_owned());
            Ok(())
        }

        fn write(&self, offset: u64, _data: &[u8]) -> Result<(), BackendError> {
            self.0.lock().push(format!("write {offset}"));
            Ok(())
        }
    }

    #[test]
    fn a_file_that_grows_is_synced_before_its_header_is_written() {
        let told = Told::default();
        let done = Arc::clone(&told.0);
        let file = StateFile::new(Box::new(told), Path::new("state"), Settings::cached(0));
        let after = |act: &dyn Fn() -> Result<(), BackendError>| {
            act().unwrap();
            std::mem::take(&mut *done.lock()).join(", ")
        };
        let write = |offset| after(&|| file.write(offset, &[1]));
        let sync = || after(&|| file.sync_data());
        let grow = || after(&|| file.set_len(200));

        assert_eq!((grow(), sync()), ("length 200".into(), String::new()));
        assert_eq!(write(4096), "write 4096");
        assert_eq!(write(0), "sync, write 0");
        assert_eq!((write(0), sync()), ("write 0".into(), "sync".into()));

        assert_eq!((grow(), write(8)), ("length 200".into(), "write 8".into()));
        assert_eq!(sync(), "sync", "it is for what was written, too");
        assert_eq!(write(0), "write 0");
        assert_eq!(after(&|| file.set_len(50)), "length 50");
        assert_eq!(sync(), "sync", "redb has it shorter only after a commit");
    }
}
