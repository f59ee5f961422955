//! What the fuzz target `nodes` calls.
//!
//! Watches and changes nothing: it looks at messages as Join, ServerJoin and the session do before
//! they ask the API. A `RelayRequest`, from one server to another, is passed on as it is.

use std::fmt::Debug;
use std::net::SocketAddr;

use k8s_openapi::api::core::v1::{Event, Node, NodeStatus, Pod, PodStatus};
use pintle_kube_codec::Codec;
use pintle_proto::node::agent_message::Message;
use pintle_proto::node::request::Request as Body;
use pintle_proto::node::{AgentMessage, JoinRequest, JoinServerRequest, RenewRequest, Request};
use pintle_proto::token::split_credential;
use prost::Message as _;
use rcgen::CertificateSigningRequestParams;

use super::requests::{Requests, decode, merge_node_status, merge_pod_status};
use crate::config::{ClusterCidr, is_dns_subdomain};
use crate::version_skew;

/// Where no server may be: a range of either family, as the cluster's settings have them.
const PODS: &str = "10.244.0.0/16,fd00:10:244::/56";

/// A message from another machine: the first byte says whether it asks to join as a node (0) or as
/// a server (2), for a new certificate (3), or has a session.
pub fn nodes(input: &[u8]) {
    match input.split_first() {
        Some((0, body)) => {
            if let Ok(request) = JoinRequest::decode(body) {
                introduced(&request.token, &request.node_name, &request.agent_version);
                CertificateSigningRequestParams::from_pem(&request.csr_pem).ok();
            }
        }
        Some((2, body)) => {
            if let Ok(request) = JoinServerRequest::decode(body) {
                introduced(&request.token, &request.node_name, &request.version);
                let address = request.raft_address.parse::<SocketAddr>();
                if let (Ok(address), Ok(pods)) = (address, PODS.parse::<ClusterCidr>()) {
                    pods.contains(address.ip());
                }
            }
        }
        Some((3, body)) => {
            if let Ok(request) = RenewRequest::decode(body) {
                CertificateSigningRequestParams::from_pem(&request.csr_pem).ok();
            }
        }
        Some((_, body)) => {
            let message = AgentMessage::decode(body).ok().and_then(|it| it.message);
            if let Some(Message::Request(request)) = message {
                look_at(&request);
            }
        }
        None => {}
    }
}

/// What every machine says of itself when it joins.
fn introduced(token: &str, node: &str, version: &str) {
    split_credential(token);
    is_dns_subdomain(node);
    version_skew::check(version).ok();
}

fn look_at(request: &Request) {
    Requests::lane(request);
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
