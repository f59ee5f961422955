//! The image store's access to the servers' directory and to other nodes.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use pintle_kube_types::cluster_config::Spec;
use pintle_kube_types::node_session::IMAGE_PORT;
use pintle_proto::node::image_directory_client::ImageDirectoryClient;
use pintle_proto::node::locate_image_response::Holder;
use pintle_proto::node::{
    AnnounceImagesRequest, AnnounceImagesResponse, AuthorizePeerRequest, LocateImageRequest,
    LocateImageResponse,
};
use pintle_view::ClusterState;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::tls::Tls;
use crate::image::{Connection, Peers};
use crate::session::SessionHandle;
use crate::session::identity::IdentityStore;

/// The peer's kernel completes TCP's handshake however busy the node is. This allows for one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Nodes {
    settings: watch::Receiver<Arc<Spec>>,
    pub(super) session: SessionHandle,
    pub(super) tls: Tls,
}

fn reply<T>(result: Result<Response<T>, Status>) -> io::Result<T> {
    result
        .map(Response::into_inner)
        .map_err(|status| io::Error::other(status.message()))
}

impl Nodes {
    pub(super) fn new(
        state: &ClusterState,
        session: SessionHandle,
        identity: IdentityStore,
    ) -> Self {
        Self {
            settings: state.watch_cluster_config(),
            tls: Tls::new(identity, session.trust.clone()),
            session,
        }
    }

    fn directory(&self) -> io::Result<ImageDirectoryClient<Channel>> {
        let channel = self.session.watch().borrow().clone();
        let channel = channel.ok_or_else(|| io::Error::other("no session with the control plane"));
        channel.map(ImageDirectoryClient::new)
    }

    pub(super) async fn announce(
        &self,
        request: AnnounceImagesRequest,
    ) -> io::Result<AnnounceImagesResponse> {
        reply(self.directory()?.announce(request).await)
    }
}

impl Peers for Nodes {
    fn is_enabled(&self) -> bool {
        self.settings.borrow().image_sharing == Some(true)
    }

    fn locate(
        &self,
        request: LocateImageRequest,
    ) -> BoxFuture<'_, io::Result<LocateImageResponse>> {
        Box::pin(async move { reply(self.directory()?.locate(request).await) })
    }

    fn authorize(&self, request: AuthorizePeerRequest) -> BoxFuture<'_, io::Result<Vec<String>>> {
        Box::pin(async move { Ok(reply(self.directory()?.authorize(request).await)?.grants) })
    }

    fn connect<'a>(&'a self, holder: &'a Holder) -> BoxFuture<'a, io::Result<Box<dyn Connection>>> {
        Box::pin(async move {
            let address: IpAddr = holder.address.parse().map_err(io::Error::other)?;
            let connecting = TcpStream::connect((address, IMAGE_PORT));
            let socket = pintle_progress::timeout(CONNECT_TIMEOUT, connecting).await;
            let socket = socket.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
            let socket = socket.map_err(|error| {
                io::Error::other(format!("failed to connect to port {IMAGE_PORT}: {error}"))
            })?;
            socket.set_nodelay(true)?;
            let stream = self
                .tls
                .connector(&holder.node)?
                .connect(address.into(), socket);
            Ok(Box::new(Box::pin(stream).await?) as Box<dyn Connection>)
        })
    }
}
