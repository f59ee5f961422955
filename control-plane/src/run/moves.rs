//! Serves `pintle volume move` for a client of the admin socket.

use std::sync::Arc;

use pintle_api::auth::UserInfo;
use pintle_client::Client;
use pintle_proto::admin::move_volume_request::Action;
use pintle_proto::admin::{MoveVolumeRequest, MoveVolumeResponse};
use pintle_transfer::volume_move::VolumeMoves;
use tonic::Status;

use super::ControlPlane;

impl ControlPlane {
    pub(super) fn volume_moves(&self, client: Client) -> VolumeMoves {
        let nodes = Arc::new(self.inner.sessions.clone());
        VolumeMoves { client, nodes }
    }

    /// Starts, cancels or reports a move, without waiting for it.
    pub async fn move_volume(
        &self,
        request: MoveVolumeRequest,
    ) -> Result<MoveVolumeResponse, Status> {
        let mut servers = Vec::new();
        if matches!(request.action(), Action::Start | Action::Adopt) {
            let survey = self.upgrades().survey().await?;
            if survey.state.is_some_and(|it| !it.summary.is_empty()) {
                return Err(Status::failed_precondition(
                    "the upgrade can still be rolled back to a release that may not finish a move: run `pintle upgrade --finalize` first",
                ));
            }
            servers.extend(
                survey
                    .machines
                    .into_iter()
                    .filter(|it| it.server)
                    .map(|it| it.name),
            );
        }
        let moves = self.volume_moves(self.client(UserInfo::apiserver()));
        moves.request(&request, &servers).await.map_err(|error| {
            if error.is_transient() {
                Status::unavailable(error.to_string())
            } else {
                Status::failed_precondition(error.to_string())
            }
        })
    }
}
