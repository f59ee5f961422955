//! `iscsi` volumes, persistent and inline, through the host's `iscsiadm` and `iscsid`.
//!
//! Sessions scan only the LUNs that volumes name. So the kernel's list of devices says whether a session is still
//! needed, also after a crash. Volumes that name the same LUN have their staging paths in one directory, and the last
//! of them removes the device.
//!
//! - `lun`: a volume's definition, checked (pure).
//! - `admin`: `iscsiadm` and its records.
//! - `borrowed`: temporary changes of the host's records.
//! - `discovery`, `paths`: login and logout.
//! - `repair`: adds paths that were missing.
//! - `owned`: which sessions and devices are the plugin's.
//! - `sessions`: sessions and their devices in sysfs.

mod admin;
mod borrowed;
mod discovery;
mod lun;
mod owned;
mod paths;
mod repair;
mod sessions;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use pintle_kube_types::references;
use pintle_kube_types::storage;
use pintle_macros::async_trait;
use pintle_view::ClusterState;
use rustix::fs::StatVfsMountFlags;
use tokio_util::sync::CancellationToken;

use self::admin::{Admin, Chap};
use self::discovery::Cutoff;
use self::lun::Lun;
use self::owned::Owned;
use self::paths::Paths;
use self::sessions::Session;
use crate::bind::{self, failed, uncertain};
use crate::helper::Helper;
use crate::locks::{Held, Locks};
use crate::plugin::{
    Plan, PluginError, Publication, Published, Source, Stats, Target, Volume, VolumePlugin,
    blocking, pod_volume_dir,
};
use crate::{csi, disk};

/// The plugin's name.
pub const NAME: &str = "kubernetes.io/iscsi";
/// How long a portal may be silent once another has responded.
const PORTAL_GRACE: Duration = Duration::from_secs(10);
/// A file in the staging path of a block volume while it is staged.
const BLOCK_MARKER: &str = "block";
/// How long the kernel may take to create the disk of a LUN that it has found.
const DISK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long `multipathd` may take to combine several paths.
const MULTIPATH_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// By LUN, then by target: always taken in this order.
static LOCKS: std::sync::LazyLock<Locks> = std::sync::LazyLock::new(Locks::default);

async fn lock(name: String) -> Result<Held, PluginError> {
    blocking(move || Ok(LOCKS.lock(vec![name]))).await
}

/// The plugin.
pub struct Iscsi {
    /// Holds the staging and target paths.
    kubelet_dir: PathBuf,
    /// Has the Secrets and the Node.
    state: ClusterState,
    owned: Owned,
    /// [`sessions::CLASSES`].
    classes: PathBuf,
    /// Replaces the host's `iscsiadm` in tests.
    program: Option<Helper>,
    /// By LUN: the token that makes a repair in flight give way.
    repairs: Mutex<BTreeMap<String, CancellationToken>>,
    /// By LUN: why it lacks a path.
    problems: Mutex<BTreeMap<String, String>>,
}

impl Iscsi {
    /// Changes nothing on the host.
    pub fn new(kubelet_dir: &Path, state: ClusterState) -> Self {
        Self {
            kubelet_dir: kubelet_dir.to_owned(),
            state,
            owned: Owned(kubelet_dir.join("plugins").join(NAME)),
            classes: sessions::CLASSES.into(),
            program: None,
            repairs: Mutex::default(),
            problems: Mutex::default(),
        }
    }

    fn admin(&self) -> Result<Admin, PluginError> {
        self.program
            .clone()
            .map_or_else(Admin::find, |it| Ok(Admin(it)))
    }

