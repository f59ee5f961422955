//! An API without listeners or controllers, over a store in a temporary directory.

use std::path::Path;
use std::sync::Arc;

use pintle_api::auth::authenticate::{
    Authenticate, IssuedToken, PeerCertificate, TokenIssuer, TokenSpec,
};
use pintle_api::auth::front_proxy::FrontProxy;
use pintle_api::config::{ApiConfig, VersionInfo};
use pintle_apiserver::ApiServer;
use pintle_client::{Client, UserInfo};
use pintle_kube_types::Status;
use pintle_session::Sessions;
use pintle_session::node_keys::{NodeKeys, Servers};
use pintle_store::{Store, StoreConfig};

/// Only in-process clients use this API.
struct NoCredentials;

impl Authenticate for NoCredentials {
    fn authenticate(
        &self,
        _: &http::request::Parts,
        _: Option<&PeerCertificate>,
    ) -> Result<UserInfo, Status> {
        Err(Status::unauthorized())
    }
}

impl TokenIssuer for NoCredentials {
    fn issue(&self, _: &TokenSpec) -> Result<IssuedToken, Status> {
        Err(Status::unauthorized())
    }
}

pub(crate) struct TestApi {
    server: ApiServer,
    store: Store,
    directory: tempfile::TempDir,
}

impl TestApi {
    #[expect(clippy::default_trait_access, reason = "these settings do not matter")]
    pub(crate) async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let config = StoreConfig {
            data_dir: directory.path().join("store"),
            ..StoreConfig::default()
        };
        let store = Store::open(config).await.unwrap();
        let config = ApiConfig {
            components: pintle_supervisor::Registry::default(),
            store: store.clone().into(),
            keyring: Default::default(),
            service_cidr: "10.96.0.0/16".to_owned(),
            pod_cidr: "10.244.0.0/16".to_owned(),
            file_protections: pintle_kube_types::cluster_config::Protections::default(),
            node_ports: (30000, 32767),
            cluster_domain: "cluster.local".to_owned(),
            port: 6443,
            authenticator: Arc::new(NoCredentials),
            jwt: Default::default(),
            token_issuer: Arc::new(NoCredentials),
            front_proxy: FrontProxy::derive(b"secret", "").unwrap(),
            node_proxy: Arc::new(Sessions::default()),
            usual_forwarding: Default::default(),
            cluster_dns: None,
            audit: None,
            version: VersionInfo {
                major: "1".to_owned(),
                minor: pintle_kube_types::version::MINOR.to_owned(),
                ..VersionInfo::default()
            },
            clock: Arc::new(pintle_api::clock::SystemClock),
        };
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
