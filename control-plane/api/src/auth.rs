//! Who is asking, and may they: the first two modules of the pipeline.
//!
//! [`authenticate`] turns a certificate or a token into a [`UserInfo`]; [`authorize`] decides
//! whether that user may do what the request asks.

pub use pintle_client::user::{
    GROUP_AUTHENTICATED, GROUP_MASTERS, GROUP_NODES, GROUP_SERVICE_ACCOUNTS, NODE_USER_PREFIX,
    SERVICE_ACCOUNT_PREFIX, UserInfo,
};

pub mod authenticate;
pub mod authorize;
pub mod front_proxy;
pub mod graph;
pub mod impersonate;
pub mod jwt;
pub mod node;
pub mod pkcs10;
pub mod rbac;
