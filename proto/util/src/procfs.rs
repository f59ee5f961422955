//! The files of /proc that several crates read: memory, and the tables of sockets.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

pub use procfs_core::Meminfo;
use procfs_core::net::{TcpNetEntries, TcpState, UdpNetEntries, UdpState};
use procfs_core::{ExplicitSystemInfo, FromRead as _, FromReadSI as _, LoadAverage, ProcResult};

/// The tables of sockets need only the byte order.
const SYSTEM: ExplicitSystemInfo = ExplicitSystemInfo {
    boot_time_secs: 0,
    ticks_per_second: 0,
    page_size: 0,
    is_little_endian: cfg!(target_endian = "little"),
};

/// The machine's memory, in bytes.
pub fn meminfo() -> io::Result<Meminfo> {
    Meminfo::from_file("/proc/meminfo").map_err(io::Error::other)
}

/// The number of processes and threads on the machine.
pub fn threads() -> Option<u64> {
    Some(LoadAverage::from_file("/proc/loadavg").ok()?.max.into())
}

/// The bytes of a line `NAME: N kB` of a process's `status` or `smaps_rollup`. These are read for every process, and
/// procfs-core would parse and allocate all their lines for one field.
pub fn kib_field(text: &str, name: &str) -> Option<u64> {
    let mut lines = text.lines();
    let line = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    kib.checked_mul(1024)
}

/// The protocol of a table of sockets.
#[derive(Clone, Copy, Debug)]
pub enum Protocol {
    /// `net/tcp` and `net/tcp6`.
    Tcp,
    /// `net/udp` and `net/udp6`.
    Udp,
}

/// A row of such a table.
#[derive(Debug)]
pub struct Socket {
    /// Its own address.
    pub local: SocketAddr,
    /// Its peer's address, which is unspecified unless it is connected.
    pub remote: SocketAddr,
    /// Whether a TCP socket listens, or a UDP socket is not connected.
    pub is_listening: bool,
    /// The number in the target `socket:[N]` of its descriptors.
    pub inode: u64,
}

/// The sockets of both families in the network namespace of `process`, a directory of /proc. It fails if the process
/// has ended. Blocks: the kernel walks all its sockets for each table.
pub fn sockets(process: &Path, protocol: Protocol) -> io::Result<Vec<Socket>> {
    let table = |family: &str| match protocol {
        Protocol::Tcp => tcp_table(&process.join(format!("net/tcp{family}"))),
        Protocol::Udp => udp_table(&process.join(format!("net/udp{family}"))),
    };
    let mut sockets = table("").map_err(io::Error::other)?;
    // The kernel may have no IPv6.
    sockets.extend(table("6").unwrap_or_default());
    Ok(sockets)
}

fn tcp_table(path: &Path) -> ProcResult<Vec<Socket>> {
    let TcpNetEntries(entries) = TcpNetEntries::from_file(path, &SYSTEM)?;
    let sockets = entries.into_iter().map(|entry| Socket {
        local: entry.local_address,
        remote: entry.remote_address,
        is_listening: entry.state == TcpState::Listen,
        inode: entry.inode,
    });
    Ok(sockets.collect())
}

fn udp_table(path: &Path) -> ProcResult<Vec<Socket>> {
    let UdpNetEntries(entries) = UdpNetEntries::from_file(path, &SYSTEM)?;
    let sockets = entries.into_iter().map(|entry| Socket {
        local: entry.local_address,
        remote: entry.remote_address,
        is_listening: entry.state == UdpState::Close,
        inode: entry.inode,
    });
    Ok(sockets.collect())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;

    #[test]
    fn a_field_is_found_by_its_whole_name() {
        let rollup = "Pss_Anon:      512 kB\nPss:          1024 kB\n";
        assert_eq!(kib_field(rollup, "Pss"), Some(1 << 20));
        assert_eq!(kib_field(rollup, "Ps"), None);
    }

    #[test]
    fn the_machine_has_memory_and_threads() {
        let memory = meminfo().unwrap();
        assert!(memory.mem_available.unwrap() <= memory.mem_total);
        assert!(threads().unwrap() > 0);
    }

    #[test]
    fn sockets_are_listed_with_their_addresses_and_states() {
        let find = |protocol, local: SocketAddr| {
            let all = sockets(Path::new("/proc/self"), protocol).unwrap();
            let mut at_address = all.into_iter().filter(|socket| socket.local == local);
            // The kernel prints listening sockets first.
            at_address.next().unwrap()
        };
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        assert!(find(Protocol::Tcp, server).is_listening);
        assert!(!find(Protocol::Tcp, stream.local_addr().unwrap()).is_listening);

        let datagrams = UdpSocket::bind("127.0.0.1:0").unwrap();
        let local = datagrams.local_addr().unwrap();
        assert!(find(Protocol::Udp, local).is_listening);
        datagrams.connect(server).unwrap();
        let connected = find(Protocol::Udp, local);
        assert!(!connected.is_listening);
        assert_eq!(connected.remote, server);
        assert_eq!(
            connected.inode,
            rustix::fs::fstat(&datagrams).unwrap().st_ino
        );
    }

    #[test]
    fn the_table_of_ipv6_is_read_if_the_kernel_has_one() {
        let process = tempfile::tempdir().unwrap();
        sockets(process.path(), Protocol::Udp).unwrap_err();
        std::fs::create_dir(process.path().join("net")).unwrap();
        std::fs::write(process.path().join("net/udp"), "heading\n").unwrap();
        assert!(sockets(process.path(), Protocol::Udp).unwrap().is_empty());

        let table = "heading\n 315: 0000000000000000FFFF00000302010A:A740 B80D0120000000000000000001000000:0035 \
                     01 00000000:00000000 00:00000000 00000000 0 0 56742 2 0000000000000000 0\n";
        std::fs::write(process.path().join("net/udp6"), table).unwrap();
        let found = sockets(process.path(), Protocol::Udp).unwrap();
        assert_eq!(found[0].local.to_string(), "[::ffff:10.1.2.3]:42816");
        assert_eq!(found[0].remote.to_string(), "[2001:db8::1]:53");
    }
}
