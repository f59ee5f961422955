//! `/resolve`, `/connection` and `/isolation`: the node's part of `pintle why --from`. All three block.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};

use pintle_datapath::dns::resolve_in;
use pintle_datapath::observe::names::protocol_name;
use pintle_datapath::observe::trace::{Passage, TraceError};
use pintle_datapath::observe::{Firewall, LiveMaps, View, rules};
use pintle_datapath::service::has_dual_stack_listener;
use pintle_host::regular;
use pintle_kube_types::cluster_dns;
use pintle_kube_types::connection::{Check, Outcome, Stage};
use pintle_util::sort::CollectTree as _;

use super::query::{parse_protocol, parse_value, required};
use super::{PageError, Sources, sockets};
use crate::pod::PodEntry;

/// A pod can write to its hosts and resolv.conf files.
const MAX_FILE_SIZE: u64 = 1 << 20;
/// Sockets that a failed check lists.
const MAX_LISTED: usize = 8;

/// `/resolve?pod=UID&name=NAME`.
pub(super) fn resolve(sources: &Sources, query: &str) -> Result<Vec<u8>, PageError> {
    let [uid, name] = required(query, ["pod", "name"], "pod or name")?;
    let resolve = || {
        let pod = sources.table.get(&uid).filter(has_sandbox);
        let pod = pod.ok_or_else(|| io::Error::other("the pod has no sandbox"))?;
        let directory = sources.meter.volumes.pod_dir(pod.uid());
        let read = |file: &str| -> io::Result<String> {
            let content = regular::read(regular::open(&directory.join(file))?, MAX_FILE_SIZE)?;
            Ok(String::from_utf8_lossy(&content).into_owned())
        };
        let netns = netns(pod.summary.shim_pid)?;
        resolve_in(&netns, &read("etc-hosts")?, &read("resolv.conf")?, &name)
    };
    Ok(serde_json::to_vec(&resolve().map_err(PageError::Resolve)?)?)
}

/// `/connection?from=IP&to=IP:PORT&protocol=TCP`.
pub(super) fn hop(sources: &Sources, query: &str) -> Result<Vec<u8>, PageError> {
    let [from, to, protocol] = required(query, ["from", "to", "protocol"], "from, to or protocol")?;
    let from = parse_value("from", &from, "an IP address")?;
    let to = parse_value("to", &to, "IP:PORT")?;
    let protocol = parse_protocol(&protocol)?;
    let network = sources.network.get().ok_or(PageError::Unobservable)?;
    let (checker, shims) = (&sources.checker, shims(sources));
    let maps = LiveMaps::open(&sources.bpffs_dir).map_err(TraceError::from)?;
    let view = View::new(maps, sources.state.clone())
        .with_firewall(Firewall::read(checker.pod_cidrs.clone()))
        .with_cluster_dns(checker.dns);
    let hop = view.hop(&Passage {
        from,
        to,
        protocol,
        pods: shims.keys().copied().collect_tree(),
        has_plugins: network.has_netkit().is_none(),
        paths: &checker.paths,
        socket: &|pod, mut to| {
            let pid = pod.map_or(Some(std::process::id()), |it| shims.get(&it).copied());
            let Some((pid, all)) = pid.and_then(|it| Some((it, sockets::of(it, protocol)?))) else {
                return Stage::Socket.check(Outcome::Unknown, "failed to read the sockets");
            };
            // The data path steers this port to an ephemeral one.
            if to == (checker.dns, cluster_dns::PORT).into() {
                to = all
                    .iter()
                    .find(|it| it.ip() == checker.dns)
                    .map_or(to, |it| *it);
            }
            let is_dual_stack = || has_dual_stack_listener(&netns(pid)?, protocol, to.port());
            socket(
                &Vec::from_iter(all),
                to,
                &protocol_name(protocol),
                is_dual_stack,
            )
        },
    })?;
    Ok(serde_json::to_vec(&hop)?)
}

/// `/isolation?to=IP:PORT&protocol=TCP`.
pub(super) fn isolation(sources: &Sources, query: &str) -> Result<Vec<u8>, PageError> {
    let [to, protocol] = required(query, ["to", "protocol"], "to or protocol")?;
    let (to, protocol) = (
        parse_value("to", &to, "IP:PORT")?,
        parse_protocol(&protocol)?,
    );
    let isolation = LiveMaps::open(&sources.bpffs_dir)
        .and_then(|maps| rules::isolation(&maps, to, protocol, sources.checker.dns));
    Ok(serde_json::to_vec(&isolation.map_err(TraceError::from)?)?)
}

