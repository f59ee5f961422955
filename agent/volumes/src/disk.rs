//! `local` PersistentVolumes: a directory or a block device that an administrator provides.
//!
//! A directory, or a device in `Block` mode, is bind-mounted for each pod. A device in `Filesystem`
//! mode is mounted once at the staging path, and formatted first if `blkid` finds nothing on it.

use std::ffi::OsStr;
use std::io::Read;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{LocalVolumeSource, Pod};
use pintle_kube_types::access::prelude::*;
use pintle_macros::async_trait;
use pintle_view::EventSink;

use crate::bind::{self, failed};
use crate::helper::Helper;
use crate::kubelet_dir::KubeletDir;
use crate::plugin::{
    Plan, PluginError, Publication, Published, Source, Stats, Target, Volume, VolumePlugin,
    blocking, pod_volume_dir,
};

const DEFAULT_FS_TYPE: &str = "ext4";
/// The status of `blkid` when it recognizes nothing, and also when it cannot read the device.
const NOTHING_FOUND: i32 = 2;
/// The status of `fsck` when errors remain.
const UNCORRECTED: i32 = 4;

/// The plugin.
pub struct Disk(pub KubeletDir, pub EventSink);

fn definition(source: &Source) -> Option<&LocalVolumeSource> {
    source.persistent()?.local.as_ref()
}

fn path(volume: &Volume) -> PathBuf {
    definition(&volume.source).map_or("", |it| &it.path).into()
}

/// Whether the volume's path is a block device. Fails if it is of the wrong kind.
async fn is_device(volume: &Volume) -> Result<bool, PluginError> {
    let (path, is_block) = (path(volume), volume.source.is_block());
    blocking(move || {
        let shown = path.display();
        let problem = match std::fs::metadata(&path).map(|it| it.file_type()) {
            Ok(kind) if kind.is_block_device() => return Ok(true),
            Ok(kind) if kind.is_dir() && !is_block => return Ok(false),
            Ok(_) if is_block => "is not a block device",
            Ok(_) => "is neither a directory nor a block device",
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => "does not exist",
            Err(error) => return Err(failed(format!("stat {shown}"))(error)),
        };
        Err(PluginError::Failed(format!("path \"{shown}\" {problem}")))
    })
    .await
}

/// The file system on a device; `None` if the device is blank.
async fn probe(device: &Path) -> Result<Option<String>, PluginError> {
    let blkid = Helper::find("blkid", "util-linux")?;
    let mut args = ["-p", "-o", "export", "--"].map(OsStr::new).to_vec();
    args.push(device.as_ref());
    let output = blkid.output(&args).await?;
    if output.status.code() == Some(NOTHING_FOUND) && output.stderr.is_empty() {
        return Ok(None);
    }
    if !output.status.success() {
        return Err(blkid.failure(&output));
    }
    contents(device, &String::from_utf8_lossy(&output.stdout))
}

/// Reads the report of `blkid`. A partition has `PART_ENTRY_*` tags even when it is blank.
fn contents(device: &Path, report: &str) -> Result<Option<String>, PluginError> {
    let tag = |name: &str| report.lines().find_map(|line| line.strip_prefix(name));
    match (tag("TYPE="), tag("PTTYPE=")) {
        (None, Some(table)) => Err(PluginError::Failed(format!(
            "{} has a {table} partition table and is not formatted; hint: use a partition",
            device.display()
        ))),
        (fs_type, _) => Ok(fs_type.map(str::to_owned)),
    }
}

async fn format(device: &Path, fs_type: &str) -> Result<(), PluginError> {
    let package = format!("the tools for {fs_type}");
    let mkfs = Helper::find(&format!("mkfs.{fs_type}"), &package)?;
    // A device that is unreadable, or claimed by the kernel for RAID or LVM, only looks blank.
    let path = device.to_owned();
    blocking(move || {
        let mut options = std::fs::File::options();
        let file = options.read(true).custom_flags(libc::O_EXCL).open(&path);
        file.and_then(|mut file| file.read_exact(&mut vec![0; 64 << 10]))
            .map_err(failed(format_args!("read {}", path.display())))
    })
    .await?;
    tracing::info!(device = %device.display(), fs_type, "formatting a blank device");
    let mut args: Vec<&OsStr> = Vec::new();
    if fs_type.starts_with("ext") {
        args.extend(["-F", "-m0"].map(OsStr::new));
    }
    args.push(device.as_ref());
    mkfs.run(&args).await
}

