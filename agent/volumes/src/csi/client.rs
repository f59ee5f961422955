//! gRPC to a driver's Node service.
//!
//! Every operation has a connection of its own, as in the kubelet, so a restarted driver needs no
//! notification and an idle one costs nothing.

use std::path::Path;
use std::time::Duration;

use pintle_proto::csi::NodeGetCapabilitiesRequest;
use pintle_proto::csi::node_client::NodeClient;
use pintle_proto::csi::node_service_capability::rpc::Type as Capability;
use tonic::transport::Channel;

use crate::plugin::PluginError;
use crate::sockets::client::{CallError, call, connect};

/// The first limit of a call to a driver (the kubelet's `csiTimeout`).
pub(super) const TIMEOUT: Duration = Duration::from_mins(2);

impl From<CallError> for PluginError {
    fn from(error: CallError) -> Self {
        if error.is_final() {
            Self::Failed(error.to_string())
        } else {
            Self::Uncertain(error.to_string())
        }
    }
}

/// The optional features of a driver's Node service.
#[derive(Clone, Debug, Default)]
pub(super) struct Capabilities(pub(super) Vec<Capability>);

impl Capabilities {
    pub(super) fn has(&self, capability: Capability) -> bool {
        self.0.contains(&capability)
    }
}

/// Connects to a driver and reads its capabilities, which an upgrade of the driver may have changed.
pub(super) async fn open(
    endpoint: &Path,
) -> Result<(NodeClient<Channel>, Capabilities), CallError> {
    let mut client = NodeClient::new(connect(endpoint).await?);
    let request = NodeGetCapabilitiesRequest {};
    let response = call(request, TIMEOUT, |it| client.node_get_capabilities(it)).await?;
    let listed = response
        .capabilities
        .iter()
        .filter_map(|it| it.rpc.as_ref());
    let known = listed.filter_map(|rpc| Capability::try_from(rpc.r#type).ok());
    Ok((client, Capabilities(known.collect())))
}

#[cfg(test)]
mod tests {
    use std::io;

    use tonic::Status;

    use super::*;

    #[test]
    fn only_a_verdict_of_the_driver_is_final() {
        let of = |status: Status| PluginError::from(CallError::from(status));
        assert_eq!(
            of(Status::internal("no disk")),
            PluginError::Failed("rpc error: code = Internal desc = no disk".to_owned())
        );
        let broken = Status::from_error(Box::new(io::Error::from(io::ErrorKind::BrokenPipe)));
        for status in [
            broken,
            Status::aborted(""),
            Status::cancelled(""),
            Status::unavailable(""),
            Status::deadline_exceeded(""),
            Status::resource_exhausted(""),
        ] {
            assert!(matches!(of(status), PluginError::Uncertain(_)));
        }
    }
}
