//! Tells the sockets of processes from the kernel's own, such as an MPTCP subflow or that of an NFS mount.
//!
//! The kernel runs the `connect` hook for both kinds, but `sock_create` and `sock_release` only for the first. So only a
//! socket whose creation was seen may get state that lasts until its release.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::helpers::generated::bpf_get_socket_cookie;
use aya_ebpf::macros::{cgroup_sock, map};
use aya_ebpf::maps::{Array, LruHashMap};
use aya_ebpf::programs::SockContext;
use pintle_ebpf_abi::Connection;

const SLOTS: u32 = 16_384;

/// A cookie modulo [`SLOTS`] → the last such cookie of a process's socket. A socket that loses its slot before it
/// connects is treated like the kernel's, which works for any socket.
#[map]
static CREATED: Array<u64> = Array::pinned(SLOTS, 0);

/// See [`pintle_ebpf_abi::map::KERNEL_SOCKETS`].
#[map]
static KERNEL_SOCKETS: LruHashMap<u64, Connection> = LruHashMap::pinned(4_096, 0);

/// `socket(2)` for IPv4 or IPv6.
#[cgroup_sock(sock_create)]
pub fn sock_create(ctx: SockContext) -> i32 {
    // SAFETY: the helper takes this context.
    let cookie = unsafe { bpf_get_socket_cookie(ctx.as_ptr()) };
    if let Some(slot) = CREATED.get_ptr_mut(cookie as u32 % SLOTS) {
        // SAFETY: the elements of an array always exist, and an aligned word is written at once.
        unsafe { slot.write(cookie) };
    }
    super::ALLOW
}

/// Whether a process is known to have created the socket.
#[inline(always)]
pub(super) fn is_of_process(cookie: u64) -> bool {
    CREATED.get(cookie as u32 % SLOTS) == Some(&cookie)
}

/// Tracks the TCP connection of any other socket, until newer ones evict it.
#[inline(always)]
pub(super) fn track(cookie: u64, connection: &Connection) {
    _ = KERNEL_SOCKETS.insert(cookie, connection, 0);
}

#[inline(always)]
pub(super) fn connection(cookie: u64) -> Option<&'static Connection> {
    // SAFETY: the element stays readable until the program ends. If it is reused meanwhile, `getpeername` shows the
    // backend or another of its frontends.
    unsafe { KERNEL_SOCKETS.get(cookie) }
}
