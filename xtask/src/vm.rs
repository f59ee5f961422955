//! `cargo xtask vm`: the node on Debian's kernels, with every controller on cgroup v2: the oldest one that Pintle
//! runs on, and one with netkit.
//!
//! A hand-made initramfs (busybox, pintle, kubectl, the demo's images and the kernel modules they
//! need) is booted with QEMU's software emulation. The guest runs tests/vm/guest.sh and reports on
//! its console. Emulation is slow: behaviour is checked here, never time.
//!
//! [`systemd`] tests the package in a second VM, a stock Debian 13, and [`arm64`] the other architecture.

mod arm64;
mod console;
mod kernel;
mod qemu;
mod systemd;
pub(crate) mod wireguard;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use crate::command::{find, output, quiet};
use crate::{dist, images, setup};
pub(crate) use arm64::{Board, run_arm64};
pub(crate) use kernel::Kernel;
pub(crate) use systemd::{Part, SystemdOptions, Worker, run_systemd};

/// The programs that build a guest, and their packages.
const NEEDS: [(&str, &str); 5] = [
    ("busybox", "busybox-static"),
    ("cpio", "cpio"),
    ("depmod", "kmod"),
    ("ip", "iproute2"),
    ("mke2fs", "e2fsprogs"),
];

/// What the node uses of the kernel that Debian builds as modules.
const MODULES: [&str; 18] = [
    // A soft dependency of netfilter, which modules.dep does not list.
    "crc32c_generic",
    "veth",
    "bridge",
    "overlay",
    "sch_ingress",
    "sch_tbf",
    "cls_bpf",
    "nf_tables",
    "nft_chain_nat",
    "nft_masq",
    "nft_compat",
    "nf_nat",
    "nf_conntrack",
    "vxlan",
    "fuse",
    "tun",
    "mq_deadline",
    "softdog",
];

/// Which checks the guest runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Checks {
    /// The first checks of each feature, which CI has time for.
    Default,
    /// Those of requests and limits, in a boot of their own.
    Limits,
    /// Those of three servers beside pods that saturate the machine, in a boot of their own.
    Saturation,
    /// Those of fencing with softdog, in a boot of their own.
    Fencing,
    /// Every check of guest.sh and of these three boots.
    All,
    /// Those of [`wireguard`], which has two guests.
    WireGuard,
}

/// Downloads QEMU, the kernel and the packages of the default run ahead of [`run_vm`].
pub(crate) fn install(workspace: &Path) -> Result<()> {
    setup::require(&NEEDS)?;
    let dir = crate::target_dir(workspace).join("vm");
    fs::create_dir_all(&dir)?;
    setup::download(&dir.with_file_name("debs"), "apparmor")?;
    let (image, _modules) = Kernel::Stable.unpacked(workspace, &dir)?;
    qemu::machine(workspace, &image, "").map(drop)
}

