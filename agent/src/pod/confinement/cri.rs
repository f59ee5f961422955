//! The AppArmor profile and SELinux labels of a CRI client's container, by the same rules as a pod's.

use k8s_openapi::api::core::v1::SELinuxOptions;
use pintle_cri::Profile;
use pintle_shim::spec::ContainerSpec;
use pintle_util::error::chain;

use super::apparmor::{self, AppArmorError};
use super::{Confinement, ConfinementError, selinux};

impl Confinement {
    /// Completes the spec of a CRI client's container.
    pub async fn apply_cri(
        &self,
        sandbox_id: &str,
        request: &pintle_cri::Confinement,
        spec: &mut ContainerSpec,
    ) -> Result<(), ConfinementError> {
        spec.apparmor_profile = match (&request.apparmor, &self.apparmor) {
            (Some(Profile::Unconfined), _) | (None, None) => None,
            (Some(_), None) => return Err(AppArmorError::Disabled.into()),
            (Some(Profile::Localhost(name)), _) if apparmor::is_loaded(name) => Some(name.clone()),
            (Some(Profile::Localhost(name)), _) => {
                return Err(AppArmorError::NotLoaded(name.clone()).into());
            }
            _ if spec.privileged => None,
            (Some(Profile::RuntimeDefault), Some(host)) => Some(host.load().await?),
            (None, Some(host)) => (host.load().await)
                .inspect_err(|error| tracing::warn!("{}", chain(error)))
                .ok(),
        };
        let options = request.selinux.clone().unwrap_or_default();
        let options = SELinuxOptions {
            user: Some(options.user),
            role: Some(options.role),
            type_: Some(options.r#type),
            level: Some(options.level),
        };
        if let Some(host) = &self.selinux
            && selinux::is_set(&options)
            && !spec.privileged
        {
            let labels = host.labels(sandbox_id, &options)?;
            for path in &request.relabel {
                selinux::relabel_tree(path, &labels.files).await?;
            }
            spec.selinux = Some(labels);
        }
        Ok(())
    }
}
