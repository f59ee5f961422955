//! The PodSpec fields that this node refuses. Pure.
//!
//! A pod that sets one stays Pending, with the refusal in its containers' status and in an Event.
//! `support/fields.txt` declares every field of the schema, and the tests hold it to this code.

#[cfg(test)]
mod tests;

use k8s_openapi::api::core::v1::{Pod, PodSpec, Volume};
use pintle_kube_codec::Codec;
use pintle_kube_types::access::prelude::*;
use pintle_reason::UNSUPPORTED;

/// A field that is set and cannot be honoured.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", UNSUPPORTED.with([.field, .reason]))]
pub struct Unsupported {
    field: String,
    reason: &'static str,
}

const NO_PLUGIN: &str = "Pintle has no in-tree plugin for it; use a CSI driver";

fn refuse(is_set: bool, field: &str, reason: &'static str) -> Result<(), Unsupported> {
    if is_set {
        let field = field.to_owned();
        return Err(Unsupported { field, reason });
    }
    Ok(())
}

fn any<T>(list: Option<&Vec<T>>) -> bool {
    list.is_some_and(|list| !list.is_empty())
}

/// Fails with the first field that this node refuses.
pub fn check(pod: &Pod) -> Result<(), Unsupported> {
    let Some(spec) = &pod.spec else {
        return Ok(());
    };
    refuse(
        spec.host_users == Some(false)
            && pod
                .all_containers()
                .any(|container| any(container.volume_devices.as_ref())),
        "volumeDevices",
        "the pod has hostUsers: false",
    )?;
    let host_namespaces = [spec.host_network, spec.host_pid, spec.host_ipc];
    refuse(
        spec.host_users == Some(false) && host_namespaces.contains(&Some(true)),
        "hostUsers: false",
        "the pod has hostNetwork, hostPID or hostIPC",
    )?;
    let mut volumes = spec.volumes.iter().flatten().enumerate();
    volumes.try_for_each(|(index, volume)| check_volume(spec, index, volume))
}

fn check_volume(spec: &PodSpec, index: usize, volume: &Volume) -> Result<(), Unsupported> {
    let field = |source: &str| format!("volumes[{index}].{source}");
    let is_supported = volume.config_map.is_some()
        || volume.downward_api.is_some()
        || volume.empty_dir.is_some()
        || volume.host_path.is_some()
        || volume.image.is_some()
        || pintle_volumes::manager::is_managed(volume)
        || volume.projected.is_some()
        || volume.secret.is_some();
    if is_supported {
        return Ok(());
    }
    let json = spec.to_json_value().unwrap_or_default();
    let mut keys = json["volumes"][index].as_object().into_iter().flatten();
    let source = keys.find(|(key, _)| *key != "name");
    source.map_or(Ok(()), |(key, _)| refuse(true, &field(key), NO_PLUGIN))
}
