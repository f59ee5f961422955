//! What a node may read because of a pod. That is less than the pod needs: the control plane resolves its classes,
//! templates and data sources.

use k8s_openapi::api::core::v1::{
    ConfigMap, PersistentVolume, PodSpec, Secret, ServiceAccount, Volume, VolumeProjection,
};

use super::{List, Reference, References as _, SpecSources, Use};
use crate::access::{OrZero as _, PodFields};
use crate::{device_claims, storage};

/// A kind of which a node may read the objects that its pods use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeAccess {
    /// A ServiceAccount.
    ServiceAccount,
    /// A ConfigMap.
    ConfigMap,
    /// A Secret.
    Secret,
    /// A PersistentVolumeClaim.
    Claim,
    /// A ResourceClaim.
    ResourceClaim,
}

/// Calls `grant` for each object in the namespace of a pod with this `spec` that its node may read.
///
/// These are the edges of `Graph.AddPod` in Kubernetes' node authorizer, without the Secrets of
/// [in-tree drivers](Use::InTreeDriver).
pub fn readable_by_node(
    pod: &impl PodFields,
    spec: &dyn SpecSources,
    grant: &mut dyn FnMut(NodeAccess, &str),
) {
    // A node creates its own mirror pods, so they must not give it access to anything.
    if pod
        .meta()
        .annotation("kubernetes.io/config.mirror")
        .is_some()
    {
        return;
    }
    let mut list = List::default();
    spec.add_sources(&mut list);
    for reference in &list.found {
        if reference.is::<ServiceAccount>() {
            grant(NodeAccess::ServiceAccount, reference.name);
        } else if reference.is::<ConfigMap>() {
            grant(NodeAccess::ConfigMap, reference.name);
        } else if reference.is::<Secret>() {
            grant(NodeAccess::Secret, reference.name);
        }
    }
    // Claims include those that are generated for the pod, whose names are not in its spec.
    let mut grant_named = |kind, name: &str| {
        if !name.is_empty() {
            grant(kind, name);
        }
    };
    for (_, name) in storage::pod_claims(pod) {
        grant_named(NodeAccess::Claim, &name);
    }
    for (_, claim) in device_claims::of_pod(pod) {
        grant_named(NodeAccess::ResourceClaim, claim.get().unwrap_or_default());
    }
    if let Some(extended) = pod.extended_claim() {
        grant_named(NodeAccess::ResourceClaim, &extended.resource_claim_name);
    }
}

/// The namespaces and names of the Secrets that a node may read to mount a volume.
pub fn volume_secrets_for_node(volume: &PersistentVolume) -> impl Iterator<Item = (&str, &str)> {
    let references = volume.references().into_iter();
    references
        .filter(|reference| reference.usage == Use::NodeCredentials)
        .filter_map(|secret| Some((secret.namespace?, secret.name)))
}

/// The first resource that a node would read for a pod, as Kubernetes' `HasAPIObjectReference` names it. A static pod
/// and its mirror must have none.
pub fn first_api_resource(spec: &PodSpec) -> Option<&'static str> {
    let references = spec.references();
    if references.iter().any(Reference::is::<ServiceAccount>) {
        Some("serviceaccounts")
    } else if references.iter().any(Reference::is::<Secret>) {
        Some("secrets")
    } else if references.iter().any(Reference::is::<ConfigMap>) {
        Some("configmaps")
    } else if !spec.resource_claims.or_zero().is_empty() {
        Some("resourceclaims")
    } else {
        spec.volumes.or_zero().iter().find_map(volume_resource)
    }
}

/// Some sources need the API without naming an object. One that is not known here counts as needing it.
fn volume_resource(volume: &Volume) -> Option<&'static str> {
    let needs = [
        (
            volume.config_map.is_some(),
            "configmaps (via configmap volumes)",
        ),
        (volume.secret.is_some(), "secrets (via secret volumes)"),
        (volume.csi.is_some(), "csidrivers (via CSI volumes)"),
        (
            volume.glusterfs.is_some(),
            "endpoints (via glusterFS volumes)",
        ),
        (
            volume.persistent_volume_claim.is_some(),
            "persistentvolumeclaims",
        ),
        (
            volume.ephemeral.is_some(),
            "persistentvolumeclaims (via ephemeral volumes)",
        ),
        (
            volume.azure_file.is_some(),
            "secrets (via azureFile volumes)",
        ),
    ];
    if let Some(resource) = first_used(&needs) {
        return Some(resource);
    }
    if let Some(projected) = &volume.projected {
        return projected
            .sources
            .or_zero()
            .iter()
            .find_map(projection_resource);
    }
    let is_self_contained = volume.aws_elastic_block_store.is_some()
        || volume.azure_disk.is_some()
        || volume.cephfs.is_some()
        || volume.cinder.is_some()
        || volume.downward_api.is_some()
        || volume.empty_dir.is_some()
        || volume.fc.is_some()
        || volume.flex_volume.is_some()
        || volume.flocker.is_some()
        || volume.gce_persistent_disk.is_some()
        || volume.git_repo.is_some()
        || volume.host_path.is_some()
        || volume.image.is_some()
        || volume.iscsi.is_some()
        || volume.nfs.is_some()
        || volume.photon_persistent_disk.is_some()
        || volume.portworx_volume.is_some()
        || volume.quobyte.is_some()
        || volume.rbd.is_some()
        || volume.scale_io.is_some()
        || volume.storageos.is_some()
        || volume.vsphere_volume.is_some();
    (!is_self_contained).then_some(UNKNOWN)
}

const UNKNOWN: &str = "an unknown volume type";

fn projection_resource(source: &VolumeProjection) -> Option<&'static str> {
    first_used(&[
        (
            source.config_map.is_some(),
            "configmaps (via projected volumes)",
        ),
        (source.secret.is_some(), "secrets (via projected volumes)"),
        (
            source.service_account_token.is_some(),
            "serviceaccounts (via projected volumes)",
        ),
        (source.cluster_trust_bundle.is_some(), "clustertrustbundles"),
        (source.pod_certificate.is_some(), "podcertificates"),
        (source.downward_api.is_none(), UNKNOWN),
    ])
}

fn first_used(sources: &[(bool, &'static str)]) -> Option<&'static str> {
    let mut sources = sources.iter();
    sources.find_map(|(is_used, resource)| is_used.then_some(*resource))
}
