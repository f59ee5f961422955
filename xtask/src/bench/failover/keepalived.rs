//! The peer: keepalived with its default timers, and a web server on each machine.

use std::fs;
use std::process::Stdio;

use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use pintle_lab::Wait;

use super::client::{self, Outcome};
use super::{Fault, SERVICE, Site};

pub(super) fn measure(site: &mut Site, fault: Fault) -> Result<Outcome> {
    for (node, priority) in site.cluster.nodes.iter_mut().zip([150, 100, 50]) {
        let server = &node.machine;
        let dir = server.dir();
        fs::write(dir.join("index.html"), server.name())?;
        let mut httpd = server.command("busybox");
        crate::command::run(httpd.args(["httpd", "-h"]).arg(dir))?;
        let config = format!(
            "vrrp_instance bench {{\n interface up0\n virtual_router_id 1\n priority {priority}\n \
             virtual_ipaddress {{\n {SERVICE}/32\n }}\n}}\n"
        );
        fs::write(dir.join("keepalived.conf"), config)?;
        let mut daemon = server.command("keepalived");
        daemon.args(["--dont-fork", "--vrrp", "--no-syslog"]);
        for (flag, file) in [
            ("--use-file", "keepalived.conf"),
            ("--pid", "main.pid"),
            ("--vrrp_pid", "vrrp.pid"),
        ] {
            daemon.arg(flag).arg(dir.join(file));
        }
        node.daemon = Some(daemon.stdin(Stdio::null()).spawn()?);
    }
    let page = || client::get_page(&site.client, SERVICE);
    Wait::default().retry("keepalived's address", page)?;
    let [outcome] = client::observe([&page], || {
        let holder = site.holder(SERVICE)?;
        match fault {
            Fault::PowerLoss | Fault::LeaderPowerLoss => {
                super::cut_power(&site.cluster, holder).map(drop)
            }
            Fault::Drain | Fault::Stop => {
                Ok(kill(site.cluster.nodes[holder].pid()?, Signal::SIGTERM)?)
            }
        }
    })?;
    Ok(outcome)
}
