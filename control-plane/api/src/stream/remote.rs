//! `pods/NAME/exec` and `pods/NAME/attach`: joins the client's connection to a stream of the pod's node.

use ::http::{Request, Response};
use axum::body::Body;
use hyper::rt::Executor as _;
use hyper_util::rt::TokioExecutor;
use pintle_kube_types::object::Object;
use pintle_kube_types::status::Status;
use pintle_proto::node::open_stream::Target;
use pintle_streaming::remote;

use super::fallback::Invocation;
use super::{NodeProxy, running_on};

pub(super) async fn serve(
    proxy: &dyn NodeProxy,
    pod: &Object,
    target: Target,
    mut request: Request<Body>,
) -> Result<Response<Body>, Status> {
    let (response, session) = remote::accept(&mut request, &target)?;
    let node = running_on(pod, "exec into a container in")?;
    let is_attach = matches!(target, Target::Attach(_));
    let invocation = Invocation::of(request.headers(), pod).filter(|_| is_attach);
    let mut stream = proxy.open(node, target).await?;
    if let Some(invocation) = invocation {
        TokioExecutor::new().execute(invocation.attach(&mut stream));
    }
    // The connection outlives this response; it ends with the node's stream.
    TokioExecutor::new().execute(crate::audit::inherit(session.run(stream)));
    Ok(response.map(|()| Body::empty()))
}
