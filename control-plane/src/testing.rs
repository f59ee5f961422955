//! An API over a store in a temporary directory, for tests of this crate.

#[path = "../../tests/harness/api.rs"]
mod api;

use std::sync::Arc;

use pintle_api::auth::UserInfo;
use pintle_api::config::ApiConfig;
use pintle_api::storage::encryption::Keyring;
use pintle_apiserver::ApiServer;
use pintle_client::Client;
use pintle_pki::service_account::ServiceAccountTokens;
use pintle_session::Sessions;
use pintle_session::node_keys::{NodeKeys, Servers};
use pintle_store::Store;

use crate::identity::{BoundTokenVerifier, Minter};
use crate::run::version;

/// The API; ends with its directory.
pub(crate) struct TestApi {
    server: ApiServer,
    pub(crate) store: Store,
    directory: tempfile::TempDir,
}

impl TestApi {
    pub(crate) async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = api::open_store(&directory.path().join("store")).await;
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let tokens = Arc::new(ServiceAccountTokens::new("cluster.local", &key).unwrap());
        let server = Box::pin(ApiServer::build(ApiConfig {
            authenticator: Arc::new(BoundTokenVerifier::new(
                Arc::clone(&tokens),
                store.clone().into(),
                Keyring::default(),
            ))
            .authenticator(),
            token_issuer: Arc::new(Minter(tokens)),
            version: version(None),
            ..api::config(&store, Arc::new(Sessions::default()))
        }))
        .await
        .unwrap();
        Self {
            server,
            store,
            directory,
        }
    }

    /// The nodes' keys, as a server of the store's group has them.
    pub(crate) fn node_keys(&self) -> NodeKeys {
        NodeKeys::new(self.client(), Servers::Group(self.store.clone()))
    }

    /// The group of the cluster.
    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    pub(crate) fn server(&self) -> &ApiServer {
        &self.server
    }

    pub(crate) fn client(&self) -> Client {
        self.server.client(UserInfo::apiserver())
    }

    /// A place for what a test writes besides the store.
    pub(crate) fn directory(&self) -> &std::path::Path {
        self.directory.path()
    }
}
