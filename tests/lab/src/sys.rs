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
    ensure!(name.len() < libc::IFNAMSIZ, "invalid link name {name}");
    let file = File::options()
        .read(true)
        .write(true)
        .open("/dev/net/tun")?;
    let flags = i16::try_from(libc::IFF_TUN | libc::IFF_NO_PI)?;
    let mut request = [0; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: TUNSETIFF copies one `ifreq` from and to the buffer, which has that size.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) })?;
    let link_type = libc::c_ulong::from(link_type);
    // SAFETY: TUNSETLINK takes its argument by value.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETLINK, link_type) })?;
    Ok(file)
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
