//! The references of each kind.

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job, JobSpec};
use k8s_openapi::api::core::v1::{
    Endpoints, Node, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, Pod, PodSpec,
    PodTemplate, ReplicationController, Secret, SecretReference, Service, ServiceAccount,
};
use k8s_openapi::api::networking::v1::{Ingress, IngressBackend, IngressClass};
use k8s_openapi::api::resource::v1::{
    DeviceClass, ResourceClaim, ResourceClaimSpec, ResourceClaimTemplate,
};
use k8s_openapi::api::storage::v1::{
    CSIDriver, StorageClass, VolumeAttachment, VolumeAttributesClass,
};

use super::{List, Reference, References, Use};
use crate::access::{OrZero as _, Workload as _};

const TEMPLATE: &str = "spec.template.spec";

/// Rows of a kind, the path at which its list starts, and the statements that fill the list.
macro_rules! kinds {
    ($($kind:ty, $base:expr, |$object:ident, $list:ident| $fill:expr;)+) => {$(
        impl References for $kind {
            fn references(&self) -> Vec<Reference<'_>> {
                let $object = self;
                let mut $list = List::at($base);
                $fill;
                $list.found
            }
        }
    )+};
}

kinds! {
    PodSpec, "", |spec, list| list.pod_spec(spec);
    Pod, "spec", |pod, list| list.pod_spec(pod.spec.or_zero());
    PodTemplate, "template.spec", |holder, list| list.pod_spec(holder.pod_spec());
    DaemonSet, TEMPLATE, |set, list| list.pod_spec(set.pod_spec());
    Deployment, TEMPLATE, |deployment, list| list.pod_spec(deployment.pod_spec());
    ReplicaSet, TEMPLATE, |set, list| list.pod_spec(set.pod_spec());
    ReplicationController, TEMPLATE, |set, list| list.pod_spec(set.pod_spec());
    StatefulSet, TEMPLATE, |set, list| list.stateful_set(set);
    Job, TEMPLATE, |job, list| list.job("spec", job.spec.or_zero());
    CronJob, "spec.jobTemplate.spec.template.spec",
        |job, list| list.job("spec.jobTemplate.spec", job.spec.job_template.spec.or_zero());
    Ingress, "spec", |ingress, list| list.ingress(ingress);
    ServiceAccount, "", |account, list| list.service_account(account);
    PersistentVolumeClaim, "spec", |claim, list| list.claim_spec("", claim.spec.or_zero());
    PersistentVolume, "spec", |volume, list| list.volume_spec(volume.spec.or_zero());
    VolumeAttachment, "spec", |attachment, list| list.attachment(attachment);
    ResourceClaim, "spec", |claim, list| list.device_classes(claim.spec.or_zero());
    ResourceClaimTemplate, "spec.spec", |template, list| list.device_classes(template.spec.or_zero().spec.or_zero());
}

impl<'a> List<'a> {
    fn stateful_set(&mut self, set: &'a StatefulSet) {
        self.pod_spec(set.pod_spec());
        self.base = "spec";
        self.subdomain(set.spec.service_name.or_zero(), "serviceName");
        for claim in set.spec.volume_claim_templates.or_zero() {
            self.claim_spec("volumeClaimTemplates.spec", claim.spec.or_zero());
        }
    }

    /// Adds the references of the Job's spec at `base`, after those of its template.
    fn job(&mut self, base: &'static str, spec: &'a JobSpec) {
        self.pod_spec(spec.template.spec.or_zero());
        self.base = base;
        let scheduling = spec.scheduling.as_ref();
        for entry in scheduling.map_or_default(|group| group.resource_claims.or_zero()) {
            let claim = entry.resource_claim_name.or_zero();
            let template = entry.resource_claim_template_name.or_zero();
            self.devices("scheduling.resourceClaims", claim, template);
        }
    }

    fn ingress(&mut self, ingress: &'a Ingress) {
        let spec = ingress.spec.or_zero();
        let class = spec.ingress_class_name.or_zero();
        self.add(Reference::to::<IngressClass>(
            class,
            "ingressClassName",
            Use::Class,
        ));
        for tls in spec.tls.or_zero() {
            let name = tls.secret_name.or_zero();
            self.add(Reference::to::<Secret>(
                name,
                "tls.secretName",
                Use::Certificate,
            ));
        }
        if let Some(backend) = &spec.default_backend {
            self.backend("defaultBackend", backend);
        }
        let rules = spec.rules.or_zero().iter();
        for http in rules.filter_map(|rule| rule.http.as_ref()) {
            for path in &http.paths {
                self.backend("rules.http.paths.backend", &path.backend);
            }
        }
    }

    fn backend(&mut self, parent: &'static str, backend: &'a IngressBackend) {
        let usage = Use::Backend;
        if let Some(service) = &backend.service {
            self.add(Reference::to::<Service>(&service.name, "service.name", usage).below(parent));
        }
        if let Some(other) = &backend.resource {
            let group = other.api_group.or_zero();
            let field = "resource.name";
            self.add(
                Reference::to_kind(group, &other.kind, &other.name, field, usage).below(parent),
            );
        }
    }

    fn service_account(&mut self, account: &'a ServiceAccount) {
        self.pull_secrets(account.image_pull_secrets.or_zero());
        for secret in account.secrets.or_zero() {
            let name = secret.name.or_zero();
            let reference = Reference::to::<Secret>(name, "secrets.name", Use::Mountable);
            self.add(reference.optional(Some(true)));
        }
    }

