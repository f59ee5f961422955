//! Mirrors a volume's files in passes, each of which copies only what changed since the one before.
//!
//! A pod controls the source, so every entry is opened with `O_PATH`, without following a symlink or entering a mount,
//! and is then used through that descriptor. Devices and FIFOs are never opened.
//!
//! A change shows in the ctime, which a pod cannot set. A write through a shared mapping updates it only if the page
//! was clean, so a ctime is trusted only if it is older than the last [`Mirror::settle`], which cleans all pages.

mod attributes;
pub(super) mod flags;
pub(super) mod remote;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Seek};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Instant, UNIX_EPOCH};

use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, fstatfs};
use pintle_host::{remove, walk};
use rustix::fs::{self as sys, AtFlags, Dir, FileType, Mode, OFlags, SeekFrom};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::project;
use attributes::by_descriptor;

/// Each level holds three descriptors.
const MAX_DEPTH: usize = 128;
/// Each costs up to 100 bytes of memory.
const MAX_FILES: usize = 3_000_000;
/// Bytes between two checks of the deadline and the free space.
const CHUNK: u64 = 8 << 20;
/// Covers coarse timestamps, and a write whose data follows its timestamp.
const CTIME_SLACK_SECONDS: u64 = 2;

/// How the data of a copy was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Method {
    /// All files share their blocks with the source.
    Reflink,
    /// Some or all files were read and written.
    Copy,
}

impl std::fmt::Display for Method {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(match self {
            Self::Reflink => "reflink",
            Self::Copy => "copy",
        })
    }
}

/// The bytes and inodes that a copy must leave free, from those of the whole file system.
pub type KeepFree = Arc<dyn Fn([u64; 2]) -> [u64; 2] + Send + Sync>;

