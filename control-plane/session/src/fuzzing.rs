//! What the fuzz target `nodes` calls.
//!
//! Watches and changes nothing: it looks at messages as the session does before it asks the API. A
//! `RelayRequest`, from one server to another, is passed on as it is.

use std::fmt::Debug;

use k8s_openapi::api::core::v1::{Event, Node, NodeStatus, Pod, PodStatus};
use pintle_kube_codec::Codec;
use pintle_proto::node::AgentMessage;
use pintle_proto::node::agent_message::Message;
use pintle_proto::node::request::Request as Body;
use prost::Message as _;

use super::requests::{Requests, decode, merge_node_status, merge_pod_status};

/// A message within a session. Inline, so that only builds that call it generate its code.
#[inline]
pub fn agent_message(input: &[u8]) {
    let message = AgentMessage::decode(input).ok().and_then(|it| it.message);
    let Some(Message::Request(request)) = message else {
        return;
    };
    Requests::lane(&request);
    match &request.request {
        Some(Body::RegisterNode(body)) => drop(decode::<Node>(&body.node)),
        Some(Body::RecordEvent(body)) => drop(decode::<Event>(&body.event)),
        Some(Body::CreateMirrorPod(body)) => drop(decode::<Pod>(&body.pod)),
        Some(Body::UpdateNodeStatus(body)) => {
            merged_once::<NodeStatus>(&body.status, merge_node_status);
        }
        Some(Body::UpdatePodStatus(body)) => {
            merged_once::<PodStatus>(&body.status, merge_pod_status);
        }
        _ => {}
    }
}

/// A status that is reported again changes nothing.
fn merged_once<T>(status: &[u8], merge: fn(T, T) -> T)
where
    T: Clone + Debug + Default + Codec + PartialEq,
{
    if let Ok(reported) = decode::<T>(status) {
        let stored = merge(T::default(), reported.clone());
        assert_eq!(merge(stored.clone(), reported), stored);
    }
}
