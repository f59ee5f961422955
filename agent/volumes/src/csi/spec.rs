//! A volume and its CSIDriver → the fields of CSI requests. Pure.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, CSIVolumeSource, Pod, SecretReference,
};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec, TokenRequest};
use pintle_proto::csi::VolumeCapability;
use pintle_proto::csi::node_service_capability::rpc::Type as Capability;
use pintle_proto::csi::volume_capability::access_mode::Mode;
use pintle_proto::csi::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use sha2::{Digest, Sha256};

use super::Map;
use super::client::Capabilities;
use crate::plugin::{PluginError, Source};

/// A volume with a `csi` source, persistent or inline.
pub(super) struct Spec<'a> {
    pub(super) source: &'a Source,
    pub(super) driver: &'a str,
    /// The `volume_id` of requests.
    pub(super) handle: String,
    object: Option<Arc<CSIDriver>>,
}

impl<'a> Spec<'a> {
    /// Only the handle of an inline volume depends on `pod_uid`.
    pub(super) fn new(
        source: &'a Source,
        pod_uid: &str,
        object: impl FnOnce(&str) -> Option<Arc<CSIDriver>>,
    ) -> Option<Self> {
        let (driver, handle) = match source {
            Source::Persistent(volume) => {
                let csi = volume.spec.as_ref()?.csi.as_ref()?;
                (&csi.driver, csi.volume_handle.clone())
            }
            Source::Inline(volume) => {
                let driver = &volume.csi.as_ref()?.driver;
                let digest = Sha256::digest(format!("{pod_uid}{}", volume.name));
                (driver, format!("csi-{}", hex::encode(digest)))
            }
        };
        Some(Self {
            source,
            driver,
            handle,
            object: object(driver),
        })
    }

