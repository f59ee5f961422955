//! The list against the schema, and the node's part of it against Kubernetes' rules.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{self as core, PersistentVolume, Pod};
use k8s_openapi::api::{apps::v1 as apps, batch::v1 as batch, networking::v1 as networking};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::schema::{self, Defined, Schema, Shape};

/// Fields that look like references and name no object, by the reason.
#[rustfmt::skip]
const NO_OBJECT: &[(&str, &[&str])] = &[
    ("the name of the item itself", &[
        "Container.name", "ContainerPort.name", "EnvVar.name", "EphemeralContainer.name", "EvictionResponder.name",
        "HTTPHeader.name", "PodDNSConfigOption.name", "PodResourceClaim.name", "PodSchedulingGate.name", "Sysctl.name",
        "Volume.name", "WorkloadPodGroupResourceClaim.name",
    ]),
    ("a part of the same pod", &[
        "DownwardAPIVolumeFile.fieldRef", "DownwardAPIVolumeFile.resourceFieldRef", "EnvVarSource.fieldRef",
        "EnvVarSource.fileKeyRef", "EnvVarSource.resourceFieldRef", "EphemeralContainer.targetContainerName",
        "FileKeySelector.volumeName", "PodFailurePolicyOnExitCodesRequirement.containerName", "ResourceClaim.name",
        "ResourceFieldSelector.containerName", "VolumeDevice.name", "VolumeMount.name",
    ]),
    ("a port of the Service that the list has", &["ServiceBackendPort.name"]),
    ("a name in a storage system", &[
        "AzureDiskVolumeSource.diskName", "AzureFilePersistentVolumeSource.shareName", "AzureFileVolumeSource.shareName",
        "FlockerVolumeSource.datasetName", "GCEPersistentDiskVolumeSource.pdName",
        "ISCSIPersistentVolumeSource.initiatorName", "ISCSIVolumeSource.initiatorName",
        "ScaleIOPersistentVolumeSource.volumeName", "ScaleIOVolumeSource.volumeName",
        "StorageOSPersistentVolumeSource.volumeName", "StorageOSPersistentVolumeSource.volumeNamespace",
        "StorageOSVolumeSource.volumeName", "StorageOSVolumeSource.volumeNamespace",
        "VsphereVirtualDiskVolumeSource.storagePolicyName",
    ]),
    ("a file on the node", &[
        "CephFSPersistentVolumeSource.secretFile", "CephFSVolumeSource.secretFile", "FlexPersistentVolumeSource.driver",
        "FlexVolumeSource.driver",
    ]),
    ("a program, for which the API has no object", &[
        "ClusterTrustBundleProjection.signerName", "PodCertificateProjection.signerName", "PodSpec.schedulerName",
    ]),
    ("an image in a registry", &["ImageVolumeSource.reference"]),
    ("a service of the container's gRPC server", &["GRPCAction.service"]),
    ("a fixed word, such as `cpu` or `linux`", &[
        "ContainerResizePolicy.resourceName", "PersistentVolumeSpec.persistentVolumeReclaimPolicy", "PodOS.name",
    ]),
    ("a selector, which may match nothing", &["PodAffinityTerm.namespaces"]),
    ("the Secrets of a ServiceAccount are in its own namespace", &["ObjectReference.namespace"]),
    ("only Windows nodes read it", &[
        "WindowsSecurityContextOptions.gmsaCredentialSpecName", "WindowsSecurityContextOptions.runAsUserName",
    ]),
    ("an alias that counts only without `serviceAccountName`", &["PodSpec.serviceAccount"]),
];

/// Whether a field that holds text looks like a reference by its name.
fn has_telling_name(field: &str) -> bool {
    let words = [
        "account",
        "claim",
        "class",
        "configmap",
        "driver",
        "endpoint",
        "namespace",
        "reference",
        "secret",
        "service",
        "subdomain",
    ];
    let lowercase = field.to_lowercase();
    matches!(field, "name" | "names")
        || ["Name", "Names", "Ref", "Refs"]
            .iter()
            .any(|end| field.ends_with(end))
        || words.iter().any(|word| lowercase.contains(word))
}

/// A field that looks like a reference: its path, and `Type.field`.
type Suspect = (String, String);

