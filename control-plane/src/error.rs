//! Why a control plane does not start, or stops.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use pintle_api::auth::front_proxy::FrontProxyError;
use pintle_apiserver::ApiError;
use pintle_pki::PkiError;
use pintle_pki::service_account::TokenError;
use pintle_store::StoreError;

use crate::api_servers::TooFarApart;
use crate::config::ConfigError;
use crate::datastore::DatastoreError;
use crate::encryption::SecretsError;
use crate::peers::PeerError;

/// Why a control plane cannot be built; each says which option to change.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// A setting cannot work.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The API cannot listen.
    #[error("{option} {value}: failed to listen on {address}")]
    Listen {
        /// The option to change.
        option: &'static str,
        /// Its value.
        value: String,
        /// What was tried.
        address: SocketAddr,
        /// The system's reason.
        source: io::Error,
    },
    /// A file or directory cannot be used.
    #[error("{option} {path}: not usable", path = path.display())]
    Path {
        /// The option to change.
        option: &'static str,
        /// Its value.
        path: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// The cluster's keys cannot be used.
    #[error("--data-dir {path}: failed to load the cluster's keys", path = path.display())]
    Pki {
        /// The data directory.
        path: PathBuf,
        /// Why.
        source: PkiError,
    },
    /// The store cannot be opened.
    #[error("--data-dir {path}: failed to open the cluster state", path = path.display())]
    Store {
        /// The data directory.
        path: PathBuf,
        /// Why.
        source: StoreError,
    },
    /// The etcd that the cluster's state is to lie in cannot be used.
    #[error(transparent)]
    Datastore(#[from] DatastoreError),
    /// Another server is too old or too new for this one.
    #[error(transparent)]
    TooFarApart(#[from] TooFarApart),
    /// The port for other servers cannot be opened.
    #[error(transparent)]
    Peers(#[from] PeerError),
    /// The token signing key cannot be used.
    #[error(transparent)]
    Tokens(#[from] TokenError),
    /// An OIDC issuer conflicts with the cluster's own.
    #[error("invalid authenticationConfigFile")]
    Jwt(#[from] pintle_api::auth::jwt::ConfigError),
    /// The identity for extension API servers cannot be created.
    #[error(transparent)]
    FrontProxy(#[from] FrontProxyError),
    /// This server could not read the Secrets.
    #[error(transparent)]
    Secrets(#[from] SecretsError),
    /// The API cannot start.
    #[error("failed to start the API")]
    Api(#[from] ApiError),
}

/// Why a control plane stopped by itself.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// TLS could not be set up.
    #[error("failed to set up TLS")]
    Tls(#[source] PkiError),
    /// The control plane runs already, or ran.
    #[error("the control plane was started twice")]
    Started,
}