/// Boots the VM, with each kernel or with this one, and fails unless every check passed.
pub(crate) fn run_vm(
    workspace: &Path,
    pintle: &Path,
    only: Option<Kernel>,
    checks: Checks,
) -> Result<()> {
    setup::require(&NEEDS)?;
    let dir = crate::target_dir(workspace).join("vm");
    fs::create_dir_all(&dir)?;
    let stripped = dir.join("pintle");
    dist::strip(pintle, &stripped)?;
    let debs = crate::target_dir(workspace).join("debs");
    let kernels = only.as_ref().map(std::slice::from_ref);
    for kernel in kernels.unwrap_or(Kernel::value_variants()) {
        let (image, modules) = kernel.unpacked(workspace, &dir)?;
        let initrd = initramfs(workspace, &dir, &debs, &stripped, &modules, checks)?;
        if matches!(checks, Checks::Default | Checks::All) {
            let log = dir.join(format!("console-{}.log", kernel.name()));
            let is_short = checks == Checks::Default;
            let suite = if is_short { "suite=short" } else { "" };
            let mut machine = qemu::machine(workspace, &image, suite)?;
            console::run(machine.arg("-initrd").arg(&initrd), &log)?;
        }
        if matches!(checks, Checks::Limits | Checks::All) {
            let log = dir.join(format!("console-{}-limits.log", kernel.name()));
            let disk = empty_disk(&dir)?;
            let mut machine = qemu::machine(workspace, &image, "suite=limits")?;
            qemu::add_disk(&mut machine, disk.path());
            console::run(machine.arg("-initrd").arg(&initrd), &log)?;
        }
        if matches!(checks, Checks::Fencing | Checks::All) {
            let log = dir.join(format!("console-{}-fencing.log", kernel.name()));
            let mut machine = qemu::machine(workspace, &image, "suite=fencing")?;
            console::run(machine.arg("-initrd").arg(&initrd), &log)?;
            let is_reset = fs::read_to_string(&log)?.contains("softdog: Initiating system reboot");
            ensure!(
                is_reset,
                "softdog did not end the VM; see {}",
                log.display()
            );
        }
        if matches!(checks, Checks::Saturation | Checks::All) {
            let log = dir.join(format!("console-{}-saturation.log", kernel.name()));
            let disk = empty_disk(&dir)?;
            // As on an SD card, requests wait in the kernel's queue and not in the device's.
            let parameters = "suite=saturation nvme.io_queue_depth=4";
            let mut machine = qemu::machine(workspace, &image, parameters)?;
            qemu::add_slow_disk(&mut machine, disk.path());
            console::run(machine.arg("-initrd").arg(&initrd), &log)?;
        }
    }
    Ok(())
}

fn empty_disk(dir: &Path) -> Result<tempfile::NamedTempFile> {
    let disk = tempfile::NamedTempFile::new_in(dir)?;
    disk.as_file().set_len(4 << 30)?;
    quiet(Command::new("mke2fs").args(["-t", "ext4"]).arg(disk.path()))?;
    Ok(disk)
}

fn initramfs(
    workspace: &Path,
    dir: &Path,
    debs: &Path,
    pintle: &Path,
    modules: &Path,
    checks: Checks,
) -> Result<PathBuf> {
    let root = dir.join("root");
    if root.exists() {
        fs::remove_dir_all(&root)?;
    }
    for sub in ["bin", "sbin", "usr/bin", "lib64"] {
        fs::create_dir_all(root.join(sub))?;
    }
    let busybox = dir.join("busybox");
    setup::unpack(&setup::download(debs, "busybox-static")?, &busybox)?;
    fs::copy(busybox.join("bin/busybox"), root.join("bin/busybox"))?;
    for applet in output(Command::new(busybox.join("bin/busybox")).arg("--list"))?.lines() {
        let link = root.join("bin").join(applet);
        if applet != "busybox" {
            symlink("/bin/busybox", link)?;
        }
    }
    let apparmor = dir.join("apparmor");
    setup::unpack(&setup::download(debs, "apparmor")?, &apparmor)?;
    symlink(
        "/usr/bin/apparmor_parser",
        root.join("sbin/apparmor_parser"),
    )?;
    let abi = Path::new("etc/apparmor.d/abi");
    fs::create_dir_all(root.join(abi))?;
    fs::copy(apparmor.join(abi).join("3.0"), root.join(abi).join("3.0"))?;
    for (program, name) in [
        (pintle, "pintle"),
        (&apparmor.join("sbin/apparmor_parser"), "apparmor_parser"),
        (&setup::debian_kubectl(workspace)?, "kubectl"),
        (&find("ip").context("there is no program `ip`")?, "ip"),
    ] {
        add_program(&root, program, name)?;
    }
    if checks == Checks::All {
        add_program(
            &root,
            &crate::test::executable(workspace, "runtime")?,
            "runtime-tests",
        )?;
    }
    if checks == Checks::WireGuard {
        wireguard::add_programs(workspace, &root)?;
    }
    pack(workspace, &root, &images::run(workspace)?, modules, checks)
}