    fn paths<'a>(&'a self, admin: &'a Admin, lun: &'a Lun) -> Paths<'a> {
        Paths {
            admin,
            owned: &self.owned,
            classes: &self.classes,
            lun,
        }
    }

    fn chap(&self, lun: &Lun, source: &Source, first: &Publication) -> Result<Chap, PluginError> {
        if !lun.chap_discovery && !lun.chap_session {
            return Ok(Chap::default());
        }
        let (namespace, name) = match source {
            Source::Persistent(volume) => references::volume_secrets_for_node(volume)
                .next()
                .unwrap_or_default(),
            Source::Inline(_) => (first.namespace.as_str(), lun.secret_name.as_str()),
        };
        let secret = self.state.secret(namespace, name).ok_or_else(|| {
            PluginError::Waiting(format!(
                "failed to find the secret {name} in the namespace {namespace}"
            ))
        })?;
        Chap::new(lun, &secret)
    }

    /// The sessions through which the volume reaches its LUN. One of its portals is enough.
    async fn connect(
        &self,
        lun: &Lun,
        admin: &Admin,
        chap: &Chap,
        grace: Duration,
    ) -> Result<Vec<Session>, PluginError> {
        let (cutoff, of_lun, mut errors) = (Cutoff::new(grace), self.paths(admin, lun), Vec::new());
        let portals = lun.addresses(&mut errors).await;
        let (paths, failed) =
            Box::pin(of_lun.connect(&portals, chap, &cutoff.start, &cutoff)).await?;
        errors.extend(failed);
        if paths.is_empty() {
            return Err(PluginError::Uncertain(format!(
                "failed to get any path for iscsi disk: {}",
                errors.join("; ")
            )));
        }
        self.report(lun, &errors);
        Ok(paths)
    }

    /// The LUN's disks at the volume's portals, including those of sessions that have lost their connection.
    async fn disks(&self, lun: &Lun) -> Result<Vec<PathBuf>, PluginError> {
        let portals = lun.addresses(&mut Vec::new()).await;
        let mut paths = sessions::of(&self.classes, lun).await?;
        paths.retain(|it| it.portal.is_some_and(|portal| portals.contains(&portal)));
        Ok(paths.iter().filter_map(|it| it.disk(lun.number)).collect())
    }
}

