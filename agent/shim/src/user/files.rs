//! Reads /etc/passwd and /etc/group in a container's root, where the image decides what they are.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::BorrowedFd;

use rustix::fs::{FileType, OFlags};

use crate::resolve;

/// containerd's limit.
const MAX_MIB: u64 = 10;

/// The file's content; empty if it does not exist.
pub(crate) fn read(path: &str) -> io::Result<Vec<u8>> {
    let file = match resolve::open_checked(path, OFlags::RDONLY, is_regular) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(Vec::new());
        }
        other => File::from(other?),
    };
    let length = file.metadata()?.len();
    if length > MAX_MIB << 20 {
        return Err(io::Error::other(format!("larger than {MAX_MIB} MiB")));
    }
    let mut bytes = Vec::new();
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// The kernel's files look regular, but a read of /proc/kmsg blocks and consumes the host's log.
fn is_regular(file: BorrowedFd<'_>) -> io::Result<()> {
    use nix::sys::statfs::{PROC_SUPER_MAGIC, SYSFS_MAGIC, fstatfs};
    let is_file = FileType::from_raw_mode(rustix::fs::fstat(file)?.st_mode).is_file();
    if is_file && ![PROC_SUPER_MAGIC, SYSFS_MAGIC].contains(&fstatfs(file)?.filesystem_type()) {
        return Ok(());
    }
    Err(io::Error::other("not a regular file"))
}
