//! The port's serving certificate.
//!
//! Watches the addresses in this node's status, and creates a `kubelet-serving` CertificateSigningRequest for them at
//! startup, when they or the CA change and when the certificate is due. The certificate controller approves and signs it. The key
//! is never stored.

use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestSpec,
};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::RwLock;
use pintle_metrics::node::SERVER_RENEWAL_ERRORS;
use pintle_proto::admin::{Check, Health};
use pintle_util::backoff::Backoff;
use pintle_util::error::chain;
use pintle_view::{Clock, ClusterState, ControlPlane, PodChange, RequestError};
use rcgen::{CertificateParams, KeyPair};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::time::Instant;

use crate::session::identity::{self, Validity};
use crate::session::trust::NodeTrust;

/// The longest validity that is approved automatically.
const TTL_SECONDS: i32 = 24 * 60 * 60;
/// The part of the validity after which the certificate is renewed.
const DUE: std::ops::Range<f64> = 0.5..0.7;
const POLL: Backoff = Backoff::from_millis(20, 60_000);
const RETRY: Backoff = Backoff::from_millis(1_000, 300_000);

#[derive(Debug, thiserror::Error)]
enum IssueError {
    #[error("failed to create a key and its request")]
    Key(#[from] rcgen::Error),
    #[error("failed to request a serving certificate")]
    Api(#[from] RequestError),
    #[error("CertificateSigningRequest {name} was refused: {message}")]
    Refused { name: String, message: String },
    #[error(
        "invalid certificate in CertificateSigningRequest {0}: expected one for this node's key"
    )]
    Invalid(String),
}

#[derive(Default)]
struct State {
    current: Option<(Arc<CertifiedKey>, Validity)>,
    /// Why the latest request has not succeeded.
    problem: Option<String>,
}

pub(super) struct ServingCertificate {
    node_name: String,
    trust: Arc<NodeTrust>,
    control_plane: Arc<dyn ControlPlane>,
    state: RwLock<State>,
}

impl std::fmt::Debug for ServingCertificate {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("ServingCertificate")
            .finish_non_exhaustive()
    }
}

impl ResolvesServerCert for ServingCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.state
            .read()
            .current
            .as_ref()
            .map(|(key, _)| key.clone())
    }
}

impl ServingCertificate {
    pub(super) fn new(
        node_name: &str,
        trust: Arc<NodeTrust>,
        control_plane: Arc<dyn ControlPlane>,
    ) -> Self {
        Self {
            node_name: node_name.to_owned(),
            trust,
            control_plane,
            state: RwLock::default(),
        }
    }

    pub(super) fn check(&self, port: u16) -> Check {
        let state = self.state.read();
        let (health, detail) = match (&state.problem, &state.current) {
            (Some(problem), _) => (Health::Degraded, problem.clone()),
            (None, None) => (Health::Degraded, "no certificate yet".to_owned()),
            (None, Some((_, validity))) => (
                Health::Ok,
                format!("certificate expires {}", validity.until),
            ),
        };
        let hint = if health == Health::Ok {
            ""
        } else {
            "see `kubectl get csr`"
        };
        Check {
            component: "node".to_owned(),
            name: "kubelet port".to_owned(),
            health: health.into(),
            detail: format!("{port}, {detail}"),
            hint: hint.to_owned(),
        }
    }

    /// Keeps a certificate for the node's current names, until dropped.
    pub(super) async fn run(&self, state: ClusterState) {
        let mut changes = state.subscribe_pods();
        let mut names = Vec::new();
        loop {
            let changed = async {
                loop {
                    if let PodChange::Node(Some(node)) = changes.recv().await? {
                        let current = names_of(&node);
                        if current != names {
                            return Some(current);
                        }
                    }
                }
            };
            let next = tokio::select! {
                next = changed => next,
                () = self.renew(&names), if !names.is_empty() => None,
            };
            let Some(next) = next else { return };
            names = next;
        }
    }

