//! [`Api`] over HTTPS, configured by kubeconfig files.
//!
//! kube-client provides the transport: client certificates, tokens and credential plugins.

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use kube_client::client::{AuthError, Body};
use kube_client::config::Kubeconfig;
use pintle_progress::Progress;
use tokio::time::timeout;

use crate::{Api, ApiError, ApiPath, ByteStream};

mod kubeconfig;
mod transport;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// For the headers of a response, and for each chunk of one that is not a stream.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_BODY_BYTES: usize = 256 << 20;
const MAX_ERROR_BYTES: usize = 64 << 10;

/// The API server of one kubeconfig context.
pub struct Client {
    transport: kube_client::Client,
    server: String,
    context: String,
}

/// Why kubeconfig files yield no client.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// A file is missing, unreadable or malformed.
    #[error("failed to load kubeconfig {}: {reason}", path.display())]
    Load {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// No context was given, and none is current.
    #[error("the kubeconfig has no current-context: pass --context")]
    NoContext,
    /// The context does not exist.
    #[error("the kubeconfig has no context {context:?}")]
    UnknownContext {
        /// Its name.
        context: String,
    },
    /// The context's cluster or credentials cannot be used.
    #[error("failed to use context {context:?}: {reason}")]
    Context {
        /// Its name.
        context: String,
        /// What is wrong with it.
        reason: String,
    },
}

impl Client {
    /// Merges the files as kubectl does: the first to define something wins. Runs the context's
    /// credential plugin, but sends no request.
    #[expect(
        clippy::unused_async,
        reason = "kube-client spawns a task, so the caller must be in a runtime"
    )]
    pub async fn connect(
        kubeconfigs: &[PathBuf],
        context: Option<&str>,
    ) -> Result<Self, ConnectError> {
        let mut merged = Kubeconfig::default();
        for path in kubeconfigs {
            merged = kubeconfig::merge(merged, path).map_err(|reason| ConnectError::Load {
                path: path.clone(),
                reason,
            })?;
        }
        let current = merged.current_context.as_deref();
        let context = context.or(current).filter(|name| !name.is_empty());
        let context = context.ok_or(ConnectError::NoContext)?.to_owned();
        let Some(named) = merged.contexts.iter().find(|named| named.name == context) else {
            return Err(ConnectError::UnknownContext { context });
        };
        let unusable = |reason| ConnectError::Context {
            context: context.clone(),
            reason,
        };
        let entry = named.context.clone().unwrap_or_default();
        let cluster = merged.clusters.iter().find(|it| it.name == entry.cluster);
        let Some(mut cluster) = cluster.and_then(|it| it.cluster.clone()) else {
            return Err(unusable(format!(
                "the kubeconfig has no cluster {:?}",
                entry.cluster
            )));
        };
        let roots = transport::take_roots(&mut cluster)
            .map_err(|error| unusable(format!("failed to load certificate-authority: {error}")))?;
        let user = (merged.auth_infos.iter()).find(|it| Some(&it.name) == entry.user.as_ref());
        let user = user.and_then(|it| it.auth_info.clone()).unwrap_or_default();
        let mut config =
            transport::config(cluster, user).map_err(|error| unusable(error.to_string()))?;
        if let Some(namespace) = entry.namespace {
            config.default_namespace = namespace;
        }
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        let url = config.cluster_url.to_string();
        let transport = transport::build(config, roots);
        Ok(Self {
            transport: transport.map_err(|error| unusable(reason(&error)))?,
            server: url.trim_end_matches('/').to_owned(),
            context,
        })
    }

    /// The context's namespace, or `default`.
    pub fn namespace(&self) -> &str {
        self.transport.default_namespace()
    }

    /// The server's URL.
    pub fn server(&self) -> &str {
        &self.server
    }

    /// The context's name.
    pub fn context(&self) -> &str {
        &self.context
    }

    /// The HTTP client with the context's credentials, for a command that writes.
    pub fn transport(&self) -> kube_client::Client {
        self.transport.clone()
    }

    async fn send(&self, path: &ApiPath) -> Result<ByteStream, ApiError> {
        let request = http::Request::get(path.to_uri()?)
            .header(http::header::ACCEPT, path.accept())
            .header(
                http::header::USER_AGENT,
                concat!("pintle/", env!("CARGO_PKG_VERSION")),
            )
            .body(Body::empty())
            .map_err(|error| unreachable(&self.server, error.to_string()))?;
        let response = self.transport.send(request).await;
        let response = response.map_err(|error| unreachable(&self.server, reason(&error)))?;
        let (status, server) = (response.status(), self.server.clone());
        let chunks = response.into_body().into_data_stream();
        let body = chunks
            .map_err(move |error| unreachable(&server, reason(&error)))
            .boxed();
        if status.is_success() {
            return Ok(body);
        }
        let body = collect(body, MAX_ERROR_BYTES).await.unwrap_or_default();
        Err(ApiError::from_response(status.as_u16(), &body))
    }

    fn timed_out(&self) -> ApiError {
        let seconds = REQUEST_TIMEOUT.as_secs();
        unreachable(&self.server, format!("no response within {seconds} s"))
    }
}

