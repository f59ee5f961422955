//! Post-start and pre-stop hooks.
//!
//! Asks the container; what follows from a failure the machine decides.

use std::time::Duration;

use k8s_openapi::api::core::v1::LifecycleHandler;
use pintle_util::error::chain;

use crate::probe::Target;
use crate::probe::check::TargetError;
use crate::probe::dial::DialError;
use crate::probe::http::{self, Cause, HttpError, HttpRequest};
use crate::runtime::RuntimeError;

/// Why a hook failed.
#[derive(Debug, thiserror::Error)]
pub enum HookError {
    /// The command could not be run.
    #[error("failed to run the command")]
    Run(#[from] RuntimeError),
    /// The command failed.
    #[error("command '{command}' exited with {code}: {output}")]
    Exited {
        /// The command.
        command: String,
        /// Its exit code.
        code: i32,
        /// What it printed.
        output: String,
    },
    /// The request has no destination.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// The request got no response.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// `tcpSocket`, which the API accepts and the kubelet does not.
    #[error("invalid handler: expected exec, httpGet or sleep")]
    Handler,
}

/// Runs a hook to its end (lifecycle/handlers.go). Any HTTP response is a success. `Some` is
/// the message of a `LifecycleHTTPFallback` Event.
pub async fn run(handler: &LifecycleHandler, target: &Target) -> Result<Option<String>, HookError> {
    if let Some(exec) = &handler.exec {
        let command = exec.command.clone().unwrap_or_default();
        let result = target
            .sandboxes
            .run_in(
                &target.pod_uid,
                &target.container_id,
                &command,
                Duration::MAX,
            )
            .await?;
        return match result.code {
            None | Some(0) => Ok(None),
            Some(code) => Err(HookError::Exited {
                command: command.join(" "),
                code,
                output: result.output,
            }),
        };
    }
    if let Some(action) = &handler.http_get {
        let request = HttpRequest::new(action, target, "lifecycle")?;
        let Err(error) = http::get(&request, Duration::MAX).await else {
            return Ok(None);
        };
        let authority = request.authority();
        if matches!(error.source, Cause::Dial(DialError::NotTls))
            && http::get(&request.without_tls(), Duration::MAX)
                .await
                .is_ok()
        {
            return Ok(Some(format!(
                "request to HTTPS lifecycle hook {authority} got HTTP response, \
                 retry with HTTP succeeded"
            )));
        }
        return Err(error.into());
    }
    let sleep = handler.sleep.as_ref().ok_or(HookError::Handler)?;
    let seconds = u64::try_from(sleep.seconds).unwrap_or_default();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    Ok(None)
}

/// The words of a failed hook.
pub fn words(error: &HookError) -> String {
    chain(error)
}
