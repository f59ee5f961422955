//! `cargo xtask vm --systemd`: the .deb and the tarball on Debian 12, booted with systemd.
//!
//! The base system is bootstrapped once and cached in target/vm/. Each run builds a fresh disk from
//! it, with tests/vm/systemd/etc/ merged into /etc and the test's inputs in /vm. To extend the test,
//! add checks to tests/vm/systemd/guest.sh and the packages they need to [`PACKAGES`].

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use sha2::{Digest, Sha256};

use super::{Kernel, console, qemu};
use crate::command::{is_root, output, quiet};
use crate::dist::{self, Compression, copy};
use crate::{images, setup};

/// Installed in the guest besides Debian's essential packages. A change invalidates the cache.
const PACKAGES: &str =
    "busybox,ca-certificates,dbus,e2fsprogs,iproute2,kmod,systemd-sysv,udev,xfsprogs";

/// Debian's cloud kernel has NVMe and ext4 built in, so it needs no initramfs.
const KERNEL_PARAMETERS: &str = "root=/dev/nvme0n1 rootwait rw systemd.show_status=false \
    systemd.mask=serial-getty@ttyS0.service systemd.mask=getty.target systemd.mask=timers.target \
    systemd.wants=vm-test.service mitigations=off";

/// Packages `pintle`, boots the VM and fails unless every check of the guest passed.
pub(crate) fn run_systemd(workspace: &Path, pintle: &Path) -> Result<()> {
    ensure!(is_root(), "must run as root to build the VM's file system");
    setup::require(&[("mke2fs", "e2fsprogs"), ("depmod", "kmod")])?;
    let dir = crate::target_dir(workspace).join("vm");
    fs::create_dir_all(&dir)?;
    let (image, modules) = Kernel::Stable.unpacked(workspace, &dir)?;
    let mut machine = qemu::machine(workspace, &image, KERNEL_PARAMETERS)?;

    let staging = tempfile::tempdir_in(&dir)?;
    let root = staging.path().join("root");
    fs::create_dir(&root)?;
    let base = base_system(&dir)?;
    quiet(
        Command::new("tar")
            .args(["--numeric-owner", "-xf"])
            .arg(base)
            .arg("-C")
            .arg(&root),
    )?;
    let release = modules.file_name().context("invalid modules directory")?;
    copy(
        &modules,
        &["."],
        &root.join("usr/lib/modules").join(release),
    )?;
    quiet(Command::new("depmod").arg("-b").arg(&root).arg(release))?;
    add_test(workspace, pintle, &root)?;

    // The disk stays after the run, for inspection with debugfs.
    let disk = dir.join("systemd.ext4");
    fs::File::create(&disk)?.set_len(4 << 30)?;
    quiet(
        Command::new("mke2fs")
            .args(["-t", "ext4", "-d"])
            .arg(&root)
            .arg(&disk),
    )?;
    staging.close()?;

    let disk = disk.to_string_lossy().replace(',', ",,");
    machine
        .args(["-device", "nvme,drive=root,serial=root", "-drive"])
        .arg(format!(
            "id=root,if=none,format=raw,cache=unsafe,file={disk}"
        ));
    console::run(&mut machine, &dir.join("console-systemd.log"))
}

fn add_test(workspace: &Path, pintle: &Path, root: &Path) -> Result<()> {
    let (tests, inputs) = (workspace.join("tests"), root.join("vm"));
    copy(&tests, &["vm/systemd/etc"], root)?;
    copy(&tests, &["vm/systemd/guest.sh", "manifests"], &inputs)?;
    dist::package(workspace, pintle, &inputs, Compression::Fast)?;
    fs::copy(
        setup::debian_kubectl(workspace)?,
        root.join("usr/bin/kubectl"),
    )?;
    quiet(
        Command::new("cp")
            .args(images::run(workspace)?)
            .arg(images::build_if_missing(
                workspace,
                &images::postgres::RECIPE,
            )?)
            .arg(&inputs),
    )
}

/// A tar archive of a minimal Debian 12, from the mirror that the host uses.
fn base_system(dir: &Path) -> Result<PathBuf> {
    let key = hex::encode(&Sha256::digest(PACKAGES)[..4]);
    let archive = dir.join(format!("bookworm-{key}.tar"));
    if archive.exists() {
        return Ok(archive);
    }
    println!("vm: bootstrapping Debian 12");
    setup::require(&[("mmdebstrap", "mmdebstrap")])?;
    let mirror = &setup::mirror()?;
    // The host's settings for that mirror, such as a proxy.
    let settings = ["http", "https", "Check-Date", "Check-Valid-Until"];
    let settings = output(
        Command::new("apt-config")
            .args(["dump", "--no-empty"])
            .args(settings.map(|name| format!("Acquire::{name}"))),
    )?;
    let partial = archive.with_extension("partial.tar");
    quiet(
        Command::new("mmdebstrap")
            .args([
                "--mode=unshare",
                "--variant=essential",
                "--include",
                PACKAGES,
            ])
            .args(settings.lines().map(|line| format!("--aptopt={line}")))
            .arg("--customize-hook=rm -f \"$1/etc/resolv.conf\" \"$1/etc/hostname\"")
            .arg("bookworm")
            .arg(&partial)
            .arg(mirror),
    )?;
    fs::rename(partial, &archive)?;
    Ok(archive)
}
