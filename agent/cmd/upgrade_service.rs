//! A running instance's side of `pintle upgrade`: the service of a server's admin socket, and [`machine`].

pub(crate) mod machine;

use pintle_proto::admin::upgrades_server::{Upgrades, UpgradesServer};
use pintle_proto::admin::{
    CallNodeRequest, CallNodeResponse, LockRequest, LockResponse, SurveyRequest, SurveyResponse,
};
use tonic::{Request, Response, Status};

use crate::instance::Running;

pub(crate) struct Service(Running);

pub(crate) fn server(running: Running) -> UpgradesServer<Service> {
    UpgradesServer::new(Service(running))
}

impl Service {
    fn upgrades(&self) -> Result<pintle_control_plane::upgrade::Upgrades, Status> {
        match self.0.control_plane() {
            Ok(control_plane) => Ok(control_plane.upgrades()),
            Err(error) => Err(Status::unavailable(format!("{error:#}"))),
        }
    }
}

#[tonic::async_trait]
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
