//! One `podCertificate` source: its current credential, and the request for the next.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{PodCertificateRequest, PodCertificateRequestSpec};
use k8s_openapi::api::core::v1::{Pod, PodCertificateProjection, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference, Time};
use k8s_openapi::jiff::Timestamp;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::certificates::{DENIED, ISSUED, normalize, outcome};
use pintle_util::error::chain;
use pintle_util::pem;
use pintle_view::clock;

use super::Files;
use super::key::{self, Key};
use crate::pod::Warn;
use crate::{CertificateError, Volumes};

/// The wait before a failed rotation is tried again doubles from the first of these to the second. A new agent's first
/// attempt usually precedes its session.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_secs(30);
/// How long after `beginRefreshAt` a rotation is reported as overdue.
const OVERDUE: Duration = Duration::from_mins(10);
/// The pod worker takes a later time for a clock that was set back.
const MAX_SLEEP: Duration = Duration::from_hours(24);

pub(super) struct Context<'a> {
    pub owner: &'a Volumes,
    pub pod: &'a Pod,
    pub warn: &'a Warn<'a>,
}

pub(super) struct Source {
    projection: PodCertificateProjection,
    current: Option<Credential>,
    next: Next,
    /// When to repeat a rotation that failed.
    retry_at: Option<Timestamp>,
    /// The wait after the next failure.
    backoff: Duration,
}

struct Credential {
    files: Files,
    refresh_at: Timestamp,
    /// The time, reason and message of the Events that are due unless it is replaced by then.
    warnings: Vec<(Timestamp, &'static str, &'static str)>,
}

/// How far the next credential is.
enum Next {
    Idle,
    /// The key has no request, or its request was deleted.
    Generated(Arc<Key>),
    /// The request of this name waits for its signer.
    Requested(Arc<Key>, String),
    /// As with the kubelet, a denial or failure is final.
    Refused(String),
}

impl Credential {
    fn new(files: Files, refresh_at: Timestamp, expiry: Option<Timestamp>) -> Self {
        let mut warnings = vec![(
            clock::add(refresh_at, OVERDUE),
            "CertificateOverdueForRefresh",
            "PodCertificate refresh overdue",
        )];
        warnings.extend(expiry.map(|at| (at, "CertificateExpired", "PodCertificate expired")));
        Self {
            files,
            refresh_at,
            warnings,
        }
    }
}

impl Source {
    /// Adopts the files that an earlier agent has written to `directory`, if there are any.
    pub(super) fn new(
        projection: &PodCertificateProjection,
        directory: &Path,
        now: Timestamp,
    ) -> Self {
        let read = |(path, _): (String, String)| {
            let content = std::fs::read_to_string(directory.join(&path)).ok()?;
            Some((path, content))
        };
        let found: Option<Files> = files(projection, "", "").into_iter().map(read).collect();
        let current = found.filter(|files| !files.is_empty()).map(|files| {
            let expiry = files.iter().find_map(|(_, content)| expiry(content));
            Credential::new(files, now, expiry)
        });
        Self {
            projection: projection.clone(),
            current,
            next: Next::Idle,
            retry_at: None,
            backoff: FIRST_RETRY,
        }
    }

    /// Does what is due, and returns the files. A pod keeps those that it has, whatever fails.
    pub(super) async fn files(&mut self, context: &Context<'_>) -> Result<Files, CertificateError> {
        let now = context.owner.clock.now();
        self.retry_at = None;
        if (self.current.as_ref()).is_none_or(|current| current.refresh_at <= now) {
            match self.obtain(context).await {
                Ok(issued) => {
                    (self.current, self.next) = (Some(issued), Next::Idle);
                    self.backoff = FIRST_RETRY;
                }
                Err(error) if self.current.is_none() => return Err(error),
                Err(CertificateError::Pending { .. } | CertificateError::Refused(_)) => {}
                Err(error) => {
                    let pod = pintle_view::pod::key(&context.pod.metadata);
                    let error = chain(&error);
                    tracing::warn!(pod, error, "failed to rotate a pod certificate");
                    self.retry_at = Some(clock::add(now, self.backoff));
                    self.backoff = RETRY.min(2 * self.backoff);
                }
            }
        }
        let Some(current) = &mut self.current else {
            return Ok(Files::new());
        };
        for (_, reason, message) in current.warnings.extract_if(.., |warning| warning.0 <= now) {
            (context.warn)(reason, message.to_owned());
        }
        Ok(current.files.clone())
    }

    /// When [`Self::files`] has something to do, unless the request changes before.
    pub(super) fn due(&self, now: Timestamp) -> Option<Timestamp> {
        let current = self.current.as_ref()?;
        let is_idle = matches!(self.next, Next::Idle);
        let rotation = self.retry_at.or(is_idle.then_some(current.refresh_at));
        let warnings = current.warnings.iter().map(|warning| warning.0);
        let due = warnings.chain(rotation).min()?;
        Some(due.min(clock::add(now, MAX_SLEEP)))
    }

    async fn obtain(&mut self, context: &Context<'_>) -> Result<Credential, CertificateError> {
        if let Next::Requested(key, name) = &self.next {
            let key = key.clone();
            match read_request(context, name, &key).await? {
                Some(request) => return self.complete(context, &request, &key),
                None => self.next = Next::Generated(key),
            }
        }
        let key = match &self.next {
            Next::Refused(why) => return Err(CertificateError::Refused(why.clone())),
            Next::Generated(key) | Next::Requested(key, _) => key.clone(),
            Next::Idle => Arc::new(key::generate(self.projection.key_type.clone()).await?),
        };
        self.next = Next::Generated(key.clone());
        let request = create_request(context, &self.projection, &key).await?;
        let name = request.name().to_owned();
        self.next = Next::Requested(key.clone(), name);
        self.complete(context, &request, &key)
    }

