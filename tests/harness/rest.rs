//! A client of the Kubernetes API that keeps its connection, as client libraries do.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Bytes;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// A client of one server.
pub struct Rest {
    server: SocketAddr,
    tls: TlsConnector,
    connection: Option<SendRequest<Full<Bytes>>>,
}

impl Rest {
    /// With the credentials of a kubeconfig, whatever server that names.
    pub fn new(kubeconfig: &Path, server: SocketAddr) -> Self {
        Self::build(kubeconfig, server, true)
    }

    /// With only the CA of a kubeconfig.
    pub fn anonymous(kubeconfig: &Path, server: SocketAddr) -> Self {
        Self::build(kubeconfig, server, false)
    }

    fn build(kubeconfig: &Path, server: SocketAddr, has_certificate: bool) -> Self {
        let text = std::fs::read_to_string(kubeconfig).expect("a kubeconfig");
        let pem = |field: &str| {
            let line = text
                .lines()
                .find_map(|line| line.trim().strip_prefix(field));
            let data = line.expect("the field").trim().trim_matches('"');
            STANDARD.decode(data).expect("base64")
        };
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let certificate =
            |field: &str| CertificateDer::from_pem_slice(&pem(field)).expect("a certificate");
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add(certificate("certificate-authority-data:"))
            .expect("a root");
        let key = PrivateKeyDer::from_pem_slice(&pem("client-key-data:")).expect("a key");
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("TLS versions")
            .with_root_certificates(roots);
        let config = if has_certificate {
            config
                .with_client_auth_cert(vec![certificate("client-certificate-data:")], key)
                .expect("a client certificate")
        } else {
            config.with_no_client_auth()
        };
        Self {
            server,
            tls: TlsConnector::from(Arc::new(config)),
            connection: None,
        }
    }

    /// Creates an empty ConfigMap; whether it was taken. If this is cancelled the next call
    /// makes a new connection.
    pub async fn create_config_map(&mut self, name: &str) -> std::io::Result<bool> {
        let object =
            format!(r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"{name}"}}}}"#);
        let request = Request::post("/api/v1/namespaces/default/configmaps")
            .header(header::CONTENT_TYPE, "application/json")
            .body(object);
        let (status, _) = self.send(request.expect("a request")).await?;
        Ok(status == StatusCode::CREATED)
    }

    /// Sends any request and reads the whole response.
    pub async fn send(&mut self, request: Request<String>) -> std::io::Result<(StatusCode, Bytes)> {
        let kept = self.connection.take();
        let mut connection = if let Some(mut kept) = kept
            && kept.ready().await.is_ok()
        {
            kept
        } else {
            self.connect().await?
        };
        let mut request = request.map(Full::from);
        let host = self.server.to_string().parse().expect("a header value");
        request.headers_mut().insert(header::HOST, host);
        let answer = connection.send_request(request).await;
        let answer = answer.map_err(std::io::Error::other)?;
        let status = answer.status();
        let body = answer.into_body().collect().await;
        let body = body.map_err(std::io::Error::other)?;
        self.connection = Some(connection);
        Ok((status, body.to_bytes()))
    }

    async fn connect(&self) -> std::io::Result<SendRequest<Full<Bytes>>> {
        let stream = TcpStream::connect(self.server).await?;
        stream.set_nodelay(true)?;
        let name = ServerName::from(self.server.ip());
        let stream = self.tls.connect(name, stream).await?;
        let made = handshake(TokioIo::new(stream)).await;
        let (connection, driver) = made.map_err(std::io::Error::other)?;
        tokio::spawn(driver);
        Ok(connection)
    }
}
