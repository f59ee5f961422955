//! The built-in kinds: one module per kind under its API group, each with a `resource()` descriptor.

use self::core::service::allocation::Pools;
use crate::registry::Registry;

pub(crate) mod apps {
    pub(crate) mod controller_revision;
    pub(crate) mod deployment;
    pub(crate) mod replica_set;
}
pub(crate) mod coordination {
    pub(crate) mod lease;
}
pub(crate) mod core {
    pub(crate) mod config_map;
    pub(crate) mod endpoints;
    pub(crate) mod event;
    pub(crate) mod namespace;
    pub(crate) mod node;
    pub(crate) mod pod;
    pub(crate) mod secret;
    pub(crate) mod service;
    pub(crate) mod service_account;
}
pub(crate) mod discovery {
    pub(crate) mod endpoint_slice;
}
pub(crate) mod networking {
    pub(crate) mod network_policy;
}
pub(crate) mod policy {
    pub(crate) mod pod_disruption_budget;
}
mod warnings;

/// The built-in resources, in the order that discovery lists them.
pub(crate) fn builtin(pools: Pools) -> Registry {
    Registry::new(vec![
        core::config_map::resource(),
        core::endpoints::resource(),
        core::event::resource(),
        core::namespace::resource(),
        core::node::resource(),
        core::pod::resource(),
        core::secret::resource(),
        core::service_account::resource(),
        core::service::resource(pools),
        apps::controller_revision::resource(),
        apps::deployment::resource(),
        apps::replica_set::resource(),
        policy::pod_disruption_budget::resource(),
        networking::network_policy::resource(),
        coordination::lease::resource(),
        discovery::endpoint_slice::resource(),
    ])
}

/// The built-in resources with the usual Service ranges, for use without a server.
pub fn registry() -> Registry {
    builtin(Pools::USUAL)
}

#[cfg(test)]
mod tests;
