//! Fetches an image's documents and blobs from a registry or its mirrors.
//!
//! Every document and blob is checked against its digest before it is kept or parsed.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::header::{ACCEPT, RANGE};
use http::{HeaderMap, HeaderValue, Method};
use pintle_progress::RetryLimits;
use pintle_reason as reason;
use reqwest::Response;

use super::access::{self, Granted};
use super::client::{self, Backoff, Client, Failure, Kind, Retry};
use super::config::ImageConfig;
use super::digest::Digest;
use super::error::ImageError;
use super::fetch::{Count, Fetch, MAX_MANIFEST_BYTES, Remote};
use super::from_peers::FromPeers;
use super::hosts::{self, Endpoint, RegistryError, tls};
use super::install::{Installation, Installer};
use super::lease::Lease;
use super::manifest::{self, Descriptor};
use super::partial::Partial;
use super::reference::Reference;
use super::tally::Tally;
use super::types::RegistryLogin;
use super::{blocking, login};
use pintle_util::error::chain;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const READ_TIMEOUT: Duration = Duration::from_mins(1);
/// Both grow for a host with each pull that they end: a congested link delays the handshake, and a pull-through cache
/// may be silent until it has the whole blob.
static LIMITS: RetryLimits = RetryLimits::new();

/// Downloads and unpacks an image, trying each endpoint with each of its logins. Also
/// returns the credentials that were needed. Once the name is resolved, `peers` are asked for the content.
pub(super) async fn fetch(
    config: &ImageConfig,
    installer: &Installer,
    reference: &Reference,
    logins: &[RegistryLogin],
    peers: Option<&FromPeers<'_>>,
) -> Result<(Installation, Granted), ImageError> {
    let endpoints = hosts::endpoints(&config.registries, reference)
        .map_err(|error| settings_error(reference, &reference.registry, &error))?;
    let mut errors = Vec::new();
    for (position, endpoint) in endpoints.iter().enumerate() {
        let is_last = position + 1 == endpoints.len();
        let (http, own_login) = match connect(config, endpoint, reference, is_last).await {
            Ok(connected) => connected,
            Err(error) => {
                errors.push(error);
                continue;
            }
        };
        for login in candidates(logins, endpoint, own_login.as_ref()) {
            let source = Source {
                client: Client::new(&http, endpoint, login),
                lease: &installer.lease,
                tally: &installer.tally,
                reference,
            };
            let retry = if is_last {
                Retry::Transient
            } else {
                Retry::Throttled
            };
            let result = Box::pin(source.fetch(retry, installer, peers)).await;
            if result.as_ref().is_err_and(|error| !error.is_interruption()) {
                let lease = Arc::clone(&installer.lease);
                blocking(move || {
                    lease.abandon_downloads();
                    Ok(())
                })
                .await?;
            }
            match result {
                Ok(image) => {
                    let granted = granted(endpoint, source.client.used_login());
                    let failed = |error| settings_error(reference, &endpoint.host(), &error);
                    return Ok((image, granted.map_err(failed)?));
                }
                Err(error) if error.is_local() => return Err(error),
                Err(error) => {
                    let host = endpoint.host();
                    tracing::debug!(%reference, host, error = error.message(), "pull failed");
                    errors.push(error);
                }
            }
            if source.client.used_login().is_none() {
                break;
            }
        }
    }
    if let Some(peers) = peers
        && is_refusal(&errors, peers.confirmed().is_some())
    {
        peers.deny();
    }
    Err(combine(reference, errors))
}

/// Whether the failed attempts of a pull amount to a decision against it, as opposed to an outage or damage.
fn is_refusal(errors: &[ImageError], is_resolved: bool) -> bool {
    // A mirror may lack an image or a login, so only its policy counts.
    let is_blocked = errors
        .iter()
        .any(|it| matches!(it, ImageError::Refused { .. }));
    match errors.last() {
        Some(ImageError::Unauthorized { .. }) => true,
        // A registry that resolves a name and lacks one of its blobs is damaged.
        Some(ImageError::RegistryNotFound { .. }) if !is_resolved => true,
        _ => is_blocked,
    }
}

