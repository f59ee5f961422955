//! Finds QEMU: on the PATH, or else Debian's packages unpacked under target/tools.
//!
//! The packages are never installed, because apt would remove a `qemu-utils` of another version.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::command::{find, output, quiet};
use crate::setup;
use crate::static_build::Arch;

/// An emulated machine that boots `kernel` with these extra parameters. It has no NIC, its console
/// is standard output, and QEMU exits when the guest reboots or panics.
pub(super) fn machine(workspace: &Path, kernel: &Path, parameters: &str) -> Result<Command> {
    let mut qemu = emulator(workspace, Arch::Amd64, kernel)?;
    // QEMU before 8.0 gets the flags wrong after `cmpxchg16b`, which crashes Linux 6.12.
    // The features of later CPUs, such as AVX, ERMS and five-level paging, are slow to emulate.
    qemu.args(["-cpu", "Nehalem,-cx16"])
        .arg("-append")
        // The kernel's timer check fails spuriously when the host is busy.
        .arg(format!(
            "console=ttyS0 quiet panic=-1 no_timer_check {parameters}"
        ));
    Ok(qemu)
}

/// The same with an arm64 processor.
pub(super) fn arm64(
    workspace: &Path,
    cpu: &str,
    kernel: &Path,
    parameters: &str,
) -> Result<Command> {
    let mut qemu = emulator(workspace, Arch::Arm64, kernel)?;
    qemu.args(["-machine", "virt", "-cpu", cpu, "-append"])
        // Page table isolation and the self-tests of ciphers are slow to emulate.
        .arg(format!(
            "console=ttyAMA0 quiet panic=-1 mitigations=off kpti=0 cryptomgr.notests {parameters}"
        ));
    Ok(qemu)
}

fn emulator(workspace: &Path, arch: Arch, kernel: &Path) -> Result<Command> {
    let mut qemu = program(workspace, arch)?;
    qemu.args(["-accel", "tcg,thread=multi", "-m", "3072", "-smp", "2"])
        .args(["-nographic", "-no-reboot", "-nic", "none", "-kernel"])
        .arg(kernel);
    Ok(qemu)
}

/// Attaches a raw image as /dev/nvme0n1. Debian's cloud kernel has that driver and ext4 built in.
pub(super) fn add_disk(machine: &mut Command, image: &Path) {
    add_drive(machine, image, "");
}

/// The same with the write speed of an SD card.
pub(super) fn add_slow_disk(machine: &mut Command, image: &Path) {
    let limits = ",throttling.bps-write=20000000,throttling.iops-write=500";
    add_drive(machine, image, limits);
}

fn add_drive(machine: &mut Command, image: &Path, options: &str) {
    let image = image.to_string_lossy().replace(',', ",,");
    machine
        .args(["-device", "nvme,drive=root,serial=root", "-drive"])
        .arg(format!(
            "id=root,if=none,format=raw,cache=unsafe,file={image}{options}"
        ));
}

fn program(workspace: &Path, arch: Arch) -> Result<Command> {
    let name = format!("qemu-system-{}", arch.gnu());
    let package = match arch {
        Arch::Amd64 => "qemu-system-x86",
        Arch::Arm64 => "qemu-system-arm",
    };
    if let Some(program) = find(&name) {
        return Ok(Command::new(program));
    }
    let tools = crate::target_dir(workspace).join("tools");
    let root = tools.join(package);
    // A cached tree also depends on libraries of the host, which may have changed.
    if quiet(unpacked(&root, &name)?.arg("--version")).is_err() {
        println!("vm: unpacking Debian's QEMU");
        fs::create_dir_all(&tools)?;
        setup::refresh_package_lists()?;
        unpack(&tools, &root, package).or_else(|_| {
            setup::update(&[])?;
            unpack(&tools, &root, package)
        })?;
    }
    unpacked(&root, &name)
}

fn unpacked(root: &Path, name: &str) -> Result<Command> {
    let libraries = ["usr/lib", "lib"].map(|dir| root.join(dir).join("x86_64-linux-gnu"));
    let mut qemu = Command::new(root.join("usr/bin").join(name));
    qemu.env("QEMU_MODULE_DIR", libraries[0].join("qemu"))
        .env("LD_LIBRARY_PATH", std::env::join_paths(&libraries)?);
    for base in [root.join("usr/share"), PathBuf::from("/usr/share")] {
        for firmware in ["qemu", "seabios"] {
            qemu.arg("-L").arg(base.join(firmware));
        }
    }
    Ok(qemu)
}

/// Unpacks into `root` the packages that installing QEMU would add to this host.
fn unpack(tools: &Path, root: &Path, package: &str) -> Result<()> {
    let plan = [
        "--simulate",
        "install",
        "--reinstall",
        "--no-install-recommends",
        package,
    ];
    let plan = output(Command::new("apt-get").args(plan))?;
    let packages = plan
        .lines()
        .filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next());
    let staging = tempfile::tempdir_in(tools)?;
    let [debs, files] = ["debs", "files"].map(|name| staging.path().join(name));
    fs::create_dir(&debs)?;
    quiet(
        Command::new("apt-get")
            .arg("download")
            .args(packages)
            .current_dir(&debs),
    )?;
    for deb in fs::read_dir(&debs)? {
        setup::unpack(&deb?.path(), &files)?;
    }
    if root.exists() {
        fs::remove_dir_all(root)?;
    }
    Ok(fs::rename(files, root)?)
}
