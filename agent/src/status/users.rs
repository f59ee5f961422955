//! The `user` of container statuses (`convertContainerStatusUser`).

use std::cell::LazyCell;

use k8s_openapi::api::core::v1::{ContainerUser, LinuxContainerUser, PodStatus};

use crate::pod::machine::ID_SCHEME;
use crate::runtime::SandboxState;

/// Adds the IDs that each container started with. They are kept from `before`, which outlives the sandbox.
pub(crate) fn report(
    status: &mut PodStatus,
    before: Option<&PodStatus>,
    sandbox: impl FnOnce() -> Option<SandboxState>,
) {
    let runs = LazyCell::new(|| sandbox().map_or_default(|it| it.containers));
    let known = before.map(|it| {
        [
            &it.init_container_statuses,
            &it.container_statuses,
            &it.ephemeral_container_statuses,
        ]
    });
    let lists = [
        &mut status.init_container_statuses,
        &mut status.container_statuses,
        &mut status.ephemeral_container_statuses,
    ];
    for container in lists.into_iter().flatten().flatten() {
        let id = container.container_id.as_deref();
        let Some(run) = id.and_then(|id| id.strip_prefix(ID_SCHEME)) else {
            continue;
        };
        let mut old = known.into_iter().flatten().flatten().flatten();
        let old = old.find(|it| it.container_id.as_deref() == id);
        container.user = old.and_then(|it| it.user.clone()).or_else(|| {
            let user = runs.iter().find(|it| it.id == run)?.user.as_ref()?;
            let groups: Vec<i64> = user.groups.iter().copied().map(i64::from).collect();
            let linux = Some(LinuxContainerUser {
                uid: user.uid.into(),
                gid: user.gid.into(),
                supplemental_groups: (!groups.is_empty()).then_some(groups),
            });
            Some(ContainerUser { linux })
        });
    }
}
