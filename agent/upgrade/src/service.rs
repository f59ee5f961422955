//! The service of a server's admin socket through which `pintle upgrade` reaches the cluster.

use pintle_control_plane::upgrade;
use pintle_proto::admin::upgrades_server::{Upgrades, UpgradesServer};
use pintle_proto::admin::{
    CallNodeRequest, CallNodeResponse, LockRequest, LockResponse, SurveyRequest, SurveyResponse,
};
use tonic::{Request, Response, Status};

/// Its function fails while this machine runs no control plane.
pub struct Service(Box<dyn Fn() -> Result<upgrade::Upgrades, String> + Send + Sync>);

impl Service {
    /// The gRPC service.
    pub fn server(
        upgrades: impl Fn() -> Result<upgrade::Upgrades, String> + Send + Sync + 'static,
    ) -> UpgradesServer<Self> {
        UpgradesServer::new(Self(Box::new(upgrades)))
    }

    fn upgrades(&self) -> Result<upgrade::Upgrades, Status> {
        (self.0)().map_err(Status::unavailable)
    }
}

#[tonic::async_trait]
#[pintle_macros::without_bounds]
impl Upgrades for Service {
    async fn survey(&self, _: Request<SurveyRequest>) -> Result<Response<SurveyResponse>, Status> {
        self.upgrades()?.survey().await.map(Response::new)
    }

    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        self.upgrades()?.lock(request.into_inner()).await?;
        Ok(Response::new(LockResponse {}))
    }

    async fn call_node(
        &self,
        request: Request<CallNodeRequest>,
    ) -> Result<Response<CallNodeResponse>, Status> {
        let response = self.upgrades()?.call_node(request.into_inner()).await?;
        let response = response.into();
        Ok(Response::new(CallNodeResponse { response }))
    }
}
