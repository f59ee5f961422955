//! `cargo xtask vm --systemd`: the package on a stock Debian 13, in an emulated server.
//!
//! Each [`Part`] boots from a fresh disk and has a script in tests/vm/systemd/. In a [`trial`], the guest is one of three
//! servers, and is judged from outside. In the other parts it is alone, and the script has all checks.

mod client;
mod guest;
mod image;
mod invariants;
mod schedule;
mod site;
mod trial;
mod worker;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use self::guest::{Guest, Hardware};
use self::image::Image;
use self::schedule::{Outage, Round};
use self::site::Site;
use self::trial::Trial;
pub(crate) use self::worker::Worker;
use crate::command::is_root;
use crate::dist::{self, Compression, copy};
use crate::{images, released, setup, test};

/// Kernel parameters that keep Docker from starting.
const WITHOUT_DOCKER: &str =
    "systemd.mask=docker.service systemd.mask=docker.socket systemd.mask=containerd.service";

/// A script in tests/vm/systemd/.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// Seeded reboots and power cuts, with the disk, lease, carrier, clock or other servers late or absent
    Rounds,
    /// `pintle check`, a worker that becomes a server, AppArmor, and Docker after `pintle down`
    Host,
    /// A boot with SELinux enforcing
    Selinux,
    /// A boot with `ipv6.disable=1`
    NoIpv6,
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
    /// The traffic matrix over netkit, bonds, VLANs and WireGuard
    Networks,
    /// Snapshots by reflink, and `nfs` volumes on the kernel's server
    Storage,
    /// `iscsi` volumes on tgt, with open-iscsi and multipathd
    Iscsi,
}

impl Part {
    fn is_trial(self) -> bool {
        matches!(
            self,
            Self::Rounds | Self::Host | Self::Selinux | Self::NoIpv6
        )
    }

    fn kernel_parameters(self) -> &'static str {
        match self {
            Self::Rounds | Self::Host => "",
            Self::Selinux => "lsm=selinux enforcing=1",
            Self::NoIpv6 => "ipv6.disable=1",
            // Docker's units would keep all cgroup controllers enabled, and hide the faults that these scripts look for.
            _ => WITHOUT_DOCKER,
        }
    }
}

#[derive(Default, clap::Args)]
pub(crate) struct SystemdOptions {
    /// The seed of the part `rounds`
    #[arg(long, default_value_t, requires = "systemd")]
    seed: u64,
    /// Run these rounds of the seed instead of 1 to 10
    #[arg(
        long,
        value_name = "N,...",
        value_delimiter = ',',
        requires = "systemd"
    )]
    rounds: Vec<std::num::NonZeroUsize>,
    /// Give the guest a root shell on a socket, and keep it running after a failure until it is powered off
    #[arg(long, requires = "systemd")]
    keep: bool,
}

impl SystemdOptions {
    fn rounds_of(&self, part: Part) -> Vec<Round> {
        let seeded = |number| schedule::round(self.seed, number);
        match part {
            Part::Rounds if self.rounds.is_empty() => (1..=schedule::CYCLE).map(seeded).collect(),
            Part::Rounds => self.rounds.iter().map(|it| seeded(it.get())).collect(),
            Part::Host => vec![Round::plain(Outage::Reboot)],
            _ => Vec::new(),
        }
    }
}