/// Asks the registry or a mirror for the digest of a reference, and downloads no image. `None` if none says it.
pub async fn resolve(
    config: &ImageConfig,
    reference: &Reference,
    logins: &[RegistryLogin],
) -> Option<Digest> {
    for endpoint in &hosts::endpoints(&config.registries, reference).ok()? {
        let Ok((http, own_login)) = connect(config, endpoint, reference, false).await else {
            continue;
        };
        for login in candidates(logins, endpoint, own_login.as_ref()) {
            let (client, object) = (Client::new(&http, endpoint, login), object(reference));
            let head = client.request(Method::HEAD, &object, accept_manifests());
            let Ok(response) = Box::pin(head).await else {
                continue;
            };
            if let Some(digest) = content_digest(&response) {
                return Some(digest);
            }
            let get = client.request(Method::GET, &object, accept_manifests());
            let bytes = client::read_up_to(Box::pin(get).await.ok()?, MAX_MANIFEST_BYTES).await;
            return Some(Digest::of(&bytes.ok()?));
        }
    }
    None
}

/// The logins to try at an endpoint, in order.
fn candidates<'a>(
    logins: &'a [RegistryLogin],
    endpoint: &Endpoint,
    own: Option<&'a RegistryLogin>,
) -> Vec<Option<&'a RegistryLogin>> {
    let matching = login::matching(logins, &endpoint.name).into_iter();
    let mut candidates: Vec<_> = matching.chain(own).map(Some).collect();
    if candidates.is_empty() {
        candidates.push(None);
    }
    candidates
}

fn granted(endpoint: &Endpoint, login: Option<&RegistryLogin>) -> Result<Granted, RegistryError> {
    let mut granted = Granted::default();
    match login {
        Some(login) if login.secret_uid.is_some() => granted.secret = access::grants(login),
        Some(login) => granted.node.push(access::node_token(login)),
        None => granted.node.extend(endpoint.settings.certificate_token()?),
    }
    Ok(granted)
}

/// The path of a reference's manifest within its repository.
fn object(Reference { digest, tag, .. }: &Reference) -> String {
    let target = digest.as_ref().map(Digest::to_string).or(tag.clone());
    format!("manifests/{}", target.unwrap_or_default())
}

fn content_digest(response: &Response) -> Option<Digest> {
    client::header(response, "docker-content-digest")?
        .parse()
        .ok()
}

/// Reads the endpoint's files and the system's CA bundle, which may be absent.
async fn connect(
    config: &ImageConfig,
    endpoint: &Endpoint,
    reference: &Reference,
    is_last: bool,
) -> Result<(reqwest::Client, Option<RegistryLogin>), ImageError> {
    let (endpoint, reference) = (endpoint.clone(), reference.clone());
    let mut timeouts = [CONNECT_TIMEOUT, config.read_timeout.unwrap_or(READ_TIMEOUT)];
    // A dead mirror must not hold up the endpoints after it for longer and longer.
    if is_last {
        timeouts = timeouts.map(|first| LIMITS.limit(&endpoint.host(), first));
    }
    blocking(move || {
        let host = endpoint.host();
        let failed = |error: &dyn std::error::Error| settings_error(&reference, &host, error);
        let system = pintle_tls::system_roots();
        let tls = tls::config(&endpoint.settings, system).map_err(|error| failed(&error))?;
        let login = endpoint.settings.login(&host);
        let login = login.map_err(|error| failed(&error))?;
        let http = client::connections(tls, timeouts);
        Ok((http.map_err(|error| failed(&error))?, login))
    })
    .await
}

fn settings_error(reference: &Reference, host: &str, error: &dyn std::error::Error) -> ImageError {
    ImageError::Registry {
        reference: reference.to_string(),
        message: format!("{host}: {}", chain(error)),
    }
}