/// A value in which each text is its own path. Adds the fields in it that look like references.
fn fill(schema: &Schema, path: &str, suspects: &mut Vec<Suspect>) -> Option<Value> {
    let fields = match &schema.shape {
        Shape::String => return Some(path.into()),
        Shape::List(item) => return Some(json!([fill(item, path, suspects)?])),
        Shape::Struct(fields) => fields,
        _ => return None,
    };
    let type_name = schema.name.rsplit('.').next().unwrap();
    let is_object = fields.contains_key("metadata");
    let mut value = json!({});
    for (name, field) in fields {
        if is_object && matches!(&**name, "apiVersion" | "kind" | "metadata" | "status") {
            continue;
        }
        let path = format!("{path}.{name}").trim_start_matches('.').to_owned();
        let item = field.schema.items().unwrap_or(&field.schema);
        let is_suspect = match item.shape {
            Shape::String => has_telling_name(name),
            _ => {
                item.name.ends_with("Reference") || name.ends_with("Ref") || name.ends_with("Refs")
            }
        };
        if is_suspect {
            suspects.push((path.clone(), format!("{type_name}.{name}")));
        }
        if let Some(filled) = fill(&field.schema, &path, suspects) {
            value[&**name] = filled;
        }
    }
    Some(value)
}

fn filled<T: Defined + DeserializeOwned>(suspects: &mut Vec<Suspect>) -> T {
    serde_json::from_value(fill(&schema::of::<T>(), "", suspects).unwrap()).unwrap()
}

/// The fields of a kind that look like references, and that the list does not have.
fn unlisted<T: Defined + DeserializeOwned + References>() -> Vec<String> {
    let mut suspects = Vec::new();
    let object: T = filled(&mut suspects);
    let mut listed = Vec::new();
    for reference in object.references() {
        assert_eq!(reference.path(), reference.name, "the path is the field's");
        listed.push(reference.name);
        listed.extend(reference.namespace);
    }
    suspects.retain(|(path, _)| {
        let below = format!("{path}.");
        !listed
            .iter()
            .any(|field| field == path || field.starts_with(&below))
    });
    suspects.into_iter().map(|(_, field)| field).collect()
}

#[test]
fn each_field_that_looks_like_a_reference_is_classified() {
    let unlisted = [
        unlisted::<PodSpec>(),
        unlisted::<Pod>(),
        unlisted::<core::PodTemplate>(),
        unlisted::<core::ReplicationController>(),
        unlisted::<apps::DaemonSet>(),
        unlisted::<apps::Deployment>(),
        unlisted::<apps::ReplicaSet>(),
        unlisted::<apps::StatefulSet>(),
        unlisted::<batch::CronJob>(),
        unlisted::<batch::Job>(),
        unlisted::<networking::Ingress>(),
        unlisted::<core::PersistentVolumeClaim>(),
        unlisted::<PersistentVolume>(),
        unlisted::<core::ServiceAccount>(),
    ];
    let unlisted: BTreeSet<&str> = unlisted.iter().flatten().map(String::as_str).collect();
    let excused = NO_OBJECT
        .iter()
        .flat_map(|(_, fields)| fields.iter().copied());
    let excused: BTreeSet<&str> = excused.collect();
    let missing: Vec<_> = unlisted.difference(&excused).collect();
    let stale: Vec<_> = excused.difference(&unlisted).collect();
    assert!(
        missing.is_empty() && stale.is_empty(),
        "add to the list or to NO_OBJECT: {missing:?}; remove from NO_OBJECT: {stale:?}"
    );
}

fn spec(value: Value) -> PodSpec {
    serde_json::from_value(value).unwrap()
}

#[test]
fn a_reference_has_its_keys_and_may_be_optional() {
    let spec = spec(json!({
        "serviceAccount": "old",
        "imagePullSecrets": [{"name": "pull"}, {"name": ""}],
        "volumes": [{"name": "v", "configMap": {"name": "files", "items": [{"key": "a"}, {"key": "b"}]}}],
        "containers": [{"name": "c", "env": [
            {"name": "A", "valueFrom": {"secretKeyRef": {"name": "token", "key": "k", "optional": true}}}]}],
    }));
    let references = spec.references();
    let found = references
        .iter()
        .map(|found| (found.kind, found.name, found.keys(), found.is_optional));
    assert_eq!(
        found.collect::<Vec<_>>(),
        [
            ("ServiceAccount", "old", vec![], false),
            ("Secret", "pull", vec![], true),
            ("ConfigMap", "files", vec!["a", "b"], false),
            ("Secret", "token", vec!["k"], true),
        ]
    );
    assert_eq!(account(&spec), "old");
    assert_eq!(account(&PodSpec::default()), "default");
}

