//! `cargo xtask setup`: installs what building, the demo and the tests need and a fresh Debian 12 or 13 lacks. Each need
//! is checked first, so a second run does nothing.
//!
//! Without root, or on another distribution, it installs what it can and names the rest.

pub(crate) mod bootstrap;
mod debian;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::command::{find, is_root, output, quiet, run};
use crate::static_build::Arch;
use crate::{images, peers, vm};
pub(crate) use debian::Release;

/// What compiling needs: a program, and the Debian package that provides it.
pub(crate) const BUILD_NEEDS: [(&str, &str); 2] = [("cc", "gcc"), ("make", "make")];

/// Something that the tests need, and the function that installs it.
type Installer = (&'static str, fn(&Path) -> Result<()>);

/// All that the default tests need.
pub(crate) const FOR_TESTS: [Installer; 11] = [
    ("the system's programs", |_| system_programs()),
    ("kubectl", |workspace| peers::kubectl(workspace).map(drop)),
    ("kubectl 1.20", |workspace| {
        debian_kubectl(workspace).map(drop)
    }),
    ("etcd", |workspace| etcd(workspace).map(drop)),
    ("the CNI plugins", |workspace| {
        cni_plugins(workspace).map(drop)
    }),
    ("BIRD and FRR", |workspace| routers(workspace).map(drop)),
    ("restic", |workspace| peers::restic(workspace).map(drop)),
    ("a static busybox", |workspace| {
        images::host_busybox(workspace).map(drop)
    }),
    ("the test images", |workspace| {
        images::run(workspace).map(drop)
    }),
    ("the VM", vm::install),
    // Without micromamba, the two tests that need it are skipped.
    ("kube-apiserver", |workspace| match find("micromamba") {
        Some(_) => peers::kube_apiserver(workspace).map(drop),
        None => Ok(()),
    }),
];

/// A Cargo subcommand, and its version.
pub(crate) struct CargoTool {
    name: &'static str,
    version: &'static str,
}

pub(crate) const NEXTEST: CargoTool = CargoTool {
    name: "cargo-nextest",
    version: "0.9.132",
};
pub(crate) const DENY: CargoTool = CargoTool {
    name: "cargo-deny",
    version: "0.19.0",
};
pub(crate) const MDBOOK: CargoTool = CargoTool {
    name: "mdbook",
    version: "0.5.2",
};

/// The suite of the programs that are too old in Debian 12.
pub(crate) const DEBIAN_13: &str = Release::Trixie.suite();
/// The Debian package that holds kubectl 1.20.
const KUBECTL_PACKAGE: &str = "kubernetes-client";
/// The Debian package that holds etcd 3.4.
const ETCD_PACKAGE: &str = "etcd-server";
/// The Debian package that holds CNI plugins.
const CNI_PACKAGE: &str = "containernetworking-plugins";
/// The version of the Kubernetes that Pintle is compared with.
pub(crate) const KUBERNETES_VERSION: &str = "1.34";

/// Whether every installation is expected to succeed.
pub(crate) fn is_supported() -> bool {
    is_root() && Release::of_host().is_some()
}

/// Installs what the benchmarks need.
pub(crate) fn run_setup(workspace: &Path) -> Result<()> {
    system_programs()?;
    peers::kubectl(workspace)?;
    debian_kubectl(workspace)?;
    etcd(workspace)?;
    cni_plugins(workspace)?;
    Ok(())
}

/// Installs as much of [`FOR_TESTS`] as it can, and fails with the rest.
pub(crate) fn run_test_setup(workspace: &Path) -> Result<()> {
    let failures = FOR_TESTS.iter().filter_map(|(what, install)| {
        let error = install(workspace).err()?;
        Some(format!("{what}: {error:#}"))
    });
    let failures = failures.collect::<Vec<_>>().join("\n  ");
    ensure!(failures.is_empty(), "failed to install:\n  {failures}");
    Ok(())
}

fn system_programs() -> Result<()> {
    let needs = [&BUILD_NEEDS[..], &pintle_needs::PROGRAMS].concat();
    if !is_supported() {
        // Another distribution may lack one of Debian's packages, and apt would then install none.
        for need in &needs {
            drop(require(&[*need]));
        }
    }
    require(&needs)
}

/// Installs the package of each program that is not on the PATH.
pub(crate) fn require(needs: &[(&str, &str)]) -> Result<()> {
    let missing = needs.iter().filter(|(program, _)| find(program).is_none());
    let (programs, mut packages): (Vec<_>, Vec<_>) = missing.copied().unzip();
    packages.dedup();
    install(&packages).with_context(|| format!("failed to find {}", programs.join(", ")))
}

/// The tool under target/tools: conda-forge's build if it can be had, compiled if not.
pub(crate) fn cargo_tool(workspace: &Path, tool: &CargoTool) -> Result<PathBuf> {
    let CargoTool { name, version } = tool;
    let dir = crate::target_dir(workspace).join(format!("tools/{name}-{version}"));
    let program = dir.join("bin").join(name);
    if !program.exists()
        && let Err(error) = conda(&dir, &format!("{name}={version}"))
    {
        println!("setup: {error:#}; compiling {name} {version}");
        run(Command::new("cargo")
            .args([
                "install",
                "--locked",
                "--quiet",
                "--debug",
                name,
                "--version",
                version,
                "--root",
            ])
            .arg(&dir)
            .env(
                "CARGO_TARGET_DIR",
                crate::target_dir(workspace).join("tools-build"),
            )
            .env("CARGO_PROFILE_DEV_DEBUG", "false"))?;
    }
    Ok(program)
}

/// Installs packages of conda-forge, given as `NAME=VERSION` with spaces between, into `dir`.
pub(crate) fn conda(dir: &Path, packages: &str) -> Result<()> {
    let micromamba =
        find("micromamba").with_context(|| format!("no micromamba to install {packages}"))?;
    println!("setup: installing {packages} from conda-forge");
    quiet(
        Command::new(micromamba)
            .args(["create", "--yes", "--quiet", "--channel", "conda-forge"])
            .args(["--override-channels", "--prefix"])
            .arg(dir)
            .args(packages.split_whitespace()),
    )
}

/// The options that make apt act as on an empty machine with Debian 13.
pub(crate) fn debian_13(workspace: &Path) -> Result<Vec<String>> {
    suite_with(workspace, DEBIAN_13, &["deb"])
}

/// A package of Debian 13, unpacked under target/tools with all its libraries.
pub(crate) struct Debian13Package {
    pub(crate) root: PathBuf,
    pub(crate) libraries: PathBuf,
}

impl Debian13Package {
    /// Downloads the package on first use.
    pub(crate) fn unpack(workspace: &Path, package: &str) -> Result<Self> {
        let root = crate::target_dir(workspace).join(format!("tools/{package}-{DEBIAN_13}"));
        if !root.exists() {
            println!("setup: unpacking {package} from Debian 13");
            let apt = debian_13(workspace)?;
            unpack_all(&apt, &with_dependencies(&apt, &[package])?, &root)?;
        }
        let libraries = root.join(format!("usr/lib/{}-linux-gnu", Arch::HOST.gnu()));
        Ok(Self { root, libraries })
    }

    /// Runs the program at this path in the package.
    pub(crate) fn command(&self, program: &str) -> Command {
        // Debian 13's C library works only with its own loader.
        let mut command = Command::new(self.libraries.join(match Arch::HOST {
            Arch::Amd64 => "ld-linux-x86-64.so.2",
            Arch::Arm64 => "ld-linux-aarch64.so.1",
        }));
        command
            .arg("--library-path")
            .args([&self.libraries, &self.root.join(program)]);
        command
    }
}

/// The options that make apt act as on an empty machine with these archive types (`deb`, `deb-src`) of a Debian suite.
pub(crate) fn suite_with(workspace: &Path, name: &str, types: &[&str]) -> Result<Vec<String>> {
    debian::lists(workspace, name, Arch::HOST.debian(), types)
}

/// The options that make apt act as on an empty machine with Debian 12 for this architecture.
pub(crate) fn foreign(workspace: &Path, architecture: &str) -> Result<Vec<String>> {
    debian::lists(workspace, Release::Bookworm.suite(), architecture, &["deb"])
}

/// Installs Debian packages. Fails rather than remove one that conflicts.
pub(crate) fn install(packages: &[&str]) -> Result<()> {
    if packages.is_empty() {
        return Ok(());
    }
    let list = packages.join(" ");
    if !is_root() || find("apt-get").is_none() {
        bail!("as root, install these packages of Debian or their equivalents: {list}");
    }
    println!("setup: installing {list}");
    refresh_package_lists()?;
    let attempt = || {
        run(apt()
            .args([
                "install",
                "-y",
                "-qq",
                "--no-install-recommends",
                "--no-remove",
            ])
            .args(packages))
    };
    // Lists that are there may still be old, or of some of the archives only.
    attempt()
        .or_else(|_| {
            update(&[])?;
            attempt()
        })
        .with_context(|| format!("installing {list}"))
}

/// `apt-get update`, once, and only where the lists are missing.
fn refresh_package_lists() -> Result<()> {
    if output(Command::new("apt-cache").args(["show", "--no-all-versions", "busybox-static"]))
        .is_ok_and(|text| !text.is_empty())
    {
        return Ok(());
    }
    update(&[])
}

/// `apt-get update`; `options` say which lists.
pub(crate) fn update(options: &[String]) -> Result<()> {
    println!("setup: reading Debian's package lists");
    quiet(apt().args(options).arg("update"))
}

/// Debian 12's etcd.
pub(crate) fn etcd(workspace: &Path) -> Result<PathBuf> {
    peers::unpacked(workspace, ETCD_PACKAGE, "usr/bin/etcd")
}

/// Debian's CNI plugins, unpacked under target/tools: where they are installed, other runtimes of the
/// machine find them.
pub(crate) fn cni_plugins(workspace: &Path) -> Result<PathBuf> {
    let target = crate::target_dir(workspace);
    let dir = target.join("tools").join(CNI_PACKAGE);
    let plugins = dir.join("usr/lib/cni");
    if !plugins.join("bridge").exists() {
        println!("setup: unpacking Debian's CNI plugins");
        unpack(&download(&target.join("debs"), CNI_PACKAGE)?, &dir)?;
    }
    Ok(plugins)
}

/// Unpacks BIRD and FRR for `pintle_lab::Router`, and returns target/tools. Installing them would start their services.
pub(crate) fn routers(workspace: &Path) -> Result<PathBuf> {
    // With the libraries that a minimal Debian 12 or 13 lacks.
    const PACKAGES: &str = "bird2 libssh-gcrypt-4 libgcrypt20 libgpg-error0 libgssapi-krb5-2 libkrb5-3 \
        libk5crypto3 libkrb5support0 libcom-err2 libkeyutils1 libreadline8 frr libc-ares2 libjson-c5 libyang2";
    let target = crate::target_dir(workspace);
    let tools = target.join("tools");
    let (dir, partial) = (tools.join("routers"), tools.join("routers.partial"));
    if !dir.exists() {
        println!("setup: unpacking Debian's BIRD and FRR");
        for package in PACKAGES.split_whitespace() {
            unpack(&download(&target.join("debs"), package)?, &partial)?;
        }
        std::fs::rename(partial, dir)?;
    }
    Ok(tools)
}

/// Debian 12's kubectl 1.20, the oldest client that Pintle promises to serve.
pub(crate) fn debian_kubectl(workspace: &Path) -> Result<PathBuf> {
    peers::unpacked(workspace, KUBECTL_PACKAGE, "usr/bin/kubectl")
}

/// The packages that apt, with these options, would install for `wanted`.
pub(crate) fn with_dependencies(options: &[String], wanted: &[&str]) -> Result<Vec<String>> {
    let simulate = ["install", "--simulate", "--no-install-recommends"];
    let plan = output(
        Command::new("apt-get")
            .args(options)
            .args(simulate)
            .args(wanted),
    )?;
    let names = plan
        .lines()
        .filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next());
    Ok(names.map(str::to_owned).collect())
}