    /// The credential of a request, if it is issued.
    fn complete(
        &mut self,
        context: &Context<'_>,
        request: &PodCertificateRequest,
        key: &Key,
    ) -> Result<Credential, CertificateError> {
        let name = pintle_view::pod::key(&request.metadata);
        let (Some(status), Some(condition)) = (&request.status, outcome(request)) else {
            return Err(CertificateError::Pending {
                signer: request.spec.signer_name.clone(),
                request: name,
            });
        };
        if condition.type_ != ISSUED {
            let (kind, reason, message) = (&condition.type_, &condition.reason, &condition.message);
            let verb = if kind == DENIED {
                "was denied"
            } else {
                "failed"
            };
            let event = format!(
                "PodCertificateRequest {name} {verb}, reason={reason:?}, message={message:?}"
            );
            (context.warn)(kind, event);
            let why = format!(
                "{}: reason={reason:?} message={message:?}",
                kind.to_lowercase()
            );
            self.next = Next::Refused(why.clone());
            return Err(CertificateError::Refused(why));
        }
        let chain = normalize(&[status.certificate_chain.as_deref().unwrap_or_default()]);
        let time = |time: &Option<Time>| time.as_ref().map(|time| time.0);
        // A node whose clock is ahead must not request certificates in a loop.
        let earliest = clock::add(context.owner.clock.now(), RETRY);
        let refresh_at = time(&status.begin_refresh_at).map_or(earliest, |at| at.max(earliest));
        let files = files(&self.projection, &key.private, &chain);
        Ok(Credential::new(files, refresh_at, time(&status.not_after)))
    }
}

fn files(projection: &PodCertificateProjection, key: &str, chain: &str) -> Files {
    [
        (&projection.credential_bundle_path, [key, chain].concat()),
        (&projection.key_path, key.to_owned()),
        (&projection.certificate_chain_path, chain.to_owned()),
    ]
    .into_iter()
    .filter_map(|(path, content)| Some((path.clone().filter(|path| !path.is_empty())?, content)))
    .collect()
}

/// The end of the validity of a file's first certificate.
fn expiry(content: &str) -> Option<Timestamp> {
    let blocks = pem::blocks(content);
    let leaf = (blocks.iter()).find(|block| block.label == pem::CERTIFICATE)?;
    let (_, leaf) = x509_parser::parse_x509_certificate(&leaf.der).ok()?;
    Timestamp::from_second(leaf.validity().not_after.timestamp()).ok()
}

/// `None` if the request for this key has been deleted.
async fn read_request(
    Context { owner, pod, .. }: &Context<'_>,
    name: &str,
    key: &Key,
) -> Result<Option<Arc<PodCertificateRequest>>, CertificateError> {
    let namespace = pod.metadata.namespace.as_deref();
    let request = match (owner.state).certificate_request(namespace.unwrap_or_default(), name) {
        Some(request) => request,
        // The view may only be behind.
        None => match owner.control_plane.get(namespace, name).await {
            Ok(request) => Arc::new(request),
            Err(error) if error.is_gone() => return Ok(None),
            Err(error) => {
                return Err(CertificateError::Api(
                    "get the PodCertificateRequest",
                    error,
                ));
            }
        },
    };
    Ok((request.spec.stub_pkc_s10_request.0 == key.request).then_some(request))
}

async fn create_request(
    Context { owner, pod, .. }: &Context<'_>,
    projection: &PodCertificateProjection,
    key: &Key,
) -> Result<PodCertificateRequest, CertificateError> {
    let identity = |meta: &ObjectMeta| {
        let field = |field: &Option<String>| field.clone().unwrap_or_default();
        (field(&meta.name), field(&meta.uid))
    };
    let node = owner.state.node().ok_or(CertificateError::NoNode)?;
    let namespace = pod.metadata.namespace.as_deref();
    let account = (pod.spec.as_ref()).and_then(|spec| spec.service_account_name.as_deref());
    let account: ServiceAccount = (owner.control_plane)
        .get(namespace, account.unwrap_or("default"))
        .await
        .map_err(|error| CertificateError::Api("get the pod's ServiceAccount", error))?;
    let (pod_name, pod_uid) = identity(&pod.metadata);
    let (service_account_name, service_account_uid) = identity(&account.metadata);
    let (node_name, node_uid) = identity(&node.metadata);
    let request = PodCertificateRequest {
        metadata: ObjectMeta {
            namespace: namespace.map(str::to_owned),
            generate_name: Some("req-".to_owned()),
            owner_references: Some(vec![OwnerReference {
                api_version: "v1".to_owned(),
                kind: "Pod".to_owned(),
                name: pod_name.clone(),
                uid: pod_uid.clone(),
                ..OwnerReference::default()
            }]),
            ..ObjectMeta::default()
        },
        spec: PodCertificateRequestSpec {
            signer_name: projection.signer_name.clone(),
            max_expiration_seconds: projection.max_expiration_seconds,
            unverified_user_annotations: projection.user_annotations.clone(),
            stub_pkc_s10_request: ByteString(key.request.clone()),
            pod_name,
            pod_uid,
            service_account_name,
            service_account_uid,
            node_name,
            node_uid,
        },
        status: None,
    };
    (owner.control_plane.create(&request).await)
        .map_err(|error| CertificateError::Api("create a PodCertificateRequest", error))
}
