//! The pod network for containers of other runtimes, over the instance's socket.
//!
//! [`cni`](crate::cni) asks, in another process. Refusals carry the kind of trouble in their status
//! code.

use std::net::Ipv6Addr;
use std::path::PathBuf;

use pintle_agent::pod::seams::{AttachError, NetworkSlot};
use pintle_datapath::network::{Attachment, Bandwidth, IpamError, NetworkError};
use pintle_proto::cni;
use pintle_proto::cni::container_network_server::ContainerNetwork;
use pintle_util::error::chain;
use tonic::{Request, Response, Status};

/// The service.
pub(crate) struct Containers {
    network: NetworkSlot,
}

impl Containers {
    pub(crate) fn new(network: NetworkSlot) -> Self {
        Self { network }
    }
}

#[tonic::async_trait]
#[pintle_macros::without_bounds]
impl ContainerNetwork for Containers {
    async fn attach(
        &self,
        request: Request<cni::AttachRequest>,
    ) -> Result<Response<cni::AttachResponse>, Status> {
        let request = request.into_inner();
        let network = self.network.built().await.map_err(not_ready)?;
        let netns = PathBuf::from(request.netns);
        let rate = |rate: u64| (rate > 0).then_some(rate);
        let bandwidth = Bandwidth {
            ingress: rate(request.ingress_rate),
            egress: rate(request.egress_rate),
        };
        let connection = network
            .connect_container(attachment(request.attachment)?, netns, bandwidth)
            .await
            .map_err(refused)?;
        let resolver = connection.resolver.map(|address| address.to_string());
        let (address_6, gateway_6) = connection.ipv6.unzip();
        let text = |address: Option<Ipv6Addr>| address.map(|it| it.to_string());
        Ok(Response::new(cni::AttachResponse {
            address: connection.address.to_string(),
            gateway: connection.gateway.to_string(),
            mtu: connection.mtu,
            hardware: connection.hardware.to_vec().into(),
            host_interface: connection.host_interface,
            host_hardware: connection.host_hardware.to_vec().into(),
            routes: connection.routes.iter().map(ToString::to_string).collect(),
            resolver: resolver.unwrap_or_default(),
            address_6: text(address_6).unwrap_or_default(),
            gateway_6: text(gateway_6).unwrap_or_default(),
        }))
    }

    async fn detach(
        &self,
        request: Request<cni::DetachRequest>,
    ) -> Result<Response<cni::DetachResponse>, Status> {
        let attachment = attachment(request.into_inner().attachment)?;
        self.network.disconnect(attachment).await.map_err(refused)?;
        Ok(Response::new(cni::DetachResponse {}))
    }

    async fn check(
        &self,
        request: Request<cni::CheckRequest>,
    ) -> Result<Response<cni::CheckResponse>, Status> {
        let request = request.into_inner();
        let network = self.network.built().await.map_err(not_ready)?;
        let addresses = request.addresses.iter().map(|address| address.parse());
        let addresses = addresses.collect::<Result<_, _>>();
        let addresses =
            addresses.map_err(|_error| Status::invalid_argument("invalid IP address"))?;
        network
            .check_container(
                attachment(request.attachment)?,
                PathBuf::from(request.netns),
                addresses,
            )
            .await
            .map_err(refused)?;
        Ok(Response::new(cni::CheckResponse {}))
    }

    async fn retain(
        &self,
        request: Request<cni::RetainRequest>,
    ) -> Result<Response<cni::RetainResponse>, Status> {
        let request = request.into_inner();
        let network = self.network.built().await.map_err(not_ready)?;
        let valid = request
            .valid
            .into_iter()
            .map(|valid| attachment(Some(valid)));
        let valid = valid.collect::<Result<_, _>>()?;
        let retained = network.retain_containers(request.network, valid).await;
        retained.map_err(refused)?;
        Ok(Response::new(cni::RetainResponse {}))
    }

    async fn ready(
        &self,
        _: Request<cni::ReadyRequest>,
    ) -> Result<Response<cni::ReadyResponse>, Status> {
        let network = self.network.get();
        let network = network.ok_or_else(|| not_ready(AttachError::NotReady))?;
        network.check_room().await.map_err(refused)?;
        Ok(Response::new(cni::ReadyResponse {}))
    }
}

fn attachment(asked: Option<cni::Attachment>) -> Result<Attachment, Status> {
    let asked = asked.ok_or_else(|| Status::invalid_argument("missing attachment"))?;
    Ok(Attachment {
        network: asked.network,
        container: asked.container_id,
        interface: asked.interface,
    })
}

#[expect(clippy::needless_pass_by_value, reason = "the shape map_err wants")]
fn not_ready(error: AttachError) -> Status {
    Status::unavailable(chain(&error))
}

#[expect(clippy::needless_pass_by_value, reason = "the shape map_err wants")]
fn refused(error: NetworkError) -> Status {
    let words = chain(&error);
    match error {
        NetworkError::Ipam(IpamError::Exhausted(_)) => Status::resource_exhausted(words),
        NetworkError::InterfaceExists(_) | NetworkError::OwnNamespace => {
            Status::invalid_argument(words)
        }
        NetworkError::Namespace { .. } => Status::not_found(words),
        NetworkError::Differs(_) => Status::aborted(words),
        _ => Status::internal(words),
    }
}