fn readable(pod: &Pod) -> Vec<String> {
    let mut found = Vec::new();
    readable_by_node(pod, pod.spec.or_zero(), &mut |kind, name| {
        found.push(format!("{kind:?} {name}"));
    });
    found
}

/// Each of these is an edge in Kubernetes' graph too. A new field must not appear here unless it does there.
#[test]
fn a_node_reads_only_what_it_would_in_kubernetes() {
    let mut pod: Pod = filled(&mut Vec::new());
    let mut expected = [
        "ServiceAccount spec.serviceAccountName",
        "Secret spec.imagePullSecrets.name",
        "ConfigMap spec.volumes.configMap.name",
        "Secret spec.volumes.secret.secretName",
        "ConfigMap spec.volumes.projected.sources.configMap.name",
        "Secret spec.volumes.projected.sources.secret.name",
        "Secret spec.volumes.csi.nodePublishSecretRef.name",
        "Secret spec.volumes.iscsi.secretRef.name",
    ]
    .map(str::to_owned)
    .to_vec();
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        expected.extend([
            format!("ConfigMap spec.{list}.env.valueFrom.configMapKeyRef.name"),
            format!("Secret spec.{list}.env.valueFrom.secretKeyRef.name"),
            format!("ConfigMap spec.{list}.envFrom.configMapRef.name"),
            format!("Secret spec.{list}.envFrom.secretRef.name"),
        ]);
    }
    expected.push("Claim spec.volumes.persistentVolumeClaim.claimName".to_owned());
    expected.push("ResourceClaim spec.resourceClaims.resourceClaimName".to_owned());
    assert_eq!(readable(&pod), expected);

    let mirror = ("kubernetes.io/config.mirror".to_owned(), String::new());
    pod.metadata.annotations = Some([mirror].into());
    assert_eq!(readable(&pod), [""; 0]);

    let volume: PersistentVolume = filled(&mut Vec::new());
    let secrets = volume_secrets_for_node(&volume).map(|(_, name)| name);
    assert_eq!(
        secrets.collect::<Vec<_>>(),
        [
            "spec.csi.nodeStageSecretRef.name",
            "spec.csi.nodePublishSecretRef.name",
            "spec.csi.nodeExpandSecretRef.name",
            "spec.iscsi.secretRef.name",
        ]
    );
}

#[test]
fn a_status_grants_only_the_claims_of_entries_in_the_spec() {
    let pod = json!({
        "spec": {"resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "template"}]},
        "status": {"resourceClaimStatuses": [
            {"name": "gpu", "resourceClaimName": "own"}, {"name": "other", "resourceClaimName": "foreign"}]},
    });
    assert_eq!(
        readable(&serde_json::from_value(pod).unwrap()),
        ["ResourceClaim own"]
    );
}

#[test]
fn the_first_api_resource_is_named_as_in_kubernetes() {
    let of_volume = |volume: Value| first_api_resource(&spec(json!({"volumes": [volume]})));
    for (volume, resource) in [
        (json!({"hostPath": {"path": "/"}}), None),
        (json!({"iscsi": {}}), None),
        (
            json!({"iscsi": {"secretRef": {"name": "chap"}}}),
            Some("secrets"),
        ),
        (
            json!({"rbd": {"secretRef": {"name": "key"}}}),
            Some("secrets"),
        ),
        (json!({"configMap": {"name": "files"}}), Some("configmaps")),
        (
            json!({"glusterfs": {}}),
            Some("endpoints (via glusterFS volumes)"),
        ),
        (
            json!({"projected": {"sources": [{"downwardAPI": {}}]}}),
            None,
        ),
        (
            json!({"projected": {"sources": [{}]}}),
            Some("an unknown volume type"),
        ),
    ] {
        assert_eq!(of_volume(volume), resource);
    }
    let unset =
        json!({"serviceAccountName": "", "imagePullSecrets": [], "priorityClassName": "high"});
    assert_eq!(first_api_resource(&spec(unset)), None);
}
