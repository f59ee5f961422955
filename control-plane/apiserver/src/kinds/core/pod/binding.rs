//! `pods/binding`: assigns a pod to a node.

use bytes::Bytes;
use pintle_api::clock::rfc3339;
use pintle_api::pipeline::write::ATTEMPTS;
use pintle_api::registry::{Attributes, Context, Handler};
use pintle_api::request::options::WriteOptions;
use pintle_api::storage::persist::{Current, Effects, Put};
use pintle_api::storage::value::Draft;
use pintle_kube_types::json::{Members, passes};
use pintle_kube_types::lookup::items;
use pintle_kube_types::validation::required_name;
use pintle_kube_types::{
    ErrorList, FieldError, GroupKind, GroupResource, Object, Path, Status, names,
};
use pintle_macros::async_trait;
use serde_json::{Value, json};

use super::{status, success};

/// The `binding` subresource: assigns a pod to a node.
pub(crate) struct Bind;

#[async_trait]
impl Handler for Bind {
    async fn create(
        &self,
        context: &dyn Context,
        attributes: &Attributes,
        options: &WriteOptions,
        binding: Object,
    ) -> Result<Object, Status> {
        let name = attributes.name()?;
        if binding.name().is_some_and(|given| given != name) {
            return Err(Status::bad_request(
                "name in URL does not match name in Binding object",
            ));
        }
        let node = checked_target(name, &binding)?;
        let now = rfc3339(context.config().clock.now());
        let (storage, resource, key) = (
            context.storage(),
            &attributes.resource,
            attributes.key(name),
        );
        // The watch cache is cheaper to read than the store, and the transaction fails if it was stale. A refusal and a
        // dry run have no transaction, so they are decided on the store.
        let cache = storage.hub().resource(&resource.prefix);
        let mut optimistic = cache
            .get(&key)
            .filter(|_| !options.dry_run)
            .and_then(|entry| {
                let current = Current {
                    key: key.clone(),
                    value: entry.resident().into_owned(),
                    revision: entry.revision(),
                };
                assign(&key, &current, &binding, node, &now).ok()
            });
        for _ in 0..ATTEMPTS {
            let put = match optimistic.take() {
                Some(put) => put,
                None => assign(&key, &attributes.read(storage)?, &binding, node, &now)?,
            };
            let written = storage.put(resource.ttl, put, Effects::default(), options.dry_run);
            if written.await?.is_some() {
                return Ok(success(201));
            }
        }
        Err(Status::modified(&bindings(), name))
    }
}

fn bindings() -> GroupResource {
    GroupResource::new("", "pods/binding")
}

/// The write that binds this revision of a pod.
fn assign<'a>(
    key: &'a Bytes,
    current: &Current,
    binding: &Object,
    node: &str,
    now: &str,
) -> Result<Put<'a>, Status> {
    let json = current.value.json_unmanaged(current.revision);
    let text = std::str::from_utf8(&json).map_err(Status::internal_error)?;
    let members = Members::parse(text).map_err(Status::internal_error)?;
    let (mut pod, mut spec) = split(&members).map_err(Status::internal_error)?;
    let name = pod.name().unwrap_or_default();
    let conflict = |why: String| Err(Status::conflict(&bindings(), name, why));
    if let Some(uid) = binding.uid().filter(|uid| !uid.is_empty())
        && pod.uid() != Some(uid)
    {
        return conflict(format!(
            "Precondition failed: UID in precondition: {uid}, UID in object meta: {}",
            pod.uid().unwrap_or_default()
        ));
    }
    if pod.deletion_timestamp().is_some() {
        return conflict(format!(
            "pod {name} is being deleted, cannot be assigned to a host"
        ));
    }
    let field = |name| spec.value(name).map_err(Status::internal_error);
    if let Some(assigned) = field("nodeName")?.as_str().filter(|node| !node.is_empty()) {
        return conflict(format!(
            "pod {name} is already assigned to node {assigned:?}"
        ));
    }
    if !items(&field("schedulingGates")?).is_empty() {
        return conflict(format!("pod {name} has non-empty .spec.schedulingGates"));
    }
    spec.0
        .insert("nodeName".into(), json!(node).to_string().into());
    if let Some(Value::Object(status)) = pod.0.get_mut("status") {
        status.remove("nominatedNodeName");
    }
    for (annotation, value) in binding.annotations() {
        pod.set_annotation(annotation, value);
    }
    status::set_condition(&mut pod, "PodScheduled", "True", now);
    let draft = Draft {
        object: &pod,
        managed_fields: current.value.managed_fields(),
        spec: Some(&spec.to_json()),
    };
    Put::new(key, draft, Some(current))
}

/// Decodes a pod except for its spec, which is most of it and only gains a field.
fn split<'a>(members: &'a Members<'_>) -> serde_json::Result<(Object, Members<'a>)> {
    passes::decoded();
    let mut pod = Object::default();
    for name in members.0.keys().filter(|name| *name != "spec") {
        pod.0.insert(name.to_string(), members.value(name)?);
    }
    pod.0.insert("spec".to_owned(), Value::Null);
    Ok((
        pod,
        Members::parse(members.0.get("spec").map_or("{}", |it| it))?,
    ))
}

fn checked_target<'a>(name: &str, binding: &'a Object) -> Result<&'a str, Status> {
    let kind = binding.str_at(&["target", "kind"]).unwrap_or_default();
    let target = Path::new("target");
    let mut errors = ErrorList::new();
    if !kind.is_empty() && kind != "Node" {
        errors.push(FieldError::not_supported(
            &target.child("kind"),
            kind,
            &["Node", "<empty>"],
        ));
    }
    let node = binding.str_at(&["target", "name"]).unwrap_or_default();
    required_name(
        &mut errors,
        &target.child("name"),
        node,
        names::dns1123_subdomain,
    );
    if errors.is_empty() {
        Ok(node)
    } else {
        Err(Status::invalid(
            &GroupKind::new("", "Binding"),
            name,
            &errors,
        ))
    }
}
