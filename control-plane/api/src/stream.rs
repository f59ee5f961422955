//! Streaming subresources of pods: log, exec, attach and port-forward, carried to the node's
//! agent by a [`NodeProxy`].
//!
//! Watches and changes no state. The request was authenticated and authorised before; here its
//! options are checked as Kubernetes checks them, the agent is asked for the stream, and bytes
//! are passed on.
//!
//! - [`options`]: pure; query to typed options, which container is meant.
//! - [`log`]: `GET pods/NAME/log`.
//! - [`metrics`]: `GET nodes/NAME/proxy/PATH`, the node's own pages.
//! - [`remote`]: exec and attach, over WebSocket or SPDY/3.1.
//! - [`fallback`]: refuses the log with which kubectl would hide a broken attach.
//! - [`port_forward`]: connections to a pod's ports, over WebSocket or SPDY/3.1.
//! - [`proxy`]: HTTP requests to a pod.

mod fallback;
mod log;
mod metrics;
mod options;
mod port_forward;
pub mod proxy;
mod remote;

use std::sync::Arc;

use axum::body::Body;
use pintle_kube_types::access::is_terminal;
use pintle_kube_types::object::Object;
use pintle_kube_types::status::Status;
use pintle_macros::async_trait;
use pintle_progress::Reachability;
use pintle_proto::node::open_stream::Target;
pub use pintle_streaming::{FRAMES, NodeStream};
use pintle_streaming::{failure_of, truncated, upgrade, websocket};

pub use metrics::{node_status, page, rehearse};

/// Opens streams to nodes; implemented by the node-session server.
#[async_trait]
pub trait NodeProxy: Send + Sync {
    /// Asks the agent of `node` to serve `target`.
    async fn open(&self, node: &str, target: Target) -> Result<NodeStream, Status>;

    /// The addresses that this server's machine cannot reach.
    fn reachability(&self) -> Reachability {
        Reachability::default()
    }
}

/// Serves a streaming subresource (`log`, `exec`, `attach`, `portforward`) of `pod`.
///
/// The request was authenticated and authorised; it is whole, so that an upgrade can be taken
/// from it.
pub async fn serve(
    proxy: &Arc<dyn NodeProxy>,
    subresource: &str,
    pod: &Object,
    request: ::http::Request<Body>,
) -> Result<::http::Response<Body>, Status> {
    match subresource {
        "log" if upgrade::is_websocket(request.headers()) => {
            log::serve_websocket(proxy.as_ref(), pod, request).await
        }
        "log" => {
            fallback::Invocation::of(request.headers(), pod).map_or(Ok(()), |it| it.admit_log())?;
            // A reference to the request would not be Send: its body is not Sync.
            let query = request.uri().query().unwrap_or_default().to_owned();
            log::serve(proxy.as_ref(), pod, &query).await
        }
        "exec" => {
            let query = crate::request::long_query::whole(request.uri(), request.extensions());
            let target = options::exec(pod, query)?;
            remote::serve(proxy.as_ref(), pod, target, request).await
        }
        "attach" => {
            let target = options::attach(pod, request.uri().query().unwrap_or_default())?;
            remote::serve(proxy.as_ref(), pod, target, request).await
        }
        "portforward" => port_forward::serve(Arc::clone(proxy), pod, request),
        _ => Err(Status::no_such_resource()),
    }
}

/// The node a pod is bound to.
fn node_of(pod: &Object) -> Option<&str> {
    pod.str_at(&["spec", "nodeName"]).filter(|n| !n.is_empty())
}

/// The node of a pod that has not completed. `action` is what is refused otherwise.
fn running_on<'a>(pod: &'a Object, action: &str) -> Result<&'a str, Status> {
    let name = pod.name().unwrap_or_default();
    match (node_of(pod), pod.str_at(&["status", "phase"])) {
        (None, _) => Err(Status::bad_request(format!(
            "pod {name} does not have a host assigned"
        ))),
        (_, Some(phase)) if is_terminal(phase) => Err(Status::bad_request(format!(
            "cannot {action} a completed pod; current phase is {phase}"
        ))),
        (Some(node), _) => Ok(node),
    }
}
