//! Returns the free pages of the state database to a full disk.
//!
//! redb compacts a file in place only without readers. So the rows are copied to a new file, which replaces the old one
//! with one rename. Entries are applied and read meanwhile.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use pintle_util::error::chain;

use super::base::Base;
use super::{Machine, open_database};
use crate::error::StoreError;
use crate::raft::snapshot::{Sink, Source, discard};
use crate::space::PAGE_OVERHEAD;
use crate::wal::sync_directory;

/// For redb's own tables.
const EMPTY_BYTES: u64 = 1 << 20;

/// Where the copy of the database at `path` is made.
pub(super) fn copy_path(path: &Path) -> PathBuf {
    path.with_file_name("shrunk.redb")
}

impl Machine {
    /// Does nothing unless the copy fits on the disk and halves the file. Fails only if the state is unusable.
    pub(crate) fn shrink(&self) -> Result<(), StoreError> {
        let _alone = self.flushing.lock();
        let (base, copy) = (self.base()?, copy_path(&self.path));
        let before =
            std::fs::metadata(self.disk.resolve(&self.path)).map_or(0, |it| it.blocks() * 512);
        let Some(needed) = size_of_copy(&base, self.space.spare().min(before / 2))? else {
            return Ok(());
        };
        if let Err(error) = self.space.lend(needed, || self.copy(base, &copy)) {
            tracing::warn!(error = chain(&error), "failed to shrink the state database");
            return discard(&*self.disk, &copy);
        }
        self.disk
            .rename(&copy, &self.path)
            .map_err(|source| StoreError::io("replace state database", &self.path, source))?;
        if let Some(directory) = self.path.parent() {
            sync_directory(&*self.disk, directory)?;
        }
        let database = open_database(&*self.disk, &self.space, &self.path, self.settings)?;
        let retired = std::mem::take(&mut *self.retired.lock());
        *retired.lock() = self.database.write().replace(database);
        tracing::info!(before, "shrank the state database");
        self.rebase(false)
    }

    fn copy(&self, base: Arc<Base>, to: &Path) -> Result<(), StoreError> {
        let mut sink = Sink::create(&*self.disk, to.to_owned())?;
        let mut source = Source::new(base).seek(0)?;
        while let Some(chunk) = source.chunk() {
            sink.write(chunk)?;
            source = source.seek(sink.offset())?;
        }
        sink.sync()
    }
}

/// `None` if it exceeds `limit`, which also bounds the rows that are read.
fn size_of_copy(base: &Arc<Base>, limit: u64) -> Result<Option<u64>, StoreError> {
    let (mut source, mut offset) = (Source::new(Arc::clone(base)), 0);
    loop {
        let size = EMPTY_BYTES + PAGE_OVERHEAD * offset;
        if size > limit {
            return Ok(None);
        }
        source = source.seek(offset)?;
        match source.chunk() {
            Some(chunk) => offset += chunk.len() as u64,
            None => return Ok(Some(size)),
        }
    }
}
