//! What is in the files of a volume: ConfigMap, Secret, downward API, projected. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    ClusterTrustBundleProjection, ConfigMap, DownwardAPIVolumeFile, KeyToPath, Pod, Secret, Volume,
};
use pintle_host::budget::Budget;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::certificates::normalize;
use pintle_reason::{NO_CONFIG_ITEM, NO_CONFIG_MAP, NO_SECRET, NO_SECRET_ITEM, Reason};
use pintle_util::sort::CollectTree as _;
use pintle_view::ClusterState;

use super::certificate::Credentials;
use super::token::Tokens;
use crate::downward::{Downward, field_value, resource_value};
use crate::{CertificateError, VolumeError};

const DEFAULT_MODE: u32 = 0o644;
/// Memory for all such volumes of a pod, whose spec can name one large key many times.
const POD_LIMIT: u64 = 128 << 20;
/// What a file or directory counts for besides its content.
const INODE_COST: usize = 4096;

/// Files by their path in the volume.
pub(super) type Payload = BTreeMap<String, File>;

/// One file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct File {
    /// Its content.
    pub content: Vec<u8>,
    /// Its permissions.
    pub mode: u32,
    /// Its owner, when not root.
    pub owner: Option<u32>,
}

/// What the control plane and signers have issued for a pod's projected volumes.
#[derive(Default)]
pub(super) struct Issued {
    pub tokens: Tokens,
    pub credentials: Credentials,
}

/// The budget that the volumes of one pod share.
pub(super) fn budget() -> Budget {
    Budget::new(
        "the content of the pod's configMap, secret, downwardAPI and projected volumes",
        POD_LIMIT,
    )
}

/// Collects the files of a volume.
struct Builder<'a> {
    files: Payload,
    budget: &'a mut Budget,
}

impl<'a> Builder<'a> {
    fn new(budget: &'a mut Budget) -> Self {
        let files = Payload::new();
        Self { files, budget }
    }

    fn add(&mut self, path: &str, file: File) -> Result<(), VolumeError> {
        let inodes = path.split('/').count();
        self.budget
            .spend(file.content.len() + inodes * INODE_COST)?;
        self.files.insert(checked(path)?, file);
        Ok(())
    }
}

fn mode(value: Option<i32>, default: u32) -> u32 {
    value
        .and_then(|mode| u32::try_from(mode).ok())
        .map_or(default, |mode| mode & 0o777)
}

/// The files of a volume; `None` when it is not made of files.
pub(super) fn of_volume(
    pod: &Pod,
    volume: &Volume,
    state: &ClusterState,
    downward: &Downward,
    issued: &Issued,
    budget: &mut Budget,
) -> Result<Option<Payload>, VolumeError> {
    let namespace = pod.namespace();
    let config_map = |name: &str, items, optional: Option<bool>, default, payload: &mut Builder| {
        let optional = optional.unwrap_or(false);
        let map = state.try_config_map(namespace, name)?;
        let data = config_map_data(map.as_deref(), name, optional)?;
        select(NO_CONFIG_ITEM, data, items, default, optional, payload)
    };
    let secret = |name: &str, items, optional: Option<bool>, default, payload: &mut Builder| {
        let optional = optional.unwrap_or(false);
        let secret = state.try_secret(namespace, name)?;
        let data = secret_data(secret.as_deref(), name, optional)?;
        select(NO_SECRET_ITEM, data, items, default, optional, payload)
    };
    let mut payload = Builder::new(budget);
    if let Some(source) = &volume.config_map {
        let default = mode(source.default_mode, DEFAULT_MODE);
        let items = source.items.as_deref();
        config_map(&source.name, items, source.optional, default, &mut payload)?;
    } else if let Some(source) = &volume.secret {
        let default = mode(source.default_mode, DEFAULT_MODE);
        let name = source.secret_name.as_deref().unwrap_or_default();
        let items = source.items.as_deref();
        secret(name, items, source.optional, default, &mut payload)?;
    } else if let Some(source) = &volume.downward_api {
        let default = mode(source.default_mode, DEFAULT_MODE);
        let items = source.items.as_deref();
        downward_files(pod, items, default, downward, &mut payload)?;
    } else if let Some(source) = &volume.projected {
        let default = mode(source.default_mode, DEFAULT_MODE);
        let owner = common_user(pod);
        let is_private = owner.is_some() || crate::ownership::fs_group(pod).is_some();
        let owned = |content: String| File {
            content: content.into_bytes(),
            mode: if is_private { 0o600 } else { default },
            owner,
        };
        for (index, projection) in source.sources.iter().flatten().enumerate() {
            if let Some(source) = &projection.config_map {
                let items = source.items.as_deref();
                config_map(&source.name, items, source.optional, default, &mut payload)?;
            }
            if let Some(source) = &projection.secret {
                let items = source.items.as_deref();
                secret(&source.name, items, source.optional, default, &mut payload)?;
            }
            if let Some(source) = &projection.downward_api {
                let items = source.items.as_deref();
                downward_files(pod, items, default, downward, &mut payload)?;
            }
            let position = (volume.name.clone(), index);
            if let Some(source) = &projection.service_account_token
                && let Some(token) = issued.tokens.get(&position)
            {
                payload.add(&source.path, owned(token.value.clone()))?;
            }
            if let Some(source) = &projection.cluster_trust_bundle {
                payload.add(&source.path, owned(trust_anchors(source, state)?))?;
            }
            for (path, content) in issued.credentials.get(&position).into_iter().flatten() {
                payload.add(path, owned(content.clone()))?;
            }
        }
    } else {
        return Ok(None);
    }
    Ok(Some(payload.files))
}

