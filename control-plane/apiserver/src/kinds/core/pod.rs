//! The Pod kind.

use ::http::{Request, Response};
use axum::body::Body;
use k8s_openapi::api::core::v1::{Binding, Pod};
use k8s_openapi::api::policy::v1::Eviction;
use pintle_api::registry::strategy::{Caller, Change, Rules, Strategy, Termination, decode};
use pintle_api::registry::{
    Action, Attributes, Connect, Context, GET_PATCH_UPDATE, Part, Resource, Subresource,
};
use pintle_api::stream;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::defaults::object_at;
use pintle_kube_types::schema::KindSchema;
use pintle_kube_types::validation::pod::{annotations, ephemeral_claims, spec};
use pintle_kube_types::validation::ratchet;
use pintle_kube_types::{ErrorList, FieldError, Object, Path, Status};
use pintle_macros::async_trait;
use serde_json::{Map, Value, json};

use crate::admission::MIRROR;
use crate::kinds::warnings;

pub(crate) mod binding;
mod budget;
mod ephemeral;
mod eviction;
mod prepare;
mod resize;
pub(crate) mod status;
mod status_rules;
mod table;
mod update;

pub(crate) fn resource() -> Resource {
    Resource::of::<Pod>(PodStrategy, &table::TABLE)
        .short_name("po")
        .category("all")
        .with_generation()
        .returns_deleted()
        .table_reads(table::READS, Some(table::row))
        .indexed_field("spec.nodeName")
        .field_at("spec.host", "spec.nodeName", "")
        .field("spec.restartPolicy")
        .field("spec.schedulerName")
        .field("spec.serviceAccountName")
        .field("status.phase")
        .field("status.podIP")
        .field("status.nominatedNodeName")
        .field_at("spec.hostNetwork", "spec.hostNetwork", "false")
        .with_status()
        .with(spec_part(
            "ephemeralcontainers",
            ephemeral::PART,
            ephemeral::reduce,
        ))
        .with(spec_part("resize", resize::PART, resize::reduce))
        .with(super::proxy::to_pod())
        .with(Subresource::create(
            "binding",
            KindSchema::of::<Binding>(),
            binding::Bind,
        ))
        .with(Subresource::create(
            "eviction",
            KindSchema::of::<Eviction>(),
            eviction::Evict,
        ))
        .with(Subresource::connect("log", "Pod", &["get"], Stream))
        .with(Subresource::connect(
            "attach",
            "PodAttachOptions",
            &["create", "get"],
            Stream,
        ))
        .with(Subresource::connect(
            "exec",
            "PodExecOptions",
            &["create", "get"],
            Stream,
        ))
        .with(Subresource::connect(
            "portforward",
            "PodPortForwardOptions",
            &["create", "get"],
            Stream,
        ))
}

/// A subresource that changes a part of the spec which an update may not.
fn spec_part(name: &'static str, part: Part, reduce: fn(&mut Map<String, Value>)) -> Subresource {
    let schema = KindSchema::of::<Pod>();
    Subresource {
        spec_part: Some(reduce),
        ..Subresource::new(name, schema, GET_PATCH_UPDATE, Action::Part(part))
    }
}

/// The rules of any pod's spec, for an update through such a subresource.
fn changed_spec(new: &Object, old: &Object, errors: &mut ErrorList) {
    let check = |object: &Object| {
        let mut errors = ErrorList::new();
        if let Some(pod) = decode::<Pod>(object, &mut errors).and_then(|pod| pod.spec) {
            spec(&pod, &Path::new("spec"), false, &mut errors);
        }
        errors
    };
    let mut found = check(new);
    ratchet(&mut found, || check(old));
    errors.extend(found);
}

/// Refuses a mirror pod, whose spec comes from a file on its node.
fn static_pod(pod: &Object, detail: &str) -> Option<FieldError> {
    pod.annotation(MIRROR)?;
    Some(whole_pod(detail))
}

/// A refusal that names no field, as Kubernetes prints it.
fn whole_pod(detail: &str) -> FieldError {
    FieldError::forbidden(&Path::new("[]"), detail)
}