    pub(super) fn persistent(&self) -> Option<&'a CSIPersistentVolumeSource> {
        self.source.persistent()?.csi.as_ref()
    }

    fn inline(&self) -> Option<&'a CSIVolumeSource> {
        self.source.inline()?.csi.as_ref()
    }

    fn options(&self) -> Option<&CSIDriverSpec> {
        self.object.as_ref().map(|object| &object.spec)
    }

    /// An option of the CSIDriver that is off by default.
    pub(super) fn option(&self, field: fn(&CSIDriverSpec) -> Option<bool>) -> bool {
        self.options().and_then(field).unwrap_or(false)
    }

    pub(super) fn token_requests(&self) -> &[TokenRequest] {
        let requests = self.options().and_then(|it| it.token_requests.as_deref());
        requests.unwrap_or_default()
    }

    /// A driver without a CSIDriver attaches.
    pub(super) fn is_attachable(&self) -> bool {
        let required = self.options().and_then(|it| it.attach_required);
        self.persistent().is_some() && required != Some(false)
    }

    pub(super) fn lifecycle_mode(&self) -> &'static str {
        match self.source {
            Source::Persistent(_) => "Persistent",
            Source::Inline(_) => "Ephemeral",
        }
    }

    /// A driver must opt in to inline volumes, whose attributes any author of a pod chooses.
    pub(super) fn check_lifecycle_mode(&self) -> Result<(), PluginError> {
        let mode = self.lifecycle_mode();
        let modes = self
            .options()
            .map(|it| it.volume_lifecycle_modes.as_deref());
        let reason = match modes.map(Option::unwrap_or_default) {
            None | Some([]) if self.persistent().is_some() => return Ok(()),
            Some(modes) if modes.iter().any(|it| it == mode) => return Ok(()),
            Some(modes) => format!("only supports {modes:?}"),
            None => "no CSIDriver object".to_owned(),
        };
        Err(PluginError::Waiting(format!(
            "volume mode {mode:?} not supported by driver {} ({reason})",
            self.driver
        )))
    }

    pub(super) fn attributes(&self) -> Map {
        let persistent = self.persistent().map(|it| &it.volume_attributes);
        let attributes = persistent.or(self.inline().map(|it| &it.volume_attributes));
        attributes
            .cloned()
            .flatten()
            .into_iter()
            .flatten()
            .collect()
    }

    /// The attributes of `podInfoOnMount`. They override the volume's own.
    pub(super) fn pod_info(&self, pod: &Pod) -> Map {
        if !self.option(|it| it.pod_info_on_mount) {
            return Map::new();
        }
        let account = pod
            .spec
            .as_ref()
            .and_then(|it| it.service_account_name.clone());
        [
            ("pod.name", pod.metadata.name.clone()),
            ("pod.namespace", pod.metadata.namespace.clone()),
            ("pod.uid", pod.metadata.uid.clone()),
            ("serviceAccount.name", account),
            ("ephemeral", Some(self.inline().is_some().to_string())),
        ]
        .map(|(key, value)| {
            (
                format!("csi.storage.k8s.io/{key}"),
                value.unwrap_or_default(),
            )
        })
        .into()
    }

    /// The Secret of an inline volume is in the pod's namespace.
    pub(super) fn publish_secret(&self, namespace: &str) -> Option<SecretReference> {
        if let Some(source) = self.persistent() {
            return source.node_publish_secret_ref.clone();
        }
        let reference = self.inline()?.node_publish_secret_ref.as_ref()?;
        Some(SecretReference {
            namespace: Some(namespace.to_owned()),
            name: Some(reference.name.clone()),
        })
    }

    fn fs_type(&self) -> &str {
        let persistent = self.persistent().and_then(|it| it.fs_type.as_deref());
        let fs_type = persistent.or_else(|| self.inline()?.fs_type.as_deref());
        fs_type.unwrap_or_default()
    }

    fn access_modes(&self) -> &[String] {
        let modes = self
            .source
            .persistent()
            .and_then(|it| it.access_modes.as_deref());
        modes.unwrap_or_default()
    }

    /// Only the first access mode counts, as in the kubelet.
    pub(super) fn capability(
        &self,
        driver: &Capabilities,
        fs_group: Option<u32>,
    ) -> VolumeCapability {
        let counts_writers = driver.has(Capability::SingleNodeMultiWriter);
        let mode = match self.access_modes().first().map(String::as_str) {
            Some("ReadOnlyMany") => Mode::MultiNodeReaderOnly,
            Some("ReadWriteMany") => Mode::MultiNodeMultiWriter,
            _ if !counts_writers => Mode::SingleNodeWriter,
            Some("ReadWriteOncePod") => Mode::SingleNodeSingleWriter,
            _ => Mode::SingleNodeMultiWriter,
        };
        let access_type = if self.source.is_block() {
            AccessType::Block(BlockVolume {})
        } else {
            let group = fs_group.filter(|_| driver.has(Capability::VolumeMountGroup));
            AccessType::Mount(MountVolume {
                fs_type: self.fs_type().to_owned(),
                mount_flags: self.source.mount_options().to_vec(),
                volume_mount_group: group.map_or_default(|it| it.to_string()),
            })
        };
        VolumeCapability {
            access_mode: Some(AccessMode { mode: mode.into() }),
            access_type: Some(access_type),
        }
    }

    /// Whether the node, and not the driver, gives the files to the pod's `fsGroup`.
    pub(super) fn applies_fs_group(&self, driver: &Capabilities) -> bool {
        match self.options().and_then(|it| it.fs_group_policy.as_deref()) {
            _ if driver.has(Capability::VolumeMountGroup) => false,
            Some("None") => false,
            Some("File") => true,
            _ => {
                let mut modes = self.access_modes().iter();
                let is_once = modes.any(|mode| mode.starts_with("ReadWriteOnce"));
                !self.fs_type().is_empty() && (is_once || self.inline().is_some())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn persistent(mode: &str, fs_type: &str) -> Source {
        let csi = json!({"driver": "d", "volumeHandle": "h", "fsType": fs_type});
        let spec = json!({"accessModes": [mode], "csi": csi});
        Source::Persistent(serde_json::from_value(json!({"spec": spec})).unwrap())
    }

    fn inline() -> Source {
        let volume = json!({"name": "c", "csi": {"driver": "d", "fsType": "ext4"}});
        Source::Inline(serde_json::from_value(volume).unwrap())
    }

    fn spec<'a>(source: &'a Source, options: &Value) -> Spec<'a> {
        let object = (!options.is_null()).then(|| json!({"spec": options}));
        let object = object.map(|it| Arc::new(serde_json::from_value(it).unwrap()));
        Spec::new(source, "ab", |_| object).unwrap()
    }

    #[test]
    fn access_modes_depend_on_the_drivers_capability() {
        use Mode::*;
        for (mode, without, with) in [
            ("ReadWriteOnce", SingleNodeWriter, SingleNodeMultiWriter),
            ("ReadWriteOncePod", SingleNodeWriter, SingleNodeSingleWriter),
            ("ReadOnlyMany", MultiNodeReaderOnly, MultiNodeReaderOnly),
            ("ReadWriteMany", MultiNodeMultiWriter, MultiNodeMultiWriter),
        ] {
            let source = persistent(mode, "");
            let of = |list| {
                let capability = spec(&source, &Value::Null).capability(&Capabilities(list), None);
                capability.access_mode.unwrap().mode()
            };
            assert_eq!(of(vec![]), without);
            assert_eq!(of(vec![Capability::SingleNodeMultiWriter]), with);
        }
    }

    #[test]
    fn the_policy_or_the_driver_decides_who_applies_fs_group() {
        let by_driver = Capabilities(vec![Capability::VolumeMountGroup]);
        for (source, policy, expected) in [
            (persistent("ReadWriteOnce", "ext4"), None, true),
            (persistent("ReadWriteOncePod", "ext4"), None, true),
            (persistent("ReadWriteOnce", ""), None, false),
            (persistent("ReadWriteMany", "ext4"), None, false),
            (persistent("ReadWriteMany", ""), Some("File"), true),
            (persistent("ReadWriteOnce", "ext4"), Some("None"), false),
            (inline(), None, true),
        ] {
            let spec = spec(&source, &json!({"fsGroupPolicy": policy}));
            assert_eq!(spec.applies_fs_group(&Capabilities::default()), expected);
            assert!(!spec.applies_fs_group(&by_driver));
            for (driver, group) in [(&Capabilities::default(), ""), (&by_driver, "7")] {
                let access = spec.capability(driver, Some(7)).access_type;
                assert!(
                    matches!(access, Some(AccessType::Mount(it)) if it.volume_mount_group == group)
                );
            }
        }
    }

    #[test]
    fn an_inline_volume_needs_the_drivers_consent() {
        let (inline, persistent) = (inline(), persistent("ReadWriteOnce", ""));
        let only = |mode: &str| json!({"volumeLifecycleModes": [mode]});
        let check = |source, options: Value| {
            let result = spec(source, &options).check_lifecycle_mode();
            result.err().map_or_default(|it| it.to_string())
        };
        assert_eq!(check(&persistent, Value::Null), "");
        assert_eq!(check(&inline, only("Ephemeral")), "");
        assert_eq!(
            check(&inline, Value::Null),
            r#"volume mode "Ephemeral" not supported by driver d (no CSIDriver object)"#
        );
        assert!(check(&inline, only("Persistent")).ends_with(r#"(only supports ["Persistent"])"#));
        assert!(
            check(&persistent, only("Ephemeral")).starts_with(r#"volume mode "Persistent" not"#)
        );
        // SHA-256 of "abc".
        assert_eq!(
            spec(&inline, &Value::Null).handle,
            "csi-ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
    }
}