/// The certificates of the bundles that a projection selects.
fn trust_anchors(
    source: &ClusterTrustBundleProjection,
    state: &ClusterState,
) -> Result<String, CertificateError> {
    let bundles = state.trust_bundles(source);
    if bundles.is_empty() && source.optional != Some(true) {
        return Err(match &source.name {
            Some(name) => CertificateError::NoBundle(name.clone()),
            None => CertificateError::NoMatch(source.signer_name.clone().unwrap_or_default()),
        });
    }
    let texts = (bundles.iter()).map(|bundle| bundle.spec.trust_bundle.as_str());
    Ok(normalize(&texts.collect::<Vec<_>>()))
}

/// The kind of a volume that is not made of files, for messages.
pub(super) fn kind(volume: &Volume) -> &'static str {
    if volume.persistent_volume_claim.is_some() {
        "persistentVolumeClaim"
    } else if volume.csi.is_some() {
        "csi"
    } else if volume.nfs.is_some() {
        "nfs"
    } else if volume.ephemeral.is_some() {
        "ephemeral"
    } else {
        "these"
    }
}

/// The user that all containers run as, when they agree on one.
fn common_user(pod: &Pod) -> Option<u32> {
    let spec = pod.spec.as_ref()?;
    let of_pod = spec
        .security_context
        .as_ref()
        .and_then(|security| security.run_as_user);
    let mut users = spec.all_containers().map(|container| {
        container
            .security_context
            .as_ref()
            .and_then(|security| security.run_as_user)
            .or(of_pod)
    });
    let first = users.next()??;
    users
        .all(|user| user == Some(first))
        .then(|| u32::try_from(first).ok())?
}

type Data = BTreeMap<String, Vec<u8>>;

fn config_map_data(
    map: Option<&ConfigMap>,
    name: &str,
    optional: bool,
) -> Result<Data, VolumeError> {
    let Some(map) = map else {
        return missing(NO_CONFIG_MAP, name, optional);
    };
    let text = map
        .data
        .iter()
        .flatten()
        .map(|(key, value)| (key.clone(), value.clone().into_bytes()));
    let binary = map
        .binary_data
        .iter()
        .flatten()
        .map(|(key, value)| (key.clone(), value.0.clone()));
    Ok(text.chain(binary).collect_tree())
}

fn secret_data(secret: Option<&Secret>, name: &str, optional: bool) -> Result<Data, VolumeError> {
    let Some(secret) = secret else {
        return missing(NO_SECRET, name, optional);
    };
    Ok(secret
        .data
        .iter()
        .flatten()
        .map(|(key, value)| (key.clone(), value.0.clone()))
        .collect_tree())
}

fn missing(kind: Reason<1>, name: &str, optional: bool) -> Result<Data, VolumeError> {
    if optional {
        return Ok(Data::new());
    }
    Err(VolumeError::NotFound {
        kind,
        name: name.to_owned(),
    })
}

