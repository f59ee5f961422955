//! The API objects that a pod's spec refers to.

use pintle_kube_types::lookup::{entries, items, text};
use serde_json::Value;

/// The volume sources for which a node reads nothing from the API, except for a `secretRef`.
const SELF_CONTAINED: &[&str] = &[
    "awsElasticBlockStore",
    "azureDisk",
    "cephfs",
    "cinder",
    "downwardAPI",
    "emptyDir",
    "fc",
    "flexVolume",
    "flocker",
    "gcePersistentDisk",
    "gitRepo",
    "hostPath",
    "image",
    "iscsi",
    "nfs",
    "photonPersistentDisk",
    "portworxVolume",
    "quobyte",
    "rbd",
    "scaleIO",
    "storageos",
    "vsphereVolume",
];

/// A reference to a Secret by a volume or a container's environment.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct SecretUse<'a> {
    pub(super) name: &'a str,
    /// The container's type and name; `None` for a volume.
    container: Option<(&'static str, &'a str)>,
    /// `None` for `envFrom`.
    variable: Option<&'a str>,
}

impl std::fmt::Display for SecretUse<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.container, self.variable) {
            (None, _) => write!(f, "volume with"),
            (Some((kind, name)), None) => write!(f, "{kind} {name} with envFrom referencing"),
            (Some((kind, name)), Some(variable)) => {
                write!(f, "{kind} {name} with envVar {variable} referencing")
            }
        }?;
        write!(f, " secret.secretName={:?}", self.name)
    }
}

/// All references to Secrets but `imagePullSecrets`.
pub(super) fn mounted_secrets<'a>(spec: &'a Value) -> Vec<SecretUse<'a>> {
    let mut found = Vec::new();
    let mut add = |name: &'a Value, container, variable| {
        let name = text(name);
        if !name.is_empty() {
            found.push(SecretUse {
                name,
                container,
                variable,
            });
        }
    };
    for (kind, source) in volume_sources(spec) {
        let name = match kind {
            "secret" => source.get("secretName").unwrap_or(&source["name"]),
            "azureFile" => &source["secretName"],
            "csi" => &source["nodePublishSecretRef"]["name"],
            _ => &source["secretRef"]["name"],
        };
        add(name, None, None);
    }
    for (kind, container) in containers(spec) {
        let user = Some((kind, text(&container["name"])));
        for variable in items(&container["env"]) {
            let name = &variable["valueFrom"]["secretKeyRef"]["name"];
            add(name, user, Some(text(&variable["name"])));
        }
        for source in items(&container["envFrom"]) {
            add(&source["secretRef"]["name"], user, None);
        }
    }
    found
}

pub(super) fn uses_secrets(spec: &Value) -> bool {
    let mut pull_secrets = items(&spec["imagePullSecrets"]).iter();
    pull_secrets.any(|it| !text(&it["name"]).is_empty()) || !mounted_secrets(spec).is_empty()
}

/// The first resource that a node would read for the pod, as Kubernetes' `HasAPIObjectReference` names it.
pub(super) fn first_resource(spec: &Value) -> Option<&'static str> {
    let uses_config_maps = containers(spec).any(|(_, container)| {
        let variables = items(&container["env"])
            .iter()
            .map(|it| &it["valueFrom"]["configMapKeyRef"]);
        let sources = items(&container["envFrom"])
            .iter()
            .map(|it| &it["configMapRef"]);
        variables.chain(sources).any(Value::is_object)
    });
    if !text(&spec["serviceAccountName"]).is_empty() {
        return Some("serviceaccounts");
    } else if uses_secrets(spec) {
        return Some("secrets");
    } else if uses_config_maps {
        return Some("configmaps");
    } else if !items(&spec["resourceClaims"]).is_empty() {
        return Some("resourceclaims");
    }
    let (kind, _) = volume_sources(spec).find(|(kind, _)| !SELF_CONTAINED.contains(kind))?;
    Some(match kind {
        "azureFile" | "secret" => "secrets",
        "clusterTrustBundle" => "clustertrustbundles",
        "configMap" => "configmaps",
        "csi" => "csidrivers (via CSI volumes)",
        "ephemeral" => "persistentvolumeclaims (via ephemeral volumes)",
        "glusterfs" => "endpoints (via glusterFS volumes)",
        "persistentVolumeClaim" => "persistentvolumeclaims",
        "podCertificate" => "podcertificates",
        "serviceAccountToken" => "serviceaccounts (via projected volumes)",
        _ => "an unknown volume type",
    })
}

/// The sources of all volumes by field name, with a projected volume's sources in place of it.
pub(super) fn volume_sources(spec: &Value) -> impl Iterator<Item = (&str, &Value)> {
    items(&spec["volumes"])
        .iter()
        .flat_map(|volume| std::iter::once(volume).chain(items(&volume["projected"]["sources"])))
        .flat_map(entries)
        .filter(|(kind, source)| *kind != "projected" && source.is_object())
}

fn containers(spec: &Value) -> impl Iterator<Item = (&'static str, &Value)> {
    [
        ("initContainers", "init container"),
        ("containers", "container"),
        ("ephemeralContainers", "ephemeral container"),
    ]
    .into_iter()
    .flat_map(|(list, kind)| items(&spec[list]).iter().map(move |it| (kind, it)))
}
