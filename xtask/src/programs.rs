//! `cargo xtask programs`: runs unmodified third-party programs, each against a new cluster of two lab machines.
//!
//! A program is a directory in `tests/programs`. CONTRIBUTING.md lists its files, and `lib.sh` there the variables
//! that its script receives. [`ceph`] has a larger cluster, and comes from Debian.

mod ceph;
mod script;

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use pintle_lab::{Cluster, Lan};
use serde_json::json;

use self::script::Script;
use crate::command::{is_root, quiet};
use crate::images::{self, Recipe};
use crate::{setup, target_dir};

const SOURCES: &str = "tests/programs";
const SCRIPT_TIMEOUT: Duration = Duration::from_mins(20);
/// The lab's router refuses queries at once, so that no lookup waits for an unreachable nameserver.
const DNS_CONFIG: &str = "dns: {upstreams: ['198.18.0.254:53']}\n";

/// What conda's environments expect of a system. Pods mount an environment from the host, which saves packing gigabytes.
const BASE_IMAGE: Recipe = Recipe {
    file: "programs-base",
    reference: "localhost/base:12",
    packages: &[
        "base-files",
        "base-passwd",
        "bash",
        "busybox-static",
        "libc6",
        "libtinfo6",
        "netbase",
    ],
    prepare: Some(|root, _| {
        Ok(std::os::unix::fs::symlink(
            "/bin/busybox",
            root.join("usr/bin/env"),
        )?)
    }),
    config: || json!({"Env": ["PATH=/usr/bin:/bin"], "Cmd": ["bash"]}),
};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Directories of tests/programs; by default all
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// A binary built before, instead of a fresh release build
    #[arg(long, value_name = "FILE")]
    pintle: Option<PathBuf>,
    /// Install the programs without running them
    #[arg(long, conflicts_with = "pintle")]
    install_only: bool,
    /// After a failure, keep the cluster until the script `enter` among the logs is deleted
    #[arg(long, conflicts_with = "install_only")]
    keep: bool,
    /// For ceph: the binary that the VMs run until the upgrade, such as the last release's
    #[arg(long, value_name = "FILE", conflicts_with = "install_only")]
    upgrade_from: Option<PathBuf>,
}

pub(crate) fn run(workspace: &Path, options: Options) -> Result<()> {
    let programs = select(workspace, &options.names)?;
    ensure!(
        options.upgrade_from.is_none() || programs.iter().any(Program::is_ceph),
        "invalid programs: expected `ceph` with --upgrade-from"
    );
    ensure!(is_root(), "this task needs root");
    setup::require(&[
        ("ip", "iproute2"),
        ("ethtool", "ethtool"),
        ("nft", "nftables"),
        ("envsubst", "gettext-base"),
    ])?;
    for program in &programs {
        let installed = if program.is_ceph() {
            ceph::install(workspace, program).map(drop)
        } else {
            images::build_if_missing(workspace, &BASE_IMAGE).and_then(|_| program.install())
        };
        installed.with_context(|| format!("failed to install {}", program.name))?;
    }
    if options.install_only {
        return Ok(());
    }
    let pintle = crate::binary(workspace, options.pintle)?;
    let pintle = pintle
        .canonicalize()
        .with_context(|| format!("failed to find {}", pintle.display()))?;
    let mut failed = Vec::new();
    for program in &programs {
        let (name, start) = (program.name.as_str(), Instant::now());
        println!("{name}: running, with logs in {}", program.logs.display());
        let result = if program.is_ceph() {
            let old = options.upgrade_from.as_deref().unwrap_or(&pintle);
            ceph::run(workspace, program, &pintle, old, options.keep)
        } else {
            let image = images::build_if_missing(workspace, &BASE_IMAGE)?;
            program.run(&pintle, &image, options.keep)
        };
        match result {
            Ok(()) => println!("{name}: passed in {} s", start.elapsed().as_secs()),
            Err(error) => {
                println!("{name}: FAILED: {error:#}");
                failed.push(name);
            }
        }
    }
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}

