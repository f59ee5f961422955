//! The check of `pintle status` that all servers have the same settings for a shared cluster.
//!
//! Each server applies its own, so one that lacks a setting is a way around it for its clients and nodes.

use std::collections::BTreeSet;

use pintle_proto::admin::{Check, Health};
use pintle_util::sort::CollectTree as _;

use crate::api_servers::Announced;
use crate::config::ControlPlaneConfig;

/// The names of the settings that are on.
pub(crate) fn enabled(config: &ControlPlaneConfig) -> BTreeSet<String> {
    let settings = [
        ("denyServiceExternalIPs", config.deny_external_ips),
        ("strictNetworkPolicy", config.strict_network_policy),
    ];
    let enabled = settings.into_iter().filter(|(_, is_on)| *is_on);
    enabled.map(|(name, _)| name.to_owned()).collect_tree()
}

/// `None` if no running server has one of the settings.
pub(crate) fn check(servers: &[Announced]) -> Option<Check> {
    let settings: BTreeSet<_> = servers.iter().flat_map(|it| &it.guards).collect_tree();
    let (mut health, mut hint, mut details) = (Health::Ok, "", Vec::new());
    for setting in settings {
        let names = |is_on| {
            let servers = servers
                .iter()
                .filter(|it| it.guards.contains(setting) == is_on);
            servers.map(|it| it.node.as_str()).collect::<Vec<_>>()
        };
        let without = names(false);
        if without.is_empty() {
            details.push(format!("{setting} is set on {}", names(true).join(", ")));
        } else {
            health = Health::Degraded;
            hint = "give every server the same value, and restart it";
            details.push(format!("{setting} is not set on {}", without.join(", ")));
        }
    }
    (!details.is_empty()).then(|| Check {
        component: "control plane".to_owned(),
        name: "isolation settings".to_owned(),
        health: health.into(),
        detail: details.join("; "),
        hint: hint.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_without_a_setting_is_named() {
        let check = |guards: [&str; 2]| {
            let servers = [0, 1].map(|index| Announced {
                node: format!("n{index}"),
                guards: guards[index]
                    .split_whitespace()
                    .map(str::to_owned)
                    .collect(),
                ..Announced::by(index.to_string())
            });
            check(&servers).map(|check| format!("{:?}: {}", check.health(), check.detail))
        };
        assert_eq!(check(["", ""]), None);
        assert_eq!(check(["a", "a"]).unwrap(), "Ok: a is set on n0, n1");
        assert_eq!(
            check(["b", "a b"]).unwrap(),
            "Degraded: a is not set on n0; b is set on n0, n1"
        );
    }
}
