//! A pod's chained CNI plugins and secondary networks, which follow its primary network and precede its containers.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use k8s_openapi::api::core::v1::{Namespace, Pod};
use pintle_datapath::network::PodRequest;
use pintle_datapath::network::secondary::{ChainError, SecondaryError, Wanted};
use pintle_kube_types::Object;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::lookup::{at, text};
use pintle_kube_types::networks::{
    self, NETWORKS, RESOURCE_NAME, ReservedAddresses, STATUS, Selection, SelectionError,
};
use pintle_reason as reason;
use pintle_util::error::chain;
use pintle_view::requests::{ApiRequest, Verb};
use pintle_view::{ClusterChange, ClusterState, RequestError};
use serde_json::json;

use super::Handles;

pub(super) const API_TIMEOUT: Duration = Duration::from_secs(10);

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
    #[error("{}", reason::NETWORK_NOT_SHARED.with([.0, .1]))]
    NotShared(String, String),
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
    let uid = meta.uid();
    let is_requested =
        networks::is_requested(meta.annotations.as_ref()) && !secondary.is_delegated();
    if !is_requested && !secondary.has_chain() && !secondary.holds(uid) {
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
    let chained = || {
        let chain = secondary.chain(pod, || handles.cluster.state.pods());
        chain.map_err(SecondaryError::Chain)
    };
    match &status {
        Some(_) if !is_requested => return Ok(()),
        // Adoption needs no control plane.
        Some(known) if Some(known) == meta.annotations.as_ref().and_then(|it| it.get(STATUS)) => {
            return Ok(());
        }
        Some(_) => {}
        // It was started without a chain. An installer that is waiting for the list still needs it to be created.
        None if is_running && !is_requested => {
            if let Err(SecondaryError::Chain(error @ ChainError::Create(..))) = chained() {
                tracing::warn!("{}", chain(&error));
            }
            return Ok(());
        }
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
            let chain = chained()?;
            if is_requested {
                let wanted = resolve(handles, pod, &id).await?;
                let reserved = reserved(&handles.cluster.state, &id.namespace);
                let attached = secondary.attach(&id, &netns, ips, chain, &wanted, reserved);
                status = Some(Box::pin(attached).await?);
            } else {
                if chain.is_some() {
                    let none = ReservedAddresses::default();
                    Box::pin(secondary.attach(&id, &netns, ips, chain, &[], none)).await?;
                }
                // Only the status of an earlier sandbox's networks is left to remove.
                let annotations = meta.annotations.as_ref();
                if secondary.is_delegated()
                    || !annotations.is_some_and(|it| it.contains_key(STATUS))
                {
                    return Ok(());
                }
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
        let name = selection.reference(&id.namespace);
        let definition = Box::pin(definition(handles, &selection, &id.namespace)).await?;
        let device = match definition.annotation(RESOURCE_NAME).unwrap_or_default() {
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
        let config = text(at(&definition, "/spec/config")).to_owned();
        wanted.push(Wanted {
            selection,
            config,
            device,
        });
    }
    Ok(wanted)
}

/// The definition, if the pods of `namespace` may use it. The node may be allowed to read it for another pod.
async fn definition(
    handles: &Handles,
    selection: &Selection,
    namespace: &str,
) -> Result<Object, Error> {
    let name = selection.reference(namespace);
    let request = ApiRequest {
        group: networks::GROUP,
        resource: networks::PLURAL,
        ..ApiRequest::new::<Pod>(Verb::Get, Some(&selection.namespace), &selection.name)
    };
    let definition = get(handles, request).await;
    if selection.namespace == namespace {
        return match definition {
            Err(error) if error.is_gone() => Err(Error::NotFound(name)),
            result => result.map_err(|error| Error::Get(name, error)),
        };
    }
    let own = get(
        handles,
        ApiRequest::new::<Namespace>(Verb::Get, None, namespace),
    )
    .await;
    match (definition, own) {
        (Ok(definition), Ok(own)) if networks::may_use(&definition, &own) => Ok(definition),
        // One message for all three, so that it does not tell what exists in another namespace.
        (Ok(_), Ok(_))
        | (
            Err(RequestError::Refused {
                code: 403 | 404, ..
            }),
            _,
        ) => Err(Error::NotShared(name, namespace.to_owned())),
        (Err(error), _) | (_, Err(error)) => Err(Error::Get(name, error)),
    }
}

/// The addresses of the cluster, as this node knows them.
fn reserved(state: &ClusterState, namespace: &str) -> ReservedAddresses {
    let config = state.watch_cluster_config().borrow().clone();
    let cidrs = state.watch_service_cidrs().borrow().clone();
    let mut reserved = ReservedAddresses {
        cidrs: cidrs.unwrap_or_default(),
        ranges: config.load_balancer_cidrs(),
        ..ReservedAddresses::default()
    };
    for node in state.peers().into_iter().chain(state.node()) {
        reserved.add_node(&node);
    }
    for change in state.cluster() {
        match change {
            ClusterChange::Settings(settings) => reserved.add_servers(&settings),
            ClusterChange::Service(_, Some(service)) => reserved.add_service(&service, namespace),
            _ => {}
        }
    }
    reserved
}

async fn get(handles: &Handles, request: ApiRequest) -> Result<Object, RequestError> {
    let json = call(handles, request).await?;
    let object = serde_json::from_slice(&json).map(Object);
    object.map_err(|it| RequestError::Codec(it.into()))
}

async fn call(handles: &Handles, request: ApiRequest) -> Result<Bytes, RequestError> {
    let response = tokio::time::timeout(API_TIMEOUT, handles.cluster.control_plane.api(request));
    response.await.unwrap_or(Err(RequestError::Disconnected))
}
