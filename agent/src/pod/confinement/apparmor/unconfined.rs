//! The check of `pintle status` for containers that run without their AppArmor profile.
//!
//! When a profile is removed, the kernel leaves its processes unconfined, even if the profile is loaded again.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use k8s_openapi::api::core::v1::{Container, Pod};
use pintle_kube_types::access::prelude::*;
use pintle_proto::admin::{Check, Health};
use pintle_runtime::{ContainerState, ContainerStatus, Runtime};
use pintle_util::sort::CollectTree as _;
use pintle_view::ClusterState;
use pintle_view::resources::ephemeral_containers;

use super::{Profile, is_enabled, parser, requested};

const UNCONFINED: &str = "unconfined";

/// `None` if there is no such container.
pub(crate) fn check(state: &ClusterState, runtime: &Runtime) -> Option<Check> {
    if !is_enabled() {
        return None;
    }
    let (pods, has_default) = (state.pods(), parser().is_some());
    let names = pods.iter().filter_map(|pod| {
        let sandbox = runtime.sandbox(pod.metadata.uid.as_deref()?)?;
        let is_affected = |it| lacks_profile(Path::new("/proc"), pod, it, has_default);
        let has_any = sandbox.containers.iter().any(is_affected);
        has_any.then(|| format!("{}/{}", sandbox.spec.namespace, sandbox.spec.name))
    });
    let names = Vec::from_iter(names.collect_tree::<BTreeSet<_>>()).join(", ");
    let detail = format!(
        "pods with containers that run unconfined, without their AppArmor profile: {names}"
    );
    let hint = "recreate these pods; unloading a profile, as aa-remove-unknown does, ends the confinement of running processes";
    (!names.is_empty())
        .then(|| pintle_view::health::check("node", "apparmor", Health::Degraded, detail, hint))
}

fn lacks_profile(procfs: &Path, pod: &Pod, state: &ContainerState, has_default: bool) -> bool {
    let needs_profile = |container: &Container| {
        let security = container.security_context.as_ref();
        container.name == state.name
            && match requested(pod, container) {
                Ok(Some(Profile::Unconfined)) | Err(_) => false,
                Ok(Some(Profile::Localhost(name))) => name != UNCONFINED,
                _ if security.and_then(|it| it.privileged) == Some(true) => false,
                Ok(Some(Profile::RuntimeDefault)) => true,
                Ok(None) => has_default,
            }
    };
    let current = procfs.join(format!("{}/attr/apparmor/current", state.pid));
    state.state == ContainerStatus::Running
        && fs::read_to_string(current).is_ok_and(|it| it.trim() == UNCONFINED)
        && (pod.all_containers().any(needs_profile)
            || ephemeral_containers(pod).any(|it| needs_profile(&it)))
}

#[cfg(test)]
mod tests {
    use pintle_kube_codec::Codec;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_unconfined_container_that_needs_a_profile_is_reported() {
        let procfs = tempfile::tempdir().unwrap();
        let attributes = procfs.path().join("7/attr/apparmor");
        fs::create_dir_all(&attributes).unwrap();
        let state = ContainerState {
            name: "main".to_owned(),
            pid: 7,
            state: ContainerStatus::Running,
            ..ContainerState::default()
        };
        let profile =
            |kind: &str| json!({"appArmorProfile": {"type": kind, "localhostProfile": "web"}});
        for (security, current, has_default, expected) in [
            (json!({}), UNCONFINED, true, true),
            (json!({}), "pintle-1 (enforce)", true, false),
            (json!({}), UNCONFINED, false, false),
            (json!({"privileged": true}), UNCONFINED, true, false),
            (profile("Unconfined"), UNCONFINED, true, false),
            (profile("Localhost"), UNCONFINED, false, true),
        ] {
            fs::write(attributes.join("current"), format!("{current}\n")).unwrap();
            let containers =
                json!([{"name": "other"}, {"name": "main", "securityContext": security}]);
            let pod = json!({"metadata": {}, "spec": {"containers": containers}});
            let pod = Pod::from_json_value(&pod).unwrap();
            let found = lacks_profile(procfs.path(), &pod, &state, has_default);
            assert_eq!(found, expected, "{security} {current}");
        }
    }
}
