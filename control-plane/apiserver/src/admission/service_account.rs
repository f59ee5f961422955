//! `ServiceAccount`: a new pod acts as a service account of its namespace, and finds that
//! account's token, the cluster's CA and its namespace in a projected volume. An account can limit the Secrets
//! that its pods use.

use std::collections::HashSet;
use std::sync::{Arc, LazyLock};

use k8s_openapi::api::core::v1::{PodSpec, Secret};
use pintle_api::admission::{Plugin, Review};
use pintle_api::registry::strategy::random_suffix;
use pintle_api::storage::lister::Lister;
use pintle_kube_codec::Codec as _;
use pintle_kube_types::Object;
use pintle_kube_types::access::OrZero as _;
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::references::{ContainerType, Reference, References as _, Use};
use pintle_kube_types::status::Status;
use pintle_macros::async_trait;
use pintle_reason as reason;
use serde_json::{Value, json};

use crate::admission::MIRROR;

const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const ENFORCE: &str = "kubernetes.io/enforce-mountable-secrets";
/// As Kubernetes: an hour, and seven seconds by which the kubelet's own requests are told apart.
const TOKEN_SECONDS: i64 = 3607;

/// The volume, without its name.
static TOKEN_VOLUME: LazyLock<Value> = LazyLock::new(|| {
    json!({
        "projected": {
            "defaultMode": 420,
            "sources": [
                {"serviceAccountToken": {"expirationSeconds": TOKEN_SECONDS, "path": "token"}},
                {"configMap": {
                    "name": "kube-root-ca.crt",
                    "items": [{"key": "ca.crt", "path": "ca.crt"}],
                }},
                {"downwardAPI": {"items": [{
                    "path": "namespace",
                    "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"},
                }]}},
            ],
        },
    })
});

pub(crate) struct ServiceAccount(pub(crate) Lister);

#[async_trait]
impl Plugin for ServiceAccount {
    fn handles(&self, review: &Review<'_>) -> bool {
        review.creates("", "pods")
            || review.attributes.target() == ("", "pods", Some("ephemeralcontainers"))
    }

    async fn mutate(&self, review: &mut Review<'_>, pod: &mut Object) -> Result<(), Status> {
        if review.old.is_some() {
            return Ok(());
        }
        if pod.annotation(MIRROR).is_some() {
            return check_mirror(review, pod);
        }
        let name = match text(at(pod, "/spec/serviceAccountName")) {
            "" => json!("default"),
            name => json!(name),
        };
        pod.set_path(&["spec", "serviceAccountName"], name.clone());
        pod.set_path(&["spec", "serviceAccount"], name);
        let account = self.account(review, pod)?;
        inject(&account, pod);
        check_secrets(review, &account, pod)
    }

    /// Checks again, because a webhook may have changed the account or added a Secret.
    async fn validate(&self, review: &mut Review<'_>, pod: Option<&Object>) -> Result<(), Status> {
        match pod {
            Some(pod) if pod.annotation(MIRROR).is_some() => check_mirror(review, pod),
            Some(pod) => check_secrets(review, &*self.account(review, pod)?, pod),
            None => Ok(()),
        }
    }
}

impl ServiceAccount {
    fn account(&self, review: &Review<'_>, pod: &Object) -> Result<Arc<Object>, Status> {
        let namespace = review.namespace().unwrap_or_default();
        let name = text(at(pod, "/spec/serviceAccountName"));
        let why = if name.is_empty() {
            format!(
                "no service account specified for pod {namespace}/{}",
                review.name(Some(pod))
            )
        } else if let Some(account) = self.0.shared("serviceaccounts", Some(namespace), name)? {
            return Ok(account);
        } else {
            let why = reason::NO_SERVICE_ACCOUNT.with([&name.escape_debug()]);
            format!("error looking up service account {namespace}/{name}: {why}")
        };
        Err(review.refuse(pod, &why))
    }
}

/// A mirror pod has no account. Any user can set its annotation, so it must not lift an account's limits.
fn check_mirror(review: &Review<'_>, pod: &Object) -> Result<(), Status> {
    let spec = pod_spec(pod)?;
    let projected = spec
        .volumes
        .or_zero()
        .iter()
        .filter_map(|volume| volume.projected.as_ref());
    let mut projections = projected.flat_map(|projected| projected.sources.or_zero());
    let what = if !spec.service_account_name.or_zero().is_empty() {
        "reference service accounts"
    } else if spec.references().iter().any(Reference::is::<Secret>) {
        "reference secrets"
    } else if projections.any(|source| source.service_account_token.is_some()) {
        "use ServiceAccountToken volume projections"
    } else {
        return Ok(());
    };
    Err(review.refuse(pod, &format!("a mirror pod may not {what}")))
}