fn select(
    kind: Reason<1>,
    data: Data,
    items: Option<&[KeyToPath]>,
    default: u32,
    optional: bool,
    payload: &mut Builder<'_>,
) -> Result<(), VolumeError> {
    let Some(items) = items.filter(|items| !items.is_empty()) else {
        for (key, content) in data {
            let file = File {
                content,
                mode: default,
                owner: None,
            };
            payload.add(&key, file)?;
        }
        return Ok(());
    };
    for item in items {
        match data.get(&item.key) {
            Some(content) => {
                let file = File {
                    content: content.clone(),
                    mode: mode(item.mode, default),
                    owner: None,
                };
                payload.add(&item.path, file)?;
            }
            None if optional => {}
            None => {
                return Err(VolumeError::NoKey {
                    kind,
                    key: item.key.clone(),
                });
            }
        }
    }
    Ok(())
}

fn downward_files(
    pod: &Pod,
    items: Option<&[DownwardAPIVolumeFile]>,
    default: u32,
    downward: &Downward,
    payload: &mut Builder<'_>,
) -> Result<(), VolumeError> {
    for item in items.into_iter().flatten() {
        let content = if let Some(field) = &item.field_ref {
            field_value(pod, field, downward)?
        } else if let Some(field) = &item.resource_field_ref {
            let first = pod
                .spec
                .as_ref()
                .and_then(|spec| spec.containers.first())
                .cloned()
                .unwrap_or_default();
            resource_value(pod, &first, field, downward)?
        } else {
            continue;
        };
        let file = File {
            content: content.into_bytes(),
            mode: mode(item.mode, default),
            owner: None,
        };
        payload.add(&item.path, file)?;
    }
    Ok(())
}

/// A path of a file in a volume: relative, and nothing in it leads up or hides as `..data`.
fn checked(path: &str) -> Result<String, VolumeError> {
    let fine = !path.is_empty()
        && !path.starts_with('/')
        && !path.starts_with("..")
        && path
            .split('/')
            .all(|part| !part.is_empty() && part != ".." && part != "." && part.len() <= 255);
    if fine {
        Ok(path.to_owned())
    } else {
        Err(VolumeError::Path {
            path: path.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn paths() {
        for good in ["a", "a/b", "tls.crt", "a..b/c"] {
            assert_eq!(checked(good).unwrap(), good);
        }
        for bad in ["", "/a", "../a", "a/../b", "..data", "a//b", "a/."] {
            assert!(checked(bad).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn a_checked_path_stays_inside(path in "[./a-z]{0,12}") {
            if let Ok(path) = checked(&path) {
                let mut depth = 0i32;
                for part in std::path::Path::new(&path).components() {
                    match part {
                        std::path::Component::Normal(_) => depth += 1,
                        _ => depth -= 100,
                    }
                    prop_assert!(depth > 0);
                }
            }
        }
    }

    #[test]
    fn items_and_modes() {
        let data: Data = [
            ("k".to_owned(), b"v".to_vec()),
            ("l".to_owned(), b"w".to_vec()),
        ]
        .into();
        let mut budget = budget();
        let mut payload = Builder::new(&mut budget);
        let items = [KeyToPath {
            key: "k".into(),
            path: "dir/file".into(),
            mode: Some(0o400),
            user: None,
        }];
        select(
            NO_CONFIG_ITEM,
            data.clone(),
            Some(&items),
            0o644,
            false,
            &mut payload,
        )
        .unwrap();
        assert_eq!(payload.files.keys().collect::<Vec<_>>(), ["dir/file"]);
        assert_eq!(payload.files["dir/file"].mode, 0o400);
        let items = [KeyToPath {
            key: "x".into(),
            path: "x".into(),
            ..KeyToPath::default()
        }];
        let error = select(
            NO_CONFIG_ITEM,
            data,
            Some(&items),
            0o644,
            false,
            &mut payload,
        )
        .unwrap_err();
        assert_eq!(
            error.to_string(),
            "configmap references non-existent config key: x"
        );
    }

    #[test]
    fn the_volumes_of_a_pod_share_one_limit() {
        let metadata = serde_json::json!({"annotations": {"a": "x".repeat(1 << 20)}});
        let pod = serde_json::from_value(serde_json::json!({"metadata": metadata})).unwrap();
        let item = serde_json::json!({"path": "a", "fieldRef": {"fieldPath": "metadata.annotations['a']"}});
        let volume = serde_json::json!({"name": "v", "downwardAPI": {"items": vec![item; 100]}});
        let volume = serde_json::from_value(volume).unwrap();
        let (state, downward, mut budget) = (ClusterState::new(), Downward::default(), budget());
        let mut make = || {
            of_volume(
                &pod,
                &volume,
                &state,
                &downward,
                &Issued::default(),
                &mut budget,
            )
        };
        assert!(make().is_ok());
        assert!(matches!(make(), Err(VolumeError::TooLarge(_))));
    }
}