struct PodStrategy;

impl Strategy for PodStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        if let Some(spec) = object_at(root, "spec") {
            pintle_kube_types::defaults::pod::spec(spec, true);
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        if let Change::Status(old) = change
            && let Some((new, old)) = status_rules::parts(new, old)
        {
            return status_rules::validate(&new, &old, errors);
        }
        RULES.validate(new, change, errors);
    }

    fn warnings(&self, object: &Object) -> Vec<String> {
        warnings::pod("spec", object.get_path(&["spec"]))
    }

    fn prepare_create(&self, object: &mut Object, caller: Caller<'_>) {
        prepare::create(object);
        status::prepare_create(object, caller.now);
    }

    fn prepare_update(&self, new: &mut Object, old: &Object, _: Caller<'_>) {
        prepare::update(new, old);
    }

    fn reset_by_subresources(&self) -> &'static [&'static [&'static str]] {
        &[&["spec"], &["metadata", "ownerReferences"]]
    }

    fn prepare_status(&self, new: &mut Object, old: &Object, _: Caller<'_>) {
        status::prepare_status(new, old);
    }

    fn termination(&self, object: &Object, requested: Option<i64>) -> Termination {
        Termination::Graceful(status::grace_period(object, requested))
    }
}

/// A stream to the agent of the pod's node.
struct Stream;

#[async_trait]
impl Connect for Stream {
    async fn connect(
        &self,
        context: &dyn Context,
        attributes: &Attributes,
        _: Option<&str>,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let subresource = attributes.subresource.as_deref().unwrap_or_default();
        if subresource != "log" {
            // A WebSocket upgrade is a GET, which read-only roles would allow.
            let mut access = attributes.access();
            access.verb = "create";
            context.authorizers().check(&access).await?;
        }
        let pod = attributes.read(context.storage())?.object()?;
        stream::serve(&context.config().node_proxy, subresource, &pod, request).await
    }
}

/// A `Status` that says "done".
fn success(code: u16) -> Object {
    let object = Object::from_value(json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": code,
    }));
    object.unwrap_or_default()
}

const RULES: Rules<Pod> = Rules {
    create: |new, errors| {
        let path = Path::new("spec");
        match &new.spec {
            Some(pod) => {
                annotation_rules(new, errors);
                spec(pod, &path, false, errors);
                let name = new.name();
                let volumes = pod.volumes.as_deref().unwrap_or_default();
                ephemeral_claims(name, volumes, &path.child("volumes"), errors);
                if pod
                    .ephemeral_containers
                    .as_ref()
                    .is_some_and(|c| !c.is_empty())
                {
                    errors.push(FieldError::forbidden(
                        &path.child("ephemeralContainers"),
                        "cannot be set on create",
                    ));
                }
                if pod.node_name.as_ref().is_some_and(|n| !n.is_empty())
                    && pod.scheduling_gates.as_ref().is_some_and(|g| !g.is_empty())
                {
                    errors.push(FieldError::forbidden(
                        &path.child("nodeName"),
                        "cannot be set until all schedulingGates have been cleared",
                    ));
                }
            }
            None => errors.push(FieldError::required(&path.child("containers"), "")),
        }
    },
    update: |new, old, errors| {
        annotation_rules(new, errors);
        update::fixed_annotations(&new.metadata, &old.metadata, errors);
        if let (Some(new), Some(old)) = (&new.spec, &old.spec) {
            update::pod_update(new, old, errors);
        }
    },
    status: status_rules::validate,
};

fn annotation_rules(pod: &Pod, errors: &mut ErrorList) {
    if let Some(spec) = &pod.spec {
        let path = Path::new("metadata.annotations");
        let given = pod.metadata.annotations.as_ref();
        annotations::rules(given, spec, &path, errors);
        if let (Some(hash), None) = (given.and_then(|it| it.get(MIRROR)), &spec.node_name) {
            let detail = "must set spec.nodeName if mirror pod annotation is set";
            errors.push(FieldError::invalid(&path.key(MIRROR), hash, detail));
        }
    }
}
