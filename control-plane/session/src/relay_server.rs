//! The NodeRelay service, which answers the [relay](super::relay) of another server.

use std::pin::Pin;

use futures_util::{Stream, StreamExt as _};
use pintle_api::auth::authenticate::PeerCertificate;
use pintle_proto::node::StreamFrame;
use pintle_proto::node::node_relay_server::NodeRelay;
use pintle_proto::node::stream_frame::Frame;
use pintle_store::verify_member;
use rustls_pki_types::CertificateDer;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response, Status, Streaming};

use super::relay::Cluster;
use super::streams::{OPEN_TIMEOUT, OpenError, pass_on};
use super::table::Sessions;

/// Serves NodeRelay: the sessions of this server, for the others.
pub(crate) struct RelayServer {
    pub(crate) sessions: Sessions,
    pub(crate) cluster: Cluster,
    pub(crate) shutdown: CancellationToken,
    pub(crate) tasks: TaskTracker,
}

#[tonic::async_trait]
#[pintle_macros::without_bounds]
impl NodeRelay for RelayServer {
    type OpenStream = Pin<Box<dyn Stream<Item = Result<StreamFrame, Status>> + Send>>;

    async fn open(
        &self,
        request: Request<Streaming<StreamFrame>>,
    ) -> Result<Response<Self::OpenStream>, Status> {
        let certificate = request.extensions().get::<PeerCertificate>();
        let certificate = certificate.map(|peer| CertificateDer::from(&*peer.der));
        verify_member(certificate.as_ref())
            .map_err(|error| Status::permission_denied(error.to_string()))?;
        let mut inbound = request.into_inner();
        let first = pintle_progress::timeout(OPEN_TIMEOUT, inbound.message())
            .await
            .map_err(|_elapsed| Status::deadline_exceeded("timed out waiting for the request"))??;
        let Some(Frame::Relay(request)) = first.and_then(|first| first.frame) else {
            return Err(Status::invalid_argument(
                "invalid first frame: expected a request",
            ));
        };
        if !self.cluster.has(&request) {
            return Err(Status::permission_denied(format!(
                "member {} of cluster {} is not a server of this cluster",
                request.member_id, request.cluster_id
            )));
        }
        let target = request.stream.and_then(|stream| stream.target);
        let target =
            target.ok_or_else(|| Status::invalid_argument("missing or unsupported stream type"))?;
        let opened = self.sessions.open_here(&request.node, target).await;
        let stream = opened.map_err(|error| match &error {
            OpenError::NotConnected(_) => Status::not_found(error.to_string()),
            OpenError::Silent(_) => Status::deadline_exceeded(error.to_string()),
            OpenError::Unasked { .. } => Status::unavailable(error.to_string()),
        })?;
        let carry = pass_on(inbound, stream.frames_out);
        self.tasks
            .spawn(self.shutdown.clone().run_until_cancelled_owned(carry));
        // Ends with the node's side, or, when the caller leaves, is dropped and ends that.
        let frames = ReceiverStream::new(stream.frames_in).map(Ok);
        Ok(Response::new(Box::pin(frames)))
    }
}
