//! Tells a data directory that was deleted from one whose file system is absent.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pintle_util::mountinfo;
use serde::{Deserialize, Serialize};

/// A mounted file system. Device names and numbers are avoided, because they change between boots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct FileSystem {
    pub(super) mount_point: PathBuf,
    /// The mounted directory, which distinguishes bind mounts and btrfs subvolumes.
    pub(super) root: PathBuf,
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) id: String,
    /// The boot with which a file system in memory ends.
    pub(super) boot_id: Option<String>,
}

impl FileSystem {
    /// The one that holds `path`, or would if that were created. Fails at a dangling symbolic link.
    pub(super) fn of(path: &Path) -> io::Result<Self> {
        let is_absent = |it: &Path| {
            it.symlink_metadata()
                .is_err_and(|it| it.kind() == ErrorKind::NotFound)
        };
        let nearest = path.ancestors().find(|it| !is_absent(it)).unwrap_or(path);
        // Opening triggers an automount.
        let directory = File::open(nearest)?;
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", directory.as_raw_fd()))?;
        let mount_id = info
            .lines()
            .find_map(|it| it.strip_prefix("mnt_id:")?.trim().parse::<u64>().ok());
        let mount = mountinfo::read()?
            .into_iter()
            .find(|it| Some(it.id) == mount_id);
        // The table lacks the mount around a chroot.
        let mount = mount.unwrap_or_default();
        let mount_point = Path::new("/").join(mount.point);
        let fsid = nix::sys::statvfs::statvfs(&mount_point)?.filesystem_id();
        // These types derive `f_fsid` from their UUID. Others, such as XFS, may use the device number.
        let id = match mount.fs_type.as_str() {
            "ext4" | "btrfs" | "zfs" => None,
            "overlay" => Some(String::new()),
            _ => uuid(directory.metadata()?.dev()),
        };
        let boot_id = matches!(mount.fs_type.as_str(), "tmpfs" | "ramfs" | "rootfs")
            .then(|| fs::read_to_string("/proc/sys/kernel/random/boot_id"));
        Ok(Self {
            mount_point,
            root: mount.root,
            kind: mount.fs_type,
            id: id.unwrap_or_else(|| format!("{fsid:x}")),
            boot_id: boot_id.transpose()?.map(|it| it.trim().to_owned()),
        })
    }

    /// Whether this is the successor of a file system in memory that a reboot has destroyed.
    pub(super) fn replaces_volatile(&self, earlier: &Self) -> bool {
        (&self.mount_point, &self.kind) == (&earlier.mount_point, &earlier.kind)
            && self.boot_id != earlier.boot_id
    }
}

fn uuid(device: u64) -> Option<String> {
    let mut links = fs::read_dir("/dev/disk/by-uuid").ok()?.flatten();
    let link = links.find(|it| it.path().metadata().is_ok_and(|it| it.rdev() == device))?;
    link.file_name().into_string().ok()
}
