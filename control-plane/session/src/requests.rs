//! Writes by an agent, performed through the API as the user `system:node:NAME`.
//!
//! Changes the node's Node, Lease, pod statuses, finished pods, Events and mirror pods;
//! controllers and the scheduler react to what is stored. A failure is answered with the API's Status.
//!
//! Requests about one object are performed in the order they came; those about different
//! objects run side by side, so that the store can sync them together.

mod api_call;
mod report;

use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash as _, Hasher as _};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec, TokenRequestStatus};
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::{Event, Node, NodeStatus, Pod, PodStatus, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference, Time};
use k8s_openapi::jiff::Timestamp;
use pintle_api::auth::graph::requested_audience;
use pintle_client::{Client, DeleteParams, EventRecorder, Patch};
use pintle_kube_codec::Codec;
use pintle_kube_types::Object;
use pintle_kube_types::access::is_terminal;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::gvk::GroupResource;
use pintle_kube_types::impact::DISK_ID;
use pintle_kube_types::nat;
use pintle_kube_types::node_session::{BEHIND_CONDITION, NodeReport};
use pintle_kube_types::status::Status;
use pintle_pki::clock;
use pintle_pki::service_account::{Reference, ServiceAccountTokens, TokenSubject};
use pintle_proto::node::request::Request as Body;
use pintle_proto::node::response::Result as Answer;
use pintle_proto::node::{CreateToken, FinalizePod, Request, Response, UpdatePodStatus};
use pintle_store::StoreError;
use serde_json::json;

use crate::board::Board;
use crate::board::stale::{Heartbeats, LEASE_NAMESPACE, RECEIVED};
use crate::holder::Claim;
use crate::node_keys::{KeyHash, NodeKeys};
use crate::takeover::Disk;

/// Writes of one node's pods that run concurrently.
const POD_LANES: usize = 8;
/// Generic API calls of one node that run concurrently.
const API_LANES: usize = 4;
/// The number of lanes; see [`Requests::lane`].
pub(super) const LANES: usize = POD_LANES + 3 + API_LANES;

/// Performs one node's requests.
#[derive(Clone)]
pub(super) struct Requests {
    node: Arc<str>,
    client: Client,
    /// Reads what a node may not read itself.
    system: Client,
    tokens: Arc<ServiceAccountTokens>,
    keys: NodeKeys,
    claim: Arc<Claim>,
    recorder: EventRecorder,
    board: Board,
    heartbeats: Arc<Heartbeats>,
    /// The source address of the session.
    source: Option<IpAddr>,
    /// The session's key, unless the node runs in this process.
    key: Option<KeyHash>,
}

impl Requests {
    pub(super) fn new(
        node: &str,
        client: Client,
        system: Client,
        tokens: Arc<ServiceAccountTokens>,
        keys: NodeKeys,
        claim: Claim,
        board: Board,
    ) -> Self {
        let recorder = EventRecorder::on_node(&client, "kubelet", node);
        Self {
            node: node.into(),
            client,
            system,
            tokens,
            keys,
            claim: Arc::new(claim),
            recorder,
            board,
            heartbeats: Arc::default(),
            source: None,
            key: None,
        }
    }

    /// For a session from another machine, whose address may show that the node is behind NAT.
    pub(super) fn with_source(mut self, source: Option<IpAddr>) -> Self {
        self.source = source.map(|it| it.to_canonical());
        self
    }

    /// Registration binds the node's name to this key, if it is bound to none.
    pub(super) fn with_key(mut self, key: Option<KeyHash>) -> Self {
        self.key = key;
        self
    }

    /// Whether another agent process has taken the node, perhaps via another server.
    pub(super) fn is_displaced(&self) -> bool {
        self.claim.is_lost()
    }