/// One error that reports every attempt.
fn combine(reference: &Reference, mut errors: Vec<ImageError>) -> ImageError {
    if errors.len() == 1 {
        return errors.remove(0);
    }
    let mut messages: Vec<String> = errors
        .into_iter()
        .map(|error| match error {
            ImageError::RegistryNotFound { message, .. }
            | ImageError::Unauthorized { message, .. }
            | ImageError::Refused { message, .. }
            | ImageError::Registry { message, .. } => message,
            other => chain(&other),
        })
        .collect();
    messages.dedup();
    ImageError::Registry {
        reference: reference.to_string(),
        message: messages.join("; "),
    }
}

/// One attempt at a pull: one endpoint, one login.
struct Source<'a> {
    client: Client<'a>,
    lease: &'a Arc<Lease>,
    tally: &'a Tally,
    reference: &'a Reference,
}

impl Remote for Source<'_> {
    fn manifest<'a>(&'a self, digest: &'a Digest) -> BoxFuture<'a, Result<Vec<u8>, ImageError>> {
        Box::pin(self.manifest_by_digest(digest))
    }

    fn blob<'a>(
        &'a self,
        blob: &'a Descriptor,
        count: Count<'a>,
    ) -> BoxFuture<'a, Result<(), ImageError>> {
        Box::pin(self.download(blob, count))
    }
}

