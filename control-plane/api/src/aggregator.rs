//! The aggregation layer: the API groups that extension API servers serve, as APIServices declare them.
//!
//! Every server follows the APIServices and probes their backends itself, so no request waits for a probe. Only the
//! leader writes objects.
//!
//! - [`backend`]: one extension server's client and last known state.
//! - [`probe`]: its availability, resources and OpenAPI documents.
//! - [`proxy`], [`transport`]: requests from HTTP, and from controllers.
//! - [`discovery`], [`openapi`]: the merged documents.
//! - [`register`]: the leader's writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{APIService, APIServiceSpec};
use parking_lot::RwLock;
use pintle_client::InformerEvent;
use pintle_kube_types::access::prelude::*;
use pintle_metrics::server::API_SERVICE_OUTAGES;
use pintle_supervisor::Supervisor;
use pintle_util::percent::percent_decode;
use tokio::sync::watch;

use self::backend::Backend;
use self::priority::Priority;
use crate::pipeline::Core;
use crate::storage::lister::Lister;

mod backend;
mod discovery;
mod openapi;
mod priority;
mod probe;
pub(crate) mod proxy;
mod register;
pub mod transport;

pub use openapi::Extension;

/// The type of an APIService's only condition.
pub const AVAILABLE: &str = "Available";
/// The reason and message of an APIService without a Service.
pub const LOCAL: (&str, &str) = ("Local", "Local APIServices are always available");
/// The group of which each version is built in until an APIService replaces it.
pub const METRICS: &str = "metrics.k8s.io";

/// The extension servers, as this server sees them.
pub struct Aggregator {
    core: Arc<Core>,
    lister: Lister,
    supervisor: Supervisor,
    /// Whether a group is built in, so that no Service may serve it.
    is_builtin: fn(&str) -> bool,
    /// By the name of the APIService.
    backends: RwLock<BTreeMap<String, Arc<Backend>>>,
    /// By the name of the APIService; lacks local ones with the default priority.
    priorities: RwLock<BTreeMap<String, Priority>>,
    /// Counts the changes of both maps and of the backends' states.
    version: watch::Sender<u64>,
    merged: discovery::Cache,
}

impl Aggregator {
    /// Returns once the stored APIServices are routed; their first probes run in the background.
    pub async fn start(
        core: Arc<Core>,
        lister: Lister,
        supervisor: Supervisor,
        is_builtin: fn(&str) -> bool,
    ) -> Arc<Self> {
        let services = lister.informer::<APIService>();
        services.synced().await;
        let this = Arc::new(Self {
            core,
            lister,
            supervisor,
            is_builtin,
            backends: RwLock::default(),
            priorities: RwLock::default(),
            version: watch::Sender::new(0),
            merged: discovery::Cache::default(),
        });
        let mut events = services.subscribe();
        while let Some(event) = events.try_next() {
            this.apply(&event);
        }
        let component = this.supervisor.component("server/aggregator");
        component.restart_with((this.clone(), events), |mut state| async move {
            while let Some(event) = state.1.next().await {
                state.0.apply(&event);
            }
        });
        this
    }

    fn apply(self: &Arc<Self>, event: &InformerEvent<APIService>) {
        let (service, spec) = match event {
            InformerEvent::Added(new) | InformerEvent::Updated { new, .. } => {
                (new, new.spec.as_ref())
            }
            InformerEvent::Deleted(old) => (old, None),
            InformerEvent::Synced => return,
        };
        let name = service.name();
        let (version, group) = name.split_once('.').unwrap_or_default();
        // Validation refuses a built-in group, but a later release may add the group.
        let remote = spec.filter(|spec| spec.service.is_some() && !(self.is_builtin)(group));
        let priority = spec.map(Priority::of);
        let priority = priority.filter(|it| {
            remote.is_some() || *it != Priority::local(group, version, self.is_builtin)
        });
        let previous = match priority {
            Some(priority) => self.priorities.write().insert(name.to_owned(), priority),
            None => self.priorities.write().remove(name),
        };
        if self.set_backend(name, remote) || previous != priority {
            self.changed(true);
        }
        if let Some(backend) = self.backend(name) {
            backend.set_reported(service.has_condition(AVAILABLE));
        }
    }

    /// Starts, replaces or stops a backend; false if it stays as it is.
    fn set_backend(self: &Arc<Self>, name: &str, spec: Option<&APIServiceSpec>) -> bool {
        let old = self.backend(name);
        if old.as_ref().map(|old| &old.spec) == spec {
            return false;
        }
        if let Some(spec) = spec {
            let new = Arc::new(Backend::new(&self.core, name, spec, old.as_deref()));
            self.backends.write().insert(name.to_owned(), new.clone());
            let (this, components) = (self.clone(), self.core.config.components.clone());
            Supervisor::new(components, new.retired.clone())
                .component(format!("server/aggregator/{name}"))
                .restart(move || probe::run(this.clone(), new.clone()));
        } else {
            self.backends.write().remove(name);
            API_SERVICE_OUTAGES.retain(|[service, _]| service != name);
        }
        if let Some(old) = old {
            old.retired.cancel();
        }
        true
    }

    /// Adds each APIService's availability from this server, once it is known.
    pub(crate) fn register_metrics(&self, registry: &mut prometheus_client::registry::Registry) {
        let services = self.lister.informer::<APIService>().list();
        let samples = services.iter().filter_map(|service| {
            let name = service.metadata.name.as_deref()?;
            let is_unavailable = match self.backend(name) {
                Some(backend) => backend.state.borrow().availability.as_ref()?.is_err(),
                None => false,
            };
            Some(([name], is_unavailable.into()))
        });
        let (name, help) = (
            "aggregator_unavailable_apiservice",
            "1 while an APIService is unavailable",
        );
        pintle_metrics::register_gauges(registry, name, help, ["name"], samples);
    }

    /// Announces a change; to the controllers too if the served resources may differ.
    fn changed(&self, resources: bool) {
        self.version.send_modify(|version| *version += 1);
        if resources {
            self.core.registry.notify();
        }
    }

    fn backend(&self, name: &str) -> Option<Arc<Backend>> {
        self.backends.read().get(name).cloned()
    }

    fn backends(&self) -> Vec<Arc<Backend>> {
        self.backends.read().values().cloned().collect()
    }

    /// The backend of a path below `/apis/GROUP/VERSION`, or of that version's OpenAPI v3 document.
    pub(crate) fn route(&self, path: &str) -> Option<Arc<Backend>> {
        if self.backends.read().is_empty() {
            return None;
        }
        let path = percent_decode(path);
        let path = path.strip_prefix(openapi::V3_PATH).unwrap_or(&path);
        let mut segments = path.strip_prefix("/apis/")?.split('/');
        let (group, version) = (segments.next()?, segments.next()?);
        let backend = self.backend(&format!("{version}.{group}"))?;
        (backend.version == version).then_some(backend)
    }
}
