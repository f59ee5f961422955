//! Controllers that say where a Service's traffic may go.

mod announcers;
mod balancing;
pub(crate) mod bgp;
mod contested;
pub(crate) mod endpoints;
pub(crate) mod endpointslice;
pub(crate) mod load_balancer;
mod membership;
pub(crate) mod mirroring;
pub(crate) mod network_policy;
pub(crate) mod pool;
mod request;
pub(crate) mod service_cidr;
mod unserved;