impl Source<'_> {
    async fn fetch(
        &self,
        retry: Retry,
        installer: &Installer,
        peers: Option<&FromPeers<'_>>,
    ) -> Result<Installation, ImageError> {
        let digest = self.resolve(retry).await?;
        if let Some(peers) = peers
            && let Some(image) = Box::pin(peers.fetch_confirmed(&digest)).await?
        {
            return Ok(image);
        }
        let fetch = Fetch {
            remote: self,
            installer,
            reference: self.reference,
            is_confirmed: true,
        };
        let top = self.manifest_by_digest(&digest).await?;
        Box::pin(fetch.image(top)).await
    }

    /// The digest that the reference has now.
    async fn resolve(&self, retry: Retry) -> Result<Digest, ImageError> {
        let (digest, object) = (&self.reference.digest, object(self.reference));
        let mut backoff = Backoff::new(retry);
        // A HEAD proves access and names the current digest, and rate limits do not count it.
        let head = self
            .client
            .request(Method::HEAD, &object, accept_manifests());
        let confirmed = match head.await {
            Ok(response) => digest.clone().or_else(|| content_digest(&response)),
            // Only the response to a GET has a body that explains the failure.
            Err(failure)
                if matches!(
                    failure.kind,
                    Kind::NotFound | Kind::Denied | Kind::Refused | Kind::Other
                ) =>
            {
                None
            }
            Err(failure) => {
                self.wait(&mut backoff, failure).await?;
                None
            }
        };
        if let Some(digest) = confirmed {
            return Ok(digest);
        }
        let bytes = self.get_manifest(&object, digest.as_ref(), backoff).await?;
        manifest::document(&bytes)?;
        let digest = Digest::of(&bytes);
        self.lease.write_blob(&digest, &bytes)?;
        Ok(digest)
    }

    async fn manifest_by_digest(&self, digest: &Digest) -> Result<Vec<u8>, ImageError> {
        if self.lease.has_document(digest) {
            return self.lease.read_document(digest);
        }
        let (object, backoff) = (
            format!("manifests/{digest}"),
            Backoff::new(Retry::Unreachable),
        );
        self.get_manifest(&object, Some(digest), backoff).await
    }

    async fn get_manifest(
        &self,
        object: &str,
        expected: Option<&Digest>,
        mut backoff: Backoff,
    ) -> Result<Vec<u8>, ImageError> {
        let bytes = loop {
            let body = match self
                .client
                .request(Method::GET, object, accept_manifests())
                .await
            {
                Ok(response) => client::read_up_to(response, MAX_MANIFEST_BYTES).await,
                Err(failure) => Err(failure),
            };
            match body {
                Ok(bytes) => break bytes,
                Err(failure) => self.wait(&mut backoff, failure).await?,
            }
        };
        (self.tally).add_registry(&self.client.host(), bytes.len() as u64);
        if bytes.len() > MAX_MANIFEST_BYTES {
            return Err(ImageError::TooLarge {
                what: format!("manifest of \"{}\"", self.reference),
                limit: MAX_MANIFEST_BYTES as u64,
            });
        }
        if let Some(expected) = expected {
            self.verify("manifest", expected, &Digest::of(&bytes))?;
        }
        Ok(bytes)
    }

    /// Downloads a blob, or the rest of it if an earlier pull has begun it.
    async fn download(&self, blob: &Descriptor, count: Count<'_>) -> Result<(), ImageError> {
        let object = format!("blobs/{}", blob.digest);
        let url = self.client.url(&object);
        let mut partial = Partial::open(self.lease, url.as_str(), blob).await?;
        let resumed = partial.length;
        if resumed > 0 {
            count(resumed);
        }
        self.complete(&mut partial, &object, blob, count).await?;
        // A power failure may have damaged what the earlier pull wrote.
        if resumed > 0 && partial.digest() != blob.digest {
            partial.delete()?;
            partial = Partial::open(self.lease, url.as_str(), blob).await?;
            self.complete(&mut partial, &object, blob, &|_| {}).await?;
        }
        if let Err(error) = self.verify("blob", &blob.digest, &partial.digest()) {
            partial.delete()?;
            return Err(error);
        }
        partial.keep(self.lease, &blob.digest).await
    }

    /// Requests the rest of a blob, again where a connection broke for as long as that makes progress.
    async fn complete(
        &self,
        partial: &mut Partial,
        object: &str,
        blob: &Descriptor,
        count: Count<'_>,
    ) -> Result<(), ImageError> {
        let host = self.client.host();
        let count = |bytes| {
            self.tally.add_registry(&host, bytes);
            count(bytes);
        };
        let mut backoff = Backoff::new(Retry::Unreachable);
        while partial.length < blob.size {
            let before = partial.length;
            let mut headers = HeaderMap::new();
            if before > 0
                && let Ok(range) = HeaderValue::from_str(&format!("bytes={before}-"))
            {
                headers.insert(RANGE, range);
            }
            let failure = match self.client.request(Method::GET, object, headers).await {
                Ok(response) => partial.append(response, blob.size, &count).await?,
                Err(failure) => Some(failure),
            };
            if partial.length > before {
                backoff = Backoff::new(Retry::Unreachable);
            }
            let Some(mut failure) = failure else {
                continue;
            };
            // The server may refuse ranges, so the next pull must not ask for one.
            if failure.kind == Kind::Other {
                partial.delete()?;
            }
            failure.message = format!("failed to download {}: {}", blob.digest, failure.message);
            self.wait(&mut backoff, failure).await?;
        }
        Ok(())
    }

    fn verify(&self, what: &str, expected: &Digest, actual: &Digest) -> Result<(), ImageError> {
        if expected == actual {
            return Ok(());
        }
        Err(ImageError::DigestMismatch {
            what: format!("{what} of \"{}\"", self.reference),
            expected: expected.to_string(),
            actual: actual.to_string(),
        })
    }

    /// Waits for the next attempt, or turns the failure into the pull's error.
    async fn wait(&self, backoff: &mut Backoff, failure: Failure) -> Result<(), ImageError> {
        let Err(failure) = backoff.wait(failure).await else {
            return Ok(());
        };
        if failure.is_timeout {
            LIMITS.back_off(&self.client.host());
        }
        let Failure { kind, message, .. } = failure;
        let reference = self.reference.to_string();
        Err(match kind {
            Kind::NotFound => ImageError::RegistryNotFound { reference, message },
            Kind::Refused => ImageError::Refused {
                reference,
                message: reason::PULL_REFUSED.with([&message]),
            },
            Kind::Denied => ImageError::Unauthorized {
                reference,
                message: reason::PULL_DENIED.with([&message]),
            },
            _ => ImageError::Registry { reference, message },
        })
    }
}

fn accept_manifests() -> HeaderMap {
    HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(manifest::ACCEPTED))])
}
