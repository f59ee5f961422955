//! `pods/NAME/portforward`: each of the client's connections becomes a stream to the pod's node.

use std::sync::Arc;

use ::http::{Request, Response};
use axum::body::Body;
use futures_util::future::BoxFuture;
use hyper::rt::Executor as _;
use hyper_util::rt::TokioExecutor;
use pintle_kube_types::object::Object;
use pintle_kube_types::status::Status;
use pintle_proto::node::PortForwardTarget;
use pintle_proto::node::open_stream::Target;
use pintle_streaming::port_forward::{self, Dialer};

use super::{NodeProxy, NodeStream, running_on};
use crate::request::path::Query;

pub(super) fn serve(
    proxy: Arc<dyn NodeProxy>,
    pod: &Object,
    mut request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let query = Query::parse(request.uri().query().unwrap_or_default());
    let (response, session) = port_forward::accept(&mut request, &query.all("ports").join(","))?;
    let dialer = Arc::new(NodeDialer {
        proxy,
        node: running_on(pod, "forward ports of")?.to_owned(),
        target: target(pod),
    });
    // The connection outlives this response; it ends when the client leaves.
    TokioExecutor::new().execute(crate::audit::inherit(session.run(dialer)));
    Ok(response.map(|()| Body::empty()))
}

/// A target in this pod, without a port.
pub(super) fn target(pod: &Object) -> PortForwardTarget {
    PortForwardTarget {
        namespace: pod.namespace().unwrap_or_default().to_owned(),
        pod: pod.name().unwrap_or_default().to_owned(),
        pod_uid: pod.uid().unwrap_or_default().to_owned(),
        ..PortForwardTarget::default()
    }
}

struct NodeDialer {
    proxy: Arc<dyn NodeProxy>,
    node: String,
    target: PortForwardTarget,
}

impl Dialer for NodeDialer {
    fn pod(&self) -> (&str, &str) {
        (&self.target.pod, &self.target.pod_uid)
    }

    fn dial(&self, port: u16) -> BoxFuture<'_, Result<NodeStream, Status>> {
        let target = PortForwardTarget {
            port: u32::from(port),
            ..self.target.clone()
        };
        self.proxy.open(&self.node, Target::PortForward(target))
    }
}
