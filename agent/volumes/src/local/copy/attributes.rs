//! Copies a file's owner, extended attributes (with ACLs and capabilities), mode and times.

use std::fs::{File, Metadata};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

use rustix::buffer::spare_capacity;
use rustix::fs::{self as sys, AtFlags, Gid, Mode, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;

/// `XATTR_SIZE_MAX` and `XATTR_LIST_MAX`.
const XATTR_MAX: usize = 64 << 10;

/// A path for the calls that refuse an `O_PATH` descriptor. It resolves to a symlink itself, not to its target.
pub(super) fn by_descriptor(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

fn xattr_names(path: &str) -> Result<Vec<Vec<u8>>, Errno> {
    if let Ok(0) | Err(Errno::OPNOTSUPP) = sys::listxattr_query(path) {
        return Ok(Vec::new());
    }
    let mut list = Vec::with_capacity(XATTR_MAX);
    sys::listxattr(path, spare_capacity(&mut list))?;
    let names = list.split(|byte| *byte == 0);
    // xfs shows each ACL a second time, in its on-disk form.
    let names = names.filter(|it| !it.is_empty() && !it.starts_with(b"trusted.SGI_ACL_"));
    Ok(names.map(<[u8]>::to_vec).collect())
}

pub(super) fn copy(source: &File, metadata: &Metadata, target: &File) -> Result<(), Errno> {
    // First, because it clears capabilities and the set-ID bits.
    let (user, group) = (Uid::from_raw(metadata.uid()), Gid::from_raw(metadata.gid()));
    let itself = AtFlags::EMPTY_PATH | AtFlags::SYMLINK_NOFOLLOW;
    sys::chownat(target, "", Some(user), Some(group), itself)?;
    let (from, to) = (by_descriptor(source), by_descriptor(target));
    // These are inherited ACLs, or from an earlier pass. A label cannot be removed.
    for name in xattr_names(&to)? {
        if name != b"security.selinux" {
            sys::removexattr(&to, name)?;
        }
    }
    for name in xattr_names(&from)? {
        let mut value = Vec::with_capacity(XATTR_MAX);
        match sys::getxattr(&from, &*name, spare_capacity(&mut value)) {
            Ok(_) => sys::setxattr(&to, name, &value, XattrFlags::empty())?,
            Err(Errno::NODATA) => {}
            Err(error) => return Err(error),
        }
    }
    if !metadata.is_symlink() {
        sys::chmod(&to, Mode::from_raw_mode(metadata.mode()))?;
    }
    let time = |tv_sec, tv_nsec| Timespec { tv_sec, tv_nsec };
    let times = Timestamps {
        last_access: time(metadata.atime(), metadata.atime_nsec()),
        last_modification: time(metadata.mtime(), metadata.mtime_nsec()),
    };
    sys::utimensat(sys::CWD, &to, &times, AtFlags::empty())
}
