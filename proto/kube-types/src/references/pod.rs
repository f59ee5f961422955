//! The references of a pod's spec, and of a claim's, which a pod can contain.

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{
    self as core, ConfigMap, Endpoints, LocalObjectReference, Node, PersistentVolume,
    PersistentVolumeClaim, PodSpec, Secret, Service, ServiceAccount, Volume,
};
use k8s_openapi::api::node::v1::RuntimeClass;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use k8s_openapi::api::scheduling::v1::PriorityClass;
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass, VolumeAttributesClass};

use super::{ContainerName, ContainerType, List, Reference, Use};
use crate::access::OrZero as _;

/// A pod's spec, or a projection of it that has the fields from which its node gets data.
pub trait SpecSources {
    /// Adds the references of those fields.
    fn add_sources<'a>(&'a self, list: &mut List<'a>);
}

/// The sources of a volume that a node supports, and that can name an object.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the fields are those of Kubernetes")]
pub struct VolumeSources<'a> {
    pub name: &'a str,
    pub persistent_volume_claim: Option<&'a core::PersistentVolumeClaimVolumeSource>,
    pub config_map: Option<&'a core::ConfigMapVolumeSource>,
    pub secret: Option<&'a core::SecretVolumeSource>,
    pub projected: Option<&'a core::ProjectedVolumeSource>,
    pub csi: Option<&'a core::CSIVolumeSource>,
    pub iscsi: Option<&'a core::ISCSIVolumeSource>,
}

/// Implements [`SpecSources`] for a type with the field names of `PodSpec`. The closure gives a variable's name.
#[macro_export]
macro_rules! impl_spec_sources {
    ($spec:ty, |$variable:pat_param| $name:expr) => {
        impl $crate::references::SpecSources for $spec {
            fn add_sources<'a>(&'a self, list: &mut $crate::references::List<'a>) {
                use $crate::access::OrZero as _;
                use $crate::references::{ContainerName, ContainerType, VolumeSources};

                list.account(self.service_account_name.or_zero(), "serviceAccountName");
                list.pull_secrets(self.image_pull_secrets.or_zero());
                for volume in self.volumes.or_zero() {
                    list.volume(VolumeSources {
                        name: &volume.name,
                        persistent_volume_claim: volume.persistent_volume_claim.as_ref(),
                        config_map: volume.config_map.as_ref(),
                        secret: volume.secret.as_ref(),
                        projected: volume.projected.as_ref(),
                        csi: volume.csi.as_ref(),
                        iscsi: volume.iscsi.as_ref(),
                    });
                }
                // Ephemeral containers have a type of their own, with the same field names.
                macro_rules! environments {
                    ($type_:ident, $containers:expr) => {
                        for container in $containers {
                            let user = ContainerName {
                                type_: ContainerType::$type_,
                                name: &container.name,
                            };
                            for variable in container.env.or_zero() {
                                if let Some(source) = variable.value_from.as_ref() {
                                    let $variable = variable;
                                    list.variable(user, $name, source);
                                }
                            }
                            list.environment(user, container.env_from.or_zero());
                        }
                    };
                }
                environments!(Init, self.init_containers.or_zero());
                environments!(App, &self.containers);
                environments!(Ephemeral, self.ephemeral_containers.or_zero());
            }
        }
    };
}

impl_spec_sources!(PodSpec, |variable| &variable.name);

impl ContainerType {
    fn field(self) -> &'static str {
        match self {
            Self::Init => "initContainers",
            Self::App => "containers",
            Self::Ephemeral => "ephemeralContainers",
        }
    }
}

/// The steps of [`impl_spec_sources`].
impl<'a> List<'a> {
    /// Adds the ServiceAccount in `field`.
    pub fn account(&mut self, name: &'a str, field: &'static str) {
        self.add(Reference::to::<ServiceAccount>(name, field, Use::Account));
    }

    /// Adds `imagePullSecrets`. An image is pulled without those that are missing.
    pub fn pull_secrets(&mut self, secrets: &'a [LocalObjectReference]) {
        for secret in secrets {
            let field = "imagePullSecrets.name";
            let reference = Reference::to::<Secret>(&secret.name, field, Use::ImagePull);
            self.add(reference.optional(Some(true)));
        }
    }

