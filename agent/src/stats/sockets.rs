//! `/sockets?pod=UID`: the listening sockets in a pod's network namespace, for `pintle why`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use pintle_util::procfs::{self, Protocol};
use pintle_util::sort::CollectTree as _;
use serde_json::json;

use super::PageError;
use crate::pod::PodTable;

/// Blocks: the kernel walks all its sockets for each table.
pub(super) fn page(table: &PodTable, query: &str) -> Result<String, PageError> {
    let mut pairs = url::form_urlencoded::parse(query.as_bytes());
    let uid = pairs.find(|(name, _)| name == "pod");
    let pod = uid.and_then(|(_, uid)| table.get(&uid));
    let pod = pod.filter(|pod| pod.is_alive).ok_or(PageError::NotFound)?;
    let pid = pod.summary.shim_pid;
    let tcp = listening(pid).ok_or(PageError::NotFound)?;
    let udp = read(pid, Protocol::Udp).ok_or(PageError::NotFound)?;
    Ok(json!({"tcp": tcp, "udp": udp}).to_string())
}

/// The listening TCP sockets in a process's network namespace; `None` if the process has ended.
pub(crate) fn listening(pid: u32) -> Option<BTreeSet<SocketAddr>> {
    read(pid, Protocol::Tcp)
}

/// The same for TCP or UDP, by the protocol's number.
pub(super) fn of(pid: u32, protocol: u8) -> Option<BTreeSet<SocketAddr>> {
    match protocol {
        6 => listening(pid),
        17 => read(pid, Protocol::Udp),
        _ => None,
    }
}

fn read(pid: u32, protocol: Protocol) -> Option<BTreeSet<SocketAddr>> {
    let sockets = procfs::sockets(Path::new(&format!("/proc/{pid}")), protocol).ok()?;
    let listening = sockets.iter().filter(|socket| socket.is_listening);
    Some(listening.map(|socket| socket.local).collect_tree())
}
