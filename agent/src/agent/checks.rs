//! The node's lines of `pintle status`.

use pintle_proto::admin::{Check, Health};

use super::{Agent, certificate, dns, interfaces, shims};
use crate::node::heartbeat::REGISTRATION;

impl Agent {
    /// The current addresses of its servers.
    pub fn servers(&self) -> Vec<String> {
        self.inner.session.servers()
    }

    /// What `pintle status` prints about this node.
    pub fn status(&self) -> Vec<Check> {
        let inner = &self.inner;
        let is_standalone = inner.config.is_standalone();
        let mut checks = Vec::from_iter((!is_standalone).then(|| self.session_check()));
        checks.extend(certificate::check(&inner.config));
        checks.extend(inner.server.lock().upgrade().map(|server| server.check()));
        let report = inner.view.health.now();
        if let Some(detail) = report.rooms.get(REGISTRATION).filter(|it| !it.is_empty()) {
            let hint = "restart Pintle on this machine to register it again";
            checks.push(check(
                "node",
                REGISTRATION,
                Health::Failed,
                detail.clone(),
                hint,
            ));
        }
        for room in pintle_view::health::ROOMS {
            if is_standalone && room == "dns" {
                continue;
            }
            let component = if room == "data path" {
                "data path"
            } else {
                "node"
            };
            let (health, detail, hint) = match report.rooms.get(room) {
                None => (Health::Degraded, "not ready yet".to_owned(), ""),
                Some(words) if words.is_empty() => (Health::Ok, "ready".to_owned(), ""),
                Some(words) => (Health::Failed, words.clone(), "see the log of `pintle up`"),
            };
            checks.push(check(component, room, health, detail, hint));
        }
        checks.extend(dns::upstreams_check(&inner.net));
        let missing = inner.runtime.cgroups().missing_controllers();
        checks.push(if missing.is_empty() {
            check(
                "node",
                "resource limits",
                Health::Ok,
                "enforced".to_owned(),
                "",
            )
        } else {
            check(
                "node",
                "resource limits",
                Health::Degraded,
                format!(
                    "{} not on cgroup v2: limits are not enforced",
                    missing.join(", ")
                ),
                &crate::host::controllers::remedy(&missing),
            )
        });
        let services = inner.net.services.status().borrow().clone();
        let failure = services.unattached.map(|why| (Health::Degraded, why));
        let served = services
            .outside
            .map(|how| (Health::Ok, format!("served {how}")));
        if let Some((health, detail)) = failure.or(served) {
            checks.push(check("data path", "clients outside", health, detail, ""));
        }
        checks.extend(interfaces::checks(&inner.net));
        checks.extend(inner.announcements.check());
        checks.extend(inner.announcements.api_check());
        checks.extend(inner.bgp.checks(inner.view.state.node().as_deref()));
        checks.extend(inner.net.paths.check());
        checks.extend(super::wireguard::status(&inner.net));
        checks.extend(shims::check(&inner.runtime.list_all()));
        checks.extend(inner.storage.orphan_checks());
        checks.extend(inner.static_pods.checks());
        checks.extend(inner.observer.checks(inner.net.slot.get().as_deref()));
        if let Some(detail) = inner.net.slot.get().and_then(|network| network.plugins()) {
            checks.push(check("node", "pod network", Health::Ok, detail, ""));
        }
        let containers = inner
            .net
            .slot
            .get()
            .map_or(0, |network| network.containers());
        if containers > 0 {
            checks.push(check(
                "node",
                "containers",
                Health::Ok,
                format!("{containers} of other runtimes on the pod network"),
                "",
            ));
        }
        if let Some(problem) = inner.net.slot.get().and_then(|network| network.problem()) {
            checks.push(check("node", "pod network", Health::Degraded, problem, ""));
        }
        checks
    }

    fn session_check(&self) -> Check {
        let inner = &self.inner;
        let connected = inner.session.client().is_some();
        let (health, detail, hint) = if connected {
            let pods = inner.view.state.pods().len();
            (Health::Ok, format!("connected, {pods} pods"), "")
        } else if let Some(refusal) = inner.session.refusal() {
            (Health::Failed, refusal, "")
        } else {
            (
                Health::Failed,
                format!("no session with {}", self.servers().join(", ")),
                "pods keep running; is the control plane up?",
            )
        };
        check("node", "session", health, detail, hint)
    }
}

pub(super) fn check(
    component: &str,
    name: &str,
    health: Health,
    detail: String,
    hint: &str,
) -> Check {
    Check {
        component: component.to_owned(),
        name: name.to_owned(),
        health: health.into(),
        detail,
        hint: hint.to_owned(),
    }
}