    fn volume_spec(&mut self, spec: &'a PersistentVolumeSpec) {
        // A volume exists without its claim, its classes and the object that describes its driver.
        let mut add_optional = |reference: Reference<'a>| self.add(reference.optional(Some(true)));
        let claim = spec.claim_ref.or_zero();
        let claim_namespace = claim.namespace.or_zero();
        let name = claim.name.or_zero();
        let bound = Reference::to::<PersistentVolumeClaim>(name, "claimRef.name", Use::Binding);
        add_optional(bound.in_namespace(claim_namespace));
        let name = spec.storage_class_name.or_zero();
        add_optional(Reference::to::<StorageClass>(
            name,
            "storageClassName",
            Use::Class,
        ));
        let name = spec.volume_attributes_class_name.or_zero();
        let field = "volumeAttributesClassName";
        add_optional(Reference::to::<VolumeAttributesClass>(
            name,
            field,
            Use::Class,
        ));
        if let Some(csi) = &spec.csi {
            add_optional(Reference::to::<CSIDriver>(
                &csi.driver,
                "csi.driver",
                Use::Driver,
            ));
            for (secret, field) in [
                (&csi.node_stage_secret_ref, "csi.nodeStageSecretRef.name"),
                (
                    &csi.node_publish_secret_ref,
                    "csi.nodePublishSecretRef.name",
                ),
                (&csi.node_expand_secret_ref, "csi.nodeExpandSecretRef.name"),
            ] {
                self.volume_secret(secret.as_ref(), "", field, Use::NodeCredentials);
            }
            for (secret, field) in [
                (
                    &csi.controller_publish_secret_ref,
                    "csi.controllerPublishSecretRef.name",
                ),
                (
                    &csi.controller_expand_secret_ref,
                    "csi.controllerExpandSecretRef.name",
                ),
            ] {
                self.volume_secret(secret.as_ref(), "", field, Use::ControllerCredentials);
            }
        }
        if let Some(iscsi) = &spec.iscsi {
            let secret = iscsi.secret_ref.as_ref();
            let field = "iscsi.secretRef.name";
            self.volume_secret(secret, claim_namespace, field, Use::NodeCredentials);
        }
        self.in_tree_volume(spec, claim_namespace);
    }

    /// The defaults of the namespaces are those of Kubernetes' `VisitPVSecretNames`.
    fn in_tree_volume(&mut self, spec: &'a PersistentVolumeSpec, claim_namespace: &'a str) {
        let usage = Use::InTreeDriver;
        let mut add = |secret: Option<&'a SecretReference>, namespace: &'a str, field| {
            self.volume_secret(secret, namespace, field, usage);
        };
        if let Some(source) = &spec.cephfs {
            add(
                source.secret_ref.as_ref(),
                claim_namespace,
                "cephfs.secretRef.name",
            );
        }
        if let Some(source) = &spec.cinder {
            add(source.secret_ref.as_ref(), "", "cinder.secretRef.name");
        }
        if let Some(source) = &spec.flex_volume {
            add(
                source.secret_ref.as_ref(),
                claim_namespace,
                "flexVolume.secretRef.name",
            );
        }
        if let Some(source) = &spec.rbd {
            add(
                source.secret_ref.as_ref(),
                claim_namespace,
                "rbd.secretRef.name",
            );
        }
        if let Some(source) = &spec.scale_io {
            add(
                Some(&source.secret_ref),
                claim_namespace,
                "scaleIO.secretRef.name",
            );
        }
        if let Some(source) = &spec.storageos {
            let secret = source.secret_ref.or_zero();
            let field = "storageos.secretRef.name";
            let reference = Reference::to::<Secret>(secret.name.or_zero(), field, usage);
            self.add(reference.in_namespace(secret.namespace.or_zero()));
        }
        if let Some(source) = &spec.azure_file {
            let namespace = stated_or(source.secret_namespace.or_zero(), claim_namespace);
            let field = "azureFile.secretName";
            self.add(
                Reference::to::<Secret>(&source.secret_name, field, usage).in_namespace(namespace),
            );
        }
        if let Some(source) = &spec.glusterfs {
            let namespace = stated_or(source.endpoints_namespace.or_zero(), claim_namespace);
            let field = "glusterfs.endpoints";
            self.add(
                Reference::to::<Endpoints>(&source.endpoints, field, usage).in_namespace(namespace),
            );
        }
    }

    fn volume_secret(
        &mut self,
        secret: Option<&'a SecretReference>,
        default_namespace: &'a str,
        field: &'static str,
        usage: Use<'a>,
    ) {
        if let Some(secret) = secret {
            let namespace = stated_or(secret.namespace.or_zero(), default_namespace);
            let reference = Reference::to::<Secret>(secret.name.or_zero(), field, usage);
            self.add(reference.in_namespace(namespace));
        }
    }

    fn attachment(&mut self, attachment: &'a VolumeAttachment) {
        let spec = &attachment.spec;
        self.add(Reference::to::<Node>(
            &spec.node_name,
            "nodeName",
            Use::Binding,
        ));
        let name = spec.source.persistent_volume_name.or_zero();
        let field = "source.persistentVolumeName";
        self.add(Reference::to::<PersistentVolume>(name, field, Use::Binding));
    }

    fn device_classes(&mut self, spec: &'a ResourceClaimSpec) {
        let mut add =
            |name: &'a str, field| self.add(Reference::to::<DeviceClass>(name, field, Use::Class));
        for request in spec.devices.or_zero().requests.or_zero() {
            if let Some(exact) = &request.exactly {
                add(
                    &exact.device_class_name,
                    "devices.requests.exactly.deviceClassName",
                );
            }
            for choice in request.first_available.or_zero() {
                add(
                    &choice.device_class_name,
                    "devices.requests.firstAvailable.deviceClassName",
                );
            }
        }
    }
}

fn stated_or<'a>(stated: &'a str, default: &'a str) -> &'a str {
    if stated.is_empty() { default } else { stated }
}