/// Also between the runs of a container that crashes.
fn has_sandbox(pod: &PodEntry) -> bool {
    pod.is_alive || !pod.is_ending
}

fn netns(pid: u32) -> io::Result<File> {
    File::open(format!("/proc/{pid}/ns/net"))
}

/// The process ID of each pod's shim, by the pod's addresses.
fn shims(sources: &Sources) -> HashMap<IpAddr, u32> {
    let mut shims = HashMap::new();
    for pod in sources.table.select(has_sandbox) {
        let addresses = sources.status.latest(pod.uid()).and_then(|it| it.pod_ips);
        let addresses = addresses
            .iter()
            .flatten()
            .filter_map(|it| it.ip.parse::<IpAddr>().ok());
        shims.extend(addresses.map(|it| (it, pod.summary.shim_pid)));
    }
    shims
}

/// Whether one of the listening sockets accepts a connection.
fn socket(
    all: &[SocketAddr],
    to: SocketAddr,
    protocol: &str,
    is_dual_stack: impl FnOnce() -> io::Result<bool>,
) -> Check {
    let ok = |it| Stage::Socket.check(Outcome::Ok, format!("a {protocol} socket listens on {it}"));
    let on_port = || all.iter().filter(|it| it.port() == to.port());
    let accepts =
        |ip: IpAddr| ip == to.ip() || (ip.is_unspecified() && ip.is_ipv4() == to.is_ipv4());
    if let Some(socket) = on_port().find(|it| accepts(it.ip().to_canonical())) {
        return ok(socket);
    }
    let reason = match on_port().find(|it| it.ip().is_unspecified()) {
        Some(SocketAddr::V4(_)) => "is open only for IPv4",
        Some(socket) => match is_dual_stack() {
            Ok(true) => return ok(socket),
            Ok(false) => "is open only for IPv6",
            Err(error) => {
                let detail = format!("failed to read whether {socket} accepts IPv4: {error}");
                return Stage::Socket.check(Outcome::Unknown, detail);
            }
        },
        None if on_port().next().is_none() => "is closed",
        None if !to.ip().is_loopback()
            && on_port().all(|it| it.ip().to_canonical().is_loopback()) =>
        {
            "is open only on loopback"
        }
        None => "is open only on other addresses",
    };
    let others = all.iter().filter(|it| it.port() != to.port());
    let listed = on_port().chain(others).take(MAX_LISTED);
    let listed = listed
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ");
    let more = match all.len() {
        0 => "none",
        1..=MAX_LISTED => "",
        _ => ", …",
    };
    let detail = format!(
        "{protocol} port {} {reason}; listening: {listed}{more}",
        to.port()
    );
    Stage::Socket.check(Outcome::Failed, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_must_have_the_port_the_address_and_the_family() {
        let (v4, v6) = ("10.0.0.1:80", "[fd00::1]:80");
        for (bound, to, is_dual_stack, result, part) in [
            ("0.0.0.0:80", v4, None, Outcome::Ok, "0.0.0.0:80"),
            ("[::ffff:10.0.0.1]:80", v4, None, Outcome::Ok, "listens"),
            ("[::]:80", v6, None, Outcome::Ok, "listens"),
            ("[::]:80", v4, Some(true), Outcome::Ok, "listens"),
            ("[::]:80", v4, Some(false), Outcome::Failed, "only for IPv6"),
            ("[::]:80", v4, None, Outcome::Unknown, "accepts IPv4"),
            ("0.0.0.0:80", v6, None, Outcome::Failed, "only for IPv4"),
            ("127.0.0.1:80", v4, None, Outcome::Failed, "on loopback"),
            ("10.0.0.2:80", v4, None, Outcome::Failed, "other addresses"),
            ("0.0.0.0:81", v4, None, Outcome::Failed, ": 0.0.0.0:81"),
        ] {
            let read = || is_dual_stack.ok_or(io::ErrorKind::NotFound.into());
            let check = socket(&[bound.parse().unwrap()], to.parse().unwrap(), "TCP", read);
            assert!(
                check.result == result && check.detail.contains(part),
                "{check:?}"
            );
        }
    }
}
