//! Probes for idmapped mounts, which pods with `hostUsers: false` need.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;

use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

/// Idmaps a new file system of this type, which gets no mount point.
pub(crate) fn probe(fs_type: &str) -> io::Result<()> {
    let namespace = user_namespace()?;
    let context = fsopen(fs_type, FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    let mount = fsmount(
        &context,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::empty(),
    )?;
    let attributes = libc::mount_attr {
        attr_set: libc::MOUNT_ATTR_IDMAP,
        attr_clr: 0,
        propagation: 0,
        userns_fd: namespace.as_raw_fd().cast_unsigned().into(),
    };
    // SAFETY: both descriptors are open, and the kernel only reads the path and `attributes`, whose size it is given.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attributes,
            size_of_val(&attributes),
        )
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// A process with threads cannot unshare a user namespace. So a child starts in one, and keeps it until it is reaped.
fn user_namespace() -> io::Result<File> {
    extern "C" fn exit(_: *mut libc::c_void) -> libc::c_int {
        0
    }
    // Without an exit signal, only a wait with `__WALL` reaps the child.
    let flags = libc::CLONE_NEWUSER | libc::CLONE_VM | libc::CLONE_VFORK | libc::CLONE_FILES;
    let mut stack = vec![0_u128; 4096];
    let top = stack.as_mut_ptr_range().end.cast();
    // SAFETY: the child only returns, on an aligned stack of 64 KiB that also fits a signal handler. This thread is
    // suspended until the child has exited, so the stack outlives it and the thread's storage has one user.
    let pid = unsafe { libc::clone(exit, top, flags, std::ptr::null_mut()) };
    if pid < 0 {
        return Err(io::Error::last_os_error());
    }
    let map = |file| fs::write(format!("/proc/{pid}/{file}"), "1 0 1");
    let mapped = ["uid_map", "gid_map"].into_iter().try_for_each(map);
    let namespace = mapped.and_then(|()| File::open(format!("/proc/{pid}/ns/user")));
    // SAFETY: the status may be null, and nothing else waits for this child.
    unsafe { libc::waitpid(pid, std::ptr::null_mut(), libc::__WALL) };
    namespace
}

#[cfg(test)]
mod tests {
    use aya::util::KernelVersion;

    use super::*;

    #[test]
    fn the_probe_tells_file_systems_apart() {
        if !pintle_needs::root() {
            return;
        }
        assert_eq!(
            probe("proc").unwrap_err().raw_os_error(),
            Some(libc::EINVAL)
        );
        if KernelVersion::current().unwrap() >= KernelVersion::new(6, 3, 0) {
            probe("tmpfs").unwrap();
        }
    }
}