/// Packages `pintle` and runs these parts, or all if none is named. Fails unless every check passed.
pub(crate) fn run_systemd(
    workspace: &Path,
    pintle: &Path,
    parts: &[Part],
    options: &SystemdOptions,
) -> Result<()> {
    let parts = match parts {
        [] => Part::value_variants(),
        named => named,
    };
    ensure!(is_root(), "must run as root to build the VM's file system");
    ensure!(
        parts.contains(&Part::Rounds) || (options.seed == 0 && options.rounds.is_empty()),
        "invalid parts: expected `rounds` with --seed or --rounds"
    );
    setup::require(&[
        ("mke2fs", "e2fsprogs"),
        ("ip", "iproute2"),
        ("losetup", "mount"),
    ])?;
    let dir = std::path::absolute(crate::target_dir(workspace).join("vm/systemd"))?;
    fs::create_dir_all(&dir)?;
    let lock = fs::File::create(dir.join("lock"))?;
    lock.try_lock().context("another run uses the VM")?;
    let image = Image::cached(workspace)?;
    let inputs = empty(dir.join("inputs"))?;
    add_inputs(workspace, pintle, parts, &inputs)?;

    let mut failures = Vec::new();
    for &part in parts {
        let name = part.to_possible_value().context("unnamed part")?;
        let name = name.get_name();
        let logs = empty(dir.join(name))?;
        println!("vm: part {name}, logs in {}", logs.display());
        fs::write(inputs.join("part"), name)?;
        // The last disks stay after the run, for inspection with debugfs.
        let disks = image.install(&inputs, &empty(dir.join("disks"))?, part.is_trial())?;
        let mut site = Site::new(workspace, &logs)?;
        let hardware = Hardware {
            disks,
            cpus: 2,
            tap: site::TAP.to_owned(),
            mac: site::GUEST_MAC.to_owned(),
        };
        let mut guest = Guest::new(
            workspace,
            &site.lan,
            hardware,
            &logs,
            part.kernel_parameters(),
            options.keep,
        )?;
        let result = if part.is_trial() {
            Trial::start(&mut guest, &mut site, pintle, &inputs, options.seed)
                .and_then(|trial| trial.run(&options.rounds_of(part)))
        } else {
            run_script(&mut guest)
        };
        site.save_logs()?;
        match result {
            Ok(()) => println!("vm: part {name} passed"),
            Err(error) => {
                let failure = format!("part {name} failed (logs in {}): {error:#}", logs.display());
                println!("vm: {failure}");
                failures.push(failure);
                guest.examine();
            }
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Boots the guest as often as its script requests.
fn run_script(guest: &mut Guest) -> Result<()> {
    loop {
        guest.boot(&[])?;
        if !guest.call("next_boot")?.reboot {
            return Ok(());
        }
        guest.stop(Outage::Reboot)?;
    }
}

fn empty(dir: PathBuf) -> Result<PathBuf> {
    if dir.exists() {
        fs::remove_dir_all(&dir)?;
    }
    fs::create_dir(&dir)?;
    Ok(dir)
}

/// Collects what becomes the guest's /vm.
fn add_inputs(workspace: &Path, pintle: &Path, parts: &[Part], inputs: &Path) -> Result<()> {
    let tests = workspace.join("tests");
    copy(&tests, &["vm/systemd/."], inputs)?;
    copy(&tests, &["conformance", "manifests"], &inputs.join("tests"))?;
    fs::copy(setup::debian_kubectl(workspace)?, inputs.join("kubectl"))?;
    let mut archives = images::run(workspace)?;
    if parts.contains(&Part::Package) {
        dist::package(workspace, pintle, inputs, Compression::Fast)?;
        archives.push(images::build_if_missing(
            workspace,
            &images::postgres::RECIPE,
        )?);
    } else {
        dist::deb(workspace, pintle, inputs)?;
    }
    if parts.contains(&Part::Upgrade) {
        let last = released::binary(workspace, &released::LAST)?;
        dist::deb(workspace, &last, &inputs.join("last"))?;
    }
    for (part, name) in [(Part::Pods, "privileged"), (Part::Networks, "cluster")] {
        if parts.contains(&part) {
            dist::strip(&test::executable(workspace, name)?, &inputs.join(name))?;
            // The guest's tests take /vm for the target directory.
            crate::peers::kubectl(workspace)?;
            let tools = crate::target_dir(workspace).join("tools");
            copy(&tools, &["kubectl-trixie"], &inputs.join("tools"))?;
        }
    }
    fs::create_dir(inputs.join("images"))?;
    for archive in archives {
        let name = archive.file_name().context("invalid archive name")?;
        fs::copy(&archive, inputs.join("images").join(name))?;
    }
    Ok(())
}
