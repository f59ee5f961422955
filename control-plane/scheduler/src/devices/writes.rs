//! The API requests behind the ledger.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, PodExtendedResourceClaimStatus};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pintle_client::{Client, DeleteParams, ListParams, Patch, PodView, object_key};
use pintle_kube_types::Status;
use serde_json::json;

use super::ledger::{Verb, Write, WriteError};

const CATCH_UP_POLL: Duration = Duration::from_millis(2);
/// Attempts at a write to a pod, which can conflict with the scheduler's own report.
const ATTEMPTS: usize = 5;

/// Waits until the informer has every allocation that is stored now. It is shared and outlives leaders, so having synced
/// once says nothing. Earlier leaders are fenced off by now, and the list is linearizable.
pub(super) async fn catch_up(client: &Client) -> Result<(), String> {
    let listed = client
        .list::<ResourceClaim>(None, &ListParams::default())
        .await;
    let (claims, _) = listed.map_err(|error| format!("failed to list ResourceClaims: {error}"))?;
    // The informer reaches the list's own revision only with the next change of a claim.
    let newest = (claims.into_iter())
        .filter_map(|it| it.metadata.resource_version?.parse::<u64>().ok())
        .max();
    let informer = client.informer::<ResourceClaim>();
    while Some(informer.resource_version()) < newest {
        tokio::time::sleep(CATCH_UP_POLL).await;
    }
    Ok(())
}

/// Succeeds if the claim has left the version that the write is based on, by this write or another.
pub(super) async fn perform(client: &Client, write: &Write) -> Result<(), WriteError> {
    let result = attempt(client, write).await;
    if let Err(error) = &result {
        let claim = object_key(&write.claim.metadata);
        tracing::warn!(claim, %error, "failed to write ResourceClaim");
    }
    result
}

async fn attempt(client: &Client, write: &Write) -> Result<(), WriteError> {
    let base = &write.claim.metadata;
    let (namespace, name) = (
        base.namespace.as_deref(),
        base.name.as_deref().unwrap_or_default(),
    );
    if let Some(pod) = &write.releases {
        let fenced = fence_bindings(client, namespace, pod).await;
        fenced.map_err(|why| {
            WriteError::Refused(format!("failed to release pod {}: {why}", pod.name))
        })?;
    }
    let has_moved = |now: &ResourceClaim| now.metadata.resource_version != base.resource_version;
    let moved = match write.verb {
        Verb::Create => client.create(&*write.claim).await.map(|_| true),
        Verb::Delete => {
            let unchanged = DeleteParams {
                precondition_resource_version: base.resource_version.clone(),
                ..DeleteParams::default()
            };
            let deleted = client.delete::<ResourceClaim>(namespace, name, &unchanged);
            deleted.await.map(|()| true)
        }
        Verb::Allocate | Verb::Update => {
            let mut claim = ResourceClaim::clone(&write.claim);
            let status = claim
                .status
                .as_mut()
                .filter(|_| write.verb == Verb::Allocate);
            if let Some(allocation) = status.and_then(|it| it.allocation.as_mut()) {
                allocation.allocation_timestamp = Some(Time(client.now()));
            }
            client
                .update_status(&claim)
                .await
                .map(|now| has_moved(&now))
        }
    };
    let error = match moved {
        Ok(true) => return Ok(()),
        Ok(false) => {
            return Err(WriteError::Refused(
                "admission discarded the update".to_owned(),
            ));
        }
        // A creation that is committed late allocates nothing.
        Err(error) if error.code >= 500 && write.verb != Verb::Create => {
            return Err(WriteError::Unknown(error.to_string()));
        }
        Err(error) => error,
    };
    // A webhook can answer 404 or 409 too.
    match client.get::<ResourceClaim>(namespace, name).await {
        Ok(now) if has_moved(&now) => Ok(()),
        Err(gone) if gone.is_not_found() && write.verb != Verb::Create => Ok(()),
        _ => Err(WriteError::Refused(error.to_string())),
    }
}

/// Tells the node which claim serves a pod's extended resources, or that none does.
pub(super) async fn record_extended(
    client: &Client,
    pod: &PodView,
    claim: Option<&PodExtendedResourceClaimStatus>,
) -> Result<(), String> {
    let meta = &pod.metadata;
    let patch = Patch::Merge(json!({
        "metadata": {"uid": meta.uid},
        "status": {"extendedResourceClaimStatus": claim},
    }));
    let (namespace, name) = (meta.namespace.as_deref(), meta.name.as_deref());
    let write = client.patch::<Pod>(namespace, name.unwrap_or_default(), &patch, Some("status"));
    let why = match write.await {
        Ok(now) if pintle_kube_types::device_claims::extended(&now) == claim => return Ok(()),
        Ok(_) => "admission discarded the update".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(format!(
        "failed to set status.extendedResourceClaimStatus: {why}"
    ))
}

/// Fails if the pod is bound, which a stale cache can hide. Otherwise it changes the pod: a binding of unknown outcome
/// is a transaction on the pod's earlier revision, and can then no longer be committed.
async fn fence_bindings(
    client: &Client,
    namespace: Option<&str>,
    consumer: &ResourceClaimConsumerReference,
) -> Result<(), Status> {
    for _ in 0..ATTEMPTS {
        let pod = match client.get::<Pod>(namespace, &consumer.name).await {
            Ok(pod) if pod.metadata.uid.as_ref() == Some(&consumer.uid) => pod,
            Err(error) if !error.is_not_found() => return Err(error),
            _ => return Ok(()),
        };
        let node = pod.spec.as_ref().and_then(|it| it.node_name.as_deref());
        if node.is_some_and(|it| !it.is_empty()) {
            return Err(Status::bad_request("it is bound"));
        }
        let now = client.now();
        // Within one second, clearing the time is a change too.
        let is_current = (pod
            .status
            .iter()
            .flat_map(|it| it.conditions.iter().flatten()))
        .filter(|it| it.type_ == "PodScheduled")
        .any(|it| it.last_probe_time.as_ref().map(|it| it.0.as_second()) == Some(now.as_second()));
        let (version, time) = (
            pod.metadata.resource_version,
            (!is_current).then_some(Time(now)),
        );
        let patch = Patch::Strategic(json!({
            "metadata": {"resourceVersion": version},
            "status": {"conditions": [{"type": "PodScheduled", "status": "False", "lastProbeTime": time}]},
        }));
        match client
            .patch::<Pod>(namespace, &consumer.name, &patch, Some("status"))
            .await
        {
            Ok(pod) if pod.metadata.resource_version != version => return Ok(()),
            Err(error) if !error.is_conflict() => return Err(error),
            _ => {}
        }
    }
    Err(Status::bad_request("it keeps being modified"))
}
