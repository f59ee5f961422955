//! Debian 13's QEMU, unpacked under target/tools with all its libraries.
//!
//! Debian 12's is not used: before 8.1, QEMU can execute stale code while the guest kernel patches itself on a busy host.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::setup;
use crate::static_build::Arch;

/// An emulated machine that boots `kernel` with these extra parameters. It has no NIC, its console
/// is standard output, and QEMU exits when the guest reboots or panics.
pub(super) fn machine(workspace: &Path, kernel: &Path, parameters: &str) -> Result<Command> {
    let mut qemu = emulator(workspace, Arch::Amd64, kernel)?;
    // The features of later CPUs, such as AVX, ERMS and five-level paging, are slow to emulate.
    qemu.args(["-cpu", "Nehalem"])
        .arg("-append")
        // The kernel's timer check fails spuriously when the host is busy. Page table isolation is slow to emulate.
        // With `norandmaps`, QEMU reuses its translation of a program at the next start.
        .arg(format!(
            "console=ttyS0 quiet panic=-1 no_timer_check mitigations=off norandmaps {parameters}"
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
    machine
        .args(["-device", "nvme,drive=root,serial=root", "-drive"])
        .arg(drive("root", image) + options);
}

/// The value of `-drive` for a raw image. The host does not sync it, but it has every write that the guest has completed.
pub(super) fn drive(id: &str, image: &Path) -> String {
    format!(
        "id={id},if=none,format=raw,cache=unsafe,file={}",
        escape(image)
    )
}

/// A path as a value in a list of options.
pub(super) fn escape(path: &Path) -> String {
    path.to_string_lossy().replace(',', ",,")
}

fn program(workspace: &Path, arch: Arch) -> Result<Command> {
    let name = format!("qemu-system-{}", arch.gnu());
    let package = match arch {
        Arch::Amd64 => "qemu-system-x86",
        Arch::Arm64 => "qemu-system-arm",
    };
    let package = setup::Debian13Package::unpack(workspace, package)?;
    let mut qemu = package.command(&format!("usr/bin/{name}"));
    qemu.env("QEMU_MODULE_DIR", package.libraries.join("qemu"));
    for firmware in ["qemu", "seabios"] {
        qemu.arg("-L")
            .arg(package.root.join("usr/share").join(firmware));
    }
    Ok(qemu)
}