#[derive(Debug, thiserror::Error)]
pub(super) enum CopyError {
    #[error("not enough free space for the copy: {0} must stay free on the disk")]
    NoSpace(String),
    #[error("the volume has more than {MAX_DEPTH} levels of directories")]
    TooDeep,
    #[error("the volume has more than {MAX_FILES} files")]
    TooManyFiles,
    #[error("{0:?} {1}")]
    Unmovable(PathBuf, &'static str),
    #[error("the deadline has passed")]
    Deadline,
    #[error("the copy was cancelled")]
    Cancelled,
    #[error("the connection to the other node broke")]
    Link(#[source] io::Error),
    #[error("invalid message from the other node: expected {0}")]
    Protocol(&'static str),
    #[error(
        "failed to verify {0:?}: a process outside the pods writes to it, or the new disk does not store it faithfully"
    )]
    Differs(PathBuf),
    #[error("the directory holds other data, which differs at {0:?} and was left as it is")]
    Occupied(OsString),
    #[error("failed to copy {0:?}")]
    Entry(OsString, #[source] io::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<Errno> for CopyError {
    fn from(error: Errno) -> Self {
        Self::Io(error.into())
    }
}

/// One version of a source file: device, inode and ctime. The subvolumes of btrfs repeat inode numbers.
type Stamp = (u64, u64, i64, i64);

fn stamp(file: &Metadata) -> Stamp {
    (file.dev(), file.ino(), file.ctime(), file.ctime_nsec())
}

/// The ctime below which a change precedes `moment`, by the clock as it is now.
fn safely_before(moment: Instant) -> i64 {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let then = now.saturating_sub(moment.elapsed()).as_secs();
    then.saturating_sub(CTIME_SLACK_SECONDS).cast_signed()
}

pub(super) struct Mirror {
    source: Arc<File>,
    target: Arc<File>,
    /// Holds one link to the copy of each file that has several, named by the source's inode.
    links: Arc<File>,
    /// The files in `links` that this pass has updated.
    linked: HashSet<(u64, u64)>,
    /// What each inode of the target is a copy of, if a later change would show.
    copies: HashMap<u64, Stamp>,
    /// In Unix seconds.
    trusted_before: i64,
    settled: Option<Instant>,
    keep_free: KeepFree,
    cancel: CancellationToken,
    deadline: Option<Instant>,
    is_live: bool,
    files: usize,
    /// The disk space of the files that the last pass saw.
    pub(super) bytes: u64,
    pub(super) method: Method,
}

/// The scratch directory of a mirror at `target`. The caller removes it.
pub(super) fn scratch(target: &Path) -> PathBuf {
    target.with_extension("links")
}

fn open(directory: &File, name: &OsStr, flags: OFlags) -> Result<File, Errno> {
    walk::open_entry(directory.as_fd(), name, flags).map(File::from)
}

/// An entry with its metadata; `None` if it is absent or a mount point.
fn find(directory: &File, name: &OsStr) -> io::Result<Option<(Metadata, File)>> {
    match open(directory, name, OFlags::PATH) {
        Ok(file) => Ok(Some((file.metadata()?, file))),
        Err(Errno::NOENT | Errno::XDEV) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn create(directory: &File, name: &OsStr) -> Result<File, Errno> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    sys::openat(directory, name, flags, Mode::RUSR | Mode::WUSR).map(File::from)
}

fn delete(directory: &File, name: &OsStr) -> io::Result<()> {
    remove::tree_at(directory.as_fd(), name, Path::new(name))
}

/// Opens a regular file or a directory for reading. A lease on it makes this fail, not wait.
fn reopen(file: &File) -> Result<File, Errno> {
    let flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::NONBLOCK | OFlags::CLOEXEC;
    sys::open(by_descriptor(file), flags, Mode::empty()).map(File::from)
}

fn names(directory: &File) -> Result<impl Iterator<Item = Result<OsString, Errno>>, Errno> {
    let entries = Dir::new(reopen(directory)?)?;
    let names = entries.map(|it| Ok(OsStr::from_bytes(it?.file_name().to_bytes()).to_owned()));
    Ok(names.filter(|name| !matches!(name, Ok(name) if name == "." || name == "..")))
}

fn check_space(target: &File, keep_free: &KeepFree, needed: u64) -> Result<(), CopyError> {
    let disk = sys::fstatvfs(target)?;
    let size = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    let [bytes, inodes] = keep_free([size(disk.f_blocks), disk.f_files]);
    if size(disk.f_bavail) < bytes.saturating_add(needed) {
        Err(CopyError::NoSpace(format!("{}Mi", bytes >> 20)))
    } else if disk.f_files > 0 && disk.f_favail < inodes {
        Err(CopyError::NoSpace(format!("{inodes} inodes")))
    } else {
        Ok(())
    }
}

fn has_reliable_ctimes(directory: &File) -> io::Result<bool> {
    let kind = fstatfs(directory)?.filesystem_type();
    Ok([EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, BTRFS_SUPER_MAGIC].contains(&kind))
}

impl Mirror {
    /// `target` is an empty directory that no pod can reach. Fails at once if a copy cannot fit.
    pub(super) fn new(
        source: &Path,
        target: &Path,
        keep_free: KeepFree,
        cancel: CancellationToken,
    ) -> Result<Self, CopyError> {
        fs::create_dir(scratch(target))?;
        let links = File::open(scratch(target))?;
        let probe =
            sys::ioctl_ficlone(create(&links, "a".as_ref())?, create(&links, "b".as_ref())?);
        let this = Self {
            source: Arc::new(File::open(source)?),
            target: Arc::new(File::open(target)?),
            links: Arc::new(links),
            linked: HashSet::new(),
            copies: HashMap::new(),
            trusted_before: i64::MIN,
            settled: None,
            keep_free,
            cancel,
            deadline: None,
            is_live: true,
            files: 0,
            bytes: 0,
            method: probe.map_or(Method::Copy, |()| Method::Reflink),
        };
        this.check_space(match this.method {
            Method::Reflink => 0,
            Method::Copy => project::count(source).0,
        })?;
        Ok(this)
    }

    /// Writes back all dirty pages. Returns false if the file system's ctimes may miss a write even then, as those of
    /// tmpfs do: every pass then copies everything.
    pub(super) fn settle(&mut self) -> io::Result<bool> {
        if !has_reliable_ctimes(&self.source)? {
            return Ok(false);
        }
        let now = Instant::now();
        (self.trusted_before, self.settled) = (safely_before(now), Some(now));
        sys::syncfs(&*self.source)?;
        Ok(true)
    }

    /// A pass beside running writers, which only saves the final pass work.
    pub(super) fn live_pass(&mut self) -> Result<(), CopyError> {
        self.pass(true, None)
    }

    /// Makes the target equal to a source that does not change meanwhile.
    pub(super) fn final_pass(&mut self, deadline: Option<Instant>) -> Result<(), CopyError> {
        self.pass(false, deadline)
    }

    fn pass(&mut self, is_live: bool, deadline: Option<Instant>) -> Result<(), CopyError> {
        (self.is_live, self.deadline, self.files, self.bytes) = (is_live, deadline, 0, 0);
        self.linked.clear();
        let (source, target) = (self.source.clone(), self.target.clone());
        self.directory(&source, &target, 0)?;
        self.check_time()
    }

    fn check_time(&self) -> Result<(), CopyError> {
        if self.cancel.is_cancelled() {
            Err(CopyError::Cancelled)
        } else if self.deadline.is_some_and(|at| Instant::now() >= at) {
            Err(CopyError::Deadline)
        } else {
            Ok(())
        }
    }

    fn check_space(&self, needed: u64) -> Result<(), CopyError> {
        check_space(&self.target, &self.keep_free, needed)
    }

    fn is_current(&self, source: &Metadata, copy: &Metadata) -> bool {
        self.copies.get(&copy.ino()) == Some(&stamp(source))
    }

    fn record(&mut self, source: &Metadata, copy: &Metadata) {
        // The clock may have been set back.
        if let Some(settled) = self.settled {
            self.trusted_before = self.trusted_before.min(safely_before(settled));
        }
        if source.ctime() < self.trusted_before && self.copies.len() <= MAX_FILES {
            self.copies.insert(copy.ino(), stamp(source));
        } else {
            self.copies.remove(&copy.ino());
        }
    }

    fn directory(&mut self, source: &File, target: &File, depth: usize) -> Result<(), CopyError> {
        if depth > MAX_DEPTH {
            return Err(CopyError::TooDeep);
        }
        let (metadata, copy) = (source.metadata()?, target.metadata()?);
        self.bytes = self.bytes.saturating_add(metadata.blocks() * 512);
        if !self.is_current(&metadata, &copy) {
            for name in names(target)? {
                let name = name?;
                if find(source, &name)?.is_none() {
                    delete(target, &name)?;
                }
            }
        }
        for name in names(source)? {
            let name = name?;
            match self.entry(source, target, &name, depth) {
                // The attempt has asked the holder to give up its lease.
                Err(CopyError::Io(it))
                    if self.is_live && it.kind() == io::ErrorKind::WouldBlock => {}
                Err(CopyError::Io(error)) => return Err(CopyError::Entry(name, error)),
                other => other?,
            }
        }
        attributes::copy(source, &metadata, target)?;
        self.record(&metadata, &copy);
        Ok(())
    }

    fn entry(
        &mut self,
        from: &File,
        to: &File,
        name: &OsStr,
        depth: usize,
    ) -> Result<(), CopyError> {
        self.check_time()?;
        self.files += 1;
        if self.files > MAX_FILES {
            return Err(CopyError::TooManyFiles);
        }
        let Some((metadata, source)) = find(from, name)? else {
            return Ok(());
        };
        if metadata.is_dir() {
            let target = match open(to, name, OFlags::DIRECTORY) {
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {
                    self.check_space(0)?;
                    delete(to, name)?;
                    sys::mkdirat(to, name, Mode::RWXU)?;
                    open(to, name, OFlags::DIRECTORY)?
                }
                opened => opened?,
            };
            return self.directory(&source, &target, depth + 1);
        }
        if metadata.nlink() <= 1 {
            return self.file(&source, &metadata, to, name);
        }
        let (links, id) = (self.links.clone(), (metadata.dev(), metadata.ino()));
        let link = OsString::from(format!("{}-{}", id.0, id.1));
        if !self.linked.contains(&id) {
            self.file(&source, &metadata, &links, &link)?;
            self.linked.insert(id);
        }
        let inode = |directory, name| io::Result::Ok(find(directory, name)?.map(|it| it.0.ino()));
        if inode(to, name)? != inode(&links, &link)? {
            delete(to, name)?;
            sys::linkat(&*links, &link, to, name, AtFlags::empty())?;
        }
        Ok(())
    }

    /// Copies anything but a directory, unless the copy is current.
    fn file(
        &mut self,
        source: &File,
        metadata: &Metadata,
        to: &File,
        name: &OsStr,
    ) -> Result<(), CopyError> {
        self.bytes = self.bytes.saturating_add(metadata.blocks() * 512);
        match find(to, name)? {
            Some((copy, _)) if self.is_current(metadata, &copy) => return Ok(()),
            Some(_) => delete(to, name)?,
            None => {}
        }
        self.check_space(0)?;
        match FileType::from_raw_mode(metadata.mode()) {
            FileType::RegularFile => {
                self.data(&reopen(source)?, &create(to, name)?, metadata.len())?;
            }
            FileType::Symlink => {
                sys::symlinkat(sys::readlinkat(source, "", Vec::new())?, to, name)?;
            }
            special => sys::mknodat(to, name, special, Mode::empty(), metadata.rdev())?,
        }
        let copy = open(to, name, OFlags::PATH)?;
        attributes::copy(source, metadata, &copy)?;
        self.record(metadata, &copy.metadata()?);
        Ok(())
    }

    fn data(&mut self, mut source: &File, mut copy: &File, size: u64) -> Result<(), CopyError> {
        match sys::ioctl_ficlone(copy, source) {
            // EINVAL: a file of btrfs without copy-on-write. EAGAIN: one of ZFS with dirty blocks.
            Err(Errno::OPNOTSUPP | Errno::NOTTY | Errno::XDEV | Errno::INVAL | Errno::AGAIN) => {}
            cloned => return Ok(cloned?),
        }
        self.method = Method::Copy;
        // A running pod may truncate the file at any step.
        let next = move |to| match sys::seek(source, to) {
            Err(Errno::NXIO) => Ok(size),
            found => found.map(|offset| offset.min(size)),
        };
        let mut start = next(SeekFrom::Data(0))?;
        while start < size {
            let end = next(SeekFrom::Hole(start))?.max(start + 1);
            source.seek(io::SeekFrom::Start(start))?;
            copy.seek(io::SeekFrom::Start(start))?;
            while start < end {
                let length = CHUNK.min(end - start);
                self.check_time()?;
                self.check_space(length)?;
                if io::copy(&mut source.take(length), &mut copy)? < length {
                    break;
                }
                start += length;
            }
            start = next(SeekFrom::Data(end))?;
        }
        Ok(copy.set_len(size)?)
    }
}
