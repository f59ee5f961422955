//! The directory behind an image's `VOLUME`: a copy of what the image has at that path.
//!
//! Runs in the container's process before its program does, so nothing changes either tree
//! meanwhile. A bind mount of the overlay would need no copy, but images such as `docker:dind`
//! declare a volume precisely to get out of overlayfs.

use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, SeekFrom, Timespec, Timestamps, XattrFlags, seek};
use rustix::io::Errno;

/// Longest list of attribute names, and longest value (linux/limits.h).
const XATTR_MAX: usize = 64 * 1024;

/// Copies the directory `source` to the new directory `target` with owners, modes, times,
/// extended attributes and hard links. No symbolic link below `source` is followed.
pub(crate) fn copy_tree(source: &Path, target: &Path) -> io::Result<()> {
    let mut links: HashMap<(u64, u64), PathBuf> = HashMap::new();
    let mut buffer = vec![0; 2 * XATTR_MAX];
    // With a final dot, a `source` in /proc/self/fd names the directory and not the link.
    let mut directories = vec![(source.join("."), target.to_owned())];
    fs::create_dir(target)?;
    while let Some((source, target)) = directories.pop() {
        for entry in fs::read_dir(&source)? {
            let entry = entry?;
            let (from, to) = (entry.path(), target.join(entry.file_name()));
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                fs::create_dir(&to)?;
                directories.push((from, to));
                continue;
            }
            if metadata.nlink() > 1 {
                let inode = (metadata.dev(), metadata.ino());
                if let Some(first) = links.get(&inode) {
                    fs::hard_link(first, &to)?;
                    continue;
                }
                links.insert(inode, to.clone());
            }
            match FileType::from_raw_mode(metadata.mode()) {
                FileType::RegularFile => copy_file(&from, &to, metadata.len())?,
                FileType::Symlink => symlink(fs::read_link(&from)?, &to)?,
                kind => rustix::fs::mknodat(CWD, &to, kind, Mode::empty(), metadata.rdev())?,
            }
            copy_attributes(&from, &metadata, &to, &mut buffer)?;
        }
        copy_attributes(&source, &fs::metadata(&source)?, &target, &mut buffer)?;
    }
    Ok(())
}

/// Holes stay holes: a small layer can hold a sparse file that is larger than the disk.
fn copy_file(from: &Path, to: &Path, length: u64) -> io::Result<()> {
    let (source, mut target) = (fs::File::open(from)?, fs::File::create_new(to)?);
    let mut end = 0;
    while end < length {
        let start = match seek(&source, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => break,
            other => other?,
        };
        end = seek(&source, SeekFrom::Hole(start))?;
        for file in [&source, &target] {
            seek(file, SeekFrom::Start(start))?;
        }
        io::copy(&mut (&source).take(end - start), &mut target)?;
    }
    target.set_len(length)
}

/// The owner comes first: changing it clears set-id bits and file capabilities.
fn copy_attributes(
    from: &Path,
    metadata: &Metadata,
    to: &Path,
    buffer: &mut [u8],
) -> io::Result<()> {
    lchown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    if !metadata.is_symlink() {
        fs::set_permissions(to, fs::Permissions::from_mode(metadata.mode()))?;
    }
    let (names, value) = buffer.split_at_mut(XATTR_MAX);
    // A file system may lack extended attributes or refuse some, such as a label.
    let length = rustix::fs::llistxattr(from, &mut *names).unwrap_or(0);
    for name in names[..length].split(|byte| *byte == 0) {
        if let Ok(length) = rustix::fs::lgetxattr(from, name, &mut *value) {
            let set = rustix::fs::lsetxattr(to, name, &value[..length], XattrFlags::empty());
            if let Err(error @ (Errno::NOSPC | Errno::DQUOT | Errno::IO | Errno::NOMEM)) = set {
                return Err(error.into());
            }
        }
    }
    let modified = Timespec {
        tv_sec: metadata.mtime(),
        tv_nsec: metadata.mtime_nsec(),
    };
    let times = Timestamps {
        last_access: modified,
        last_modification: modified,
    };
    Ok(rustix::fs::utimensat(
        CWD,
        to,
        &times,
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}
