//! The guest as a worker of a lab cluster, for tests that need a kernel or a watchdog of the node's own.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use pintle_lab::{Lan, Node};

use super::WITHOUT_DOCKER;
use super::guest::{Guest, Hardware};
use super::image::Image;
use super::schedule::Outage;
use crate::dist::{copy, write};
use crate::setup;

/// A VM with one CPU on link 0. Dropping it cuts the power and removes the disk.
pub(crate) struct Worker {
    guest: Guest,
    _disks: tempfile::TempDir,
}

impl Worker {
    /// Installs the tools and builds the base disk ahead of [`Self::new`].
    pub(crate) fn install(workspace: &Path) -> Result<()> {
        setup::require(&[("mke2fs", "e2fsprogs"), ("losetup", "mount")])?;
        setup::debian_kubectl(workspace)?;
        Image::cached(workspace).map(drop)
    }

    /// A machine at 198.18.0.`host` that is powered off, with its logs in `logs/NAME`.
    pub(crate) fn new(
        workspace: &Path,
        lan: &Lan,
        name: &str,
        host: u8,
        logs: &Path,
    ) -> Result<Self> {
        let logs = super::empty(logs.join(name))?;
        let dir = tempfile::tempdir_in(&logs)?;
        let inputs = dir.path().join("inputs");
        copy(&workspace.join("tests"), &["vm/systemd/."], &inputs)?;
        fs::copy(setup::debian_kubectl(workspace)?, inputs.join("kubectl"))?;
        let interfaces = format!(
            "auto lo\niface lo inet loopback\n\nallow-hotplug eno1\niface eno1 inet static\n  address 198.18.0.{host}/24\n  gateway 198.18.0.254\n"
        );
        for (file, text) in [
            ("part", "worker"),
            ("etc/hostname", name),
            ("etc/hosts", &format!("127.0.0.1 localhost {name}\n")),
            ("etc/resolv.conf", "nameserver 198.18.0.254\n"),
            ("etc/network/interfaces", &interfaces),
        ] {
            write(&inputs.join(file), text)?;
        }
        lan.netns().ip(&format!(
            "tuntap add {name} mode tap\nlink set {name} master br0 up"
        ))?;
        let hardware = Hardware {
            disks: Image::cached(workspace)?.install(&inputs, dir.path(), false)?,
            // More would oversubscribe a small host.
            cpus: 1,
            tap: name.to_owned(),
            mac: format!("02:02:00:00:00:{host:02x}"),
        };
        Ok(Self {
            guest: Guest::new(workspace, lan, hardware, &logs, WITHOUT_DOCKER, false)?,
            _disks: dir,
        })
    }

    /// Installs `pintle`, boots the machine and joins it. It gets a copy of the server's images, because an import
    /// takes minutes under emulation.
    pub(crate) fn join(&mut self, pintle: &Path, server: &Node) -> Result<()> {
        let disks = &self.guest.hardware.disks;
        disks.add(pintle, "/usr/local/bin/pintle")?;
        let images = server.machine.dir().join("data/agent/images");
        disks.add(&images, "/var/lib/pintle/agent/images")?;
        self.power_on()?;
        let token = server.pintle(&["token", "create", "--ttl", "30m"])?;
        let (token, address) = (token.trim(), server.api_address());
        let join = format!("PINTLE_TOKEN={token} pintle agent --systemd --join {address}");
        let (has_joined, output) = self.run(&join).context("failed to join")?;
        ensure!(has_joined, "failed to join: {output}");
        Ok(())
    }

    /// Runs a line of Bash as root, and returns whether it succeeded, and its output.
    pub(crate) fn run(&mut self, line: &str) -> Result<(bool, String)> {
        self.guest.try_run(line)
    }

    /// Boots the machine, and waits for its shell.
    pub(crate) fn power_on(&mut self) -> Result<()> {
        self.guest.boot(&[])
    }

    /// Cuts the power: peers get no FIN or RST, and the page cache is lost.
    pub(crate) fn power_off(&mut self) -> Result<()> {
        self.guest.stop(Outage::PowerCut)
    }

    /// Reboots through systemd. Fails if the watchdog or a panic ends the shutdown.
    pub(crate) fn reboot(&mut self) -> Result<()> {
        self.guest.stop(Outage::Reboot)?;
        self.power_on()
    }
}
