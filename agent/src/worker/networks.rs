//! A pod's secondary networks, which follow its primary network and precede its containers.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use k8s_openapi::api::core::v1::Pod;
use pintle_datapath::network::PodRequest;
use pintle_datapath::network::secondary::{SecondaryError, Wanted};
use pintle_kube_types::lookup::text;
use pintle_kube_types::networks::{self, NETWORKS, RESOURCE_NAME, STATUS, SelectionError};
use pintle_util::error::chain;
use pintle_util::reason;
use pintle_view::RequestError;
use pintle_view::requests::{ApiRequest, Verb};
use serde_json::{Value, json};

use super::Handles;

const API_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Selection(#[from] SelectionError),
    #[error(transparent)]
    Secondary(#[from] SecondaryError),
    #[error("the sandbox is gone")]
    NoSandbox,
    #[error("{}", reason::NO_NETWORK.with([.0]))]
    NotFound(String),
    #[error("failed to get the definition of network {0:?}")]
    Get(String, #[source] RequestError),
    #[error("{}", reason::NO_NETWORK_DEVICE.with([.0, .1]))]
    NoDevice(String, String),
    #[error("failed to write {STATUS}")]
    Publish(#[source] RequestError),
}

/// `ips` are those of the primary network. Never changes or fails a sandbox that has containers.
pub(super) async fn attach(handles: &Handles, pod: &Pod, ips: &[IpAddr]) -> Result<(), Error> {
    let (secondary, meta) = (&handles.backends.secondary, &pod.metadata);
    let uid = meta.uid.as_deref().unwrap_or_default();
    let is_requested =
        networks::is_requested(meta.annotations.as_ref()) && !secondary.is_delegated();
    if !is_requested && !secondary.holds(uid) {
        return Ok(());
    }
    let state = handles
        .backends
        .sandboxes
        .sandbox(uid)
        .ok_or(Error::NoSandbox)?;
    let netns = state.sandbox.ok_or(Error::NoSandbox)?.netns;
    let mut status = secondary.status(uid, &netns);
    let id = PodRequest {
        uid: uid.to_owned(),
        namespace: meta.namespace.clone().unwrap_or_default(),
        name: meta.name.clone().unwrap_or_default(),
        ..PodRequest::default()
    };
    let is_running = !state.containers.is_empty();
    match &status {
        // Adoption needs no control plane.
        Some(known) if Some(known) == meta.annotations.as_ref().and_then(|it| it.get(STATUS)) => {
            return Ok(());
        }
        Some(_) => {}
        None if is_running => {
            let message =
                format!("the pod was started without the interfaces of {NETWORKS}; recreate it");
            handles
                .cluster
                .events
                .pod_warning(pod, "NetworkIncomplete", message);
            return Ok(());
        }
        None => {
            // An earlier sandbox's leases are released even if its definitions are gone.
            secondary.detach(uid).await?;
            if is_requested {
                let wanted = resolve(handles, pod, &id).await?;
                status = Some(Box::pin(secondary.attach(&id, &netns, ips, &wanted)).await?);
            }
        }
    }
    let patch = json!({"metadata": {"uid": uid, "annotations": {STATUS: status}}});
    let request = ApiRequest {
        subresource: Some("status"),
        body: patch.to_string().into(),
        ..ApiRequest::new::<Pod>(Verb::MergePatch, Some(&id.namespace), &id.name)
    };
    match call(handles, request).await.map_err(Error::Publish) {
        Err(error) if is_running => tracing::warn!(pod = uid, "{}", chain(&error)),
        result => drop(result?),
    }
    Ok(())
}

/// Reads the pod's definitions, and assigns its devices to them.
async fn resolve(handles: &Handles, pod: &Pod, id: &PodRequest) -> Result<Vec<Wanted>, Error> {
    let (mut wanted, mut unused) = (Vec::new(), HashMap::new());
    for selection in networks::of_pod(pod)? {
        let name = selection.name.clone();
        let request = ApiRequest {
            group: networks::GROUP,
            resource: networks::PLURAL,
            ..ApiRequest::new::<Pod>(Verb::Get, Some(&id.namespace), &name)
        };
        let decode = |json: Bytes| {
            serde_json::from_slice(&json).map_err(|it| RequestError::Codec(it.into()))
        };
        let definition: Value = match call(handles, request).await.and_then(decode) {
            Ok(definition) => definition,
            Err(error) if error.is_gone() => return Err(Error::NotFound(name)),
            Err(error) => return Err(Error::Get(name, error)),
        };
        let device = match text(&definition["metadata"]["annotations"][RESOURCE_NAME]) {
            "" => None,
            resource => {
                let all = || handles.backends.devices.ids(&id.uid, resource);
                let next = unused
                    .entry(resource.to_owned())
                    .or_insert_with(all)
                    .pop_first();
                Some(next.ok_or_else(|| Error::NoDevice(name, resource.to_owned()))?)
            }
        };
        let config = text(&definition["spec"]["config"]).to_owned();
        wanted.push(Wanted {
            selection,
            config,
            device,
        });
    }
    Ok(wanted)
}

async fn call(handles: &Handles, request: ApiRequest) -> Result<Bytes, RequestError> {
    let response = tokio::time::timeout(API_TIMEOUT, handles.cluster.control_plane.api(request));
    response.await.unwrap_or(Err(RequestError::Disconnected))
}