    /// Never returns.
    async fn renew(&self, names: &[String]) {
        let mut retry = RETRY.first;
        loop {
            self.control_plane.connected().await;
            let mut rotated = self.trust.subscribe();
            match Box::pin(self.issue(names)).await {
                Ok((key, validity)) => {
                    tracing::info!(?names, until = %validity.until, "serving certificate issued");
                    let leaf = key.cert.first().cloned();
                    *self.state.write() = State {
                        current: Some((key, validity)),
                        problem: None,
                    };
                    self.trust.serving.send_replace(leaf.clone());
                    retry = RETRY.first;
                    let due = validity.part(rand::random_range(DUE));
                    // At least once, or a clock that is ahead would flood the API with requests. The timer stands
                    // still while the machine is suspended.
                    loop {
                        tokio::select! {
                            () = tokio::time::sleep(RETRY.max) => {}
                            Ok(()) = rotated.changed() => {}
                        }
                        let is_current = leaf.as_ref().is_some_and(|it| self.trust.is_current(it));
                        if !is_current || !(validity.from..due).contains(&Clock::system().now()) {
                            break;
                        }
                    }
                }
                Err(error) => {
                    SERVER_RENEWAL_ERRORS.with([]).inc();
                    let problem = chain(&error);
                    tracing::warn!("{problem}");
                    self.state.write().problem = Some(problem);
                    tokio::time::sleep(retry).await;
                    retry = RETRY.after(retry);
                }
            }
        }
    }

    async fn issue(&self, names: &[String]) -> Result<(Arc<CertifiedKey>, Validity), IssueError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name = identity::subject(&self.node_name);
        let pem = params.serialize_request(&key)?.pem()?;
        let name = format!("csr-{}-{:08x}", self.node_name, rand::random::<u32>());
        let request = CertificateSigningRequest {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                ..ObjectMeta::default()
            },
            spec: CertificateSigningRequestSpec {
                request: ByteString(pem.into_bytes()),
                signer_name: "kubernetes.io/kubelet-serving".to_owned(),
                usages: Some(vec![
                    "digital signature".to_owned(),
                    "server auth".to_owned(),
                ]),
                expiration_seconds: Some(TTL_SECONDS),
                ..CertificateSigningRequestSpec::default()
            },
            status: None,
        };
        self.control_plane.create(&request).await?;
        let pem = self.issued(&name).await?;
        let validity = identity::validity(&String::from_utf8_lossy(&pem), &self.node_name);
        let chain = CertificateDer::pem_slice_iter(&pem).flatten().collect();
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let key = CertifiedKey::from_der(chain, key, &provider)
            .ok()
            .map(Arc::new);
        key.zip(validity).ok_or(IssueError::Invalid(name))
    }

    /// Polls a request until it is decided: the session has no watch of this kind.
    async fn issued(&self, name: &str) -> Result<Vec<u8>, IssueError> {
        let (start, mut pause) = (Instant::now(), POLL.first);
        loop {
            tokio::time::sleep(pause).await;
            pause = POLL.after(pause);
            let request: CertificateSigningRequest = self.control_plane.get(None, name).await?;
            let status = request.status.unwrap_or_default();
            if let Some(pem) = status.certificate.filter(|pem| !pem.0.is_empty()) {
                return Ok(pem.0);
            }
            let mut conditions = status.conditions.into_iter().flatten();
            if let Some(refusal) = conditions.find(|it| matches!(&*it.type_, "Denied" | "Failed")) {
                return Err(IssueError::Refused {
                    name: name.to_owned(),
                    message: refusal.message.unwrap_or_default(),
                });
            }
            if start.elapsed() > POLL.max {
                let problem = format!("CertificateSigningRequest {name} is pending");
                self.state.write().problem = Some(problem);
            }
        }
    }
}

/// The node's name and InternalIPs; nothing until it has reported an address.
fn names_of(node: &Node) -> Vec<String> {
    let addresses = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    let own = addresses.filter(|it| matches!(&*it.type_, "InternalIP" | "Hostname"));
    own.map(|it| it.address.clone()).collect()
}
