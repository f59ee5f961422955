//! kube-client's HTTP stack with our certificate verifier, which its own builder cannot take.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Uri;
use hyper::rt::{Read, Write};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use kube_client::client::{Body, ConfigExt as _};
use kube_client::config::{AuthInfo, Cluster, ExecAuthCluster, KubeconfigError};
use kube_client::{Client, Config, Error};
use pintle_tls::{Proxies, Roots, Verifier};
use rustls::pki_types::ServerName;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, Service, ServiceBuilder, ServiceExt as _};

fn read(file: &str) -> Result<String, String> {
    let text = pintle_util::text::read(file.as_ref());
    text.map_err(|error| format!("failed to read {file}: {error}"))
}

/// Takes the CA out of a cluster's entry, because kube-client refuses a bundle with a malformed block.
pub(super) fn take_roots(cluster: &mut Cluster) -> Result<Roots, BoxError> {
    let data = cluster.certificate_authority_data.take();
    let pem = match (data, cluster.certificate_authority.take()) {
        _ if cluster.insecure_skip_tls_verify == Some(true) => return Ok(Roots::Any),
        (Some(data), _) => STANDARD.decode(data)?,
        (None, Some(file)) => read(&file)?.into_bytes(),
        (None, None) => return Ok(Roots::System),
    };
    Ok(Roots::Bundle(pintle_tls::certificates(&pem)))
}

/// Replaces kube-client's loader, which fails on a `NO_PROXY` that kubectl accepts, and sends loopback to the proxy.
pub(super) fn config(cluster: Cluster, mut user: AuthInfo) -> Result<Config, BoxError> {
    if let Some(plugin) = user.exec.as_mut().filter(|it| it.provide_cluster_info) {
        plugin.cluster = Some(ExecAuthCluster::try_from(&cluster)?);
    }
    // kube-client would read these files without decoding them. The data overrides the file.
    if let (None, Some(file)) = (&user.client_certificate_data, &user.client_certificate) {
        user.client_certificate_data = Some(STANDARD.encode(read(file)?));
    }
    if let (None, Some(file)) = (&user.client_key_data, &user.client_key) {
        user.client_key_data = Some(STANDARD.encode(read(file)?).into());
    }
    let server = cluster.server.ok_or(KubeconfigError::MissingClusterUrl)?;
    let proxy = cluster.proxy_url.filter(|it| !it.is_empty()).or_else(|| {
        let chosen = Proxies::of_kubectl().choose(&server.parse().ok()?);
        chosen.map(String::from)
    });
    let proxy = proxy.map(|it| it.parse::<Uri>()).transpose();
    let mut config = Config::new(server.parse().map_err(KubeconfigError::ParseClusterUrl)?);
    config.proxy_url = proxy.map_err(KubeconfigError::ParseProxyUrl)?;
    config.tls_server_name = cluster.tls_server_name;
    config.auth_info = user;
    Ok(config)
}

pub(super) fn build(mut config: Config, roots: Roots) -> Result<Client, Error> {
    // Keeps kube-client from loading the host's certificates for a verifier that is replaced.
    config.root_cert = Some(Vec::new());
    let mut tls = config.rustls_client_config()?;
    (tls.dangerous()).set_certificate_verifier(Arc::new(Verifier::new(roots)));
    let name = config.tls_server_name.clone().map(ServerName::try_from);
    let name = (name.transpose()).map_err(|error| Error::Service(error.into()))?;
    let mut https = HttpsConnectorBuilder::new()
        .with_tls_config(tls.clone())
        .https_or_http();
    if let Some(name) = name {
        https = https.with_server_name_resolver(FixedServerNameResolver::new(name));
    }
    let https = https.enable_http1();
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_connect_timeout(config.connect_timeout);
    let connector = match config.proxy_url.clone() {
        None => erase(tcp),
        Some(proxy) => match proxy.scheme_str() {
            Some("socks5" | "socks5h") => erase(SocksV5::new(proxy, tcp)),
            Some("http" | "https") => {
                let login = login(&proxy, &config.cluster_url);
                let mut tunnel = Tunnel::new(proxy, HttpsConnector::from((tcp, tls)));
                if let Some(login) = login {
                    tunnel = tunnel.with_auth(login);
                }
                erase(tunnel)
            }
            _ => {
                let proxy_url = Box::new(proxy);
                return Err(Error::ProxyProtocolUnsupported { proxy_url });
            }
        },
    };
    client(https.wrap_connector(connector), &config)
}

/// The `Proxy-Authorization` header for the user and password in a proxy's URL.
fn login(proxy: &Uri, server: &Uri) -> Option<http::HeaderValue> {
    let matcher = Matcher::builder().all(proxy.to_string()).build_lossy();
    matcher.intercept(server)?.basic_auth().cloned()
}

/// A connection to the server or through a proxy.
trait Route: Read + Write + Connection + Unpin + Send {}

impl<S: Read + Write + Connection + Unpin + Send> Route for S {}

impl Connection for Box<dyn Route> {
    fn connected(&self) -> Connected {
        (**self).connected()
    }
}

/// One type for all routes, so that hyper's client is compiled once.
type Connector = BoxCloneSyncService<Uri, Box<dyn Route>, BoxError>;

fn erase<C>(connector: C) -> Connector
where
    C: Service<Uri, Response: Route + 'static, Error: Into<BoxError>, Future: Send + 'static>,
    C: Clone + Send + Sync + 'static,
{
    let boxed = connector.map_response(|stream| Box::new(stream) as Box<dyn Route>);
    Connector::new(boxed.map_err(Into::into))
}

fn client(connector: HttpsConnector<Connector>, config: &Config) -> Result<Client, Error> {
    let http = hyper_util::client::legacy::Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        // Each warning is a header, and hyper accepts only 100.
        .http1_max_headers(16_384)
        .build::<_, Body>(connector);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(http);
    Ok(Client::new(service, config.default_namespace.clone()))
}
