//! A pod's runtime handler: looked up for each new sandbox, which keeps its name for the containers.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;
use pintle_shim::spec::ContainerSpec;
use pintle_util::error::chain;
use pintle_view::RequestError;

use super::Handles;
use super::networks::API_TIMEOUT;
use crate::device::StartError;
use crate::pod::handler::{Handler, UnknownHandler};
use crate::pod::machine::Event;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Unknown(#[from] UnknownHandler),
    #[error(transparent)]
    Devices(#[from] StartError),
}

/// The handler of the pod's RuntimeClass, or the answer to `StartSandbox` if this node cannot run it now.
#[expect(
    clippy::result_large_err,
    reason = "the worker takes it as its next event"
)]
pub(super) async fn resolve(handles: &Handles, pod: &Pod) -> Result<Option<String>, Event> {
    let name = pod
        .spec
        .as_ref()
        .and_then(|it| it.runtime_class_name.as_deref());
    let Some(name) = name.filter(|it| !it.is_empty()) else {
        return Ok(None);
    };
    let class = handles
        .cluster
        .control_plane
        .get::<RuntimeClass>(None, name);
    let class = tokio::time::timeout(API_TIMEOUT, class).await;
    let handler = match class.unwrap_or(Err(RequestError::Disconnected)) {
        Ok(class) => class.handler,
        Err(error) => {
            let message = format!("failed to get RuntimeClass {name:?}: {}", chain(&error));
            return Err(Event::SandboxFailed { message });
        }
    };
    match handles.settings.node.runtime_handlers.get(&handler) {
        Ok(_) => Ok(Some(handler)),
        Err(unknown) => Err(Event::SandboxFailed {
            message: unknown.to_string(),
        }),
    }
}

/// Applies the handler of a container's sandbox to its finished spec.
pub(super) async fn complete(
    handles: &Handles,
    uid: &str,
    spec: &mut ContainerSpec,
) -> Result<(), Error> {
    let sandbox = handles.backends.sandboxes.sandbox(uid);
    let name = sandbox.as_ref().map_or("", |it| it.spec.runtime_handler());
    match handles.settings.node.runtime_handlers.get(name)? {
        Handler::Default => Ok(()),
        Handler::Nvidia => Ok(handles.backends.devices.add_visible_gpus(spec).await?),
    }
}