    /// Requests with the same lane are performed in order. Heartbeats, tokens and Events never wait behind a write
    /// that an admission webhook holds up.
    pub(super) fn lane(request: &Request) -> usize {
        let hash = |namespace: &str, name: &str| {
            let mut hasher = DefaultHasher::new();
            (namespace, name).hash(&mut hasher);
            usize::from(hasher.finish().to_le_bytes()[0])
        };
        match &request.request {
            Some(Body::UpdatePodStatus(r)) => hash(&r.namespace, &r.name) % POD_LANES,
            Some(Body::FinalizePod(r)) => hash(&r.namespace, &r.name) % POD_LANES,
            Some(Body::CreateMirrorPod(_)) => 0,
            Some(Body::RenewLease(_)) => POD_LANES,
            Some(Body::RegisterNode(_) | Body::UpdateNodeStatus(_)) => POD_LANES + 1,
            Some(
                Body::CreateToken(_)
                | Body::RecordEvent(_)
                | Body::MarkDisk(_)
                | Body::ListStaleNodes(_),
            )
            | None => POD_LANES + 2,
            Some(Body::ReportAnnouncements(_) | Body::ReportBgpSessions(_)) => POD_LANES + 3,
            Some(Body::ApiCall(r)) => POD_LANES + 3 + hash(&r.namespace, &r.name) % API_LANES,
        }
    }

    /// Performs a request and gives its answer.
    pub(super) async fn perform(&self, request: Request) -> Response {
        let result = match request.request {
            Some(body) => Box::pin(self.body(body)).await,
            None => Err(Status::bad_request("empty or unsupported request")),
        };
        Response {
            id: request.id,
            result: Some(match result {
                Ok(object) => Answer::Object(object),
                Err(status) => Answer::Failure(encode_status(&status)),
            }),
        }
    }

    async fn body(&self, body: Body) -> Result<Bytes, Status> {
        match body {
            Body::RegisterNode(r) => self.register_node(decode(&r.node)?).await,
            Body::UpdateNodeStatus(r) => self.update_node_status(decode(&r.status)?).await,
            Body::UpdatePodStatus(r) => self.update_pod_status(&r).await,
            Body::FinalizePod(r) => self.finalize_pod(&r).await,
            Body::RecordEvent(r) => self.record_event(decode(&r.event)?),
            Body::RenewLease(r) => self.renew_lease(r.duration_seconds).await,
            Body::ListStaleNodes(_) => self.board.stale_nodes(timestamp().as_second()),
            Body::CreateToken(r) => self.create_token(r).await,
            Body::CreateMirrorPod(r) => self.create_mirror_pod(&decode::<Pod>(&r.pod)?).await,
            Body::ApiCall(r) => Box::pin(api_call::perform(&self.client, &r)).await,
            Body::MarkDisk(generation) => match self.claim.mark_disk(generation).await {
                Ok(()) => Ok(Bytes::new()),
                Err(error) => Err(Status::service_unavailable(error.to_string())),
            },
            Body::ReportAnnouncements(r) => self.store_report(report::announcements(&r)?).await,
            Body::ReportBgpSessions(r) => self.store_report(report::bgp_sessions(r)).await,
        }
    }

    async fn store_report(&self, report: NodeReport) -> Result<Bytes, Status> {
        let (client, patch) = (&self.client, Patch::Merge(report.patch()));
        let patched = client.patch_raw::<Node>(None, &self.node, &patch, None);
        patched.await.map(|_| Bytes::new())
    }

