//! The store and the settings of an in-process API, for the tests of the control plane's crates.

use std::path::Path;
use std::sync::Arc;

use pintle_api::auth::UserInfo;
use pintle_api::auth::authenticate::{
    Authenticate, IssuedToken, PeerCertificate, TokenIssuer, TokenSpec,
};
use pintle_api::auth::front_proxy::FrontProxy;
use pintle_api::config::{ApiConfig, VersionInfo};
use pintle_api::stream::NodeProxy;
use pintle_kube_types::{Status, version};
use pintle_store::{Store, StoreConfig};

/// Leaves the API to in-process clients.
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

pub(super) async fn open_store(directory: &Path) -> Store {
    let config = StoreConfig {
        data_dir: directory.to_owned(),
        ..StoreConfig::default()
    };
    Store::open(config).await.unwrap()
}

/// The settings of an API that accepts and issues no credentials.
#[expect(clippy::default_trait_access, reason = "these settings do not matter")]
pub(super) fn config(store: &Store, node_proxy: Arc<dyn NodeProxy>) -> ApiConfig {
    ApiConfig {
        components: pintle_supervisor::Registry::default(),
        store: store.clone().into(),
        keyring: Default::default(),
        service_cidr: "10.96.0.0/16".to_owned(),
        pod_cidr: "10.244.0.0/16".to_owned(),
        file_protections: Default::default(),
        node_ports: (30000, 32767),
        cluster_domain: "cluster.local".to_owned(),
        port: 6443,
        authenticator: Arc::new(NoCredentials),
        jwt: Default::default(),
        token_issuer: Arc::new(NoCredentials),
        front_proxy: FrontProxy::derive(b"secret", "the cluster CA").unwrap(),
        node_proxy,
        usual_forwarding: Default::default(),
        cluster_dns: None,
        audit: None,
        version: VersionInfo {
            major: "1".to_owned(),
            minor: version::MINOR.to_owned(),
            git_version: version::GIT_VERSION.to_owned(),
            git_tree_state: "clean".to_owned(),
            platform: "linux/amd64".to_owned(),
            ..VersionInfo::default()
        },
        clock: Arc::new(pintle_api::clock::SystemClock),
    }
}
