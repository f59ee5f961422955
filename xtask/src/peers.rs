//! The programs that tests run and that benchmarks compare Pintle with. Each is unpacked under `target/tools` on first use.
//! Except for kubectl, the PATH is not searched, so that a result does not depend on what the machine has installed.
//!
//! A Debian release keeps its versions, and each package of conda-forge has a pinned one.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use pintle_lab::tools;

use crate::command::output;
use crate::setup::{DEBIAN_13, KUBERNETES_VERSION};
use crate::{setup, target_dir};

/// The path of etcd 3.5.
pub(crate) fn etcd(workspace: &Path) -> Result<PathBuf> {
    Ok(from_debian_13(workspace, "etcd-server")?.join("etcd"))
}

/// The path of containerd 1.7, the last version that runs without the cpu controller. Its shim is in the same directory.
pub(crate) fn containerd(workspace: &Path) -> Result<PathBuf> {
    Ok(from_debian_13(workspace, "containerd")?.join("containerd"))
}

/// The path of the kubectl of the tests and the demo.
pub(crate) fn kubectl(workspace: &Path) -> Result<PathBuf> {
    let hint = "hint: put kubectl 1.32 or later on the PATH, or name it in PINTLE_TEST_KUBECTL";
    let mut unpacked = Ok(());
    if std::env::var_os("PINTLE_TEST_KUBECTL").is_none() {
        unpacked = from_debian_13(workspace, "kubectl").map(drop);
    }
    let program = tools::kubectl();
    // Where Debian's cannot be had, the machine's own serves.
    if setup::is_supported() || !program.exists() {
        unpacked.with_context(|| format!("failed to install kubectl ({hint})"))?;
    }
    anyhow::ensure!(
        program.exists(),
        "failed to find kubectl at {}; {hint}",
        program.display()
    );
    Ok(program)
}

/// The directory of restic 0.18.
pub(crate) fn restic(workspace: &Path) -> Result<PathBuf> {
    from_debian_13(workspace, "restic")
}

/// The path of kube-apiserver, which Debian lacks.
pub(crate) fn kube_apiserver(workspace: &Path) -> Result<PathBuf> {
    Ok(from_conda(workspace, "kubernetes-server", KUBERNETES_VERSION)?.join("kube-apiserver"))
}

/// The path of the kubectl of kube-apiserver's version.
pub(crate) fn stock_kubectl(workspace: &Path) -> Result<PathBuf> {
    let package = format!("kubernetes-client={KUBERNETES_VERSION}");
    // Debian 12's package of that name has the usual directory.
    Ok(conda_prefix(workspace, "kubectl", &package)?.join("kubectl"))
}

/// The path of kube-proxy, which is installed with kube-apiserver.
pub(crate) fn kube_proxy(workspace: &Path) -> Result<PathBuf> {
    Ok(kube_apiserver(workspace)?.with_file_name("kube-proxy"))
}

/// The path of CoreDNS.
pub(crate) fn coredns(workspace: &Path) -> Result<PathBuf> {
    Ok(from_conda(workspace, "coredns", "1.8.4")?.join("coredns"))
}

/// The path of runc.
pub(crate) fn runc(workspace: &Path) -> Result<PathBuf> {
    Ok(from_conda(workspace, "runc", "1.4.1")?.join("runc"))
}

/// Installs the programs of the restore drill with S3.
pub(crate) fn backup_tools(workspace: &Path) -> Result<()> {
    restic(workspace)?;
    from_conda(workspace, "seaweedfs", "4.18")?;
    from_conda(workspace, "rclone", "1.73.3")?;
    setup::require(&[("openssl", "openssl"), ("curl", "curl")])
}

/// The directory of the programs of a package of conda-forge.
pub(crate) fn from_conda(workspace: &Path, name: &str, version: &str) -> Result<PathBuf> {
    conda_prefix(workspace, name, &format!("{name}={version}"))
}

/// Installs the package again if its version has changed or its installation was interrupted.
fn conda_prefix(workspace: &Path, name: &str, package: &str) -> Result<PathBuf> {
    let dir = target_dir(workspace).join("tools").join(name);
    let stamp = dir.join("installed");
    if !fs::read_to_string(&stamp).is_ok_and(|installed| installed == package) {
        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        setup::conda(&dir, package)?;
        fs::write(stamp, package)?;
    }
    Ok(dir.join("bin"))
}

/// The directory of the programs of a package of Debian 13. Those written in Go also run on Debian 12.
fn from_debian_13(workspace: &Path, package: &str) -> Result<PathBuf> {
    let target = target_dir(workspace);
    let dir = target.join(format!("tools/{package}-{DEBIAN_13}"));
    if !dir.exists() {
        let apt = setup::debian_13(workspace)?;
        println!("setup: unpacking {package} from Debian 13");
        setup::unpack_all(&apt, &[package], &dir)?;
    }
    Ok(dir.join("usr/bin"))
}

/// The path of a program of a package of Debian 12, which is unpacked on first use. Installing a server's package would
/// start it on the machine.
pub(crate) fn unpacked(workspace: &Path, package: &str, program: &str) -> Result<PathBuf> {
    let target = target_dir(workspace);
    let dir = target.join("tools").join(package);
    if !dir.join(program).exists() {
        println!("setup: unpacking Debian's {package}");
        setup::unpack(&setup::download(&target.join("debs"), package)?, &dir)?;
    }
    Ok(dir.join(program))
}

/// The version that an etcd binary reports, such as `3.5.16`.
pub(crate) fn etcd_version(etcd: &Path) -> Result<String> {
    let text = output(Command::new(etcd).arg("--version"))?;
    text.lines()
        .find_map(|line| line.strip_prefix("etcd Version: "))
        .map(str::to_owned)
        .with_context(|| format!("failed to find etcd's version in {text:?}"))
}
