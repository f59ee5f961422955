//! `nfs` volumes, persistent and inline: one mount for each pod, made by the host's `mount.nfs`.

use std::ffi::OsStr;
use std::time::Duration;

use k8s_openapi::api::core::v1::{NFSVolumeSource, Pod};
use pintle_kube_types::access::prelude::*;
use pintle_macros::async_trait;
use pintle_progress::{RetryLimits, Stalled};

use crate::bind;
use crate::helper::Helper;
use crate::kubelet_dir::{self, KubeletDir};
use crate::plugin::{
    Plan, PluginError, Publication, Published, Source, Stats, Target, Volume, VolumePlugin,
    blocking, pod_volume_dir,
};

/// A little longer than `mount.nfs` retries an unreachable server by default.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(150);
/// By export.
static LIMITS: RetryLimits = RetryLimits::new();

/// The plugin.
#[derive(Debug)]
pub struct Nfs(pub KubeletDir);

fn export(source: &Source) -> Option<&NFSVolumeSource> {
    let persistent = source.persistent().and_then(|spec| spec.nfs.as_ref());
    persistent.or_else(|| source.inline()?.nfs.as_ref())
}

/// `SERVER:PATH`.
fn device(source: &Source) -> Result<String, PluginError> {
    let NFSVolumeSource { server, path, .. } = export(source).cloned().unwrap_or_default();
    // It would be taken for an option.
    if server.is_empty() || server.starts_with('-') {
        return Err(PluginError::Failed(format!(
            "invalid NFS server {server:?}: expected a host name or an address"
        )));
    }
    Ok(match server.parse::<std::net::Ipv6Addr>() {
        Ok(_) => format!("[{server}]:{path}"),
        Err(_) => format!("{server}:{path}"),
    })
}

/// The manager retries in the background, as `bg` asks. `mount.nfs` would report success without a mount.
fn options(source: &Source, read_only: bool) -> String {
    let options = source.joined_options(read_only);
    let options = options
        .split(',')
        .map(|it| if it == "bg" { "fg" } else { it });
    options.collect::<Vec<_>>().join(",")
}

#[async_trait]
impl VolumePlugin for Nfs {
    fn name(&self) -> &'static str {
        "kubernetes.io/nfs"
    }

    fn supports(&self, source: &Source) -> bool {
        export(source).is_some()
    }

    fn plan(&self, source: &Source, pod: &Pod) -> Result<Plan, PluginError> {
        source.refuse_block("nfs")?;
        device(source)?;
        let uid = pod.uid();
        Ok(Plan {
            unique_name: source.unique_name(self.name(), pod),
            attachable: false,
            staging_path: None,
            target: Target::Managed(pod_volume_dir(self.0.path(), uid, self.name(), source)),
        })
    }

    async fn publish(
        &self,
        volume: &Volume,
        publication: &Publication,
        _pod: &Pod,
    ) -> Result<Published, PluginError> {
        let target = publication.target.path();
        if bind::is_mounted(target)? {
            return Ok(Published::default());
        }
        let helper = Helper::find("mount.nfs", "nfs-common or nfs-utils")?;
        let what = format!("create {}", target.display());
        kubelet_dir::create(target).map_err(bind::failed(what))?;
        let device = device(&volume.source)?;
        let options = options(&volume.source, publication.read_only);
        let args: [&OsStr; 4] = [
            device.as_ref(),
            target.as_ref(),
            "-o".as_ref(),
            options.as_ref(),
        ];
        let mounted = LIMITS.timeout(&device, MOUNT_TIMEOUT, helper.run(&args));
        mounted.await.map_err(|Stalled(limit)| {
            PluginError::Uncertain(format!("mounting {device} timed out after {limit:?}"))
        })??;
        if !bind::is_mounted(target)? {
            return Err(PluginError::Uncertain(format!(
                "mount.nfs reported success, but {device} is not mounted"
            )));
        }
        Ok(Published::default())
    }

    async fn unpublish(&self, _: &Volume, publication: &Publication) -> Result<(), PluginError> {
        let target = publication.target.clone();
        blocking(move || bind::unmount(target.path())).await
    }

    async fn stats(
        &self,
        _volume: &Volume,
        publication: &Publication,
    ) -> Result<Option<Stats>, PluginError> {
        let target = publication.target.clone();
        blocking(move || bind::file_system_stats(target.path()).map(Some)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_never_an_option() {
        let device = |server: &str| {
            let volume = serde_json::json!({"name": "v", "nfs": {"server": server, "path": "/a"}});
            device(&Source::Inline(serde_json::from_value(volume).unwrap()))
        };
        assert_eq!(device("nas").unwrap(), "nas:/a");
        assert_eq!(device("fd00::1").unwrap(), "[fd00::1]:/a");
        assert_eq!(device("[fd00::1]").unwrap(), "[fd00::1]:/a");
        assert!(device("-oremount").is_err());
    }
}
