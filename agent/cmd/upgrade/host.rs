//! Starts a node under the watchdog of upgrades.

use pintle_proto::admin::{StatusRequest, StatusResponse};
use pintle_upgrade::staged::Slot;
use pintle_upgrade::{HostError, watchdog};

use crate::flags::Instance;
use crate::node::{RunDir, StartError};
use crate::{admin, held_token, notify, telemetry, version};

/// Calls `run_node`, unless the staged binary is to run the node.
pub(crate) fn launch(
    instance: &Instance,
    run_node: impl FnOnce(notify::Ready) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let run_node = || {
        held_token::release();
        run_node(notify::Ready::from_environment())
    };
    let slot = Slot::of(&instance.data_dir);
    watchdog::launch(&slot, instance, telemetry::install, run_node)
}

#[tonic::async_trait(?Send)]
impl watchdog::Host for Instance {
    fn commit(&self) -> &str {
        version::COMMIT
    }

    async fn wait_for_run_dir(&self) -> Result<(), HostError> {
        Ok(RunDir::take(&self.run_dir).await.map(drop)?)
    }

    fn in_use(&self) -> HostError {
        StartError::RunDirInUse(self.run_dir.display().to_string()).into()
    }

    async fn status(&self) -> Option<StatusResponse> {
        let mut client = admin::connect(&self.run_dir).await.ok()??;
        let response = client.status(StatusRequest::default()).await;
        response.ok().map(tonic::Response::into_inner)
    }

    fn notify(&self, message: &str) -> Result<(), HostError> {
        Ok(notify::send(message)?)
    }

    fn release_stdout(&self) -> Result<(), HostError> {
        Ok(notify::release_stdout()?)
    }
}
