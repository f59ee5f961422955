//! One APIService with a Service: its client, and what the last probe found.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIServiceSpec;
use pintle_kube_types::Status;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::Extension;
use super::discovery::ApiResource;
use crate::outbound::{Client, Destination, Tls};
use crate::pipeline::Core;

/// The reason and message of `Available: False`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

/// What is known of a backend.
#[derive(Debug, Clone, Default)]
pub(super) struct State {
    /// `None` until the first probe ends.
    pub(super) availability: Option<Result<(), Failure>>,
    /// The last resources that it listed. They outlast an outage, so that controllers keep waiting for them.
    pub(super) resources: Option<Arc<[ApiResource]>>,
    /// Why `resources` is not current; `None` if it is.
    pub(super) stale: Option<String>,
    pub(super) openapi: Extension,
}

pub(crate) struct Backend {
    /// The name of the APIService.
    pub(super) name: String,
    pub(super) group: String,
    pub(super) version: String,
    pub(super) spec: APIServiceSpec,
    pub(super) client: Client,
    pub(super) state: watch::Sender<State>,
    /// Requests a probe ahead of time.
    pub(super) recheck: Notify,
    /// Cancelled when the APIService is changed or deleted, and at shutdown.
    pub(super) retired: CancellationToken,
    /// Whether the stored status, which is the leader's view, is `Available: True`.
    reported: AtomicBool,
}

impl Backend {
    /// Takes over the documents of the backend that it replaces.
    pub(super) fn new(core: &Core, name: &str, spec: &APIServiceSpec, old: Option<&Self>) -> Self {
        let service = spec.service.clone().unwrap_or_default();
        let port = service.port.and_then(|port| port.try_into().ok());
        let destination = Destination::Service {
            namespace: service.namespace.unwrap_or_default(),
            name: service.name.unwrap_or_default(),
            port: port.unwrap_or(443),
        };
        let tls = Tls {
            ca_bundle: spec.ca_bundle.clone().unwrap_or_default().0,
            insecure_skip_verify: spec.insecure_skip_tls_verify == Some(true),
            identity: Some(core.config.front_proxy.identity.clone()),
        };
        let unknown = || State {
            stale: Some("the first discovery request is still pending".to_owned()),
            ..State::default()
        };
        let state = State {
            availability: None,
            ..old.map_or_else(unknown, |old| old.state.borrow().clone())
        };
        Self {
            name: name.to_owned(),
            group: spec.group.clone().unwrap_or_default(),
            version: spec.version.clone().unwrap_or_default(),
            spec: spec.clone(),
            client: core.outbound.client(destination, tls),
            state: watch::Sender::new(state),
            recheck: Notify::new(),
            retired: core.shutdown().child_token(),
            reported: AtomicBool::new(false),
        }
    }

    /// `/apis/GROUP/VERSION`.
    pub(super) fn prefix(&self) -> String {
        format!("/apis/{}/{}", self.group, self.version)
    }

    pub(super) fn set_reported(&self, available: bool) {
        let was_available = self.reported.swap(available, Ordering::Relaxed);
        if available && !was_available && self.state.borrow().stale.is_some() {
            self.recheck.notify_one();
        }
    }

    /// Fails at once if both this server and the leader found the backend unavailable.
    pub(super) fn check_available(&self) -> Result<(), Status> {
        match &self.state.borrow().availability {
            Some(Err(failure)) if !self.reported.load(Ordering::Relaxed) => {
                Err(self.unavailable(&failure.message))
            }
            _ => Ok(()),
        }
    }

    /// The 503 of a request that the backend failed; it is probed again.
    pub(super) fn failed(&self, why: impl Display) -> Status {
        self.recheck.notify_one();
        self.unavailable(why)
    }

    fn unavailable(&self, why: impl Display) -> Status {
        let name = &self.name;
        Status::service_unavailable(format!("APIService {name} is unavailable: {why}"))
    }
}
