//! The side of a remote mirror that has the files. It only reads them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use pintle_util::sort::CollectTree as _;
use prost::Message;
use prost::bytes::BytesMut;
use rustix::fs::{self as sys, FileType, SeekFrom};
use tokio_util::sync::CancellationToken;

use super::scan::{self, Scanner, Trust};
use super::wire::{BLOCK, Link, Listed, Operation, Request};
use crate::local::copy::{CopyError, MAX_DEPTH, flags, has_reliable_ctimes, reopen};

/// One copies the rest, one repairs the hard links that this has changed, one verifies, and one is spare.
const FINAL_PASSES: usize = 4;
/// The memory that a peer's listing may take.
const MAX_LISTING: usize = 1 << 30;

/// What the receiver has at a path.
#[derive(Default)]
struct Tree {
    file: Listed,
    entries: BTreeMap<OsString, Tree>,
}

pub(in crate::local) struct Sender<'a> {
    source: File,
    link: Link,
    scanner: Scanner,
    /// The buffer for the data of a request.
    block: BytesMut,
    /// Is called with the length of each piece of data that was sent.
    progress: &'a dyn Fn(u64),
    /// The receiver's files after the last pass.
    listing: Option<Tree>,
    requests: u64,
    first_difference: Option<PathBuf>,
}

impl<'a> Sender<'a> {
    /// The directory `source` may be renamed afterwards.
    pub(in crate::local) fn new(
        source: &Path,
        link: Link,
        cancel: CancellationToken,
        progress: &'a dyn Fn(u64),
    ) -> Result<Self, CopyError> {
        Ok(Self {
            source: File::open(source)?,
            link,
            scanner: Scanner::new(Trust::None, cancel),
            block: BytesMut::new(),
            progress,
            listing: None,
            requests: 0,
            first_difference: None,
        })
    }

    /// A pass beside running writers, which only saves [`Self::finish`] work.
    pub(in crate::local) fn live_pass(&mut self) -> Result<(), CopyError> {
        if has_reliable_ctimes(&self.source)? {
            self.scanner.trust = Trust::Before(Instant::now());
            sys::syncfs(&self.source)?;
        }
        self.pass()?;
        self.listing = Some(self.list()?);
        Ok(())
    }

    /// Makes the receiver's disk equal to a source that no longer changes.
    pub(in crate::local) fn finish(mut self) -> Result<(), CopyError> {
        self.scanner.trust = Trust::All;
        for _ in 0..FINAL_PASSES {
            self.pass()?;
            if self.first_difference.is_none() {
                self.request(Path::new(""), 0, Operation::Verified(()))?;
                return self.link.flush();
            }
        }
        Err(CopyError::Differs(
            self.first_difference.unwrap_or_default(),
        ))
    }

    /// Ends the receiver after a live pass, when another connection will finish the copy.
    pub(in crate::local) fn leave(mut self) -> Result<(), CopyError> {
        self.request(Path::new(""), 0, Operation::Verified(()))?;
        self.link.flush()
    }

    fn pass(&mut self) -> Result<(), CopyError> {
        let listing = self.listing.take().map_or_else(|| self.list(), Ok)?;
        self.scanner.begin_pass();
        self.first_difference = None;
        let root = self.source.try_clone()?;
        self.entry(Path::new(""), &root, &root.metadata()?, listing)
    }

    fn list(&mut self) -> Result<Tree, CopyError> {
        self.request(Path::new(""), 0, Operation::List(()))?;
        self.link.flush()?;
        self.tree(0, &mut 0)
    }

    fn tree(&mut self, depth: usize, bytes: &mut usize) -> Result<Tree, CopyError> {
        let file: Listed = self.link.receive()?;
        *bytes += size_of::<Tree>() + file.encoded_len();
        if *bytes > MAX_LISTING || depth > MAX_DEPTH + 1 {
            return Err(CopyError::Protocol("a smaller list of files"));
        }
        let mut entries = BTreeMap::new();
        for _ in 0..file.entries {
            let mut entry = self.tree(depth + 1, bytes)?;
            entries.insert(
                OsString::from_vec(std::mem::take(&mut entry.file.name)),
                entry,
            );
        }
        Ok(Tree { file, entries })
    }

    fn request(&mut self, path: &Path, offset: u64, operation: Operation) -> Result<(), CopyError> {
        self.requests += 1;
        self.first_difference.get_or_insert_with(|| path.to_owned());
        self.link.send(&Request {
            path: path.as_os_str().as_bytes().to_vec(),
            offset,
            operation: Some(operation),
        })
    }