/// If the account asks for it, each Secret that a write adds to the pod must be one that the account lists.
fn check_secrets(review: &Review<'_>, account: &Object, pod: &Object) -> Result<(), Status> {
    // Go's `ParseBool`.
    if !matches!(
        account.annotation(ENFORCE),
        Some("1" | "t" | "T" | "true" | "True" | "TRUE")
    ) {
        return Ok(());
    }
    let refuse = |reference: &str, kind| {
        let account = account.name().unwrap_or_default();
        let why = format!(
            "{reference} is not allowed because service account {account} does not reference that {kind}"
        );
        Err(review.refuse(pod, &why))
    };
    let listed: HashSet<_> = names(account, "/secrets").collect();
    let stored = review.old.map(mounted_secrets).transpose()?;
    let stored: HashSet<_> = stored.into_iter().flatten().collect();
    for secret in mounted_secrets(pod)? {
        if !listed.contains(secret.name.as_str()) && !stored.contains(&secret) {
            let MountedSecret { user, name } = secret;
            return refuse(&format!("{user} secret.secretName={name:?}"), "secret");
        }
    }
    let listed: HashSet<_> = names(account, "/imagePullSecrets").collect();
    for (index, name) in names(pod, "/spec/imagePullSecrets").enumerate() {
        if review.old.is_none() && !listed.contains(name) {
            return refuse(
                &format!("imagePullSecrets[{index}].name={name:?}"),
                "imagePullSecret",
            );
        }
    }
    Ok(())
}

/// A Secret in a volume or in a container's environment.
#[derive(PartialEq, Eq, Hash)]
struct MountedSecret {
    /// What uses it, in the words of Kubernetes' message.
    user: String,
    name: String,
}

/// All references of a pod to Secrets but `imagePullSecrets`.
fn mounted_secrets(pod: &Object) -> Result<Vec<MountedSecret>, Status> {
    let type_name = |type_| match type_ {
        ContainerType::Init => "init container",
        ContainerType::App => "container",
        ContainerType::Ephemeral => "ephemeral container",
    };
    let mut found = Vec::new();
    for secret in pod_spec(pod)?
        .references()
        .into_iter()
        .filter(Reference::is::<Secret>)
    {
        let user = match secret.usage {
            Use::ImagePull => continue,
            Use::Variable {
                container,
                variable,
                ..
            } => format!(
                "{} {} with envVar {variable} referencing",
                type_name(container.type_),
                container.name
            ),
            Use::Environment(container) => format!(
                "{} {} with envFrom referencing",
                type_name(container.type_),
                container.name
            ),
            _ => "volume with".to_owned(),
        };
        let name = secret.name.to_owned();
        found.push(MountedSecret { user, name });
    }
    Ok(found)
}

/// Only mirror pods and the pods of an account that limits its Secrets are decoded here.
pub(super) fn pod_spec(pod: &Object) -> Result<PodSpec, Status> {
    let spec = pod.0.get("spec").map(PodSpec::from_json_value).transpose();
    let spec = spec.map_err(|error| Status::bad_request(error.to_string()))?;
    Ok(spec.unwrap_or_default())
}

fn names<'a>(object: &'a Object, list: &str) -> impl Iterator<Item = &'a str> {
    items(at(object, list)).iter().map(|it| text(&it["name"]))
}

fn inject(account: &Object, pod: &mut Object) {
    if pod.get_path(&["spec", "imagePullSecrets"]).is_none()
        && let Some(secrets) = account.get_path(&["imagePullSecrets"])
    {
        pod.set_path(&["spec", "imagePullSecrets"], secrets.clone());
    }
    let automount = pod
        .get_path(&["spec", "automountServiceAccountToken"])
        .or_else(|| account.get_path(&["automountServiceAccountToken"]))
        .and_then(Value::as_bool)
        .unwrap_or(true);
    if automount {
        mount_token(pod);
    }
}

fn mount_token(pod: &mut Object) {
    // Validation refuses a longer name, which each container would copy.
    let existing = names(pod, "/spec/volumes")
        .find(|name| name.starts_with("kube-api-access-") && name.len() <= 63)
        .map(str::to_owned);
    let volume = existing
        .clone()
        .unwrap_or_else(|| format!("kube-api-access-{}", random_suffix()));
    let mut mounted = false;
    for list in ["initContainers", "containers"] {
        let Some(Value::Array(containers)) = pod.0.get_mut("spec").and_then(|it| it.get_mut(list))
        else {
            continue;
        };
        for container in containers {
            let Some(container) = container.as_object_mut() else {
                continue;
            };
            let mounts = container
                .entry("volumeMounts")
                .or_insert_with(|| Value::Array(Vec::new()));
            let Some(mounts) = mounts.as_array_mut() else {
                continue;
            };
            if mounts.iter().any(|mount| mount["mountPath"] == MOUNT_PATH) {
                continue;
            }
            mounts.push(json!({"name": volume, "readOnly": true, "mountPath": MOUNT_PATH}));
            mounted = true;
        }
    }
    if mounted && existing.is_none() {
        let mut list = volumes(pod);
        let mut token = TOKEN_VOLUME.clone();
        token["name"] = volume.into();
        list.push(token);
        pod.set_path(&["spec", "volumes"], Value::Array(list));
    }
}

fn volumes(pod: &Object) -> Vec<Value> {
    match pod.get_path(&["spec", "volumes"]) {
        Some(Value::Array(list)) => list.clone(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_is_mounted_where_nothing_else_is() {
        let mut pod = Object::default();
        pod.set_path(
            &["spec", "containers"],
            json!([
                {"name": "a"},
                {"name": "b", "volumeMounts": [{"name": "own", "mountPath": MOUNT_PATH}]},
            ]),
        );
        mount_token(&mut pod);
        let volumes = volumes(&pod);
        assert_eq!(volumes.len(), 1);
        let name = &volumes[0]["name"];
        let mounts = pod.pointer("/spec/containers/0/volumeMounts/0/name");
        assert_eq!(mounts, Some(name));
        assert_eq!(
            pod.pointer("/spec/containers/1/volumeMounts")
                .and_then(Value::as_array)
                .map(Vec::len),
            Some(1)
        );
    }
}