    async fn register_node(&self, mut node: Node) -> Result<Bytes, Status> {
        if node.metadata.name.as_deref() != Some(&*self.node) {
            return Err(Status::bad_request(
                "the Node object does not belong to this session",
            ));
        }
        let observed = self.source.filter(|it| nat::is_translated(&node, *it));
        let observed = observed.map(|it| it.to_string());
        // A null would remove those that others have set.
        let mut patch = json!({"metadata": {
            "labels": node.metadata.labels.clone().unwrap_or_default(),
            "annotations": node.metadata.annotations.clone().unwrap_or_default(),
        }});
        patch["metadata"]["annotations"][nat::OBSERVED] = json!(observed);
        let disk = self.claim.disk.as_ref().map(Disk::annotation);
        patch["metadata"]["annotations"][DISK_ID] = json!(disk);
        if let Some(disk) = disk {
            let annotations = node.metadata.annotations.get_or_insert_default();
            annotations.insert(DISK_ID.to_owned(), disk);
        }
        if let Some(address) = observed {
            let annotations = node.metadata.annotations.get_or_insert_default();
            annotations.insert(nat::OBSERVED.to_owned(), address);
        }
        let patch = Patch::Merge(patch);
        let failed = |error: StoreError| Status::service_unavailable(error.to_string());
        let update = self.client.patch::<Node>(None, &self.node, &patch, None);
        // Like a kubelet, a process creates its Node at most once. A retired machine never does.
        let mut stored = if self.claim.has_registered().map_err(failed)?
            || self.keys.is_retired(&self.node).await?
        {
            match update.await {
                Err(status) if status.is_not_found() => {
                    return Err(Status::gone(format!("Node {} was deleted", self.node)));
                }
                result => result?,
            }
        } else {
            let stored = match self.client.create(&node).await {
                Err(status) if status.is_already_exists() => update.await?,
                // A full disk refuses every create, also of a Node that exists.
                Err(status) if status.code >= 500 => update.await.or(Err(status))?,
                result => result?,
            };
            self.claim.set_registered().await.map_err(failed)?;
            stored
        };
        if let Some(uid) = stored.metadata.uid.as_deref() {
            self.keys.registered(&self.node, uid).await?;
        }
        // A full disk or a webhook must not keep the node down.
        if let Some(key) = &self.key
            && let Err(status) = self.keys.bind(&stored, key).await
        {
            tracing::warn!(node = &*self.node, %status, "failed to record the node's key");
        }
        if let Some(status) = node.status
            && stored.status.as_ref() != Some(&status)
        {
            self.update_node_status(status).await?;
            stored = self.client.get(None, &self.node).await?;
        }
        encode(&stored)
    }

    async fn update_node_status(&self, status: NodeStatus) -> Result<Bytes, Status> {
        let edit = |node: &mut Object| merge_status(node, &status, merge_node_status);
        self.client
            .modify::<Node>(None, &self.node, Some("status"), &edit)
            .await?;
        Ok(Bytes::new())
    }

    async fn update_pod_status(&self, request: &UpdatePodStatus) -> Result<Bytes, Status> {
        let status: PodStatus = decode(&request.status)?;
        let (namespace, name, uid) = (&*request.namespace, &*request.name, &*request.uid);
        let edit = |pod: &mut Object| {
            if pod.uid() != Some(uid) || pod.str_at(&["spec", "nodeName"]) != Some(&*self.node) {
                return Err(Status::modified(&GroupResource::new("", "pods"), name));
            }
            merge_status(pod, &status, merge_pod_status)
        };
        let written = self
            .client
            .modify::<Pod>(Some(namespace), name, Some("status"), &edit);
        match written.await {
            // An agent takes these codes to mean that the pod is gone, which only `own_pod` can tell.
            Err(error) if matches!(error.code, 404 | 409) => {
                self.own_pod(namespace, name, uid).await?;
                Err(Status::service_unavailable(error.message))
            }
            result => result.map(|()| Bytes::new()),
        }
    }

    async fn finalize_pod(&self, request: &FinalizePod) -> Result<Bytes, Status> {
        let params = DeleteParams {
            grace_period_seconds: Some(0),
            precondition_uid: Some(request.uid.clone()),
            ..DeleteParams::default()
        };
        let deleted = self
            .client
            .delete::<Pod>(Some(&request.namespace), &request.name, &params)
            .await;
        match deleted {
            // Gone, or a successor has the name: either way this pod is no more.
            Err(status) if !status.is_not_found() && !status.is_conflict() => Err(status),
            _ => Ok(Bytes::new()),
        }
    }