#[async_trait]
impl Api for Client {
    async fn get(&self, path: &ApiPath) -> Result<Bytes, ApiError> {
        let progress = Progress::default();
        let whole = async {
            let (chunks, progress) = (self.send(path).await?, progress.clone());
            progress.advance();
            let chunks = chunks.inspect(move |_| progress.advance());
            collect(chunks.boxed(), MAX_BODY_BYTES).await
        };
        let body = progress.timeout(REQUEST_TIMEOUT, whole).await;
        body.unwrap_or_else(|_| Err(self.timed_out()))
    }

    async fn stream(&self, path: &ApiPath) -> Result<ByteStream, ApiError> {
        let body = timeout(REQUEST_TIMEOUT, self.send(path)).await;
        body.unwrap_or_else(|_| Err(self.timed_out()))
    }
}

async fn collect(mut chunks: ByteStream, max: usize) -> Result<Bytes, ApiError> {
    let mut body = BytesMut::new();
    while let Some(chunk) = chunks.try_next().await? {
        if body.len() + chunk.len() > max {
            return Err(ApiError::Decode {
                what: "the response".to_owned(),
                reason: format!("it is longer than {max} bytes"),
            });
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body.freeze())
}

fn unreachable(server: &str, reason: String) -> ApiError {
    ApiError::Unreachable {
        server: server.to_owned(),
        reason,
    }
}

fn reason(error: &kube_client::Error) -> String {
    let auth = match error {
        kube_client::Error::Auth(error) => Some(error),
        kube_client::Error::Service(error) => error.downcast_ref::<AuthError>(),
        _ => None,
    };
    match auth {
        // The library's messages quote the plugin's output, which can hold a token.
        Some(AuthError::AuthExecRun { out, .. }) => {
            format!("the credential plugin failed with {}", out.status)
        }
        Some(AuthError::AuthExecParse(_)) => {
            "the credential plugin did not print an ExecCredential".to_owned()
        }
        Some(AuthError::AuthExecStart(error)) => {
            format!("failed to start the credential plugin: {error}")
        }
        Some(error) => error.to_string(),
        None => root_cause(error),
    }
}

/// The first line of the innermost error. The outer ones name layers of the HTTP stack, and further
/// lines quote the kubeconfig, with its keys.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    let message = pintle_util::error::root_cause(error).to_string();
    message.lines().next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    async fn connect(kubeconfig: &str, context: Option<&str>) -> Result<Client, ConnectError> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config");
        std::fs::write(&path, kubeconfig).unwrap();
        Client::connect(&[path], context).await
    }

    /// The CA is empty, so that the host's trust store is not needed.
    fn kubeconfig(listener: &TcpListener, user: &str) -> String {
        let address = listener.local_addr().unwrap();
        format!(
            "current-context: x
clusters: [{{name: c, cluster: {{server: 'http://{address}', certificate-authority-data: Cg==}}}}]
contexts: [{{name: x, context: {{cluster: c, user: u, namespace: shop}}}}]
users: [{{name: u, user: {user}}}]"
        )
    }

    /// Answers one request and returns its head.
    async fn answer(listener: &TcpListener, status: u16, body: &str) -> String {
        respond(listener.accept().await.unwrap().0, status, body).await
    }

    async fn respond(
        socket: impl AsyncRead + AsyncWrite + Unpin,
        status: u16,
        body: &str,
    ) -> String {
        let mut socket = BufReader::new(socket);
        let mut head = String::new();
        while socket.read_line(&mut head).await.unwrap() > 2 {}
        let length = body.len();
        let response = format!(
            "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
        );
        socket.write_all(response.as_bytes()).await.unwrap();
        head
    }

    #[tokio::test]
    async fn requests_carry_a_plugins_token_and_failures_are_told_apart() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let user = r#"{exec: {apiVersion: client.authentication.k8s.io/v1, command: echo, args: ['{"status": {"token": "t0"}}']}}"#;
        let client = connect(&kubeconfig(&listener, user), None).await.unwrap();
        assert_eq!(client.namespace(), "shop");
        let path = ApiPath::new("/version");

        let (head, body) = tokio::join!(answer(&listener, 200, "{}"), client.get(&path));
        assert!(head.starts_with("GET /version "), "{head}");
        assert!(head.contains("Bearer t0"), "{head}");
        assert_eq!(body.unwrap(), "{}");

        let status = r#"{"message": "no"}"#;
        let (_, body) = tokio::join!(answer(&listener, 401, status), client.get(&path));
        assert!(matches!(body, Err(ApiError::Unauthorized { .. })));
        let (_, body) = tokio::join!(answer(&listener, 403, status), client.get(&path));
        assert!(body.unwrap_err().is_forbidden());

        // The listener accepts no more.
        tokio::time::pause();
        let error = client.get(&path).await.unwrap_err();
        assert!(matches!(error, ApiError::Unreachable { .. }), "{error}");
        assert!(error.to_string().contains(client.server()), "{error}");
    }

    #[tokio::test]
    async fn a_self_signed_server_is_verified_directly_and_through_a_proxy() {
        use base64::Engine as _;

        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = rcgen::CertificateParams::new(["api".to_owned()]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let own = params.self_signed(&key).unwrap();
        let key = rustls::pki_types::PrivatePkcs8KeyDer::from(key.serialize_der());
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let tls = rustls::ServerConfig::builder_with_provider(provider.into());
        let tls = tls
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        let tls = tls.with_single_cert(vec![own.der().clone()], key.into());
        let acceptor = tokio_rustls::TlsAcceptor::from(std::sync::Arc::new(tls.unwrap()));
        let broken = "-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n";
        let bundle = base64::engine::general_purpose::STANDARD.encode(own.pem() + broken);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let proxied = format!("tls-server-name: api, proxy-url: 'http://u:p%40@{address}'");
        for (settings, fault) in [
            ("tls-server-name: api", None),
            (proxied.as_str(), None),
            ("insecure-skip-tls-verify: true", None),
            ("tls-server-name: other", Some("is valid for api")),
        ] {
            let text = (kubeconfig(&listener, "{}").replace("http:", "https:"))
                .replace("Cg==", &format!("{bundle}, {settings}"));
            let client = connect(&text, None).await.unwrap();
            let server = async {
                let mut socket = listener.accept().await.unwrap().0;
                let mut first = [0];
                socket.peek(&mut first).await.unwrap();
                assert_eq!(first == *b"C", settings == proxied);
                if first == *b"C" {
                    let head = respond(&mut socket, 200, "").await;
                    assert!(head.contains("Basic dTpwQA=="), "{head}");
                }
                if let Ok(socket) = acceptor.accept(socket).await {
                    respond(socket, 200, "{}").await;
                }
            };
            let path = ApiPath::new("/version");
            match (tokio::join!(server, client.get(&path)).1, fault) {
                (Ok(body), None) => assert_eq!(body, "{}"),
                (Err(error), Some(fault)) => assert!(error.to_string().contains(fault), "{error}"),
                (found, _) => panic!("{settings}: {found:?}"),
            }
        }
    }

    #[tokio::test]
    async fn a_bad_kubeconfig_is_explained_without_its_secrets() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let plugin = "{exec: {apiVersion: client.authentication.k8s.io/v1, command: sh, args: [-c, 'echo hunter2; exit 3']}}";
        for (text, context, expected) in [
            (String::new(), None, "no current-context"),
            (kubeconfig(&listener, "{}"), Some("y"), "no context \"y\""),
            (
                kubeconfig(&listener, "{token: hunter2"),
                None,
                "failed to load kubeconfig",
            ),
            (kubeconfig(&listener, plugin), None, "exit status: 3"),
        ] {
            let error = connect(&text, context).await.err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