/// Whether a file system or the kernel has claimed a device.
pub(crate) async fn is_busy(device: &Path) -> Result<bool, PluginError> {
    let path = device.to_owned();
    blocking(move || {
        let mut options = std::fs::File::options();
        let opened = options.read(true).custom_flags(libc::O_EXCL).open(path);
        Ok(opened.is_err_and(|error| error.kind() == std::io::ErrorKind::ResourceBusy))
    })
    .await
}

/// Repairs what is safe to repair. As for the kubelet, only errors that remain keep the device from being mounted.
async fn check(device: &Path) -> Result<(), PluginError> {
    let Ok(fsck) = Helper::find("fsck", "util-linux") else {
        tracing::warn!(device = %device.display(), "skipped the file system check: fsck is not installed");
        return Ok(());
    };
    let output = fsck.output(&["-a".as_ref(), device.as_ref()]).await?;
    // The exit status is a set of bits.
    if output
        .status
        .code()
        .is_some_and(|code| code & UNCORRECTED != 0)
    {
        return Err(PluginError::Failed(format!(
            "'fsck' found errors on device {} but could not correct them: {}",
            device.display(),
            fsck.failure(&output)
        )));
    }
    if !output.status.success() {
        let report = fsck.failure(&output);
        tracing::info!(device = %device.display(), %report, "checked a file system");
    }
    Ok(())
}

/// The type becomes part of a program's name.
pub(crate) fn check_fs_type(fs_type: &str) -> Result<(), PluginError> {
    if fs_type.chars().all(|it| it.is_ascii_alphanumeric()) {
        return Ok(());
    }
    Err(PluginError::Failed(format!(
        "invalid fsType {fs_type:?}: expected letters and digits"
    )))
}

/// Whether an argument of `mount -o` asks for a read-only mount.
pub(crate) fn has_ro(options: &str) -> bool {
    options.split(',').rfind(|it| matches!(*it, "ro" | "rw")) == Some("ro")
}

/// Mounts a device. One that is blank is formatted first, unless the pod is `read_only`; any other is checked first,
/// unless the mount is. An empty `fs_type` stands for the one on the device.
pub(crate) async fn mount(
    device: &Path,
    target: &Path,
    fs_type: &str,
    options: &str,
    read_only: bool,
) -> Result<(), PluginError> {
    let found = probe(device).await?;
    let fs_type = match fs_type {
        "" => found.as_deref().unwrap_or(DEFAULT_FS_TYPE),
        named => named,
    };
    if found.is_some() {
        if !has_ro(options) && !is_busy(device).await? {
            check(device).await?;
        }
    } else if read_only || has_ro(options) {
        return Err(PluginError::Failed(format!(
            "cannot mount unformatted disk {} as it is in read-only mode",
            device.display()
        )));
    } else {
        format(device, fs_type).await?;
    }
    let mut args = ["-t", fs_type, "-o", options].map(OsStr::new).to_vec();
    args.extend([device.as_os_str(), target.as_os_str()]);
    Helper::find("mount", "util-linux")?.run(&args).await
}

/// The staging path of a file system. Without its mount, a pod would write to the node's own disk.
pub(crate) fn staged(volume: &Volume) -> Result<PathBuf, PluginError> {
    let staging = volume.staging_path.clone().unwrap_or_default();
    if bind::is_mounted(&staging)? {
        return Ok(staging);
    }
    let message = format!("{} is no longer mounted", staging.display());
    Err(PluginError::Failed(message))
}

/// Bind-mounts a directory or a device for a pod.
pub(crate) async fn publish(
    source: PathBuf,
    publication: &Publication,
    options: Vec<String>,
) -> Result<Published, PluginError> {
    let (target, read_only) = (publication.target.clone(), publication.read_only);
    blocking(move || bind::publish(&source, target.path(), read_only, &options)).await?;
    Ok(Published {
        apply_fs_group: true,
        republish_after: None,
    })
}