/// Downloads packages and unpacks them into the new directory `root`, which appears only when it is complete.
pub(crate) fn unpack_all(
    options: &[String],
    packages: &[impl AsRef<str>],
    root: &Path,
) -> Result<()> {
    let parent = root.with_file_name("");
    std::fs::create_dir_all(&parent)?;
    let staging = tempfile::tempdir_in(parent)?;
    let [debs, files] = ["debs", "files"].map(|name| staging.path().join(name));
    std::fs::create_dir(&debs)?;
    let names = packages.iter().map(AsRef::as_ref);
    quiet(
        apt()
            .args(options)
            .arg("download")
            .args(names)
            .current_dir(&debs),
    )?;
    for deb in std::fs::read_dir(&debs)? {
        unpack(&deb?.path(), &files)?;
    }
    Ok(std::fs::rename(files, root)?)
}

/// Downloads one package of Debian 12 into `dir` (kept there for the next time).
pub(crate) fn download(dir: &Path, package: &str) -> Result<PathBuf> {
    download_for(Arch::HOST, dir, package)
}

/// The same for an architecture.
pub(crate) fn download_for(arch: Arch, dir: &Path, package: &str) -> Result<PathBuf> {
    std::fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
    if let Some(deb) = downloaded(dir, package)? {
        return Ok(deb);
    }
    let options = &foreign(&crate::workspace(), arch.debian())?;
    let attempt = || {
        quiet(
            Command::new("apt-get")
                .args(options)
                .args(["download", package])
                .current_dir(dir),
        )
    };
    attempt().or_else(|_| {
        // The lists name a version the mirror no longer has: read them again, once.
        update(options)?;
        attempt()
    })?;
    downloaded(dir, package)?.with_context(|| {
        format!(
            "apt-get download {package} left no file in {}",
            dir.display()
        )
    })
}

/// Unpacks a Debian package's files into `root`.
pub(crate) fn unpack(deb: &Path, root: &Path) -> Result<()> {
    std::fs::create_dir_all(root).with_context(|| format!("creating {}", root.display()))?;
    quiet(Command::new("dpkg-deb").arg("-x").arg(deb).arg(root))
}

fn downloaded(dir: &Path, package: &str) -> Result<Option<PathBuf>> {
    let prefix = format!("{package}_");
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        if name.starts_with(&prefix) && path.extension().is_some_and(|ext| ext == "deb") {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

fn apt() -> Command {
    let mut command = Command::new("apt-get");
    command.env("DEBIAN_FRONTEND", "noninteractive").arg("-qq");
    command
}