    fn record_event(&self, event: Event) -> Result<Bytes, Status> {
        let (Some(type_), Some(reason)) = (event.type_, event.reason) else {
            return Err(Status::bad_request("the Event has no type or no reason"));
        };
        self.recorder.record_annotated(
            event.involved_object,
            event.metadata.annotations,
            &type_,
            &reason,
            event.message.unwrap_or_default(),
        );
        Ok(Bytes::new())
    }

    async fn renew_lease(&self, duration_seconds: u32) -> Result<Bytes, Status> {
        let spec = LeaseSpec {
            holder_identity: Some(self.node.to_string()),
            lease_duration_seconds: i32::try_from(duration_seconds).ok(),
            renew_time: Some(MicroTime(timestamp())),
            ..LeaseSpec::default()
        };
        let mut lease = json!({ "spec": spec });
        let response = encode(&lease)?;
        let now = timestamp().as_second();
        if let Some(receipt) = self.board.receipt(&self.node, &self.heartbeats, now) {
            lease["metadata"]["annotations"][RECEIVED] = receipt.into();
        }
        let patch = Patch::Merge(lease);
        let renewed = self
            .client
            .patch_raw::<Lease>(Some(LEASE_NAMESPACE), &self.node, &patch, None)
            .await;
        match renewed {
            Err(status) if status.is_not_found() => {
                // Owned by the Node, so that it goes with it.
                let node: Node = self.client.get(None, &self.node).await?;
                let lease = Lease {
                    metadata: ObjectMeta {
                        name: Some(self.node.to_string()),
                        namespace: Some(LEASE_NAMESPACE.to_owned()),
                        owner_references: node.metadata.uid.map(|uid| {
                            vec![OwnerReference {
                                api_version: "v1".to_owned(),
                                kind: "Node".to_owned(),
                                name: self.node.to_string(),
                                uid,
                                ..OwnerReference::default()
                            }]
                        }),
                        ..ObjectMeta::default()
                    },
                    spec: Some(spec),
                };
                encode(&self.client.create(&lease).await?)
            }
            result => result.map(|_| response),
        }
    }

    async fn create_token(&self, request: CreateToken) -> Result<Bytes, Status> {
        let pod = self
            .own_pod(&request.namespace, &request.pod_name, &request.pod_uid)
            .await?;
        self.check_audience(&pod, &request)?;
        let spec = pod.spec.unwrap_or_default();
        // A mirror pod has none, and no token.
        let account_name = spec.service_account_name.as_deref().unwrap_or_default();
        if account_name.is_empty() || account_name != request.service_account {
            return Err(Status::forbidden(
                &GroupResource::new("", "serviceaccounts"),
                &request.service_account,
                "the pod does not run as this service account",
            ));
        }
        let account: ServiceAccount = self
            .system
            .get(Some(&request.namespace), account_name)
            .await?;
        let node: Option<Node> = self.system.get(None, &self.node).await.ok();
        let subject = TokenSubject {
            namespace: request.namespace.clone(),
            service_account: Reference {
                name: request.service_account.clone(),
                uid: account.metadata.uid.unwrap_or_default(),
            },
            pod: Some(Reference {
                name: request.pod_name.clone(),
                uid: request.pod_uid.clone(),
            }),
            secret: None,
            node: node.map(|node| Reference {
                name: self.node.to_string(),
                uid: node.metadata.uid.unwrap_or_default(),
            }),
        };
        let expiration = u64::try_from(request.expiration_seconds).ok();
        let issued = self
            .tokens
            .issue(subject, request.audiences.clone(), expiration, clock::now())
            .map_err(|error| Status::internal_error(error.to_string()))?;
        let expires = i64::try_from(clock::unix_seconds(issued.expires)).unwrap_or(i64::MAX);
        encode(&TokenRequest {
            metadata: ObjectMeta {
                name: Some(request.service_account),
                namespace: Some(request.namespace),
                ..ObjectMeta::default()
            },
            spec: Some(TokenRequestSpec {
                audiences: Some(request.audiences),
                expiration_seconds: Some(request.expiration_seconds),
                ..TokenRequestSpec::default()
            }),
            status: Some(TokenRequestStatus {
                expiration_timestamp: Some(Time(
                    Timestamp::from_second(expires).unwrap_or(Timestamp::MAX),
                )),
                token: Some(issued.token),
            }),
        })
    }

