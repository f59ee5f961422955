//! Describes files in the same way on both sides of a remote mirror.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Instant;

use pintle_util::sort::Order as _;
use prost::Message;
use rustix::fs::{self as sys, SeekFrom};
use rustix::io::Errno;
use sha2::{Digest, Sha256};
use tokio_util::sync::CancellationToken;

use super::wire::{BLOCK, Inode};
use crate::local::copy::attributes::{Attributes, LABEL};
use crate::local::copy::{
    CopyError, MAX_DEPTH, MAX_FILES, Stamp, flags, names, reopen, safely_before, stamp,
};

pub(super) static ZEROS: [u8; BLOCK] = [0; BLOCK];
const HASH: usize = 16;

/// For which files a later change is certain to show.
#[derive(Clone, Copy)]
pub(super) enum Trust {
    None,
    /// Those that last changed before the disk was synced at this moment.
    Before(Instant),
    /// No other process writes.
    All,
}

pub(super) struct Scanner {
    pub(super) trust: Trust,
    pub(super) cancel: CancellationToken,
    /// Files are read from the disk, and not from the page cache.
    pub(super) reads_disk: bool,
    /// The block hashes of the files of this pass, by device and inode.
    hashes: HashMap<(u64, u64), (Stamp, Vec<u8>)>,
    /// Those of the last pass that this one has not reached.
    earlier: HashMap<(u64, u64), (Stamp, Vec<u8>)>,
    /// The first path of each file that has several.
    links: HashMap<(u64, u64), Vec<u8>>,
    files: usize,
    buffer: Vec<u8>,
}

impl Scanner {
    pub(super) fn new(trust: Trust, cancel: CancellationToken) -> Self {
        Self {
            trust,
            cancel,
            reads_disk: false,
            hashes: HashMap::new(),
            earlier: HashMap::new(),
            links: HashMap::new(),
            files: 0,
            buffer: vec![0; BLOCK],
        }
    }

    pub(super) fn begin_pass(&mut self) {
        self.earlier = std::mem::take(&mut self.hashes);
        self.links.clear();
        self.files = 0;
    }

    pub(super) fn invalidate(&mut self, file: &Metadata) {
        self.hashes.remove(&(file.dev(), file.ino()));
    }

    pub(super) fn inode(
        &mut self,
        path: &Path,
        file: &File,
        metadata: &Metadata,
    ) -> Result<Inode, CopyError> {
        self.files += 1;
        if self.cancel.is_cancelled() {
            return Err(CopyError::Cancelled);
        } else if self.files > MAX_FILES {
            return Err(CopyError::TooManyFiles);
        } else if metadata.is_dir() && path.iter().count() > MAX_DEPTH {
            return Err(CopyError::TooDeep);
        }
        let mut inode = Inode::default();
        if !metadata.is_dir() && metadata.nlink() > 1 {
            let id = (metadata.dev(), metadata.ino());
            if let Some(first) = self.links.get(&id) {
                inode.target.clone_from(first);
                return Ok(inode);
            }
            self.links.insert(id, path.as_os_str().as_bytes().to_vec());
        }
        if metadata.is_symlink() {
            inode.target = sys::readlinkat(file, "", Vec::new())?.into_bytes();
        }
        let found = flags::read(file, metadata)?;
        flags::check(path, found)?;
        inode.flags = (found & (flags::KEPT | flags::HINTS)).bits();
        let mut attributes = Attributes::read(file, metadata)?;
        // Each node labels a volume for the pod that mounts it.
        attributes.xattrs.retain(|[name, _]| name != LABEL);
        attributes.xattrs.order();
        Ok(Inode {
            mode: attributes.mode,
            uid: attributes.uid,
            gid: attributes.gid,
            size: if metadata.is_file() {
                metadata.len()
            } else {
                metadata.rdev()
            },
            times: attributes.times.into(),
            xattrs: attributes.xattrs.into_flattened(),
            ..inode
        })
    }

    /// The hashes of a regular file. File systems differ in their holes, so a hole counts as zeros.
    pub(super) fn blocks(
        &mut self,
        file: &File,
        metadata: &Metadata,
    ) -> Result<Vec<u8>, CopyError> {
        let (id, version) = ((metadata.dev(), metadata.ino()), stamp(metadata));
        let blocks = match self.earlier.remove(&id) {
            Some((known, blocks)) if known == version => blocks,
            _ => self.hash(&reopen(file)?, metadata.len())?,
        };
        let is_trusted = match self.trust {
            Trust::None => false,
            Trust::Before(moment) => metadata.ctime() < safely_before(moment),
            Trust::All => true,
        };
        if is_trusted {
            self.hashes.insert(id, (version, blocks.clone()));
        }
        Ok(blocks)
    }

    fn hash(&mut self, file: &File, size: u64) -> Result<Vec<u8>, CopyError> {
        if self.reads_disk {
            sys::fadvise(file, 0, None, sys::Advice::DontNeed)?;
        }
        let (mut blocks, mut offset) = (Vec::new(), seek(file, SeekFrom::Data(0), size)?);
        while offset < size {
            if self.cancel.is_cancelled() {
                return Err(CopyError::Cancelled);
            }
            offset -= offset % BLOCK as u64;
            let length = read_at(file, &mut self.buffer, offset)?;
            if self.buffer[..length] != ZEROS[..length] {
                blocks.extend_from_slice(&offset.to_be_bytes());
                blocks.extend_from_slice(&Sha256::digest(&self.buffer[..length])[..HASH]);
            }
            offset = seek(file, SeekFrom::Data(offset + BLOCK as u64), size)?;
        }
        Ok(blocks)
    }
}

/// The offsets and hashes in a result of [`Scanner::blocks`].
pub(super) fn each_block(blocks: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    let blocks = blocks
        .as_chunks::<{ 8 + HASH }>()
        .0
        .iter()
        .filter_map(|block| block.split_first_chunk());
    blocks.map(|(offset, hash)| (u64::from_be_bytes(*offset), hash))
}

/// Hashes what must be equal on both sides. Of the times, that is what every file system can store of the mtime.
pub(super) fn digest(inode: &Inode) -> Vec<u8> {
    let seconds = inode.times.get(2).copied().unwrap_or_default();
    let comparable = Inode {
        times: vec![seconds.clamp(0, i32::MAX.into())],
        flags: inode.flags & flags::KEPT.bits(),
        ..inode.clone()
    };
    Sha256::digest(comparable.encode_to_vec())[..HASH].to_vec()
}

pub(super) fn sorted_names(directory: &File) -> Result<Vec<OsString>, Errno> {
    let all = names(directory)?.take(MAX_FILES);
    let mut all = all.collect::<Result<Vec<_>, _>>()?;
    all.order();
    all.dedup();
    Ok(all)
}

/// The next data or hole, at most at `end`. A running pod may truncate the file at any time.
pub(super) fn seek(file: &File, to: SeekFrom, end: u64) -> Result<u64, Errno> {
    match sys::seek(file, to) {
        Err(Errno::NXIO) => Ok(end),
        found => found.map(|offset| offset.min(end)),
    }
}

/// Fills the buffer, unless the file ends first.
pub(super) fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut length = 0;
    while length < buffer.len() {
        match file.read_at(&mut buffer[length..], offset + length as u64)? {
            0 => break,
            more => length += more,
        }
    }
    Ok(length)
}
