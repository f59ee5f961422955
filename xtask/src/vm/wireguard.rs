//! WireGuard between two VMs with different kernels, which run tests/vm/wireguard.sh.
//!
//! QEMU captures the link between the nodes. Each connection of the guests carries `payload-NAME.`, and they mark each
//! period in which WireGuard is on with `capture-begin NAME…;` and `capture-end`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::ValueEnum;

use super::{Checks, Kernel, NEEDS, add_program, console, initramfs, qemu};
use crate::command::find;
use crate::{dist, peers, setup, target_dir};

pub(super) const MODULES: [&str; 3] = ["wireguard", "virtio_net", "virtio_pci"];
/// `eth0` and `eth1` of both guests.
const LINKS: [&str; 2] = ["nodes", "clients"];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// A binary built before, instead of a fresh release build
    #[arg(long, value_name = "FILE")]
    pintle: Option<PathBuf>,
    /// Pairs of measurements in each direction
    #[arg(long, value_name = "N", default_value_t = 7, value_parser = clap::value_parser!(u8).range(1..=50))]
    rounds: u8,
}

pub(super) fn add_programs(workspace: &Path, root: &Path) -> Result<()> {
    setup::require(&[("iperf3", "iperf3")])?;
    add_program(root, &find("iperf3").context("iperf3 not found")?, "iperf3")?;
    add_program(
        root,
        &peers::unpacked(workspace, "wireguard-tools", "usr/bin/wg")?,
        "wg",
    )
}

/// With each kernel on the server, or with this one.
pub(crate) fn test(workspace: &Path, pintle: &Path, only: Option<Kernel>) -> Result<()> {
    let kernels = only.as_ref().map(std::slice::from_ref);
    for kernel in kernels.unwrap_or(Kernel::value_variants()) {
        let capture = target_dir(workspace).join(format!("vm/wireguard-{}.pcap", kernel.name()));
        boot(workspace, pintle, *kernel, "", Some(&capture))?;
        let count = check_capture(&String::from_utf8_lossy(&fs::read(&capture)?))
            .with_context(|| format!("capture in {}", capture.display()))?;
        println!(
            "vm: the capture shows {count} kinds of connection before and after, and none while WireGuard is on"
        );
    }
    Ok(())
}

/// The guest prints the results.
pub(crate) fn bench(workspace: &Path, options: Options) -> Result<()> {
    let pintle = crate::binary(workspace, options.pintle)?;
    boot(
        workspace,
        &pintle,
        Kernel::Stable,
        &format!("rounds={}", options.rounds),
        None,
    )
}

fn boot(
    workspace: &Path,
    pintle: &Path,
    kernel: Kernel,
    parameters: &str,
    capture: Option<&Path>,
) -> Result<()> {
    setup::require(&NEEDS)?;
    let [dir, debs] = ["vm", "debs"].map(|name| target_dir(workspace).join(name));
    fs::create_dir_all(&dir)?;
    // A socket's path must be short.
    let (work, sockets) = (tempfile::tempdir_in(&dir)?, tempfile::tempdir()?);
    let stripped = work.path().join("pintle");
    dist::strip(pintle, &stripped)?;
    let escape = |path: &Path| path.to_string_lossy().replace(',', ",,");
    let guest = |number: u8, kernel: Kernel| -> Result<_> {
        let (image, modules) = kernel.unpacked(workspace, &dir)?;
        let own = work.path().join(kernel.name());
        let initrd = initramfs(
            workspace,
            &own,
            &debs,
            &stripped,
            &modules,
            Checks::WireGuard,
        )?;
        let parameters = format!("suite=wireguard guest={number} {parameters}");
        let mut machine = qemu::machine(workspace, &image, &parameters)?;
        // Four vCPUs would oversubscribe a small host. A guest then spins on the locks of a preempted vCPU, and can crash
        // on a stale `int3` while its kernel patches code.
        machine.args(["-smp", "1"]);
        machine.arg("-initrd").arg(initrd);
        let listens = if number == 1 { "on" } else { "off" };
        for (index, link) in LINKS.into_iter().enumerate() {
            let path = escape(&sockets.path().join(link));
            machine.arg("-netdev").arg(format!(
                "stream,id={link},server={listens},addr.type=unix,addr.path={path}"
            ));
            machine.arg("-device").arg(format!(
                "virtio-net-pci,netdev={link},romfile=,mac=02:00:00:00:0{index}:0{number}"
            ));
        }
        if let (1, Some(file)) = (number, capture.map(escape)) {
            machine
                .arg("-object")
                .arg(format!("filter-dump,id=capture,netdev=nodes,file={file}"));
        }
        let log = dir.join(format!("console-wireguard-{number}-{}.log", kernel.name()));
        Ok(move || console::run(&mut machine, &log))
    };
    let other = match kernel {
        Kernel::Stable => Kernel::Backports,
        Kernel::Backports => Kernel::Stable,
    };
    let (server, mut worker) = (guest(1, kernel)?, guest(2, other)?);
    let server = std::thread::spawn(server);
    while !server.is_finished() && !LINKS.iter().all(|it| sockets.path().join(it).exists()) {
        std::thread::sleep(Duration::from_millis(100));
    }
    let worker = worker();
    let server = server
        .join()
        .unwrap_or_else(|_| Err(anyhow!("the console reader panicked")));
    server.and(worker)
}

/// Returns the number of connections that are visible without WireGuard.
fn check_capture(capture: &str) -> Result<usize> {
    let (before, rest) = capture
        .split_once("capture-begin ")
        .context("no capture-begin")?;
    let (names, rest) = rest.split_once(';').context("no names")?;
    let (during, after) = rest.split_once("capture-end").context("no capture-end")?;
    if let Some((_, leak)) = during.split_once("payload-") {
        let name: String = leak
            .chars()
            .take_while(char::is_ascii_alphanumeric)
            .collect();
        anyhow::bail!("the payload of {name} crossed the link in clear");
    }
    for name in names.split(' ') {
        let payload = format!("payload-{name}.");
        ensure!(
            before.contains(&payload) && after.contains(&payload),
            "{name} is not visible without WireGuard, so its absence proves nothing"
        );
    }
    let later = after
        .contains("capture-begin ")
        .then(|| check_capture(after));
    Ok(names.split(' ').count() + later.transpose()?.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leak_and_a_blind_capture_both_fail() {
        let passes = |outside: &str, during: &str| {
            check_capture(&format!(
                "{outside} capture-begin a; {during} capture-end {outside}"
            ))
            .is_ok()
        };
        assert!(passes("payload-a.", ""));
        assert!(!passes("payload-a.", "payload-b.") && !passes("", ""));
        let period =
            |during| format!("payload-a. capture-begin a; {during} capture-end payload-a.");
        assert_eq!(check_capture(&period("").repeat(2)).unwrap(), 2);
        assert!(check_capture(&(period("") + &period("payload-a."))).is_err());
    }
}
