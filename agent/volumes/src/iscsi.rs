//! `iscsi` volumes, persistent and inline, through the host's `iscsiadm` and `iscsid`.
//!
//! Sessions scan only the LUNs that volumes name. So the kernel's list of devices says whether a session is still
//! needed, also after a crash. Volumes that name the same LUN have their staging paths in one directory, and the last
//! of them removes the device.
//!
//! - `lun`: a volume's definition, checked (pure).
//! - `admin`: login and logout.
//! - `owned`: which sessions and devices are the plugin's.
//! - `sessions`: sessions and their devices in sysfs.

mod admin;
mod lun;
mod owned;
mod sessions;

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use k8s_openapi::api::core::v1::Pod;
use pintle_kube_types::storage;
use pintle_macros::async_trait;
use pintle_view::ClusterState;
use rustix::fs::StatVfsMountFlags;

use self::admin::{Admin, Chap};
use self::lun::Lun;
use self::owned::Owned;
use self::sessions::Session;
use crate::bind::{self, failed, uncertain};
use crate::helper::Helper;
use crate::kubelet_dir::KubeletDir;
use crate::locks::{Held, Locks};
use crate::plugin::{
    Plan, PluginError, Publication, Published, Source, Stats, Target, Volume, VolumePlugin,
    blocking, pod_volume_dir,
};
use crate::{csi, disk};

/// A file in the staging path of a block volume while it is staged.
const BLOCK_MARKER: &str = "block";
/// How long the kernel may take to create the disk of a LUN that it has found.
const DISK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long `multipathd` may take to combine several paths.
const MULTIPATH_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// By LUN, then by target, then by portal: always taken in this order.
static LOCKS: std::sync::LazyLock<Locks> = std::sync::LazyLock::new(Locks::default);

async fn lock(name: String) -> Result<Held, PluginError> {
    blocking(move || Ok(LOCKS.lock(vec![name]))).await
}

/// The plugin.
pub struct Iscsi {
    /// Holds the staging and target paths.
    pub kubelet_dir: KubeletDir,
    /// Has the Secrets and the Node.
    pub state: ClusterState,
}

impl Iscsi {
    fn directory(&self) -> PathBuf {
        self.kubelet_dir.path().join("plugins").join(self.name())
    }

    fn chap(&self, lun: &Lun, source: &Source, first: &Publication) -> Result<Chap, PluginError> {
        if !lun.chap_discovery && !lun.chap_session {
            return Ok(Chap::default());
        }
        let (namespace, name) = match source {
            Source::Persistent(volume) => storage::iscsi_secret(volume).unwrap_or_default(),
            Source::Inline(_) => (first.namespace.as_str(), lun.secret_name.as_str()),
        };
        let secret = self.state.secret(namespace, name).ok_or_else(|| {
            PluginError::Waiting(format!(
                "failed to find the secret {name} in the namespace {namespace}"
            ))
        })?;
        Chap::new(lun, &secret)
    }
}

/// The sessions through which the volume reaches its LUN. One of its portals is enough.
async fn connect(
    lun: &Lun,
    admin: &Admin,
    chap: &Chap,
    owned: &Owned,
) -> Result<Vec<Session>, PluginError> {
    let _target = lock(lun.target_key()).await?;
    let (mut paths, mut errors) = (Vec::new(), Vec::new());
    for portal in lun.addresses(&mut errors).await {
        match Box::pin(connect_to(portal, lun, admin, chap, owned)).await {
            Ok(session) => paths.push(session),
            Err(error) => errors.push(format!("{portal}: {error}")),
        }
    }
    let errors = errors.join("; ");
    if paths.is_empty() {
        return Err(PluginError::Uncertain(format!(
            "failed to get any path for iscsi disk: {errors}"
        )));
    }
    if !errors.is_empty() {
        tracing::warn!(
            target_name = lun.iqn,
            errors,
            "failed to use some iSCSI portals"
        );
    }
    Ok(paths)
}