    /// As NodeRestriction does for a TokenRequest.
    fn check_audience(&self, pod: &Pod, request: &CreateToken) -> Result<(), Status> {
        let accounts = GroupResource::new("", "serviceaccounts");
        let refuse = |why: &str| Status::forbidden(&accounts, &request.service_account, why);
        let audience = requested_audience(&request.audiences).map_err(refuse)?;
        if self.board.informers().graph.uses_audience(pod, audience) {
            return Ok(());
        }
        Err(refuse(&format!(
            "{} is not authorized to request tokens for audience {audience:?}",
            self.client.user().name
        )))
    }

    async fn create_mirror_pod(&self, pod: &Pod) -> Result<Bytes, Status> {
        let node_name = pod.spec.as_ref().and_then(|s| s.node_name.as_deref());
        if node_name != Some(&*self.node) {
            return Err(Status::bad_request(
                "a mirror pod has to be on its own node",
            ));
        }
        encode(&self.client.create(pod).await?)
    }

    /// The pod, if it is this one and bound to this node.
    async fn own_pod(&self, namespace: &str, name: &str, uid: &str) -> Result<Pod, Status> {
        let pods = GroupResource::new("", "pods");
        let pod: Pod = self.client.get(Some(namespace), name).await?;
        if pod.metadata.uid.as_deref() != Some(uid) {
            let found = pod.metadata.uid.unwrap_or_default();
            let why = format!(
                "Precondition failed: UID in precondition: {uid}, UID in object meta: {found}"
            );
            return Err(Status::conflict(&pods, name, why));
        }
        if pod.spec.as_ref().and_then(|s| s.node_name.as_deref()) != Some(&*self.node) {
            return Err(Status::forbidden(
                &pods,
                name,
                "the pod is not bound to this node",
            ));
        }
        Ok(pod)
    }
}

/// Replaces the status of a stored object. The rest of it is not converted.
fn merge_status<T: Codec + Clone + Default>(
    object: &mut Object,
    reported: &T,
    merge: fn(T, T) -> T,
) -> Result<(), Status> {
    let stored = object
        .0
        .get("status")
        .filter(|it| !it.is_null())
        .map(T::from_json_value);
    let stored = stored.transpose().map_err(Status::internal_error)?;
    let merged = merge(stored.unwrap_or_default(), reported.clone()).to_json_value();
    object
        .0
        .insert("status".to_owned(), merged.map_err(Status::internal_error)?);
    Ok(())
}

/// The agent's view of a pod, without losing what others wrote: conditions it does not set
/// (PodScheduled, readiness gates, DisruptionTarget) and the QoS class. A terminal phase is final:
/// controllers have acted on it, whatever an agent that was unreachable reports later.
pub(super) fn merge_pod_status(stored: PodStatus, mut reported: PodStatus) -> PodStatus {
    if is_terminal(stored.phase.or_zero()) {
        if !is_terminal(reported.phase.or_zero()) {
            return stored;
        }
        reported.phase = stored.phase;
        reported.reason = stored.reason.or(reported.reason);
        reported.message = stored.message.or(reported.message);
    }
    let mut conditions = reported.conditions.unwrap_or_default();
    let theirs: Vec<_> = stored
        .conditions
        .unwrap_or_default()
        .into_iter()
        .filter(|old| conditions.iter().all(|new| new.type_ != old.type_))
        .filter(|old| !pintle_kube_types::resize::is_condition(&old.type_))
        .collect();
    conditions.extend(theirs);
    reported.conditions = Some(conditions).filter(|c| !c.is_empty());
    reported.qos_class = reported.qos_class.or(stored.qos_class);
    // NodeRestriction refuses a change of these.
    reported.resource_claim_statuses = stored.resource_claim_statuses;
    reported.extended_resource_claim_status = stored.extended_resource_claim_status;
    reported.node_allocatable_resource_claim_statuses =
        stored.node_allocatable_resource_claim_statuses;
    reported.start_time = stored.start_time.or(reported.start_time);
    reported
}

