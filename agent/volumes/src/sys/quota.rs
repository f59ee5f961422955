//! Project quotas of xfs and ext4: `quotactl_fd` (Linux 5.14) and `FS_IOC_FSSETXATTR`.
//!
//! Any descriptor on the file system identifies it. See linux/quota.h, linux/dqblk_xfs.h and linux/fs.h.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

const PRJQUOTA: u32 = 2;
const Q_GETQUOTA: u32 = 0x80_0007;
const Q_SETQUOTA: u32 = 0x80_0008;
const Q_XGETQSTATV: u32 = 0x5808;
const FS_QUOTA_PDQ_ENFD: u16 = 1 << 5;
const QIF_BLIMITS: u32 = 1;
/// Unit of the limits in [`DiskQuota`].
const BLOCK: u64 = 1024;
const FS_XFLAG_PROJINHERIT: u32 = 0x200;

/// `struct if_dqblk`.
#[repr(C)]
#[derive(Default)]
struct DiskQuota {
    block_hard_limit: u64,
    block_soft_limit: u64,
    space: u64,
    inode_limits: [u64; 2],
    inodes: u64,
    times: [u64; 2],
    valid: u32,
    padding: u32,
}

/// `struct fs_quota_statv`.
#[repr(C)]
#[derive(Default)]
struct State {
    version: i8,
    padding: u8,
    flags: u16,
    cached: u32,
    rest: [u64; 19],
}

/// `struct fsxattr`.
#[repr(C)]
#[derive(Default)]
struct Attributes {
    flags: u32,
    extents: [u32; 2],
    project: u32,
    rest: [u32; 3],
}

const _: () = assert!(size_of::<DiskQuota>() == 72 && size_of::<State>() == 160);
const _: () = assert!(size_of::<Attributes>() == 28);

/// A command with the structure that the kernel reads or writes for it.
enum Command<'a> {
    State(&'a mut State),
    Get(&'a mut DiskQuota),
    Set(&'a mut DiskQuota),
}

fn quotactl(fd: BorrowedFd<'_>, project: u32, command: Command<'_>) -> io::Result<()> {
    let (code, argument): (u32, *mut libc::c_void) = match command {
        Command::State(state) => (Q_XGETQSTATV, std::ptr::from_mut(state).cast()),
        Command::Get(quota) => (Q_GETQUOTA, std::ptr::from_mut(quota).cast()),
        Command::Set(quota) => (Q_SETQUOTA, std::ptr::from_mut(quota).cast()),
    };
    let (fd, code) = (fd.as_raw_fd(), (code << 8) | PRJQUOTA);
    // SAFETY: `argument` is an exclusive borrow of the structure that this command takes, whose
    // size is asserted above and whose fields are valid for any bytes. The descriptor is borrowed.
    let result = unsafe { libc::syscall(libc::SYS_quotactl_fd, fd, code, project, argument) };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Whether the file system enforces project quotas.
pub(crate) fn is_enforced(fd: BorrowedFd<'_>) -> io::Result<bool> {
    let mut state = State {
        version: 1,
        ..State::default()
    };
    match quotactl(fd, 0, Command::State(&mut state)) {
        Ok(()) => Ok(state.flags & FS_QUOTA_PDQ_ENFD != 0),
        Err(error) => match error.raw_os_error() {
            // EPERM: in a user namespace, or under a seccomp filter.
            Some(libc::ENOSYS | libc::EINVAL | libc::ESRCH | libc::EOPNOTSUPP | libc::EPERM) => {
                Ok(false)
            }
            _ => Err(error),
        },
    }
}

/// What the file system records for a project; all zero for an unused ID.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) bytes: u64,
    pub(crate) inodes: u64,
    pub(crate) has_limit: bool,
}

/// Reads a project's usage.
pub(crate) fn usage(fd: BorrowedFd<'_>, project: u32) -> io::Result<Usage> {
    let mut quota = DiskQuota::default();
    match quotactl(fd, project, Command::Get(&mut quota)) {
        Ok(()) => Ok(Usage {
            bytes: quota.space,
            inodes: quota.inodes,
            has_limit: [quota.block_hard_limit, quota.block_soft_limit] != [0, 0]
                || quota.inode_limits != [0, 0],
        }),
        // xfs has no record of an unused ID.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Usage::default()),
        Err(error) => Err(error),
    }
}

/// Sets a project's hard limit; zero removes it.
pub(crate) fn set_limit(fd: BorrowedFd<'_>, project: u32, bytes: u64) -> io::Result<()> {
    let mut quota = DiskQuota {
        block_hard_limit: bytes.div_ceil(BLOCK),
        valid: QIF_BLIMITS,
        ..DiskQuota::default()
    };
    quotactl(fd, project, Command::Set(&mut quota))
}

fn attributes(fd: BorrowedFd<'_>) -> io::Result<Attributes> {
    let mut attributes = Attributes::default();
    let request = libc::_IOR::<Attributes>(b'X'.into(), 31);
    // SAFETY: FS_IOC_FSGETXATTR writes one `struct fsxattr`, which `attributes` is.
    if unsafe { libc::ioctl(fd.as_raw_fd(), request, &raw mut attributes) } == 0 {
        Ok(attributes)
    } else {
        Err(io::Error::last_os_error())
    }
}

/// The project of a regular file or directory.
pub(crate) fn project(fd: BorrowedFd<'_>) -> io::Result<u32> {
    Ok(attributes(fd)?.project)
}

/// Moves a regular file or directory to a project. What is later created in a directory inherits it.
pub(crate) fn set_project(fd: BorrowedFd<'_>, project: u32, is_directory: bool) -> io::Result<()> {
    let mut attributes = attributes(fd)?;
    attributes.project = project;
    if is_directory {
        attributes.flags |= FS_XFLAG_PROJINHERIT;
    }
    let request = libc::_IOW::<Attributes>(b'X'.into(), 32);
    // SAFETY: FS_IOC_FSSETXATTR reads one `struct fsxattr`, which `attributes` is.
    if unsafe { libc::ioctl(fd.as_raw_fd(), request, &raw const attributes) } == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
