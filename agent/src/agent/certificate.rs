//! The expiry of the node's certificate in `pintle status`.

use pintle_proto::admin::{Check, Health};
use pintle_view::Clock;

use crate::config::AgentConfig;
use crate::session::identity::IdentityStore;

/// Renewal is due by 80 % of a certificate's validity.
const OVERDUE: f64 = 0.85;

pub(super) fn identity(config: &AgentConfig) -> IdentityStore {
    IdentityStore::new(
        config.identity_dir(),
        config.node_name.clone(),
        config.ca_pem.clone(),
    )
}

/// `None` without a certificate, when the session check fails.
pub(super) fn check(config: &AgentConfig) -> Option<Check> {
    let (_, validity) = identity(config).load().ok()??;
    let now = Clock::system().now();
    let (health, hint) = if !validity.holds(now) {
        let hint =
            "it has expired or is not yet valid: check the clock, or rejoin with a new token";
        (Health::Failed, hint)
    } else if now > validity.part(OVERDUE) {
        let hint = "renewal is overdue: see the agent's log";
        (Health::Degraded, hint)
    } else {
        (Health::Ok, "")
    };
    Some(Check {
        component: "node".to_owned(),
        name: "certificate".to_owned(),
        health: health.into(),
        detail: format!("expires {}", validity.until),
        hint: hint.to_owned(),
    })
}