    fn entry(
        &mut self,
        path: &Path,
        file: &File,
        metadata: &Metadata,
        copy: Tree,
    ) -> Result<(), CopyError> {
        let (inode, before) = (self.scanner.inode(path, file, metadata)?, self.requests);
        let kind = FileType::from_raw_mode(inode.mode);
        let is_equal = copy.file.digest == scan::digest(&inode)
            && [0, metadata.mtime_nsec()].contains(&copy.file.nanoseconds);
        let is_kept = is_equal
            || (kind == FileType::from_raw_mode(copy.file.mode)
                && (kind.is_dir() || kind.is_file()));
        if !is_kept {
            self.request(path, 0, Operation::Create(inode.clone()))?;
        }
        if kind.is_dir() {
            self.directory(path, file, copy.entries)?;
        } else if kind.is_file() {
            if !is_kept {
                self.data(path, &reopen(file)?, 0..inode.size)?;
            }
            let blocks = self.scanner.blocks(file, metadata)?;
            if is_kept && blocks != copy.file.blocks {
                self.changed_blocks(path, &reopen(file)?, &blocks, &copy.file.blocks)?;
            }
        }
        if inode.mode != 0 && (!is_equal || self.requests != before) {
            self.request(path, 0, Operation::Update(inode))?;
        }
        Ok(())
    }

    fn directory(
        &mut self,
        path: &Path,
        directory: &File,
        mut copies: BTreeMap<OsString, Tree>,
    ) -> Result<(), CopyError> {
        let names = scan::sorted_names(directory)?;
        for name in copies.keys().filter(|it| names.binary_search(it).is_err()) {
            self.request(&path.join(name), 0, Operation::Delete(()))?;
        }
        let is_live = !matches!(self.scanner.trust, Trust::All);
        for name in names {
            let (path, copy) = (path.join(&name), copies.remove(&name));
            let sent = match flags::entry(directory, &path)? {
                Some((metadata, file)) => {
                    self.entry(&path, &file, &metadata, copy.unwrap_or_default())
                }
                None if copy.is_some() => self.request(&path, 0, Operation::Delete(())),
                None => Ok(()),
            };
            match sent {
                // A pod holds a lease on the file, or has just deleted the directory.
                Err(CopyError::Io(it))
                    if is_live
                        && matches!(it.kind(), ErrorKind::WouldBlock | ErrorKind::NotFound) => {}
                Err(CopyError::Io(error)) => return Err(CopyError::Entry(path.into(), error)),
                other => other?,
            }
        }
        Ok(())
    }

    fn changed_blocks(
        &mut self,
        path: &Path,
        file: &File,
        own: &[u8],
        copy: &[u8],
    ) -> Result<(), CopyError> {
        let [own, copy] = [own, copy].map(|it| scan::each_block(it).collect_tree::<BTreeSet<_>>());
        let offsets: BTreeSet<u64> = own
            .symmetric_difference(&copy)
            .map(|it| it.0)
            .collect_tree();
        // The search for a hole reads all extents up to it, so its result serves many blocks.
        let mut hole = 0;
        for offset in offsets {
            let end = offset.saturating_add(BLOCK as u64);
            if hole <= offset {
                hole = sys::seek(file, SeekFrom::Hole(offset)).unwrap_or(offset);
            }
            if end <= hole {
                self.extent(path, file, offset..end)?;
            } else {
                self.request(path, offset, Operation::Clear(()))?;
                self.data(path, file, offset..end)?;
            }
        }
        Ok(())
    }

    /// Sends a range without its holes.
    fn data(&mut self, path: &Path, file: &File, range: Range<u64>) -> Result<(), CopyError> {
        let mut start = scan::seek(file, SeekFrom::Data(range.start), range.end)?;
        while start < range.end {
            let end = scan::seek(file, SeekFrom::Hole(start), range.end)?.max(start + 1);
            self.extent(path, file, start..end)?;
            start = scan::seek(file, SeekFrom::Data(end), range.end)?;
        }
        Ok(())
    }

    fn extent(&mut self, path: &Path, file: &File, range: Range<u64>) -> Result<(), CopyError> {
        for offset in range.clone().step_by(BLOCK) {
            let wanted = usize::try_from(range.end - offset).map_or(BLOCK, |rest| rest.min(BLOCK));
            self.block.resize(wanted, 0);
            let length = scan::read_at(file, &mut self.block, offset)?;
            if length == 0 {
                break;
            }
            let data = self.block.split_to(length).freeze();
            self.request(path, offset, Operation::Write(data))?;
            (self.progress)(length as u64);
        }
        Ok(())
    }
}
