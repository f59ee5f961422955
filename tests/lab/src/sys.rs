//! The system calls that have no safe wrapper.

#![allow(unsafe_code, reason = "system calls")]

use std::fs::File;
use std::net::TcpStream;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};

use anyhow::{Context as _, Result, ensure};
use nix::errno::Errno;
use nix::libc;

/// Makes an ext4 file system fail all further I/O, without writing its dirty pages or its journal.
pub(crate) fn shut_down_ext4(mount_point: &File) -> Result<()> {
    const NOLOGFLUSH: u32 = 2;
    let request = nix::request_code_read!(b'X', 125, size_of::<u32>());
    // SAFETY: EXT4_IOC_SHUTDOWN reads one u32 through the pointer.
    Errno::result(unsafe { libc::ioctl(mount_point.as_raw_fd(), request, &NOLOGFLUSH) })?;
    Ok(())
}

/// Creates a tun device in the thread's network namespace. It exists while the file is open.
pub(crate) fn open_tun(name: &str, link_type: u16) -> Result<File> {
    let file = open_device(name, libc::IFF_TUN)?;
    let link_type = libc::c_ulong::from(link_type);
    // SAFETY: TUNSETLINK takes its argument by value.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETLINK, link_type) })?;
    Ok(file)
}

/// The same for a tap device, which carries Ethernet frames.
pub(crate) fn open_tap(name: &str) -> Result<File> {
    open_device(name, libc::IFF_TAP)
}

fn open_device(name: &str, kind: libc::c_int) -> Result<File> {
    ensure!(name.len() < libc::IFNAMSIZ, "invalid link name {name}");
    let file = File::options()
        .read(true)
        .write(true)
        .open("/dev/net/tun")?;
    let flags = i16::try_from(kind | libc::IFF_NO_PI)?;
    let mut request = [0; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: TUNSETIFF copies one `ifreq` from and to the buffer, which has that size.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) })?;
    Ok(file)
}

/// Makes each sync of this thread and its later children wait for [`release_sync`] on the returned listener.
pub(crate) fn hold_syncs() -> Result<OwnedFd> {
    let instruction = |code: u32, k, skip| {
        anyhow::Ok(libc::sock_filter {
            code: code.try_into()?,
            jt: 0,
            jf: skip,
            k,
        })
    };
    // The first field of `seccomp_data` is the call's number. Another ABI's call of that number is only released.
    let mut filter = vec![instruction(libc::BPF_LD | libc::BPF_ABS, 0, 0)?];
    for call in [libc::SYS_fsync, libc::SYS_fdatasync, libc::SYS_syncfs] {
        filter.push(instruction(
            libc::BPF_JMP | libc::BPF_JEQ,
            call.try_into()?,
            1,
        )?);
        filter.push(instruction(libc::BPF_RET, libc::SECCOMP_RET_USER_NOTIF, 0)?);
    }
    filter.push(instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0)?);
    let program = libc::sock_fprog {
        len: filter.len().try_into()?,
        filter: filter.as_mut_ptr(),
    };
    // As in a real sync, only a fatal signal ends the wait.
    let flags =
        libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    let operation = libc::SECCOMP_SET_MODE_FILTER;
    // SAFETY: the call reads the program and its `len` instructions, which outlive it.
    let fd = unsafe { libc::syscall(libc::SYS_seccomp, operation, flags, &raw const program) };
    let fd = RawFd::try_from(Errno::result(fd).context("failed to set a seccomp filter")?)?;
    // SAFETY: the call has returned a new descriptor, which nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// The ID of the next sync that waits, and its thread.
pub(crate) fn receive_sync(listener: &OwnedFd) -> Result<(u64, u32)> {
    // SAFETY: the struct consists of integers.
    let mut call: libc::seccomp_notif = unsafe { std::mem::zeroed() };
    let request = libc::SECCOMP_IOCTL_NOTIF_RECV;
    // SAFETY: the request reads and writes one `seccomp_notif` through the pointer.
    Errno::result(unsafe { libc::ioctl(listener.as_raw_fd(), request, &raw mut call) })?;
    Ok((call.id, call.pid))
}

/// Lets the kernel run a sync that waits.
pub(crate) fn release_sync(listener: &OwnedFd, id: u64) -> Result<()> {
    let response = libc::seccomp_notif_resp {
        id,
        val: 0,
        error: 0,
        flags: libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE.try_into()?,
    };
    let request = libc::SECCOMP_IOCTL_NOTIF_SEND;
    // SAFETY: the request reads one `seccomp_notif_resp` through the pointer.
    Errno::result(unsafe { libc::ioctl(listener.as_raw_fd(), request, &raw const response) })?;
    Ok(())
}

/// Makes the kernel count the runs and the run time of all BPF programs, until the descriptor is closed.
pub fn enable_bpf_stats() -> Result<OwnedFd> {
    const BPF_ENABLE_STATS: libc::c_long = 32;
    const BPF_STATS_RUN_TIME: u32 = 0;
    // SAFETY: these attributes hold no address.
    unsafe { bpf(BPF_ENABLE_STATS, &[BPF_STATS_RUN_TIME]) }
}

/// Attaches a program without maps to a link of the thread's network namespace, until the descriptor is closed.
pub fn attach_xdp(instructions: &[[u8; 8]], ifindex: u32) -> Result<OwnedFd> {
    const BPF_PROG_LOAD: libc::c_long = 5;
    const BPF_LINK_CREATE: libc::c_long = 28;
    const BPF_PROG_TYPE_XDP: u32 = 6;
    const BPF_XDP: u32 = 37;
    let attributes = [
        [BPF_PROG_TYPE_XDP, instructions.len().try_into()?],
        address(instructions.as_ptr()),
        address(c"".as_ptr()),
    ];
    // SAFETY: the command reads that many instructions, and the license as a C string.
    let program = unsafe { bpf(BPF_PROG_LOAD, attributes.as_flattened()) }
        .context("failed to load an XDP program")?;
    let attributes = [program.as_raw_fd().try_into()?, ifindex, BPF_XDP];
    // SAFETY: these attributes hold no address.
    unsafe { bpf(BPF_LINK_CREATE, &attributes) }.context("failed to attach an XDP program")
}

/// A 64-bit field of `union bpf_attr`.
fn address<T>(pointer: *const T) -> [u32; 2] {
    let bytes = (pointer.expose_provenance() as u64).to_ne_bytes();
    [0, 1].map(|half| u32::from_ne_bytes(bytes.as_chunks().0[half]))
}

/// # Safety
///
/// The command must return a descriptor and only read its attributes, whose addresses must be valid for it.
unsafe fn bpf(command: libc::c_long, attributes: &[u32]) -> Result<OwnedFd> {
    let size = size_of_val(attributes);
    // SAFETY: the size is that of the attributes, and the caller guarantees their contents.
    let fd = unsafe { libc::syscall(libc::SYS_bpf, command, attributes.as_ptr(), size) };
    let fd = RawFd::try_from(Errno::result(fd)?)?;
    // SAFETY: the call has returned a new descriptor, which nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Sends the first bytes of a file without copying them.
pub fn send_file(stream: &TcpStream, file: &File, length: usize) -> Result<()> {
    let mut offset = 0;
    // SAFETY: sendfile(2) reads and writes one `off_t` through the pointer.
    let sent = unsafe {
        libc::sendfile(
            stream.as_raw_fd(),
            file.as_raw_fd(),
            &raw mut offset,
            length,
        )
    };
    ensure!(
        usize::try_from(Errno::result(sent)?)? == length,
        "sent {sent} of {length} bytes"
    );
    Ok(())
}