/// The first result of `find` within `limit`.
async fn poll<T>(limit: Duration, find: impl Fn() -> Option<T>) -> Option<T> {
    let found = async {
        loop {
            match find() {
                Some(found) => return found,
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    pintle_progress::timeout(limit, found).await.ok()
}

fn multipath_device(paths: &[Session], number: i32) -> Option<PathBuf> {
    paths
        .iter()
        .find_map(|it| sessions::multipath(&it.disk(number)?))
}

/// The LUN's multipath device if it has one, or else the disk of one of the working `paths`. `known` is [`Iscsi::disks`].
async fn device(
    paths: &[Session],
    mut known: Vec<PathBuf>,
    number: i32,
) -> Result<PathBuf, PluginError> {
    let disks = || paths.iter().filter_map(move |it| it.disk(number));
    let first = poll(DISK_TIMEOUT, || disks().next()).await;
    let first = first.ok_or_else(|| PluginError::Failed(format!("LUN {number} is not a disk")))?;
    let multipath = || multipath_device(paths, number);
    // A host may also combine a single path, or leave several alone.
    if multipath_tool().is_ok() {
        let limit = MULTIPATH_TIMEOUT / if paths.len() > 1 { 1 } else { 10 };
        poll(limit, multipath).await;
    }
    if multipath().is_none() {
        // Another volume may have mounted the LUN through another path. Mounts through two disks would corrupt it.
        known.extend(disks());
        for disk in known {
            if disk != first && disk::is_busy(&disk).await? {
                let message = format!(
                    "LUN {number} is in use as {}, whose path is unavailable",
                    disk.display()
                );
                let shared = multipath().or_else(|| disks().find(|it| *it == disk));
                return shared.ok_or(PluginError::Failed(message));
            }
        }
    }
    Ok(multipath().unwrap_or(first))
}

fn multipath_tool() -> Result<Helper, PluginError> {
    Helper::find("multipath", "multipath-tools")
}

fn is_staged(staging: &Path) -> Result<bool, PluginError> {
    Ok(bind::is_mounted(staging)? || staging.join(BLOCK_MARKER).exists())
}

/// Whether another volume has staged the LUN.
fn is_shared(staging: &Path) -> Result<bool, PluginError> {
    let directory = staging.parent().unwrap_or(staging);
    let entries: Vec<fs::DirEntry> = match fs::read_dir(directory).and_then(Iterator::collect) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries.map_err(uncertain(format!("list {}", directory.display())))?,
    };
    for other in entries.iter().map(fs::DirEntry::path) {
        if is_staged(&other)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Unmounts and removes a staging path. Its removal also unmounts it in other mount namespaces.
fn remove_staging(staging: &Path) -> Result<(), PluginError> {
    bind::unmount(staging)?;
    for removed in [
        fs::remove_file(staging.join(BLOCK_MARKER)),
        fs::remove_dir(staging),
    ] {
        if let Err(error) = removed
            && !matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty
            )
        {
            return Err(uncertain(format!("remove {}", staging.display()))(error));
        }
    }
    Ok(())
}

/// Removes the LUN's devices. Those of the host stay.
async fn remove_devices(
    lun: &Lun,
    owned: &Owned,
    sessions: Vec<Session>,
) -> Result<(), PluginError> {
    owned.disown_after_reboot(lun, &sessions)?;
    let ((own, of_host), number) = (owned.partition(lun, sessions)?, lun.number);
    let has_host_path = of_host.iter().any(|it| it.disk(number).is_some());
    let disks = own.iter().chain(&of_host).filter_map(|it| it.disk(number));
    for disk in disks.collect::<Vec<_>>() {
        let multipath = sessions::multipath(&disk);
        // Mounts are detached lazily. No other node may get the volume while one still writes to it.
        let device = multipath.clone().unwrap_or(disk);
        if disk::is_busy(&device).await? {
            let message = format!("{} is still in use on the node", device.display());
            return Err(PluginError::Uncertain(message));
        }
        if let Some(map) = multipath.filter(|_| !has_host_path) {
            multipath_tool()?
                .run(&["-f".as_ref(), map.as_ref()])
                .await?;
        }
    }
    blocking(move || own.iter().try_for_each(|it| it.remove(number))).await?;
    for portal in owned.portals(&lun.key())? {
        owned.remove(&lun.key(), portal)?;
    }
    Ok(())
}

/// Makes a file system writable that was staged for a pod that only reads.
async fn make_writable(staging: &Path) -> Result<(), PluginError> {
    let path = staging.to_owned();
    let flags = blocking(move || {
        let info =
            rustix::fs::statvfs(&path).map_err(failed(format!("stat {}", path.display())))?;
        Ok(info.f_flag)
    });
    if !flags.await?.contains(StatVfsMountFlags::RDONLY) {
        return Ok(());
    }
    let args: [&OsStr; 3] = ["-o".as_ref(), "remount,rw".as_ref(), staging.as_ref()];
    Helper::find("mount", "util-linux")?.run(&args).await
}

#[async_trait]
impl VolumePlugin for Iscsi {
    fn name(&self) -> &'static str {
        NAME
    }

    fn supports(&self, source: &Source) -> bool {
        source.persistent().is_some_and(|it| it.iscsi.is_some())
            || source.inline().is_some_and(|it| it.iscsi.is_some())
    }

    fn plan(&self, source: &Source, pod: &Pod) -> Result<Plan, PluginError> {
        let lun = Lun::of(source)?;
        let attached = match source {
            Source::Persistent(volume) => storage::iscsi_name(volume),
            Source::Inline(_) => None,
        };
        let attachable = attached.is_some();
        let unique_name = attached.unwrap_or_else(|| source.unique_name(self.name(), pod));
        let (root, uid) = (&self.kubelet_dir, pod.metadata.uid.as_deref());
        let of_lun = self.owned.0.join(lun.key());
        let target = pod_volume_dir(root, uid.unwrap_or_default(), self.name(), source);
        Ok(Plan {
            staging_path: Some(of_lun.join(lun::digest(&unique_name))),
            unique_name,
            attachable,
            target: Target::Managed(target),
        })
    }

    /// The CSI plugin's `changes` wake all volumes when `volumesAttached` changes.
    fn ready(&self, volume: &Volume) -> Result<(), PluginError> {
        if !volume.attachable {
            return Ok(());
        }
        csi::check_attached(self.state.node().as_deref(), volume)
    }

    async fn stage(&self, volume: &Volume, first: &Publication) -> Result<(), PluginError> {
        let staging = volume.staging_path.clone().unwrap_or_default();
        if bind::is_mounted(&staging)? {
            return Ok(());
        }
        let (lun, admin) = (Lun::of(&volume.source)?, self.admin()?);
        let chap = self.chap(&lun, &volume.source, first)?;
        let _lun = self.lock_lun(&lun).await?;
        let staged = Box::pin(async {
            let paths = self.connect(&lun, &admin, &chap, PORTAL_GRACE).await?;
            let device = device(&paths, self.disks(&lun).await?, lun.number).await?;
            if volume.source.is_block() {
                let marker = staging.join(BLOCK_MARKER);
                return fs::write(&marker, "")
                    .map_err(failed(format!("create {}", marker.display())));
            }
            // Other nodes may read it too, and even a mount without writes changes the superblock.
            let options = volume.source.joined_options(first.read_only);
            disk::mount(&device, &staging, &lun.fs_type, &options, first.read_only).await
        });
        // Whatever failed, there may be a session to end.
        (staged.await).map_err(|error| PluginError::Uncertain(error.to_string()))
    }

    async fn unstage(&self, volume: &Volume) -> Result<(), PluginError> {
        let lun = Lun::of(&volume.source)?;
        let staging = volume.staging_path.clone().unwrap_or_default();
        let _lun = self.lock_lun(&lun).await?;
        if blocking(move || remove_staging(&staging).and_then(|()| is_shared(&staging))).await? {
            return Ok(());
        }
        self.report(&lun, &[]);
        let sessions = sessions::of(&self.classes, &lun).await?;
        Box::pin(remove_devices(&lun, &self.owned, sessions)).await?;
        let sessions = sessions::of(&self.classes, &lun).await?;
        let admin = match self.admin() {
            Err(_) if self.owned.unused(&lun, &sessions)?.is_empty() => return Ok(()),
            admin => admin?,
        };
        Box::pin(self.paths(&admin, &lun).close_unused()).await
    }

    async fn publish(
        &self,
        volume: &Volume,
        publication: &Publication,
        _pod: &Pod,
    ) -> Result<Published, PluginError> {
        let source = if volume.source.is_block() {
            let lun = Lun::of(&volume.source)?;
            let disks = self.disks(&lun).await?;
            let found = disks.iter().find_map(|it| sessions::multipath(it));
            let gone = || PluginError::Failed(format!("LUN {} has no device", lun.number));
            found
                .or_else(|| disks.into_iter().next())
                .ok_or_else(gone)?
        } else {
            let staging = disk::staged(volume)?;
            if !publication.read_only && !disk::has_ro(&volume.source.joined_options(false)) {
                make_writable(&staging).await?;
            }
            staging
        };
        disk::publish(source, publication, Vec::new()).await
    }

    async fn unpublish(&self, _: &Volume, publication: &Publication) -> Result<(), PluginError> {
        disk::unpublish(publication).await
    }

    async fn stats(
        &self,
        volume: &Volume,
        publication: &Publication,
    ) -> Result<Option<Stats>, PluginError> {
        disk::stats(volume, publication).await
    }
}
