//! The side of a remote mirror that writes the copy.
//!
//! Another machine chooses every path, so each is resolved name by name, without following a symlink, and only regular
//! files are opened.

use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use rustix::fs::{self as sys, AtFlags, FallocateFlags, FileType, Mode, OFlags};
use rustix::io::Errno;
use tokio_util::sync::CancellationToken;

use super::scan::{self, Scanner, Trust, ZEROS};
use super::wire::{BLOCK, Inode, Link, Listed, Operation, Request};
use crate::local::copy::attributes::{Attributes, by_descriptor};
use crate::local::copy::{CopyError, KeepFree, check_space, delete, flags, open};

struct Receiver {
    root: File,
    link: Link,
    scanner: Scanner,
    keep_free: KeepFree,
}

/// Returns once `target`, which no pod can reach, is verified and durable. It may hold an earlier attempt's files.
pub(in crate::local) fn receive(
    target: &Path,
    link: Link,
    keep_free: KeepFree,
    cancel: CancellationToken,
) -> Result<(), CopyError> {
    serve(target, link, keep_free, cancel, true)
}

/// Succeeds if `target` already equals the sender's directory. It changes nothing.
pub(in crate::local) fn compare(target: &Path, link: Link) -> Result<(), CopyError> {
    let keep_free = std::sync::Arc::new(|_| [0, 0]);
    serve(target, link, keep_free, CancellationToken::new(), false)
}

fn serve(
    target: &Path,
    link: Link,
    keep_free: KeepFree,
    cancel: CancellationToken,
    may_write: bool,
) -> Result<(), CopyError> {
    let mut this = Receiver {
        root: File::open(target)?,
        link,
        scanner: Scanner::new(Trust::All, cancel),
        keep_free,
    };
    this.scanner.reads_disk = true;
    loop {
        let Request {
            path,
            offset,
            operation,
        } = this.link.receive()?;
        let done = match operation.ok_or(CopyError::Protocol("a known operation"))? {
            Operation::Verified(()) => return Ok(()),
            Operation::List(()) => this.list_all(),
            _ if !may_write => Err(CopyError::Occupied(OsStr::from_bytes(&path).to_owned())),
            Operation::Delete(()) => this
                .parent(&path)
                .and_then(|(directory, name)| Ok(delete(&directory, name)?)),
            Operation::Create(inode) => this.create(&path, &inode),
            Operation::Write(data) => this.write(&path, offset, &data),
            Operation::Clear(()) => this.clear(&path, offset),
            Operation::Update(inode) => this.update(&path, &inode),
        };
        done.map_err(|error| match error {
            CopyError::Io(error) => CopyError::Entry(OsStr::from_bytes(&path).to_owned(), error),
            other => other,
        })?;
    }
}

impl Receiver {
    fn list_all(&mut self) -> Result<(), CopyError> {
        sys::syncfs(&self.root)?;
        self.scanner.begin_pass();
        self.list(Path::new(""), &self.root.try_clone()?)?;
        self.link.flush()
    }

    fn list(&mut self, path: &Path, file: &File) -> Result<(), CopyError> {
        let metadata = file.metadata()?;
        let inode = self.scanner.inode(path, file, &metadata)?;
        let (names, blocks) = match FileType::from_raw_mode(inode.mode) {
            FileType::Directory => (scan::sorted_names(file)?, Vec::new()),
            FileType::RegularFile => (Vec::new(), self.scanner.blocks(file, &metadata)?),
            _ => Default::default(),
        };
        self.link.send(&Listed {
            name: path.file_name().unwrap_or_default().as_bytes().to_vec(),
            mode: inode.mode,
            digest: scan::digest(&inode),
            blocks,
            nanoseconds: metadata.mtime_nsec(),
            entries: names.len() as u64,
        })?;
        for name in names {
            self.list(&path.join(&name), &open(file, &name, OFlags::PATH)?)?;
        }
        Ok(())
    }

    fn parent<'a>(&self, path: &'a [u8]) -> Result<(File, &'a OsStr), CopyError> {
        let mut names = path.split(|byte| *byte == b'/');
        if names.clone().any(|it| matches!(it, b"" | b"." | b"..")) {
            return Err(CopyError::Protocol("a path below the volume's root"));
        }
        let (last, mut directory) = (
            names.next_back().unwrap_or_default(),
            self.root.try_clone()?,
        );
        for name in names {
            directory = open(&directory, OsStr::from_bytes(name), OFlags::DIRECTORY)?;
        }
        Ok((directory, OsStr::from_bytes(last)))
    }

    fn find(&self, path: &[u8]) -> Result<File, CopyError> {
        if path.is_empty() {
            return Ok(self.root.try_clone()?);
        }
        let (directory, name) = self.parent(path)?;
        Ok(open(&directory, name, OFlags::PATH)?)
    }

    fn writable(&mut self, file: &File) -> Result<File, CopyError> {
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err(CopyError::Protocol("data only for a regular file"));
        }
        self.scanner.invalidate(&metadata);
        Ok(OpenOptions::new().write(true).open(by_descriptor(file))?)
    }

    fn create(&self, path: &[u8], inode: &Inode) -> Result<(), CopyError> {
        let (directory, name) = self.parent(path)?;
        delete(&directory, name)?;
        check_space(&self.root, &self.keep_free, 0)?;
        match FileType::from_raw_mode(inode.mode) {
            FileType::Unknown => {
                let (from, first) = self.parent(&inode.target)?;
                sys::linkat(from, first, &directory, name, AtFlags::empty())
            }
            FileType::Directory => sys::mkdirat(&directory, name, Mode::RWXU),
            FileType::Symlink => sys::symlinkat(&*inode.target, &directory, name),
            FileType::RegularFile => crate::local::copy::create(&directory, name).map(drop),
            special => sys::mknodat(&directory, name, special, Mode::empty(), inode.size),
        }?;
        if inode.flags != 0 {
            flags::apply(&open(&directory, name, OFlags::PATH)?, inode.flags)?;
        }
        Ok(())
    }

    fn write(&mut self, path: &[u8], offset: u64, data: &[u8]) -> Result<(), CopyError> {
        check_space(&self.root, &self.keep_free, data.len() as u64)?;
        Ok(self
            .writable(&self.find(path)?)?
            .write_all_at(data, offset)?)
    }

    fn clear(&mut self, path: &[u8], offset: u64) -> Result<(), CopyError> {
        let file = self.writable(&self.find(path)?)?;
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match sys::fallocate(file, punch, offset, BLOCK as u64) {
            Err(Errno::OPNOTSUPP) => self.write(path, offset, &ZEROS),
            punched => Ok(punched?),
        }
    }

    fn update(&mut self, path: &[u8], inode: &Inode) -> Result<(), CopyError> {
        let file = self.find(path)?;
        let kind = FileType::from_raw_mode(sys::fstat(&file)?.st_mode);
        if kind != FileType::from_raw_mode(inode.mode) || inode.uid.max(inode.gid) == u32::MAX {
            return Err(CopyError::Protocol("the file's type and an owner"));
        }
        if kind.is_file() {
            self.writable(&file)?.set_len(inode.size)?;
        }
        let attributes = Attributes {
            uid: inode.uid,
            gid: inode.gid,
            mode: inode.mode,
            times: *(inode.times.first_chunk()).ok_or(CopyError::Protocol("two times"))?,
            xattrs: inode.xattrs.as_chunks().0.to_vec(),
        };
        flags::apply(&file, inode.flags)?;
        Ok(attributes.apply(&file)?)
    }
}