/// As for pods; of a node's conditions NetworkUnavailable and the like come from others.
pub(super) fn merge_node_status(stored: NodeStatus, mut reported: NodeStatus) -> NodeStatus {
    let mut conditions = reported.conditions.unwrap_or_default();
    let theirs: Vec<_> = stored
        .conditions
        .unwrap_or_default()
        .into_iter()
        .filter(|old| conditions.iter().all(|new| new.type_ != old.type_))
        // The agent's own, which a restarted or older one omits.
        .filter(|old| old.type_ != BEHIND_CONDITION)
        .collect();
    conditions.extend(theirs);
    reported.conditions = Some(conditions).filter(|c| !c.is_empty());
    // Extended resources without a device plugin are advertised by patching `capacity`, and all of
    // it is allocatable.
    for (name, amount) in stored.capacity.into_iter().flatten() {
        let is_reported = reported.capacity.iter().any(|it| it.contains_key(&name));
        if !is_reported && !pintle_kube_types::resource_list::is_native(&name) {
            for list in [&mut reported.capacity, &mut reported.allocatable] {
                let list = list.get_or_insert_default();
                list.insert(name.clone(), amount.clone());
            }
        }
    }
    // The attach/detach controller's.
    reported.volumes_attached = stored.volumes_attached;
    // An agent omits the list until it knows what is mounted.
    reported.volumes_in_use = reported.volumes_in_use.or(stored.volumes_in_use);
    reported
}

fn timestamp() -> Timestamp {
    Timestamp::try_from(clock::now()).unwrap_or(Timestamp::UNIX_EPOCH)
}

pub(super) fn decode<T: Codec>(json: &[u8]) -> Result<T, Status> {
    T::from_json(json)
        .map_err(|error| Status::bad_request(format!("failed to decode the object: {error}")))
}

fn encode<T: Codec>(object: &T) -> Result<Bytes, Status> {
    object
        .to_json()
        .map(Bytes::from)
        .map_err(|error| Status::internal_error(format!("failed to encode the object: {error}")))
}