async fn connect_to(
    portal: SocketAddr,
    lun: &Lun,
    admin: &Admin,
    chap: &Chap,
    owned: &Owned,
) -> Result<Session, PluginError> {
    let own = |key: String| {
        let owned = owned.clone();
        blocking(move || owned.add(&key, portal))
    };
    let sessions = sessions::of(lun).await?;
    let is_first = sessions.is_empty();
    let at_portal = |it: &Session| it.portal == Some(portal);
    let session = if let Some(session) = sessions.into_iter().find(at_portal) {
        // Any tenant can write an inline volume, and the target does not see it join a session.
        if lun.is_inline && !session.credentials().is_none_or(|it| chap.is_session(&it)) {
            let message = "the node's session with this target has other CHAP credentials";
            return Err(PluginError::Failed(message.to_owned()));
        }
        session
    } else {
        if is_first {
            admin.create_interface(lun).await?;
        }
        let tag = Box::pin(admin.discover(portal, lun, chap)).await?;
        own(lun.target_key()).await?;
        admin.log_in((portal, tag), lun, chap).await?;
        let created = sessions::of(lun).await?.into_iter().find(at_portal);
        created.ok_or_else(|| PluginError::Failed("no session after the login".to_owned()))?
    };
    let number = lun.number;
    if session.device(number).is_none() {
        own(lun.key()).await?;
    }
    blocking(move || session.scan(number).map(|()| session)).await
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

/// The LUN's multipath device if it has one, or else the disk of its first path.
async fn device(paths: &[Session], number: i32) -> Result<PathBuf, PluginError> {
    let disks = || paths.iter().filter_map(move |it| it.disk(number));
    let first = poll(DISK_TIMEOUT, || disks().next()).await;
    let first = first.ok_or_else(|| PluginError::Failed(format!("LUN {number} is not a disk")))?;
    let multipath = || disks().find_map(|it| sessions::multipath(&it));
    // A host may also combine a single path, or leave several alone.
    if multipath_tool().is_ok() {
        let limit = MULTIPATH_TIMEOUT / if paths.len() > 1 { 1 } else { 10 };
        poll(limit, multipath).await;
    }
    Ok(multipath().unwrap_or(first))
}

fn multipath_tool() -> Result<Helper, PluginError> {
    Helper::find("multipath", "multipath-tools")
}

/// Whether another volume has staged the LUN.
fn is_shared(staging: &Path) -> Result<bool, PluginError> {
    let directory = staging.parent().unwrap_or(staging);
    let entries: Vec<fs::DirEntry> = match fs::read_dir(directory).and_then(Iterator::collect) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries.map_err(uncertain(format!("list {}", directory.display())))?,
    };
    for other in entries.iter().map(fs::DirEntry::path) {
        if bind::is_mounted(&other)? || other.join(BLOCK_MARKER).exists() {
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

/// Removes the LUN's devices, and the sessions that have no other. Those of the host stay.
async fn disconnect(lun: &Lun, owned: &Owned) -> Result<(), PluginError> {
    let ((own, of_host), number) = (owned.partition(lun, sessions::of(lun).await?)?, lun.number);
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
    let _target = lock(lun.target_key()).await?;
    let sessions = sessions::of(lun).await?;
    let unused = owned.unused(lun, &sessions)?;
    let admin = match Admin::find() {
        Err(_) if unused.is_empty() => return Ok(()),
        admin => admin?,
    };
    for &portal in &unused {
        for session in &sessions {
            if session.portal == Some(portal) {
                admin.log_out(lun, session).await?;
            }
        }
        admin.delete_record(lun, portal).await?;
        owned.remove(&lun.target_key(), portal)?;
    }
    let has_ended = |it: &Session| it.portal.is_some_and(|portal| unused.contains(&portal));
    if sessions.iter().all(has_ended) {
        admin.delete_interface(lun).await?;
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
        "kubernetes.io/iscsi"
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
        let (root, uid) = (self.kubelet_dir.path(), pod.metadata.uid.as_deref());
        let of_lun = self.directory().join(lun.key());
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
        let (lun, admin) = (Lun::of(&volume.source)?, Admin::find()?);
        let chap = self.chap(&lun, &volume.source, first)?;
        let _lun = lock(lun.key()).await?;
        let owned = Owned(self.directory());
        let staged = Box::pin(async {
            let device = device(&connect(&lun, &admin, &chap, &owned).await?, lun.number).await?;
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
        let _lun = lock(lun.key()).await?;
        if blocking(move || remove_staging(&staging).and_then(|()| is_shared(&staging))).await? {
            return Ok(());
        }
        Box::pin(disconnect(&lun, &Owned(self.directory()))).await
    }

    async fn publish(
        &self,
        volume: &Volume,
        publication: &Publication,
        _pod: &Pod,
    ) -> Result<Published, PluginError> {
        let source = if volume.source.is_block() {
            let lun = Lun::of(&volume.source)?;
            let (portals, mut paths) = (
                lun.addresses(&mut Vec::new()).await,
                sessions::of(&lun).await?,
            );
            paths.retain(|it| it.portal.is_some_and(|portal| portals.contains(&portal)));
            let disks: Vec<_> = paths.iter().filter_map(|it| it.disk(lun.number)).collect();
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
