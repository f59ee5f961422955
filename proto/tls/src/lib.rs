//! TLS towards servers whose CA the user supplies: webhooks, extension servers, OIDC issuers, registries, S3, etcd
//! and the clusters of a kubeconfig.
//!
//! Their certificates are made for Go programs, so the [`Verifier`] accepts and refuses what Go's TLS does.
//! Likewise, [`Proxies`] reads the proxy variables as Go does.

// Layer: certificates
mod x509;

// Layer: connections
mod proxy;
mod unverified;
mod verifier;

pub use proxy::Proxies;
pub use unverified::unverified_client;
pub use verifier::{Roots, Verifier, identity, system_roots};
pub use x509::certificates;