fn encode_status(status: &Status) -> Bytes {
    match serde_json::to_vec(status) {
        Ok(json) => Bytes::from(json),
        Err(error) => {
            tracing::error!(%error, "failed to encode a Status");
            Bytes::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::PodCondition;

    use super::*;

    fn condition(type_: &str, status: &str) -> PodCondition {
        PodCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            ..PodCondition::default()
        }
    }

    #[test]
    fn a_reported_status_keeps_the_conditions_of_others() {
        let stored = PodStatus {
            conditions: Some(vec![
                condition("PodScheduled", "True"),
                condition("Ready", "False"),
                condition("PodResizePending", "True"),
            ]),
            qos_class: Some("Burstable".to_owned()),
            ..PodStatus::default()
        };
        let reported = PodStatus {
            conditions: Some(vec![condition("Ready", "True")]),
            phase: Some("Running".to_owned()),
            ..PodStatus::default()
        };
        let merged = merge_pod_status(stored, reported);
        assert_eq!(
            merged.conditions,
            Some(vec![
                condition("Ready", "True"),
                condition("PodScheduled", "True")
            ])
        );
        assert_eq!(merged.qos_class.as_deref(), Some("Burstable"));
        assert_eq!(merged.phase.as_deref(), Some("Running"));
    }

    #[test]
    fn a_returning_agent_cannot_change_a_terminal_phase() {
        let stored = PodStatus {
            phase: Some("Failed".to_owned()),
            reason: Some("NodeLost".to_owned()),
            conditions: Some(vec![condition("Ready", "False")]),
            ..PodStatus::default()
        };
        let reported = |phase: &str, ready| PodStatus {
            phase: Some(phase.to_owned()),
            conditions: Some(vec![condition("Ready", ready)]),
            container_statuses: Some(Vec::new()),
            ..PodStatus::default()
        };
        let merged = merge_pod_status(stored.clone(), reported("Running", "True"));
        assert_eq!(merged, stored);
        let merged = merge_pod_status(stored.clone(), reported("Succeeded", "False"));
        let expected = PodStatus {
            container_statuses: Some(Vec::new()),
            ..stored
        };
        assert_eq!(merged, expected);
    }

    #[test]
    fn a_node_reports_the_volumes_in_use_but_not_the_attached_ones() {
        let status = |value| NodeStatus::from_json_value(&value).unwrap();
        let attached = json!([{"name": "a", "devicePath": ""}]);
        let stored = status(json!({"volumesAttached": attached, "volumesInUse": ["a"]}));
        let merged = |reported| merge_node_status(stored.clone(), status(reported));
        assert_eq!(merged(json!({})), stored);
        assert_eq!(
            merged(json!({"volumesAttached": [], "volumesInUse": []})),
            status(json!({"volumesAttached": attached, "volumesInUse": []}))
        );
    }

    #[test]
    fn requests_about_one_pod_share_a_lane() {
        let status = Request {
            id: 1,
            request: Some(Body::UpdatePodStatus(UpdatePodStatus {
                namespace: "a".to_owned(),
                name: "p".to_owned(),
                ..UpdatePodStatus::default()
            })),
        };
        let finalize = Request {
            id: 2,
            request: Some(Body::FinalizePod(FinalizePod {
                namespace: "a".to_owned(),
                name: "p".to_owned(),
                ..FinalizePod::default()
            })),
        };
        assert_eq!(Requests::lane(&status), Requests::lane(&finalize));
    }

    #[test]
    fn heartbeats_and_tokens_share_no_lane_with_other_writes() {
        use pintle_proto::node::{ApiCall, RenewLease, UpdateNodeStatus};

        let lane = |body| {
            Requests::lane(&Request {
                id: 1,
                request: Some(body),
            })
        };
        let mut lanes: std::collections::BTreeSet<_> = (0..200)
            .map(|i| {
                lane(Body::UpdatePodStatus(UpdatePodStatus {
                    name: i.to_string(),
                    ..UpdatePodStatus::default()
                }))
            })
            .collect();
        assert!(lanes.insert(lane(Body::RenewLease(RenewLease::default()))));
        assert!(lanes.insert(lane(Body::UpdateNodeStatus(UpdateNodeStatus::default()))));
        assert!(lanes.insert(lane(Body::CreateToken(CreateToken::default()))));
        assert!(lanes.iter().copied().eq(0..LANES - API_LANES));
        let calls: std::collections::BTreeSet<_> = (0..200)
            .map(|i| {
                lane(Body::ApiCall(ApiCall {
                    name: i.to_string(),
                    ..ApiCall::default()
                }))
            })
            .collect();
        assert!(calls.into_iter().eq(LANES - API_LANES..LANES));
    }

    #[test]
    fn a_status_is_merged_without_a_pass_through_text() {
        let pod = |status| Object::from_value(json!({"spec": {"a": 1}, "status": status})).unwrap();
        let mut stored = pod(json!({"phase": "Pending", "qosClass": "Burstable"}));
        let reported: PodStatus = decode(br#"{"phase": "Running"}"#).unwrap();
        let before = pintle_kube_codec::text_passes();
        merge_status(&mut stored, &reported, merge_pod_status).unwrap();
        assert_eq!(pintle_kube_codec::text_passes(), before);
        assert_eq!(
            stored,
            pod(json!({"phase": "Running", "qosClass": "Burstable"}))
        );
    }
}
