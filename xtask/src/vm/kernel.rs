//! The kernels that the VM boots, both Debian's.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::ValueEnum;

use crate::command::output;
use crate::setup;
use crate::static_build::Arch;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kernel {
    /// Linux 6.1, Debian 12's own: the oldest that Pintle runs on
    Stable,
    /// Linux 6.12, as Debian 12 has backported it: with netkit
    Backports,
}

impl Kernel {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Stable => "stable",
            Self::Backports => "backports",
        }
    }

    /// Its image, and the folder of its modules, which are under `dir`.
    pub(super) fn unpacked(self, workspace: &Path, dir: &Path) -> Result<(PathBuf, PathBuf)> {
        let root = dir.join(format!("kernel-{}", self.name()));
        let debs = crate::target_dir(workspace).join("debs");
        let flavour = match self {
            Self::Stable => "cloud-amd64",
            Self::Backports => "6.12-cloud-amd64",
        };
        unpack(&root, Arch::Amd64, &debs, flavour)
    }
}

/// Unpacks the newest kernel of a flavour into `root`, unless one is there.
pub(super) fn unpack(
    root: &Path,
    arch: Arch,
    debs: &Path,
    flavour: &str,
) -> Result<(PathBuf, PathBuf)> {
    if !root.join("boot").exists() {
        let lists = setup::foreign(&crate::workspace(), arch.debian())?;
        let newest = format!("linux-image-{flavour}");
        let depends = output(Command::new("apt-cache").args(&lists).args([
            "depends",
            "--no-recommends",
            "--no-suggests",
            &newest,
        ]))?;
        let package = depends
            .lines()
            .filter_map(|line| line.trim().strip_prefix("Depends: "))
            .find(|name| name.starts_with("linux-image-6"))
            .with_context(|| format!("{newest} names no kernel package"))?;
        println!("vm: unpacking {package}");
        let partial = tempfile::tempdir_in(root.with_file_name(""))?;
        setup::unpack(&setup::download_for(arch, debs, package)?, partial.path())?;
        fs::rename(&partial, root)?;
    }
    let image = only_child(&root.join("boot"), "vmlinuz-")?;
    let modules = only_child(&root.join("lib/modules"), "")?;
    Ok((image, modules))
}

fn only_child(dir: &Path, prefix: &str) -> Result<PathBuf> {
    fs::read_dir(dir)
        .with_context(|| format!("reading {}", dir.display()))?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .find(|path| {
            path.file_name()
                .is_some_and(|name| name.to_string_lossy().starts_with(prefix))
        })
        .with_context(|| format!("nothing named {prefix}* in {}", dir.display()))
}
