//! An API without listeners or controllers, over a store in a temporary directory.

#[path = "../../../tests/harness/api.rs"]
mod api;

use std::path::Path;
use std::sync::Arc;

use pintle_apiserver::ApiServer;
use pintle_client::{Client, UserInfo};
use pintle_session::Sessions;
use pintle_session::node_keys::{NodeKeys, Servers};
use pintle_store::Store;

pub(crate) struct TestApi {
    server: ApiServer,
    store: Store,
    directory: tempfile::TempDir,
}

impl TestApi {
    pub(crate) async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = api::open_store(&directory.path().join("store")).await;
        let config = api::config(&store, Arc::new(Sessions::default()));
        let server = Box::pin(ApiServer::build(config)).await.unwrap();
        Self {
            server,
            store,
            directory,
        }
    }

    pub(crate) fn node_keys(&self) -> NodeKeys {
        NodeKeys::new(self.client(), Servers::Group(self.store.clone()))
    }

    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    pub(crate) fn server(&self) -> &ApiServer {
        &self.server
    }

    pub(crate) fn client(&self) -> Client {
        self.server.client(UserInfo::apiserver())
    }

    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }
}
