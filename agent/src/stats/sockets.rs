//! `/sockets?pod=UID`: the listening sockets in a pod's network namespace, for `pintle why`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use pintle_util::sort::CollectTree as _;
use serde_json::json;

use super::PageError;
use crate::pod::PodTable;

/// The states of proc_net(5): `TCP_LISTEN`, and `TCP_CLOSE` for a UDP socket that is not connected.
const LISTENING: &str = "0A";
const UNCONNECTED: &str = "07";

/// Blocks: the kernel walks all its sockets for each table.
pub(super) fn page(table: &PodTable, query: &str) -> Result<String, PageError> {
    let mut pairs = url::form_urlencoded::parse(query.as_bytes());
    let uid = pairs.find(|(name, _)| name == "pod");
    let pod = uid.and_then(|(_, uid)| table.get(&uid));
    let pod = pod.filter(|pod| pod.is_alive).ok_or(PageError::NotFound)?;
    let pid = pod.summary.shim_pid;
    let tcp = listening(pid).ok_or(PageError::NotFound)?;
    let udp = read(pid, "udp", UNCONNECTED).ok_or(PageError::NotFound)?;
    Ok(json!({"tcp": tcp, "udp": udp}).to_string())
}

/// The listening TCP sockets in a process's network namespace; `None` if the process has ended.
pub(crate) fn listening(pid: u32) -> Option<BTreeSet<SocketAddr>> {
    read(pid, "tcp", LISTENING)
}

/// The same for TCP or UDP, by the protocol's number.
pub(super) fn of(pid: u32, protocol: u8) -> Option<BTreeSet<SocketAddr>> {
    match protocol {
        6 => listening(pid),
        17 => read(pid, "udp", UNCONNECTED),
        _ => None,
    }
}

fn read(pid: u32, protocol: &str, state: &str) -> Option<BTreeSet<SocketAddr>> {
    let path = format!("/proc/{pid}/net/{protocol}");
    let mut sockets = parse(&std::fs::read_to_string(&path).ok()?, state);
    // The kernel may have no IPv6.
    let ipv6 = std::fs::read_to_string(format!("{path}6")).unwrap_or_default();
    sockets.extend(parse(&ipv6, state));
    Some(sockets)
}

/// The local addresses of the sockets in this state.
fn parse(table: &str, wanted: &str) -> BTreeSet<SocketAddr> {
    let socket = |line: &str| {
        let mut fields = line.split_whitespace().skip(1);
        let (local, _remote, state) = (fields.next()?, fields.next()?, fields.next()?);
        let (address, port) = local.split_once(':').filter(|_| state == wanted)?;
        let port = u16::from_str_radix(port, 16).ok()?;
        Some(SocketAddr::new(ip(address)?, port))
    };
    table.lines().filter_map(socket).collect_tree()
}

/// The kernel prints an address as 32-bit words in the host's byte order.
fn ip(hex: &str) -> Option<IpAddr> {
    let mut bytes = Vec::new();
    for start in (0..hex.len()).step_by(8) {
        let word = u32::from_str_radix(hex.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let ipv4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    let ipv6 = || <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from).ok();
    ipv4.ok().or_else(ipv6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listening_sockets_are_read_with_their_addresses() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue
   0: 0100007F:1F90 00000000:0000 0A 00000000:00000000
   1: 0200F40A:0050 0300F40A:C001 01 00000000:00000000
   2: 00000000000000000000000001000000:0051 00000000000000000000000000000000:0000 0A 00000000:00000000
   3: 0100:0052 00000000:0000 0A 00000000:00000000";
        let sockets = parse(table, LISTENING);
        let sockets: Vec<String> = sockets.iter().map(ToString::to_string).collect();
        assert_eq!(sockets, ["127.0.0.1:8080", "[::1]:81"]);
    }
}