    /// Adds the source of an environment variable.
    pub fn variable(
        &mut self,
        container: ContainerName<'a>,
        variable: &'a str,
        source: &'a core::EnvVarSource,
    ) {
        let parent = container.type_.field();
        let usage = |key: &'a str| Use::Variable {
            container,
            variable,
            key,
        };
        if let Some(source) = &source.config_map_key_ref {
            let field = "env.valueFrom.configMapKeyRef.name";
            let reference = Reference::to::<ConfigMap>(&source.name, field, usage(&source.key));
            self.add(reference.below(parent).optional(source.optional));
        }
        if let Some(source) = &source.secret_key_ref {
            let field = "env.valueFrom.secretKeyRef.name";
            let reference = Reference::to::<Secret>(&source.name, field, usage(&source.key));
            self.add(reference.below(parent).optional(source.optional));
        }
    }

    /// Adds a container's `envFrom`.
    pub fn environment(
        &mut self,
        container: ContainerName<'a>,
        sources: &'a [core::EnvFromSource],
    ) {
        let parent = container.type_.field();
        let usage = Use::Environment(container);
        for source in sources {
            if let Some(source) = &source.config_map_ref {
                let field = "envFrom.configMapRef.name";
                let reference = Reference::to::<ConfigMap>(&source.name, field, usage);
                self.add(reference.below(parent).optional(source.optional));
            }
            if let Some(source) = &source.secret_ref {
                let field = "envFrom.secretRef.name";
                let reference = Reference::to::<Secret>(&source.name, field, usage);
                self.add(reference.below(parent).optional(source.optional));
            }
        }
    }

    /// Adds the sources of a volume.
    pub fn volume(&mut self, volume: VolumeSources<'a>) {
        let files = |items: &'a [core::KeyToPath]| Use::Files {
            volume: volume.name,
            items,
        };
        if let Some(source) = volume.persistent_volume_claim {
            self.add(Reference::to::<PersistentVolumeClaim>(
                &source.claim_name,
                "volumes.persistentVolumeClaim.claimName",
                Use::Storage(volume.name),
            ));
        }
        if let Some(source) = volume.config_map {
            let usage = files(source.items.or_zero());
            let field = "volumes.configMap.name";
            let reference = Reference::to::<ConfigMap>(&source.name, field, usage);
            self.add(reference.optional(source.optional));
        }
        if let Some(source) = volume.secret {
            let usage = files(source.items.or_zero());
            let field = "volumes.secret.secretName";
            let reference = Reference::to::<Secret>(source.secret_name.or_zero(), field, usage);
            self.add(reference.optional(source.optional));
        }
        let projections = volume.projected.map_or_default(|all| all.sources.or_zero());
        for projection in projections {
            if let Some(source) = &projection.config_map {
                let usage = files(source.items.or_zero());
                let field = "volumes.projected.sources.configMap.name";
                let reference = Reference::to::<ConfigMap>(&source.name, field, usage);
                self.add(reference.optional(source.optional));
            }
            if let Some(source) = &projection.secret {
                let usage = files(source.items.or_zero());
                let field = "volumes.projected.sources.secret.name";
                let reference = Reference::to::<Secret>(&source.name, field, usage);
                self.add(reference.optional(source.optional));
            }
            if let Some(source) = &projection.cluster_trust_bundle {
                let name = source.name.or_zero();
                let field = "volumes.projected.sources.clusterTrustBundle.name";
                let reference = Reference::to::<ClusterTrustBundle>(name, field, files(&[]));
                self.add(reference.optional(source.optional));
            }
        }
        if let Some(source) = volume.csi {
            let field = "volumes.csi.driver";
            self.add(Reference::to::<CSIDriver>(
                &source.driver,
                field,
                Use::Driver,
            ));
            let secret = source.node_publish_secret_ref.as_ref();
            let field = "volumes.csi.nodePublishSecretRef.name";
            self.credentials(secret, field, Use::NodeCredentials);
        }
        if let Some(source) = volume.iscsi {
            let field = "volumes.iscsi.secretRef.name";
            self.credentials(source.secret_ref.as_ref(), field, Use::NodeCredentials);
        }
    }
}

impl<'a> List<'a> {
    /// Adds all references of a pod's spec.
    pub(super) fn pod_spec(&mut self, spec: &'a PodSpec) {
        // The API copies this deprecated alias into `serviceAccountName`, so only a manifest has it alone.
        if spec.service_account_name.or_zero().is_empty() {
            self.account(spec.service_account.or_zero(), "serviceAccount");
        }
        let name = spec.priority_class_name.or_zero();
        self.add(Reference::to::<PriorityClass>(
            name,
            "priorityClassName",
            Use::Class,
        ));
        let name = spec.runtime_class_name.or_zero();
        self.add(Reference::to::<RuntimeClass>(
            name,
            "runtimeClassName",
            Use::Class,
        ));
        let name = spec.node_name.or_zero();
        self.add(Reference::to::<Node>(name, "nodeName", Use::Placement));
        if let Some(group) = &spec.scheduling_group {
            let name = group.pod_group_name.or_zero();
            let field = "schedulingGroup.podGroupName";
            self.add(Reference::to::<PodGroup>(name, field, Use::Placement));
        }
        self.subdomain(spec.subdomain.or_zero(), "subdomain");
        for entry in spec.resource_claims.or_zero() {
            let claim = entry.resource_claim_name.or_zero();
            let template = entry.resource_claim_template_name.or_zero();
            self.devices("resourceClaims", claim, template);
        }
        spec.add_sources(self);
        for volume in spec.volumes.or_zero() {
            let ephemeral = volume.ephemeral.as_ref();
            if let Some(claim) = ephemeral.and_then(|source| source.volume_claim_template.as_ref())
            {
                self.claim_spec("volumes.ephemeral.volumeClaimTemplate.spec", &claim.spec);
            }
            self.in_tree_drivers(volume);
        }
    }

