//! A real kube-apiserver with its own etcd, on the loopback interface.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{env, fs};

use ::http::{Method, Request, header};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::{TlsConnector, rustls};

use super::Answer;

pub(super) const JSON: &str = "application/json";
const START_TIMEOUT: Duration = Duration::from_mins(3);

pub(super) struct KubeApiserver {
    address: SocketAddr,
    pub(super) token: String,
    idle: Mutex<Vec<SendRequest<Full<Bytes>>>>,
    /// etcd and kube-apiserver, which are killed on drop.
    children: [Child; 2],
    directory: tempfile::TempDir,
}

/// The program that `cargo xtask setup` has installed, or else the one on the PATH.
fn program(installed: &str) -> PathBuf {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let target = env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    let path = workspace.join(target).join("tools").join(installed);
    if path.exists() {
        path
    } else {
        path.file_name().unwrap().into()
    }
}

fn spawn(command: &mut Command, directory: &Path, log: &str) -> Child {
    let log = fs::File::create(directory.join(log)).unwrap();
    command.current_dir(directory).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::null());
    let child = command.stderr(log).spawn();
    child.unwrap_or_else(|error| panic!("failed to start {command:?}: {error}"))
}

impl KubeApiserver {
    /// Waits until it is ready; `None` if the program is not installed.
    pub(super) async fn start(flags: &[String]) -> Option<Self> {
        let binary = env::var_os("PINTLE_TEST_KUBE_APISERVER").map_or_else(
            || program("kubernetes-server/bin/kube-apiserver"),
            PathBuf::from,
        );
        Command::new(&binary).arg("--version").output().await.ok()?;

        let directory = tempfile::tempdir().unwrap();
        let token = uuid::Uuid::new_v4().to_string();
        let users = format!("{token},admin,,system:masters\n");
        fs::write(directory.path().join("users.csv"), users).unwrap();
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let key = key.serialize_pem() + &key.public_key_pem();
        fs::write(directory.path().join("tokens.key"), key).unwrap();
        let [client, peer, address] = [(); 3]
            .map(|()| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap())
            .map(|listener| listener.local_addr().unwrap());

        let mut etcd = Command::new(program("etcd-server/usr/bin/etcd"));
        etcd.args([
            format!("--listen-client-urls=http://{client}"),
            format!("--advertise-client-urls=http://{client}"),
            format!("--listen-peer-urls=http://{peer}"),
            format!("--initial-advertise-peer-urls=http://{peer}"),
            format!("--initial-cluster=default=http://{peer}"),
        ]);
        let mut server = Command::new(binary);
        server
            .arg(format!("--etcd-servers=http://{client}"))
            .arg(format!("--secure-port={}", address.port()))
            .args([
                "--bind-address=127.0.0.1",
                "--advertise-address=127.0.0.1",
                "--endpoint-reconciler-type=none",
                "--cert-dir=.",
                "--token-auth-file=users.csv",
                "--authorization-mode=Node,RBAC",
                "--allow-privileged",
                "--service-cluster-ip-range=10.96.0.0/16",
                "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
                "--service-account-key-file=tokens.key",
                "--service-account-signing-key-file=tokens.key",
            ])
            .args(flags);
        let mut this = Self {
            address,
            token,
            idle: Mutex::default(),
            children: [
                spawn(&mut etcd, directory.path(), "etcd.log"),
                spawn(&mut server, directory.path(), "kube-apiserver.log"),
            ],
            directory,
        };
        this.await_ready().await;
        Some(this)
    }

    async fn await_ready(&mut self) {
        let deadline = Instant::now() + START_TIMEOUT;
        for path in ["/readyz", "/api/v1/namespaces/default"] {
            loop {
                let answer = self.try_call(Method::GET, path, JSON, &Value::Null).await;
                if answer.is_ok_and(|it| it.code == 200) {
                    break;
                }
                let has_exited = |child: &mut Child| child.try_wait().unwrap().is_some();
                if self.children.iter_mut().any(has_exited) || Instant::now() > deadline {
                    let logs = ["etcd.log", "kube-apiserver.log"]
                        .map(|log| fs::read_to_string(self.directory.path().join(log)).unwrap());
                    panic!("kube-apiserver is not ready:\n{}", logs.join("\n"));
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
    }

    pub(super) async fn connect(&self) -> Fallible<SendRequest<Full<Bytes>>> {
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        // The file holds the serving certificate and its self-signed CA.
        let mut roots = rustls::RootCertStore::empty();
        let pem = fs::read(self.directory.path().join("apiserver.crt"))?;
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).flatten());
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let name = ServerName::from(self.address.ip());
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream);
        let (connection, driver) = handshake(TokioIo::new(stream.await?)).await?;
        tokio::spawn(driver.with_upgrades());
        Ok(connection)
    }

    async fn try_call(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: &Value,
    ) -> Fallible<Answer> {
        let idle = self.idle.lock().pop();
        let mut connection = match idle {
            Some(connection) if !connection.is_closed() => connection,
            _ => self.connect().await?,
        };
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, self.address.to_string())
            .header(header::AUTHORIZATION, format!("Bearer {}", self.token))
            .header(header::CONTENT_TYPE, content_type)
            .body(Full::new(Bytes::from(body)))?;
        connection.ready().await?;
        let (parts, body) = connection.send_request(request).await?.into_parts();
        let bytes = body.collect().await?.to_bytes();
        self.idle.lock().push(connection);
        Ok(Answer {
            code: parts.status.as_u16(),
            body: serde_json::from_slice(&bytes).unwrap_or_default(),
            headers: parts.headers,
        })
    }

    /// Sends a request as a member of `system:masters`. A null body is omitted.
    pub(super) async fn call(&self, method: Method, path: &str, body: &Value) -> Answer {
        self.call_as(method, path, JSON, body).await
    }

    pub(super) async fn call_as(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: &Value,
    ) -> Answer {
        // 1.34 has the mutating policies of 1.36 only as v1beta1, with the same fields.
        const GA: &str = "admissionregistration.k8s.io/v1";
        const BETA: &str = "admissionregistration.k8s.io/v1beta1";
        let is_beta = path.contains("/mutatingadmissionpolic");
        let rename = |value: &Value, from: &str, to: &str| -> Value {
            let text = value.to_string();
            serde_json::from_str(&text.replace(&format!("{from}\""), &format!("{to}\""))).unwrap()
        };
        let answer = if is_beta {
            let (path, body) = (path.replace(GA, BETA), rename(body, GA, BETA));
            let answer = self.try_call(method, &path, content_type, &body).await;
            answer.map(|answer| Answer {
                body: rename(&answer.body, BETA, GA),
                ..answer
            })
        } else {
            self.try_call(method, path, content_type, body).await
        };
        answer.unwrap_or_else(|error| panic!("failed to request {path} with {body}: {error}"))
    }
}

type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