/// The named programs, or all if none is named.
fn select(workspace: &Path, names: &[String]) -> Result<Vec<Program>> {
    let mut known = Vec::new();
    for entry in fs::read_dir(workspace.join(SOURCES))? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            known.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    known.sort();
    let target = std::path::absolute(target_dir(workspace))?;
    let program = |name: &String| {
        ensure!(
            known.contains(name),
            "invalid program {name:?}: expected one of {}",
            known.join(", ")
        );
        Ok(Program {
            name: name.clone(),
            source: workspace.join(SOURCES).join(name),
            prefix: target.join("tools/programs").join(name),
            logs: target.join("programs").join(name),
        })
    };
    let names = if names.is_empty() { &known } else { names };
    names.iter().map(program).collect()
}

struct Program {
    name: String,
    source: PathBuf,
    /// Its conda environment, or what else is installed for it.
    prefix: PathBuf,
    logs: PathBuf,
}

impl Program {
    fn is_ceph(&self) -> bool {
        self.name == "ceph"
    }

    /// One of its files. A missing one is empty.
    fn read(&self, file: &str) -> Result<String> {
        let path = self.source.join(file);
        match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
            read => read.with_context(|| format!("failed to read {}", path.display())),
        }
    }

    /// Recreates the environment if its versions have changed or its installation was interrupted.
    fn install(&self) -> Result<()> {
        let kubectl = format!("kubernetes-client={}", setup::KUBERNETES_VERSION);
        let (conda, pypi) = (self.read("conda.txt")?, self.read("requirements.txt")?);
        let (stamp, wanted) = (
            self.prefix.join("installed"),
            format!("{kubectl}\n{conda}{pypi}{}", self.read("constraints.txt")?),
        );
        if fs::read_to_string(&stamp).is_ok_and(|installed| installed == wanted) {
            return Ok(());
        }
        if self.prefix.exists() {
            fs::remove_dir_all(&self.prefix)?;
        }
        let packages: Vec<_> = conda.lines().chain([kubectl.as_str()]).collect();
        setup::conda(&self.prefix, &packages.join(" "))?;
        if !pypi.is_empty() {
            quiet(
                Command::new(self.prefix.join("bin/python"))
                    .args([
                        "-s",
                        "-m",
                        "pip",
                        "install",
                        "--no-compile",
                        "--requirement",
                    ])
                    .arg(self.source.join("requirements.txt"))
                    .arg("--constraint")
                    .arg(self.source.join("constraints.txt")),
            )?;
        }
        Ok(fs::write(stamp, wanted)?)
    }

    fn run(&self, pintle: &Path, image: &Path, is_kept: bool) -> Result<()> {
        let lan = Lan::new()?;
        lan.route(&[0])?;
        let builder = Cluster::builder(pintle)
            .lan(&lan)
            .server("server", 1)
            .worker("agent", 2);
        let mut cluster = builder
            .config(DNS_CONFIG)
            .server_config(&self.read("server.yaml")?)
            .images([image])
            .prepare()?;
        cluster.nodes[0].machine.set_hostname("server");
        cluster.nodes[1].machine.set_hostname("agent");
        cluster.start()?;
        let mut script = Script::new(self, &cluster, &[&self.prefix.join("bin")])?;
        script.set("IMAGE", BASE_IMAGE.reference);
        script.set("AGENT_CGROUP", cluster.nodes[1].machine.cgroup());
        script.run(SCRIPT_TIMEOUT, is_kept, || Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_has_each_programs_pinned_versions() {
        let workspace = crate::workspace();
        let manual = fs::read_to_string(workspace.join("docs/compatibility.md")).unwrap();
        for program in select(&workspace, &[]).unwrap() {
            let task = format!("`programs {}`", program.name);
            let row = manual.lines().find(|it| it.contains(&task)).expect(&task);
            let pins = ["conda.txt", "requirements.txt"].map(|it| program.read(it).unwrap());
            for pin in pins.concat().lines() {
                let (_, version) = pin.rsplit_once('=').expect(pin);
                assert!(row.contains(version), "{pin} is missing from {row}");
            }
        }
    }

    #[test]
    fn an_unknown_name_is_refused_with_the_known_ones() {
        let error = select(&crate::workspace(), &["../vm".into()])
            .err()
            .unwrap();
        assert!(error.to_string().contains("patroni, spark"), "{error}");
    }
}