    /// Pods run without this Service, but have no DNS names.
    pub(super) fn subdomain(&mut self, name: &'a str, field: &'static str) {
        self.add(Reference::to::<Service>(name, field, Use::Subdomain).optional(Some(true)));
    }

    /// Adds an entry of the list `parent`, which names a ResourceClaim or a template.
    pub(super) fn devices(&mut self, parent: &'static str, claim: &'a str, template: &'a str) {
        let field = "resourceClaimName";
        self.add(Reference::to::<ResourceClaim>(claim, field, Use::Devices).below(parent));
        let field = "resourceClaimTemplateName";
        let template = Reference::to::<ResourceClaimTemplate>(template, field, Use::Devices);
        self.add(template.below(parent));
    }

    /// Adds the references of the claim's spec at `parent`.
    pub(super) fn claim_spec(
        &mut self,
        parent: &'static str,
        spec: &'a core::PersistentVolumeClaimSpec,
    ) {
        let mut add = |reference: Reference<'a>| self.add(reference.below(parent));
        let volume = spec.volume_name.or_zero();
        add(Reference::to::<PersistentVolume>(
            volume,
            "volumeName",
            Use::Binding,
        ));
        // A class and a source are used to provision a volume. A claim that names its volume binds without them.
        let has_volume = Some(!volume.is_empty());
        let name = spec.storage_class_name.or_zero();
        add(
            Reference::to::<StorageClass>(name, "storageClassName", Use::Class)
                .optional(has_volume),
        );
        let name = spec.volume_attributes_class_name.or_zero();
        let field = "volumeAttributesClassName";
        add(Reference::to::<VolumeAttributesClass>(name, field, Use::Class).optional(has_volume));
        let data = |group: &'a str, kind: &'a str, name: &'a str, field| {
            Reference::to_kind(group, kind, name, field, Use::DataSource).optional(has_volume)
        };
        if let Some(source) = &spec.data_source {
            let group = source.api_group.or_zero();
            add(data(group, &source.kind, &source.name, "dataSource.name"));
        }
        if let Some(source) = &spec.data_source_ref {
            let group = source.api_group.or_zero();
            let reference = data(group, &source.kind, &source.name, "dataSourceRef.name");
            add(reference.in_namespace(source.namespace.or_zero()));
        }
    }

    fn credentials(
        &mut self,
        secret: Option<&'a LocalObjectReference>,
        field: &'static str,
        usage: Use<'a>,
    ) {
        if let Some(secret) = secret {
            self.add(Reference::to::<Secret>(&secret.name, field, usage));
        }
    }

    fn in_tree_drivers(&mut self, volume: &'a Volume) {
        let usage = Use::InTreeDriver;
        if let Some(source) = &volume.azure_file {
            let field = "volumes.azureFile.secretName";
            self.add(Reference::to::<Secret>(&source.secret_name, field, usage));
        }
        if let Some(source) = &volume.glusterfs {
            let field = "volumes.glusterfs.endpoints";
            self.add(Reference::to::<Endpoints>(&source.endpoints, field, usage));
        }
        if let Some(source) = &volume.cephfs {
            self.credentials(
                source.secret_ref.as_ref(),
                "volumes.cephfs.secretRef.name",
                usage,
            );
        }
        if let Some(source) = &volume.cinder {
            self.credentials(
                source.secret_ref.as_ref(),
                "volumes.cinder.secretRef.name",
                usage,
            );
        }
        if let Some(source) = &volume.flex_volume {
            let field = "volumes.flexVolume.secretRef.name";
            self.credentials(source.secret_ref.as_ref(), field, usage);
        }
        if let Some(source) = &volume.rbd {
            self.credentials(
                source.secret_ref.as_ref(),
                "volumes.rbd.secretRef.name",
                usage,
            );
        }
        if let Some(source) = &volume.scale_io {
            self.credentials(
                Some(&source.secret_ref),
                "volumes.scaleIO.secretRef.name",
                usage,
            );
        }
        if let Some(source) = &volume.storageos {
            let field = "volumes.storageos.secretRef.name";
            self.credentials(source.secret_ref.as_ref(), field, usage);
        }
    }
}
