//! The node service of DRA drivers. Both versions have the messages of `v1`.

#![allow(
    missing_docs,
    unreachable_pub,
    clippy::all,
    clippy::pedantic,
    reason = "generated"
)]

#[rustfmt::skip]
#[path = "generated/k8s.io.kubelet.pkg.apis.dra.v1.rs"]
pub mod v1;

#[rustfmt::skip]
#[path = "generated/k8s.io.kubelet.pkg.apis.dra.v1beta1.rs"]
pub mod v1beta1;
