//! One attempt of a probe: exec, HTTP, TCP or gRPC.
//!
//! Asks the container; changes nothing.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Probe};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pintle_reason::PROBE_RESULT;
use pintle_util::duration;
use pintle_util::error::chain;
use pintle_volumes::freeze::Freezer;

use super::http::{self, HttpRequest, Response};
use super::{dial, grpc};
use crate::node::NodeAddress;
use crate::pod::environment::expand_command;
use crate::pod::machine::ProbeKind;
use crate::pod::seams::Sandboxes;

/// Tries of an attempt that errors.
const TRIES: usize = 3;

/// The container that is asked.
#[derive(Clone)]
pub struct Target {
    /// Runs commands in it.
    pub sandboxes: Arc<dyn Sandboxes>,
    /// Its pod.
    pub pod_uid: String,
    /// Its run.
    pub container_id: String,
    /// Its spec, for named ports.
    pub container: Container,
    /// Address of the pod.
    pub pod_ip: Option<IpAddr>,
    /// Replaces `pod_ip` in the host's network, where the address may change.
    pub node: Option<NodeAddress>,
    /// Knows when the pod was frozen.
    pub freezer: Freezer,
}

impl std::fmt::Debug for Target {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Target")
            .field("container_id", &self.container_id)
            .finish_non_exhaustive()
    }
}

/// Why an action has no address to connect to.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    /// The container has no port of this name, which the kubelet then takes for a number.
    #[error("strconv.Atoi: parsing {0:?}: invalid syntax")]
    PortName(String),
    /// The number is out of range.
    #[error("invalid port number: {0}")]
    PortNumber(i32),
    /// Neither the action nor the pod has an address.
    #[error("the pod has no address")]
    NoAddress,
}

/// How an attempt went.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Attempt {
    /// Healthy.
    Success,
    /// Healthy, but the user should know.
    Warning(String),
    /// Not healthy.
    Failure(String),
    /// It could not be asked.
    Error(String),
    /// The body of the response could not be read; counts for nothing, as an error.
    BrokenBody(String),
}

impl Attempt {
    /// What it says about the container.
    pub fn healthy(&self) -> Option<bool> {
        match self {
            Self::Success | Self::Warning(_) => Some(true),
            Self::Failure(_) => Some(false),
            Self::Error(_) | Self::BrokenBody(_) => None,
        }
    }

    /// Reason and message of its Event.
    pub fn event(&self, kind: ProbeKind) -> Option<(&'static str, String)> {
        let (reason, what, text) = match self {
            Self::Success => return None,
            Self::Warning(text) => ("ProbeWarning", "warning", text),
            Self::Failure(text) => ("Unhealthy", "failed", text),
            Self::Error(text) => ("Unhealthy", "errored and resulted in unknown state", text),
            Self::BrokenBody(text) => ("Unhealthy", "errored and resulted in failure state", text),
        };
        Some((reason, PROBE_RESULT.with([&kind.title(), &what, text])))
    }
}

impl Target {
    /// Port of the container by number or name.
    pub fn port(&self, port: &IntOrString) -> Result<u16, TargetError> {
        let number = match port {
            IntOrString::Int(number) => *number,
            IntOrString::String(name) => self
                .container
                .ports
                .iter()
                .flatten()
                .find(|port| port.name.as_deref() == Some(name))
                .map(|port| port.container_port)
                .or_else(|| name.parse().ok())
                .ok_or_else(|| TargetError::PortName(name.clone()))?,
        };
        let port = u16::try_from(number).ok().filter(|port| *port > 0);
        port.ok_or(TargetError::PortNumber(number))
    }

    /// The host that an action names, or else the pod's address.
    pub fn host(&self, named: Option<&str>) -> Result<String, TargetError> {
        named
            .filter(|host| !host.is_empty())
            .map(str::to_owned)
            .or_else(|| self.node.as_ref().map(|it| it.known().to_string()))
            .or_else(|| self.pod_ip.map(|ip| ip.to_string()))
            .ok_or(TargetError::NoAddress)
    }
}

/// Makes one attempt; an error, unlike a failure, is retried at once.
pub async fn attempt(probe: &Probe, target: &Target, timeout: Duration) -> Attempt {
    let mut tries = 1;
    loop {
        let attempt = try_once(probe, target, timeout)
            .await
            .unwrap_or_else(|error| Attempt::Error(error.to_string()));
        if attempt.healthy().is_some() || tries == TRIES {
            return attempt;
        }
        tries += 1;
    }
}

async fn try_once(
    probe: &Probe,
    target: &Target,
    timeout: Duration,
) -> Result<Attempt, TargetError> {
    if let Some(exec) = &probe.exec {
        return Ok(command(target, exec.command.as_deref().unwrap_or_default(), timeout).await);
    }
    if let Some(action) = &probe.http_get {
        let request = HttpRequest::new(action, target, "probe")?;
        return Ok(match http::get(&request, timeout).await {
            Ok(response) => judge(response),
            Err(error) => Attempt::Failure(chain(&error)),
        });
    }
    if let Some(action) = &probe.tcp_socket {
        let host = target.host(action.host.as_deref())?;
        return Ok(tcp(&host, target.port(&action.port)?, timeout).await);
    }
    if let Some(action) = &probe.grpc {
        let port = target.port(&IntOrString::Int(action.port))?;
        let address = dial::join_host_port(&target.host(None)?, port);
        let service = action.service.clone().unwrap_or_default();
        return Ok(grpc::check(&address, service, timeout).await);
    }
    Ok(Attempt::Error("missing probe handler".to_owned()))
}

fn judge(response: Response) -> Attempt {
    match (response.status, response.body) {
        (_, Err(error)) => Attempt::BrokenBody(error),
        (200..300, Ok(_)) => Attempt::Success,
        (300..400, Ok(body)) => {
            Attempt::Warning(format!("Probe terminated redirects, Response body: {body}"))
        }
        (status, Ok(_)) => Attempt::Failure(format!("HTTP probe failed with statuscode: {status}")),
    }
}

async fn command(target: &Target, command: &[String], timeout: Duration) -> Attempt {
    // Only literal values are expanded; a variable with `valueFrom` is empty.
    let variables = target.container.env.iter().flatten();
    let literals = variables.map(|it| (it.name.as_str(), it.value.as_deref().unwrap_or_default()));
    let literals = literals.map(|(name, value)| (name, value.as_ref()));
    let expanded = match expand_command(command, literals) {
        Ok(expanded) => expanded,
        Err(error) => return Attempt::Error(error.to_string()),
    };
    let result = target
        .sandboxes
        .run_in(&target.pod_uid, &target.container_id, &expanded, timeout)
        .await;
    match result {
        Err(error) => Attempt::Error(chain(&error)),
        Ok(result) => match result.code {
            Some(0) => Attempt::Success,
            Some(_) => Attempt::Failure(result.output),
            None => Attempt::Failure(format!(
                "command timed out: {:?} timed out after {}",
                command.join(" "),
                duration::go(timeout)
            )),
        },
    }
}

async fn tcp(host: &str, port: u16, timeout: Duration) -> Attempt {
    match tokio::time::timeout(timeout, dial::tcp(host, port)).await {
        Ok(Ok(_)) => Attempt::Success,
        Ok(Err(error)) => Attempt::Failure(error.to_string()),
        Err(_) => {
            let address = dial::join_host_port(host, port);
            Attempt::Failure(format!("dial tcp {address}: i/o timeout"))
        }
    }
}
