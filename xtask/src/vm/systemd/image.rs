//! The guest's disks. They are prepared natively, because installing and labelling take minutes under emulation.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use sha2::{Digest, Sha256};

use crate::command::{output, quiet};
use crate::setup::bootstrap::{self, Base};

/// Installed besides Debian's base system.
const PACKAGES: &str = "apparmor,busybox,ca-certificates,dbus,docker-cli,docker.io,e2fsprogs,initramfs-tools,\
    linux-image-amd64,multipath-tools,nfs-kernel-server,open-iscsi,openjdk-21-jre-headless,selinux-policy-default,\
    systemd-timesyncd,tgt,wireguard-tools,xfsprogs,zstd";

/// A directory with Debian's root file system, kernel and initramfs.
pub(super) struct Image(PathBuf);

/// The files that one guest boots from.
pub(super) struct Disks {
    pub(super) kernel: PathBuf,
    pub(super) initramfs: PathBuf,
    pub(super) root: PathBuf,
    /// The disk of /var/lib/pintle, which only the guest of a trial has.
    pub(super) data: Option<PathBuf>,
}

impl Image {
    /// Builds the image on first use, and after a change of [`PACKAGES`] or of image/base.sh.
    pub(super) fn cached(workspace: &Path) -> Result<Self> {
        let script = workspace.join("tests/vm/systemd/image/base.sh");
        let key = Sha256::digest(fs::read_to_string(&script)? + PACKAGES);
        let parent = crate::target_dir(workspace).join("vm");
        let dir = parent.join(format!("debian-{}", hex::encode(&key[..4])));
        if !dir.exists() {
            println!("vm: building the image of Debian 13");
            fs::create_dir_all(&parent)?;
            let staging = tempfile::tempdir_in(parent)?;
            let [root, out] = ["root", "out"].map(|name| staging.path().join(name));
            bootstrap::unpack(workspace, Base::Stock13, PACKAGES, &root)?;
            quiet(with_private_mounts(&script).args([&root, &out]))?;
            fs::rename(out, &dir)?;
        }
        Ok(Self(dir))
    }

    /// Creates fresh disks in `dir`, with `inputs` as /vm.
    pub(super) fn install(&self, inputs: &Path, dir: &Path, is_trial: bool) -> Result<Disks> {
        let disks = Disks {
            kernel: self.0.join("vmlinuz"),
            initramfs: self.0.join("initrd.img"),
            root: dir.join("root.ext4"),
            data: is_trial.then(|| dir.join("data.ext4")),
        };
        quiet(
            Command::new("cp")
                .arg(self.0.join("root.ext4"))
                .arg(&disks.root),
        )?;
        let mut script = with_private_mounts(&inputs.join("image/install.sh"));
        quiet(script.args([inputs, &disks.root]).args(&disks.data))?;
        Ok(disks)
    }
}

impl Disks {
    /// Copies a file or directory of the host to this path on the root disk, with its owners and modes.
    pub(super) fn add(&self, source: &Path, path: &str) -> Result<()> {
        let script =
            r#"mount -o loop "$0" "$1"; mkdir -p "$1${3%/*}"; cp -aT "$2" "$1$3"; umount "$1""#;
        let mount_point = tempfile::tempdir()?;
        quiet(
            Command::new("unshare")
                .args(["--mount", "sh", "-ec", script])
                .args([&self.root, mount_point.path(), source, Path::new(path)]),
        )
    }
}

fn with_private_mounts(script: &Path) -> Command {
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "--net", "--pid", "--fork", "bash"])
        .arg(script);
    command
}

/// Whether the ext4 file system in an image was unmounted, and has recorded no error.
pub(super) fn is_clean(image: &Path) -> Result<bool> {
    let header = output(
        Command::new("dumpe2fs")
            .arg("-h")
            .arg(image)
            .env("LC_ALL", "C"),
    )?;
    Ok(!header.contains("needs_recovery") && !header.contains("with errors"))
}
