//! The machines of `cargo xtask programs ceph`: three lab servers for Ceph's daemons, and two VMs for the kernel's clients.
//!
//! The script controls the VMs through a TCP port on its own node's loopback. A request is one line, `NAME ACTION`.
//! The response is a line with `ok` or `failed`, and then the output.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use pintle_lab::{Cluster, Lan, Wait};

use super::script::Script;
use super::{DNS_CONFIG, Program};
use crate::images::{self, ceph, postgres};
use crate::vm::Worker;
use crate::{dist, peers};

const SCRIPT_TIMEOUT: Duration = Duration::from_hours(1);
/// Longer than for other programs, because there are many workloads and the VMs need the CPU.
const WHY_INTERVAL: Duration = Duration::from_secs(20);
/// The names of the VMs, and the last bytes of their addresses.
const VMS: [(&str, u8); 2] = [("vm1", 11), ("vm2", 12)];

/// Installs whatever is missing, and returns the archives of the images.
pub(super) fn install(workspace: &Path, program: &Program) -> Result<[PathBuf; 2]> {
    peers::kubectl(workspace)?;
    let archives = [
        images::build_into(workspace, &ceph::RECIPE, &program.prefix)?,
        images::build_if_missing(workspace, &postgres::RECIPE)?,
    ];
    Worker::install(workspace)?;
    Ok(archives)
}

/// The servers start with `pintle`, and the VMs with `old`.
pub(super) fn run(
    workspace: &Path,
    program: &Program,
    pintle: &Path,
    old: &Path,
    is_kept: bool,
) -> Result<()> {
    fs::create_dir_all(&program.logs)?;
    let binaries = tempfile::tempdir()?;
    let [current, first] = ["current", "first"].map(|name| binaries.path().join(name));
    dist::strip(pintle, &current)?;
    dist::strip(old, &first)?;
    let lan = Lan::new()?;
    lan.route(&[0])?;
    let cluster = Cluster::builder(&current)
        .lan(&lan)
        .servers(3)
        .config(DNS_CONFIG)
        .server_config(&program.read("server.yaml")?)
        // An upgrade replaces the file.
        .each(|node| node.install(&current))
        .images(install(workspace, program)?)
        .start()?;
    let server = &cluster.nodes[0];
    let mut vms = BTreeMap::new();
    for (name, host) in VMS {
        println!("ceph: starting {name}");
        vms.insert(
            name,
            Worker::new(workspace, &lan, name, host, &program.logs)?,
        );
    }
    // Each takes minutes on one core.
    std::thread::scope(|scope| {
        let first = &first;
        let joins: Vec<_> = (vms.iter_mut())
            .map(|(name, vm)| (name, scope.spawn(move || vm.join(first, server))))
            .collect();
        joins.into_iter().try_for_each(|(name, join)| {
            let joined = join.join().unwrap_or_else(|_| bail!("its thread panicked"));
            joined.with_context(|| format!("failed to start {name}"))
        })
    })?;

    let listener = server
        .machine
        .netns()
        .run(|| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
    listener.set_nonblocking(true)?;
    let kubectl = peers::kubectl(workspace)?.with_file_name("");
    let mut script = Script::new(program, &cluster, &[&kubectl, server.machine.dir()])?;
    script.why_interval = WHY_INTERVAL;
    script.set("IMAGE", ceph::RECIPE.reference);
    script.set("POSTGRES_IMAGE", postgres::RECIPE.reference);
    script.set("VM_PORT", listener.local_addr()?.port().to_string());
    script.set("PINTLE_DATA_DIR", server.machine.dir().join("data"));
    script.set("PINTLE_RUN_DIR", &server.run_dir);
    let run_dirs = cluster.nodes.iter().map(|it| &it.run_dir);
    script.set("RUN_DIRS", std::env::join_paths(run_dirs)?);
    script.run(SCRIPT_TIMEOUT, is_kept, || serve(&listener, &mut vms))
}

/// Responds to a request, if one is waiting.
fn serve(listener: &TcpListener, vms: &mut BTreeMap<&str, Worker>) -> Result<()> {
    let mut client = match listener.accept() {
        Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
        accepted => accepted.context("failed to accept a request for a VM")?.0,
    };
    client.set_read_timeout(Some(Wait::TIMEOUT))?;
    let mut request = String::new();
    BufReader::new(&client).read_line(&mut request)?;
    let (succeeded, output) =
        execute(request.trim(), vms).unwrap_or_else(|error| (false, format!("{error:#}")));
    let status = if succeeded { "ok" } else { "failed" };
    writeln!(client, "{status}\n{output}").context("failed to respond to run.sh")
}

fn execute(request: &str, vms: &mut BTreeMap<&str, Worker>) -> Result<(bool, String)> {
    let (name, action) = request
        .split_once(' ')
        .context("invalid request: expected NAME ACTION")?;
    let vm = vms
        .get_mut(name)
        .with_context(|| format!("failed to find the VM {name:?}"))?;
    if let Some(line) = action.strip_prefix("run ") {
        return vm.run(line);
    }
    // The output, because the request may have waited.
    let began = SystemTime::UNIX_EPOCH.elapsed()?.as_millis();
    match action {
        "reboot" => vm.reboot()?,
        "power-off" => vm.power_off()?,
        "power-on" => vm.power_on()?,
        _ => bail!("invalid action {action:?}: expected run, reboot, power-off or power-on"),
    }
    Ok((true, began.to_string()))
}
