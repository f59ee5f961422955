//! The flags of chattr(1), and what keeps a directory from being mirrored whole to another machine.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::path::Path;

use pintle_host::remove;
use rustix::fs::{self as sys, IFlags, OFlags};
use rustix::io::Errno;

use super::{CopyError, MAX_DEPTH, names, open, reopen};

/// `FS_CASEFOLD_FL`.
const CASEFOLD: IFlags = IFlags::from_bits_retain(0x4000_0000);
/// `FS_VERITY_FL`.
const VERITY: IFlags = IFlags::from_bits_retain(0x0010_0000);
/// A copy has these, or it fails.
pub(super) const KEPT: IFlags = IFlags::NOATIME
    .union(IFlags::NODUMP)
    .union(IFlags::SYNC)
    .union(IFlags::DIRSYNC)
    .union(CASEFOLD);
/// These only tune btrfs, so a copy has them where its file system does.
pub(super) const HINTS: IFlags = IFlags::NOCOW.union(IFlags::COMPRESSED);
/// A copy with one of these could be neither updated nor deleted.
const REFUSED: [(IFlags, &str); 3] = [
    (IFlags::IMMUTABLE, "is immutable: run `chattr -i` on it"),
    (IFlags::APPEND, "is append-only: run `chattr -a` on it"),
    (VERITY, "has fs-verity: replace it with a copy"),
];
const MOUNTED: &str =
    "is a mount point: unmount it, and copy its files into the volume if they belong there";

/// Only regular files and directories have flags, and only on some file systems.
pub(super) fn read(file: &File, metadata: &Metadata) -> Result<IFlags, Errno> {
    if !metadata.is_file() && !metadata.is_dir() {
        return Ok(IFlags::empty());
    }
    match sys::ioctl_getflags(reopen(file)?) {
        Err(Errno::NOTTY | Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => Ok(IFlags::empty()),
        flags => flags,
    }
}

/// Some flags can be set only while the file or directory is empty.
pub(super) fn apply(file: &File, wanted: u32) -> io::Result<()> {
    let (wanted, metadata) = (IFlags::from_bits_retain(wanted), file.metadata()?);
    let mut present = read(file, &metadata)?;
    for mask in [KEPT, HINTS] {
        let next = present.difference(mask) | (wanted & mask);
        if next == present || !(metadata.is_file() || metadata.is_dir()) {
            continue;
        }
        match sys::ioctl_setflags(reopen(file)?, next) {
            Ok(()) => present = next,
            Err(_) if mask == HINTS => {}
            Err(error) => {
                let message = format!("the file system refuses its flags (see `lsattr`): {error}");
                return Err(io::Error::other(message));
            }
        }
    }
    Ok(())
}

pub(super) fn check(path: &Path, flags: IFlags) -> Result<(), CopyError> {
    match REFUSED.iter().find(|(flag, _)| flags.contains(*flag)) {
        Some((_, reason)) => Err(CopyError::Unmovable(Path::new(".").join(path), reason)),
        None => Ok(()),
    }
}

/// Opens an entry of a mirrored directory; `None` if it is absent.
pub(super) fn entry(directory: &File, path: &Path) -> Result<Option<(Metadata, File)>, CopyError> {
    match open(
        directory,
        path.file_name().unwrap_or_default(),
        OFlags::PATH,
    ) {
        Ok(file) => Ok(Some((file.metadata()?, file))),
        Err(Errno::NOENT) => Ok(None),
        Err(Errno::XDEV) => Err(CopyError::Unmovable(Path::new(".").join(path), MOUNTED)),
        Err(error) => Err(error.into()),
    }
}

/// Finds the first file of a volume that a move would refuse, without reading any data.
pub(in crate::local) fn survey(root: &Path) -> Result<(), CopyError> {
    if remove::is_mount_point(root)? {
        return Err(CopyError::Unmovable(".".into(), MOUNTED));
    }
    let root = File::open(root)?;
    visit(Path::new(""), &root, &root.metadata()?)
}

fn visit(path: &Path, file: &File, metadata: &Metadata) -> Result<(), CopyError> {
    check(path, read(file, metadata)?)?;
    if !metadata.is_dir() {
        return Ok(());
    } else if path.iter().count() > MAX_DEPTH {
        return Err(CopyError::TooDeep);
    }
    for name in names(file)? {
        let path = path.join(name?);
        let Some((metadata, file)) = entry(file, &path)? else {
            continue;
        };
        match visit(&path, &file, &metadata) {
            // A pod holds a lease on the file, or has just deleted the directory.
            Err(CopyError::Io(error))
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::NotFound) => {}
            other => other?,
        }
    }
    Ok(())
}
