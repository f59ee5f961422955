//! An agent's generic API requests, run through authorization and admission as the node's user.

use bytes::Bytes;
use pintle_client::{Client, DeleteParams, ListParams, Patch};
use pintle_kube_types::{GroupVersionResource, Object, Status};
use pintle_proto::node::ApiCall;
use pintle_proto::node::api_call::Verb;
use serde::Deserialize;

use super::decode;

/// The supported part of `metav1.DeleteOptions`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct DeleteOptions {
    preconditions: Preconditions,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Preconditions {
    uid: Option<String>,
    resource_version: Option<String>,
}

/// Performs a call; returns the object, or nothing for a delete.
pub(super) async fn perform(client: &Client, call: &ApiCall) -> Result<Bytes, Status> {
    let gvr = resolve(client, call)?;
    let (namespace, subresource) = (non_empty(&call.namespace), non_empty(&call.subresource));
    let name = call.name.as_str();
    let object = || {
        Object::from_slice(&call.body)
            .map_err(|error| Status::bad_request(format!("invalid object: {error}")))
    };
    let result = match (call.verb(), subresource) {
        (Verb::Get, None) => client.dyn_get(&gvr, namespace, name).await,
        (Verb::Create, _) => {
            // As over HTTP, where the path of a collection has no name.
            let name = subresource.map(|_| name);
            (client.dyn_create(&gvr, namespace, name, subresource, object()?)).await
        }
        (Verb::Update, _) => {
            (client.dyn_update(&gvr, namespace, name, subresource, object()?)).await
        }
        (Verb::Patch, _) => {
            let patch = Patch::Merge(decode(&call.body)?);
            (client.dyn_patch(&gvr, namespace, name, &patch, subresource)).await
        }
        (Verb::Delete, None) => {
            let params = delete_params(&call.body)?;
            client.dyn_delete(&gvr, namespace, name, &params).await?;
            return Ok(Bytes::new());
        }
        (Verb::DeleteCollection, None) if name.is_empty() => {
            let list = ListParams {
                field_selector: Some(String::from_utf8_lossy(&call.body).into_owned()),
                ..ListParams::default()
            };
            let params = DeleteParams::default();
            (client.dyn_delete_collection(&gvr, namespace, &list, &params)).await?;
            return Ok(Bytes::new());
        }
        (Verb::Get | Verb::Delete, Some(_)) | (Verb::DeleteCollection | Verb::Unspecified, _) => {
            Err(Status::method_not_allowed())
        }
    };
    Ok(result?.to_vec().into())
}

/// The resource in its preferred version. Checks what the shape of a URL guarantees for an HTTP request.
fn resolve(client: &Client, call: &ApiCall) -> Result<GroupVersionResource, Status> {
    let (plural, group) =
        (call.group_resource.split_once('.')).unwrap_or((&call.group_resource, ""));
    let resource = (client.resources().into_iter())
        .find(|served| served.gvr.resource == plural && served.gvr.group == group)
        .ok_or_else(Status::no_such_resource)?;
    let segments = [&call.namespace, &call.name, &call.subresource];
    if segments.iter().any(|segment| segment.contains('/')) {
        return Err(Status::bad_request(
            "invalid namespace, name or subresource: expected no '/'",
        ));
    }
    if resource.namespaced == call.namespace.is_empty() {
        return Err(Status::bad_request(
            "invalid namespace: expected one for a namespaced resource, and none otherwise",
        ));
    }
    let is_collection = matches!(call.verb(), Verb::Create | Verb::DeleteCollection);
    if call.name.is_empty() && (!is_collection || !call.subresource.is_empty()) {
        return Err(Status::bad_request("name must be provided"));
    }
    Ok(resource.gvr)
}

fn delete_params(body: &[u8]) -> Result<DeleteParams, Status> {
    let options = if body.is_empty() {
        DeleteOptions::default()
    } else {
        serde_json::from_slice(body)
            .map_err(|error| Status::bad_request(format!("invalid DeleteOptions: {error}")))?
    };
    Ok(DeleteParams {
        precondition_uid: options.preconditions.uid,
        precondition_resource_version: options.preconditions.resource_version,
        ..DeleteParams::default()
    })
}

fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}