pub(crate) async fn unpublish(publication: &Publication) -> Result<(), PluginError> {
    let target = publication.target.clone();
    blocking(move || bind::unmount(target.path())).await
}

/// `None` for a block volume.
pub(crate) async fn stats(
    volume: &Volume,
    publication: &Publication,
) -> Result<Option<Stats>, PluginError> {
    if volume.source.is_block() {
        return Ok(None);
    }
    let target = publication.target.clone();
    blocking(move || bind::file_system_stats(target.path()).map(Some)).await
}

#[async_trait]
impl VolumePlugin for Disk {
    fn name(&self) -> &'static str {
        "kubernetes.io/local-volume"
    }

    fn supports(&self, source: &Source) -> bool {
        definition(source).is_some()
    }

    fn plan(&self, source: &Source, pod: &Pod) -> Result<Plan, PluginError> {
        let LocalVolumeSource { path, fs_type } = definition(source).cloned().unwrap_or_default();
        if !path.starts_with('/') {
            return Err(PluginError::Failed(format!(
                "invalid path {path:?}: expected an absolute path"
            )));
        }
        check_fs_type(&fs_type.unwrap_or_default())?;
        let uid = pod.uid();
        let unique_name = source.unique_name(self.name(), pod);
        Ok(Plan {
            staging_path: Some(self.0.path().join("plugins").join(&unique_name)),
            unique_name,
            attachable: false,
            target: Target::Managed(pod_volume_dir(self.0.path(), uid, self.name(), source)),
        })
    }

    fn applies_fs_group_once(&self) -> bool {
        true
    }

    async fn stage(&self, volume: &Volume, first: &Publication) -> Result<(), PluginError> {
        let staging = volume.staging_path.clone().unwrap_or_default();
        if !is_device(volume).await? || volume.source.is_block() || bind::is_mounted(&staging)? {
            return Ok(());
        }
        let fs_type = definition(&volume.source).and_then(|it| it.fs_type.as_deref());
        // Not read-only for `first` alone: the next pod may write.
        let (device, options) = (path(volume), volume.source.joined_options(false));
        let fs_type = fs_type.unwrap_or_default();
        Box::pin(mount(&device, &staging, fs_type, &options, first.read_only)).await
    }

    async fn unstage(&self, volume: &Volume) -> Result<(), PluginError> {
        let staging = volume.staging_path.clone().unwrap_or_default();
        blocking(move || bind::unmount(&staging)).await
    }

    async fn publish(
        &self,
        volume: &Volume,
        publication: &Publication,
        pod: &Pod,
    ) -> Result<Published, PluginError> {
        let (mut source, mut options) = (path(volume), Vec::new());
        if !is_device(volume).await? {
            options = volume.source.mount_options().to_vec();
            let inert = bind::inert(&options).join(",");
            if !inert.is_empty() {
                let name = volume.source.name();
                let message = format!(
                    "The mount options {inert} of volume {name} have no effect on a directory."
                );
                self.1.pod_warning(pod, "MountOptionsIgnored", message);
            }
        } else if !volume.source.is_block() {
            source = staged(volume)?;
        }
        publish(source, publication, options).await
    }

    async fn unpublish(&self, _: &Volume, publication: &Publication) -> Result<(), PluginError> {
        unpublish(publication).await
    }

    async fn stats(
        &self,
        volume: &Volume,
        publication: &Publication,
    ) -> Result<Option<Stats>, PluginError> {
        stats(volume, publication).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_device_without_any_signature_is_blank() {
        let contents = |report| contents(Path::new("/dev/x"), report);
        assert_eq!(contents("DEVNAME=/dev/x\nPART_ENTRY_TYPE=0x83\n"), Ok(None));
        let ext3 = contents("SEC_TYPE=ext2\nTYPE=ext3\n");
        assert_eq!(ext3, Ok(Some("ext3".to_owned())));
        let error = contents("PTTYPE=gpt\n").unwrap_err().to_string();
        assert!(error.starts_with("/dev/x has a gpt partition table"));
    }
}