/// Adds the scripts, images and modules to a root that has the programs, and writes an initramfs beside it.
fn pack(
    workspace: &Path,
    root: &Path,
    images: &[PathBuf],
    modules: &Path,
    checks: Checks,
) -> Result<PathBuf> {
    for sub in ["etc", "dev", "proc", "sys", "root", "vm"] {
        fs::create_dir_all(root.join(sub))?;
    }
    fs::write(root.join("etc/resolv.conf"), "nameserver 198.18.0.254\n")?;
    fs::write(root.join("etc/hosts"), "127.0.0.1 localhost\n")?;
    fs::copy(
        workspace.join("tests/manifests/web.yaml"),
        root.join("vm/web.yaml"),
    )?;
    for entry in fs::read_dir(workspace.join("tests/vm"))? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            fs::copy(entry.path(), root.join("vm").join(entry.file_name()))?;
        }
    }
    for archive in images {
        let name = archive.file_name().context("an archive has a name")?;
        fs::copy(archive, root.join("vm").join(name))?;
    }
    let loaded = add_modules(root, modules, checks)?;
    let guest = fs::read_to_string(workspace.join("tests/vm/guest.sh"))?;
    let guest = guest.replace("ALL_CHECKS", &(checks == Checks::All).to_string());
    fs::write(root.join("init"), guest.replace("MODULES", &loaded))?;
    fs::set_permissions(root.join("init"), fs::Permissions::from_mode(0o755))?;

    let initrd = root.with_file_name("initrd.cpio");
    quiet(
        Command::new("sh")
            .args([
                "-c",
                "find . -mindepth 1 | cpio --quiet -o -H newc > \"$0\"",
            ])
            .arg(&initrd)
            .current_dir(root),
    )?;
    Ok(initrd)
}

/// Copies a program and the shared libraries it names.
fn add_program(root: &Path, program: &Path, name: &str) -> Result<()> {
    let target = root.join("usr/bin").join(name);
    fs::copy(program, &target).with_context(|| format!("copying {}", program.display()))?;
    fs::set_permissions(&target, fs::Permissions::from_mode(0o755))?;
    // A static program has no libraries to list, which ldd reports as a failure.
    let libraries = output(Command::new("ldd").arg(program)).unwrap_or_default();
    for path in libraries
        .split_whitespace()
        .filter(|word| word.starts_with('/'))
    {
        let inside = root.join(path.trim_start_matches('/'));
        if let Some(parent) = inside.parent() {
            fs::create_dir_all(parent)?;
        }
        if !inside.exists() {
            fs::copy(path, &inside).with_context(|| format!("copying {path}"))?;
        }
    }
    Ok(())
}

/// Copies the needed modules with all they depend on, and gives the names for modprobe.
fn add_modules(root: &Path, modules: &Path, checks: Checks) -> Result<String> {
    let version = modules.file_name().context("a modules folder has a name")?;
    let base = modules
        .ancestors()
        .nth(3)
        .context("a modules folder lies in lib/modules")?;
    quiet(Command::new("depmod").arg("-b").arg(base).arg(version))?;
    let dep = fs::read_to_string(modules.join("modules.dep"))?;
    let mut wanted = BTreeSet::new();
    let mut found = Vec::new();
    for line in dep.lines() {
        let (file, needs) = line.split_once(':').unwrap_or((line, ""));
        let module = Path::new(file)
            .file_prefix()
            .and_then(|module| module.to_str())
            .unwrap_or_default();
        if let Some(name) = MODULES
            .iter()
            .chain(
                wireguard::MODULES
                    .iter()
                    .filter(|_| checks == Checks::WireGuard),
            )
            .find(|name| module.replace('-', "_") == **name)
        {
            found.push(*name);
            wanted.insert(file.to_owned());
            wanted.extend(needs.split_whitespace().map(str::to_owned));
        }
    }
    let inside = root.join("lib/modules").join(version);
    for file in &wanted {
        let target = inside.join(file);
        if let Some(parent) = target.parent() {
            fs::create_dir_all(parent)?;
        }
        fs::copy(modules.join(file), &target)?;
        if target.extension().is_some_and(|kind| kind == "xz") {
            quiet(Command::new("busybox").arg("unxz").arg(&target))?;
        }
    }
    let lines: Vec<_> = dep
        .lines()
        .filter(|line| wanted.contains(line.split(':').next().unwrap_or(line)))
        .collect();
    let lines = lines.join("\n").replace(".ko.xz", ".ko") + "\n";
    fs::write(inside.join("modules.dep"), lines)?;
    Ok(found.join(" "))
}
