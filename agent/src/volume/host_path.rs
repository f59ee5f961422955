//! `hostPath` PersistentVolumes. The pod gets the path itself, so there is nothing to undo.

use std::path::Path;

use async_trait::async_trait;
use k8s_openapi::api::core::v1::{HostPathVolumeSource, Pod};

use super::kubelet_dir::KubeletDir;
use super::plugin::{
    Plan, PluginError, Publication, Published, Source, Target, Volume, VolumePlugin, blocking,
};
use crate::describe;

/// The plugin.
#[derive(Debug)]
pub struct HostPath(pub KubeletDir);

fn definition(source: &Source) -> Option<&HostPathVolumeSource> {
    source.persistent()?.host_path.as_ref()
}

#[async_trait]
impl VolumePlugin for HostPath {
    fn name(&self) -> &'static str {
        "kubernetes.io/host-path"
    }

    fn supports(&self, source: &Source) -> bool {
        definition(source).is_some()
    }

    fn plan(&self, source: &Source, pod: &Pod) -> Result<Plan, PluginError> {
        source.refuse_block("hostPath")?;
        if !source.mount_options().is_empty() {
            let message = "mount options are not supported for this volume type";
            return Err(PluginError::Failed(message.to_owned()));
        }
        let path = definition(source).map_or("", |it| &it.path);
        Ok(Plan {
            unique_name: source.unique_name(self.name(), pod),
            attachable: false,
            staging_path: None,
            target: Target::Host(self.0.to_host(Path::new(path))),
        })
    }

    async fn publish(
        &self,
        volume: &Volume,
        publication: &Publication,
        _pod: &Pod,
    ) -> Result<Published, PluginError> {
        let source = definition(&volume.source).cloned().unwrap_or_default();
        let target = publication.target.clone();
        blocking(move || {
            super::host_path(target.path(), &source)
                .map_err(|error| PluginError::Failed(describe::chain(&error)))
        })
        .await?;
        Ok(Published::default())
    }

    async fn unpublish(&self, _: &Volume, _: &Publication) -> Result<(), PluginError> {
        Ok(())
    }
}
