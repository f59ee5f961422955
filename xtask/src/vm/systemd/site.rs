//! The guest's surroundings, which run natively on a LAN without a route out: DHCP, NTP, an iSCSI target and two servers.

use std::fs::File;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use pintle_lab::{Cluster, Lan, Node, Wait};

use crate::command::quiet;
use crate::setup::Debian13Package;

pub(super) const GUEST: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
pub(super) const GUEST_MAC: &str = "02:02:00:00:00:01";
pub(super) const TAP: &str = "guest";
const ROUTER: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 254);
/// The time from 1900, where NTP starts to count, to 1970.
const NTP_TO_UNIX: Duration = Duration::from_hours(25_567 * 24);

/// A process in the router's namespace. Dropping it kills it.
pub(super) struct Process(pub(super) Child);

impl Process {
    pub(super) fn spawn(lan: &Lan, command: &mut Command) -> Result<Self> {
        let child = lan.netns().run(|| command.spawn());
        child
            .map(Self)
            .with_context(|| format!("failed to start {command:?}"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

pub(super) struct Site {
    pub(super) lan: Lan,
    pub(super) logs: PathBuf,
    workspace: PathBuf,
    dhcp: Option<Process>,
    serves_time: Arc<AtomicBool>,
    target: Option<Process>,
    cluster: Option<Cluster>,
    scratch: tempfile::TempDir,
}

impl Site {
    /// A LAN with DHCP, NTP and a port for the guest.
    pub(super) fn new(workspace: &Path, logs: &Path) -> Result<Self> {
        let lan = Lan::new()?;
        lan.route(&[0])?;
        lan.netns().ip(&format!(
            "tuntap add {TAP} mode tap\nlink set {TAP} master br0 up"
        ))?;
        let socket = lan.netns().run(|| UdpSocket::bind((ROUTER, 123)))?;
        socket.set_read_timeout(Some(Duration::from_secs(1)))?;
        let serves_time = Arc::new(AtomicBool::new(true));
        let is_on = Arc::downgrade(&serves_time);
        std::thread::spawn(move || serve_time(&socket, &is_on));
        let mut site = Self {
            lan,
            logs: logs.to_owned(),
            workspace: workspace.to_owned(),
            dhcp: None,
            serves_time,
            target: None,
            cluster: None,
            scratch: tempfile::tempdir()?,
        };
        site.set_dhcp(true)?;
        Ok(site)
    }

    pub(super) fn set_dhcp(&mut self, is_on: bool) -> Result<()> {
        if !is_on {
            self.dhcp = None;
        } else if self.dhcp.is_none() {
            let mut dnsmasq = Debian13Package::unpack(&self.workspace, "dnsmasq-base")?
                .command("usr/sbin/dnsmasq");
            dnsmasq
                .args(["--no-daemon", "--conf-file=/dev/null", "--leasefile-ro"])
                .args([
                    "--no-resolv",
                    "--no-hosts",
                    "--local=/#/",
                    "--dhcp-authoritative",
                ])
                .arg(format!("--dhcp-range={GUEST},static"))
                .arg(format!("--dhcp-host={GUEST_MAC},{GUEST}"));
            self.dhcp = Some(self.spawn("dnsmasq", &mut dnsmasq)?);
        }
        Ok(())
    }

    pub(super) fn set_ntp(&self, is_on: bool) {
        self.serves_time.store(is_on, Ordering::Relaxed);
    }

    /// The image behind the iSCSI target.
    pub(super) fn lun(&self) -> PathBuf {
        self.scratch.path().join("lun")
    }

    pub(super) fn start_target(&mut self) -> Result<()> {
        File::create(self.lun())?.set_len(128 << 20)?;
        let package = Debian13Package::unpack(&self.workspace, "tgt")?;
        let socket = self.scratch.path().join("tgtd");
        let tgt = |program: &str, line: &str| {
            let mut command = package.command(&format!("usr/sbin/{program}"));
            command.env("TGT_IPC_SOCKET", &socket).args(line.split(' '));
            command
        };
        self.target = Some(self.spawn("tgtd", &mut tgt("tgtd", "--foreground"))?);
        let mut create = tgt(
            "tgtadm",
            "-m target -o new -t 1 -T iqn.2026-01.io.pintle.test:site",
        );
        Wait::default().retry("tgtd", || quiet(&mut create))?;
        quiet(tgt("tgtadm", "-m logicalunit -o new -t 1 -l 1 -b").arg(self.lun()))?;
        quiet(&mut tgt("tgtadm", "-m target -o bind -t 1 -I ALL"))
    }

    /// Bootstraps the cluster that the guest joins, and returns its first server.
    pub(super) fn start_cluster(&mut self, pintle: &Path, image: &Path) -> Result<&Node> {
        crate::peers::kubectl(&self.workspace)?;
        let builder = Cluster::builder(pintle).lan(&self.lan).images([image]);
        let cluster = builder.server("server2", 2).server("server3", 3).start()?;
        Ok(&self.cluster.insert(cluster).nodes[0])
    }

    /// Powers the other servers on or off.
    pub(super) fn set_servers(&mut self, are_on: bool) -> Result<()> {
        for node in self.cluster.iter_mut().flat_map(|it| &mut it.nodes) {
            node.check()?;
            if !are_on {
                node.machine.shut_down()?;
                node.reap()?;
            } else if node.daemon.is_none() {
                node.machine.power_on()?;
                node.spawn(node.command(None)?)?;
            }
        }
        Ok(())
    }

    pub(super) fn save_logs(&self) -> Result<()> {
        self.cluster
            .iter()
            .try_for_each(|it| it.save_logs(&self.logs))
    }

    fn spawn(&self, name: &str, command: &mut Command) -> Result<Process> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.logs.join(format!("{name}.log")))?;
        Process::spawn(&self.lan, command.stdout(log.try_clone()?).stderr(log))
    }
}

/// An SNTP server (RFC 4330) that ends with the site. Unlike a real daemon, it cannot set the host's clock.
fn serve_time(socket: &UdpSocket, is_on: &Weak<AtomicBool>) {
    let mut request = [0; 48];
    while let Some(is_on) = is_on.upgrade() {
        if let Ok((_, client)) = socket.recv_from(&mut request)
            && is_on.load(Ordering::Relaxed)
        {
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default() + NTP_TO_UNIX;
            let fixed_point = ((now.as_nanos() << 32) / 1_000_000_000).to_be_bytes();
            let now = &fixed_point[8..];
            // Version 4, server mode and stratum 1; then the reference, originate, receive and transmit timestamps.
            let response = [&[0x24, 1], &[0; 14][..], now, &request[40..], now, now];
            let _client_retries = socket.send_to(&response.concat(), client);
        }
    }
}
