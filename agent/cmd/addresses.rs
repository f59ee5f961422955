//! The addresses that a machine's settings need on its interfaces.
//!
//! One that the last start had may come late (DHCP, Wi-Fi, a VPN), so the start waits for it and leaves the cause in
//! `RUN_DIR/waiting` for `pintle status`. A new one that is missing is a mistake, and is refused.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use pintle_datapath::links::{NodeAddress, routed};
use pintle_proto::admin::{Check, Health};

use crate::config::stored::Stored;
use crate::config::{InstanceRecord, Settings};
use crate::notify::Ready;
use crate::waiting::Waiting;

const POLL: Duration = Duration::from_millis(250);
/// How long a detected address may be missing before another takes its place.
const GRACE: Duration = Duration::from_secs(30);
const HINT: &str = "bring the address up; if it has changed, restart with the new one, or with --reconfigure to drop the stored addresses";

impl InstanceRecord {
    fn specific_bind(&self) -> Option<IpAddr> {
        Some(self.bind).filter(|it| !it.is_loopback() && !it.is_unspecified())
    }

    /// `nodeIp`, or else a specific IPv4 `bind` address.
    pub(crate) fn fixed_node_ip(&self) -> Option<IpAddr> {
        self.node_ip
            .or(self.specific_bind().filter(IpAddr::is_ipv4))
    }

    /// Where other machines reach this server. Its node takes the source address of the route there, which also works
    /// for a NAT address and after a new DHCP lease.
    pub(crate) fn advertised(&self) -> Option<SocketAddr> {
        let given = self.specific_bind().or(self.advertise);
        Some((given.or(self.detected_address)?, self.port).into())
    }
}

/// Also true of an IPv6 address during duplicate address detection (bind(2), EADDRNOTAVAIL).
fn is_missing(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

fn required(settings: &InstanceRecord) -> impl Iterator<Item = (&'static str, IpAddr)> + use<> {
    let all = [
        ("--bind", Some(settings.bind)),
        ("--node-ip", settings.node_ip),
        (
            "--etcd-listen",
            settings.etcd_listen.map(|it| it.address.ip()),
        ),
    ];
    all.into_iter()
        .filter_map(|(option, address)| Some((option, address?)))
}

fn describe(option: &str, address: IpAddr) -> String {
    format!("{option} {address}: no interface of this host has that address")
}

/// Refuses a node IP that is neither on this host nor stored. Listeners refuse theirs when they bind.
pub(crate) fn check_node_ip(settings: &Settings, stored: &Stored) -> Result<()> {
    if let Some(address) = settings.node_ip.filter(|it| !is_stored(*it, stored)) {
        UdpSocket::bind((address, 0)).with_context(|| describe("--node-ip", address))?;
    }
    Ok(())
}

fn is_stored(address: IpAddr, stored: &Stored) -> bool {
    stored
        .0
        .iter()
        .flat_map(required)
        .any(|(_, it)| it == address)
}

/// Waits for the stored addresses. The caller holds the run directory.
pub(crate) async fn wait(settings: &Settings, stored: &Stored, ready: Ready) {
    for (option, address) in required(settings) {
        if is_stored(address, stored) {
            wait_for(option, address, Duration::MAX, &settings.run_dir, ready).await;
        }
    }
}

async fn wait_for(option: &str, address: IpAddr, limit: Duration, run_dir: &Path, ready: Ready) {
    let start = Instant::now();
    if is_missing(address) {
        let cause = format!("waiting for {}", describe(option, address));
        ready.warn(&format!("{cause}; {HINT}"));
        let waiting = Waiting::new(run_dir);
        waiting.report(&failed(cause));
        while is_missing(address) && start.elapsed() < limit {
            tokio::time::sleep(POLL).await;
        }
    }
}

/// The address to advertise for a server that binds all and names none: the `last` one while the machine has it or
/// has no other, else the one towards the server that it joins, on the `last` one's network, or of the default route.
pub(crate) async fn detect(
    settings: &Settings,
    last: Option<IpAddr>,
    join: Option<&str>,
    ready: Ready,
) -> Option<IpAddr> {
    if !settings.bind.is_unspecified() || settings.advertise.or(settings.node_ip).is_some() {
        return None;
    }
    if let Some(last) = last {
        wait_for("--advertise", last, GRACE, &settings.run_dir, ready).await;
    }
    let server = || Some(join?.to_socket_addrs().ok()?.next()?.ip());
    let any = || NodeAddress::new(None, None, false, settings.node.interfaces()).known();
    last.filter(|it| !is_missing(*it))
        .or_else(|| routed(server().or(last)))
        .or(last)
        .or_else(|| Some(any()).filter(|it| !it.is_loopback()))
}

/// The check of a running instance that has lost an address.
pub(crate) fn lost(settings: &Settings) -> Option<Check> {
    let detected = settings.detected_address.map(|it| ("--advertise", it));
    let (option, address) = required(settings)
        .chain(detected)
        .find(|(_, it)| is_missing(*it))?;
    Some(failed(describe(option, address)))
}

fn failed(detail: String) -> Check {
    Check {
        component: "node".to_owned(),
        name: "address".to_owned(),
        health: Health::Failed.into(),
        detail,
        hint: HINT.to_owned(),
    }
}
