//! Writes of the agent, as typed requests on the session.
//!
//! Changes pods' and the Node's status, Events and the Lease, through the control plane.
//! Reacts next: whoever watches those objects. A request is answered once, or fails with
//! [`RequestError::Disconnected`] when the session breaks first; the caller decides whether
//! it is still worth sending.

mod api;

use async_trait::async_trait;
use bytes::Bytes;
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Event, Node, NodeStatus, Pod, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Status};
use pintle_kube_codec::Codec;
use pintle_kube_types::node_session::StaleNodes;
use pintle_proto::node::{
    CreateMirrorPod, CreateToken, FinalizePod, ListStaleNodes, RecordEvent, RegisterNode,
    RenewLease, UpdateNodeStatus, UpdatePodStatus, request,
};

pub use api::{ApiObject, ApiRequest, Verb};

/// Why a request had no effect.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RequestError {
    /// The session broke before the answer came; the write may or may not have happened.
    #[error("no session with the control plane")]
    Disconnected,
    /// The control plane said no.
    #[error("{message}")]
    Refused {
        /// HTTP status code.
        code: i32,
        /// Kubernetes' reason, e.g. `NotFound`.
        reason: String,
        /// The words.
        message: String,
    },
    /// The object cannot be encoded, or the answer not decoded.
    #[error("failed to encode or decode the object")]
    Codec(#[source] std::sync::Arc<serde_json::Error>),
}

impl RequestError {
    /// Whether the object the request was about does not exist (any more, or with this uid).
    pub fn is_gone(&self) -> bool {
        matches!(self, Self::Refused { code, .. } if *code == 404 || *code == 409)
    }

    /// Whether sending it again can help.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Disconnected => true,
            Self::Refused { code, .. } => *code >= 500 || *code == 429,
            Self::Codec(_) => false,
        }
    }

    fn codec(error: serde_json::Error) -> Self {
        Self::Codec(std::sync::Arc::new(error))
    }

    /// Decodes the `Status` of a refusal.
    pub fn refused(status: &[u8]) -> Self {
        match serde_json::from_slice::<Status>(status) {
            Ok(status) => Self::Refused {
                code: status.code.unwrap_or(500),
                reason: status.reason.unwrap_or_default(),
                message: status.message.unwrap_or_default(),
            },
            Err(error) => Self::codec(error),
        }
    }
}

/// What the agent may ask of the control plane; the seam at which tests put a fake.
#[async_trait]
pub trait ControlPlane: Send + Sync + 'static {
    /// Sends a request and waits for its response.
    async fn call(&self, request: request::Request) -> Result<Bytes, RequestError>;

    /// Waits until there is a session.
    async fn connected(&self);

    /// Creates the Node object or brings labels and capacity of the existing one up to date.
    async fn register_node(&self, node: &Node) -> Result<(), RequestError> {
        let node = encode(node)?;
        self.call(request::Request::RegisterNode(RegisterNode { node }))
            .await
            .map(drop)
    }

    /// Writes the Node's status, whole.
    async fn update_node_status(&self, status: &NodeStatus) -> Result<(), RequestError> {
        let status = encode(status)?;
        self.call(request::Request::UpdateNodeStatus(UpdateNodeStatus {
            status,
        }))
        .await
        .map(drop)
    }

    /// Writes a pod's status, whole.
    async fn update_pod_status(
        &self,
        namespace: &str,
        name: &str,
        uid: &str,
        status: &PodStatus,
    ) -> Result<(), RequestError> {
        let status = encode(status)?;
        self.call(request::Request::UpdatePodStatus(UpdatePodStatus {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: uid.to_owned(),
            status,
        }))
        .await
        .map(drop)
    }

    /// Removes the object of a pod of which nothing is left.
    async fn finalize_pod(
        &self,
        namespace: &str,
        name: &str,
        uid: &str,
    ) -> Result<(), RequestError> {
        self.call(request::Request::FinalizePod(FinalizePod {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: uid.to_owned(),
        }))
        .await
        .map(drop)
    }

    /// Records an Event.
    async fn record_event(&self, event: &Event) -> Result<(), RequestError> {
        let event = encode(event)?;
        self.call(request::Request::RecordEvent(RecordEvent { event }))
            .await
            .map(drop)
    }

    /// Renews the node's Lease, and returns its `renewTime`: the server's clock when the request arrived.
    async fn renew_lease(&self, duration_seconds: u32) -> Result<Option<MicroTime>, RequestError> {
        let request = request::Request::RenewLease(RenewLease { duration_seconds });
        let lease = Lease::from_json(&self.call(request).await?).ok();
        Ok(lease.and_then(|lease| lease.spec?.renew_time))
    }

    /// Asks how recent the other nodes' copies of the cluster are.
    async fn stale_nodes(&self) -> Result<StaleNodes, RequestError> {
        let request = request::Request::ListStaleNodes(ListStaleNodes {});
        serde_json::from_slice(&self.call(request).await?).map_err(RequestError::codec)
    }

    /// Asks for a service-account token bound to a pod.
    async fn create_token(&self, request: CreateToken) -> Result<TokenRequest, RequestError> {
        let answer = self.call(request::Request::CreateToken(request)).await?;
        TokenRequest::from_json(&answer).map_err(RequestError::codec)
    }

    /// Sends any API request as the node's user and returns the JSON of the object. `dyn ControlPlane` has typed forms:
    /// `get`, `create`, `update`, `patch` and `delete`.
    async fn api(&self, request: ApiRequest) -> Result<Bytes, RequestError> {
        self.call(request::Request::ApiCall(request.into())).await
    }

    /// Creates the mirror of a static pod.
    async fn create_mirror_pod(&self, pod: &Pod) -> Result<(), RequestError> {
        let pod = encode(pod)?;
        self.call(request::Request::CreateMirrorPod(CreateMirrorPod { pod }))
            .await
            .map(drop)
    }
}

fn encode<T: Codec>(object: &T) -> Result<Bytes, RequestError> {
    object
        .to_json()
        .map(Bytes::from)
        .map_err(RequestError::codec)
}
