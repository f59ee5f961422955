//! The peer: keepalived with its default timers, and a web server on each machine.

use std::fs;
use std::process::Stdio;

use anyhow::Result;
use pintle_lab::Wait;

use super::client::{self, Outcome};
use super::cluster::terminate;
use super::{Fault, SERVICE, Site};

pub(super) fn measure(site: &Site, fault: Fault) -> Result<Outcome> {
    let mut daemons = Vec::new();
    for (server, priority) in site.servers.iter().zip([150, 100, 50]) {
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
        daemons.push(daemon.stdin(Stdio::null()).spawn()?);
    }
    let page = || client::get_page(&site.client, SERVICE);
    Wait::default().retry("keepalived's address", page)?;
    let [outcome] = client::observe([&page], || {
        let holder = site.holder(SERVICE)?;
        match fault {
            Fault::PowerLoss | Fault::LeaderPowerLoss => site.cut_power(holder),
            Fault::Drain | Fault::Stop => terminate(&mut daemons[holder]),
        }
    })?;
    Ok(outcome)
}
