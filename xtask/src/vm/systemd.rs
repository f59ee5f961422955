//! `cargo xtask vm --systemd`: the packaged node on Debian 12 with systemd, cgroup v2, AppArmor and swap.
//!
//! The base system is bootstrapped once and cached. Each [`Part`] boots from a fresh disk,
//! with tests/vm/systemd/etc/ merged into /etc and the test's inputs in /vm. To extend the test, add
//! checks to tests/vm/systemd/PART.sh and the packages they need to [`PACKAGES`].

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use super::{Kernel, console, qemu};
use crate::command::{is_root, quiet};
use crate::dist::{self, Compression, copy};
use crate::{images, released, setup, test};

/// Installed in the guest besides Debian's essential packages. A change invalidates the cache.
const PACKAGES: &str = "apparmor,busybox,ca-certificates,dbus,docker.io,e2fsprogs,iproute2,kmod,\
    openjdk-17-jre-headless,systemd-sysv,udev,xfsprogs";

/// The NFS server and client, with the libraries that the base system lacks.
const NFS_PACKAGES: &str = "libwrap0,netbase,nfs-common,nfs-kernel-server,rpcbind";

/// The iSCSI initiator, a target and multipath, likewise.
const ISCSI_PACKAGES: &str = "libaio1,libibverbs1,libisns0,libnl-3-200,libnl-route-3-200,\
    libopeniscsiusr,librdmacm1,multipath-tools,open-iscsi,tgt";

/// Debian's cloud kernel has NVMe and ext4 built in, so it needs no initramfs. Docker runs only
/// in a pod.
const KERNEL_PARAMETERS: &str = "root=/dev/nvme0n1 rootwait rw systemd.show_status=false \
    systemd.mask=serial-getty@ttyS0.service systemd.mask=getty.target systemd.mask=timers.target \
    systemd.mask=docker.service systemd.mask=docker.socket systemd.mask=containerd.service \
    systemd.wants=vm-test.service";

/// A script in tests/vm/systemd/.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// Limits through reloads of systemd, restarts of the unit and a reboot
    Cgroups,
    /// A JVM, Docker and systemd in pods
    Workloads,
    /// The upgrade from the last release, with running pods
    Upgrade,
    /// The end-to-end tests of pods, against the installed node
    Pods,
    /// Memory figures under each setting of transparent huge pages
    Memory,
    /// Installation, shutdown, removal and volume quotas
    Package,
    /// The traffic matrix over netkit, bonds, VLANs and WireGuard, on Linux 6.12
    Networks,
    /// Snapshots by reflink, and `nfs` volumes on the kernel's server
    Storage,
    /// `iscsi` volumes on tgt, with open-iscsi and multipathd
    Iscsi,
}

/// Packages `pintle` and runs these parts, or all if none is named. Fails unless every check passed.
pub(crate) fn run_systemd(workspace: &Path, pintle: &Path, parts: &[Part]) -> Result<()> {
    let parts = match parts {
        [] => Part::value_variants(),
        named => named,
    };
    ensure!(is_root(), "must run as root to build the VM's file system");
    setup::require(&[("mke2fs", "e2fsprogs"), ("depmod", "kmod")])?;
    let dir = crate::target_dir(workspace).join("vm");
    fs::create_dir_all(&dir)?;

    let staging = tempfile::tempdir_in(&dir)?;
    let root = staging.path().join("root");
    setup::bootstrap::unpack(workspace, PACKAGES, &root)?;
    add_inputs(workspace, pintle, parts, &root)?;

    let mut failures = Vec::new();
    for part in parts {
        let kernel = match part {
            Part::Networks => Kernel::Backports,
            _ => Kernel::Stable,
        };
        let (image, modules) = kernel.unpacked(workspace, &dir)?;
        add_modules(&modules, &root)?;
        let part = part.to_possible_value().context("unnamed part")?;
        let name = part.get_name();
        fs::write(root.join("vm/part"), name)?;
        let mut machine = qemu::machine(workspace, &image, KERNEL_PARAMETERS)?;
        // The last disk stays after the run, for inspection with debugfs.
        let disk = dir.join("systemd.ext4");
        fs::File::create(&disk)?.set_len(8 << 30)?;
        quiet(
            Command::new("mke2fs")
                .args(["-t", "ext4", "-d"])
                .args([&root, &disk]),
        )?;
        qemu::add_disk(&mut machine, &disk);
        let log = dir.join(format!("console-systemd-{name}.log"));
        if let Err(error) = console::run(&mut machine, &log) {
            failures.push(format!("{error:#}"));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

fn add_modules(modules: &Path, root: &Path) -> Result<()> {
    let release = modules.file_name().context("invalid modules directory")?;
    let installed = root.join("usr/lib/modules").join(release);
    if installed.exists() {
        return Ok(());
    }
    copy(modules, &["."], &installed)?;
    quiet(Command::new("depmod").arg("-b").arg(root).arg(release))
}

fn add_inputs(workspace: &Path, pintle: &Path, parts: &[Part], root: &Path) -> Result<()> {
    let (tests, inputs) = (workspace.join("tests"), root.join("vm"));
    copy(&tests, &["vm/systemd/etc"], root)?;
    copy(&tests, &["vm/systemd/."], &inputs)?;
    copy(&tests, &["conformance", "manifests"], &inputs.join("tests"))?;
    dist::package(workspace, pintle, &inputs, Compression::Fast)?;
    fs::copy(
        setup::debian_kubectl(workspace)?,
        root.join("usr/bin/kubectl"),
    )?;
    if parts.contains(&Part::Upgrade) {
        let last = released::binary(workspace, &released::LAST)?;
        dist::package(workspace, &last, &inputs.join("last"), Compression::Fast)?;
    }
    if parts.contains(&Part::Pods) {
        let tests = test::executable(workspace, "privileged")?;
        dist::strip(&tests, &inputs.join("privileged"))?;
    }
    if parts.contains(&Part::Pods) || parts.contains(&Part::Networks) {
        // The guest's tests take /vm for the target directory.
        crate::peers::kubectl(workspace)?;
        let tools = crate::target_dir(workspace).join("tools");
        copy(&tools, &["kubectl-trixie"], &inputs.join("tools"))?;
    }
    if parts.contains(&Part::Networks) {
        let tests = test::executable(workspace, "cluster")?;
        dist::strip(&tests, &inputs.join("cluster"))?;
        let debs = crate::target_dir(workspace).join("debs");
        let wireguard = setup::download(&debs, "wireguard-tools")?;
        setup::unpack(&wireguard, &inputs.join("wireguard"))?;
    }
    for (part, packages, name) in [
        (Part::Storage, NFS_PACKAGES, "nfs"),
        (Part::Iscsi, ISCSI_PACKAGES, "iscsi"),
    ] {
        let debs = crate::target_dir(workspace).join("debs");
        for package in packages.split(',').filter(|_| parts.contains(&part)) {
            setup::unpack(&setup::download(&debs, package)?, &inputs.join(name))?;
        }
    }
    let mut archives = images::run(workspace)?;
    if parts.contains(&Part::Package) {
        let postgres = images::build_if_missing(workspace, &images::postgres::RECIPE)?;
        archives.push(postgres);
    }
    fs::create_dir(inputs.join("images"))?;
    quiet(Command::new("cp").args(archives).arg(inputs.join("images")))
}
