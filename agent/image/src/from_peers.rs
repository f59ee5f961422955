//! Fetches an image from the nodes that have it, one holder at a time.
//!
//! Nothing that a holder says is trusted: content is checked against its digest, and a holder cannot make an image
//! public that the pull has credentials for.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, select_ok};
use parking_lot::Mutex;
use pintle_progress::Progress;
use pintle_proto::node::blob_response::Status;
use pintle_proto::node::locate_image_response::Holder;
use pintle_proto::node::{BlobRequest, BlobResponse, LocateImageRequest, LocateImageResponse};
use pintle_reason as reason;
use pintle_util::error::chain;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter};
use tokio::time::Instant;

use super::access::{self, Granted};
use super::config::ImageConfig;
use super::digest::{Digest, Hasher};
use super::error::{ImageError, failed, printable};
use super::fetch::{Count, Fetch, MAX_MANIFEST_BYTES, Remote};
use super::install::{Installation, Installer};
use super::manifest::Descriptor;
use super::peers::{self, Connection, Peers};
use super::reference::Reference;
use super::tally::Claims;
use super::types::PullRequest;
use super::{blocking, hosts, inflate, login};

/// How often a pull asks for further holders before it downloads from the registry.
const ROUNDS: usize = 3;
/// The next holder is asked too if those before it have not responded by then.
const STAGGER: Duration = Duration::from_millis(250);
/// How long a holder that is still pulling is waited for, beyond what its progress earns.
const PULL_GRACE: Duration = Duration::from_secs(15);
const MAX_PULL_WAIT: Duration = Duration::from_mins(10);
const READ_BYTES: usize = 64 << 10;
/// Characters of a holder's error that are quoted.
const EXCERPT: usize = 160;

/// How slow a server or a holder may be.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    timeout: Duration,
    bytes_per_second: u64,
}

/// While the registry may do better.
pub(super) const FAST: Pace = Pace {
    timeout: Duration::from_secs(5),
    bytes_per_second: 256 << 10,
};
/// When there is no other source.
pub(super) const SLOW: Pace = Pace {
    timeout: Duration::from_secs(30),
    bytes_per_second: 4 << 10,
};

struct Failure {
    message: String,
    is_slow: bool,
}

#[derive(Default)]
struct State {
    /// What the registry resolved the reference to.
    confirmed: Option<Digest>,
    /// The registry refused the pull. Peers then supply only an imported image, and are not shown the credentials.
    is_denied: bool,
    /// By node.
    failures: BTreeMap<String, Failure>,
}

/// One pull's use of other nodes.
pub(super) struct FromPeers<'a> {
    peers: &'a dyn Peers,
    claims: &'a Claims,
    installer: &'a Installer,
    reference: &'a Reference,
    request: &'a PullRequest,
    /// The credentials that the pull has for the registry and its mirrors.
    credentials: Granted,
    state: Mutex<State>,
}

impl<'a> FromPeers<'a> {
    pub(super) fn new(
        config: &ImageConfig,
        peers: &'a dyn Peers,
        claims: &'a Claims,
        installer: &'a Installer,
        reference: &'a Reference,
        request: &'a PullRequest,
    ) -> Self {
        let mut credentials = Granted::default();
        // The pull from the registry reports invalid settings.
        for endpoint in hosts::endpoints(&config.registries, reference).unwrap_or_default() {
            let matching = login::matching(&request.logins, &endpoint.name).into_iter();
            credentials.secret.extend(matching.flat_map(access::grants));
            let own = endpoint.settings.login(&endpoint.host()).ok().flatten();
            let certificate = endpoint.settings.certificate_token().ok().flatten();
            let own = own.iter().map(access::node_token);
            credentials.node.extend(own.chain(certificate));
        }
        Self {
            peers,
            claims,
            installer,
            reference,
            request,
            credentials,
            state: Mutex::default(),
        }
    }

    pub(super) fn deny(&self) {
        self.state.lock().is_denied = true;
    }

    pub(super) fn is_denied(&self) -> bool {
        self.state.lock().is_denied
    }

    pub(super) fn confirmed(&self) -> Option<Digest> {
        self.state.lock().confirmed.clone()
    }

    /// Why each holder failed.
    pub(super) fn failures(&self) -> Vec<String> {
        let state = self.state.lock();
        let failures = state.failures.values();
        failures.map(|it| it.message.clone()).collect()
    }

    /// `repository@digest`.
    pub(super) fn name(&self, digest: &Digest) -> String {
        format!("{}@{digest}", self.reference.name())
    }

    /// The nodes that have an image.
    pub(super) async fn locate(
        &self,
        reference: String,
        pace: Pace,
    ) -> io::Result<LocateImageResponse> {
        let request = LocateImageRequest {
            reference,
            ..LocateImageRequest::default()
        };
        self.ask(request, pace).await
    }

    async fn ask(
        &self,
        mut request: LocateImageRequest,
        pace: Pace,
    ) -> io::Result<LocateImageResponse> {
        let tokens = self.credentials.node.iter();
        request.node_tokens = tokens.map(Digest::to_string).collect();
        peers::in_time(pintle_progress::timeout(pace.timeout, self.peers.locate(request)).await)
    }

    /// Fetches what the registry has resolved the reference to. `None`: the caller downloads it, and other nodes may
    /// wait for that.
    pub(super) async fn fetch_confirmed(
        &self,
        digest: &Digest,
    ) -> Result<Option<Installation>, ImageError> {
        self.state.lock().confirmed = Some(digest.clone());
        let (name, installer) = (self.name(digest), self.installer);
        let is_present = name
            .parse()
            .ok()
            .and_then(|it| installer.lease.by_reference(&it));
        let needs_refill = installer.refills && installer.lease.cached_grants(&name).is_none();
        if is_present.is_some() && !needs_refill {
            return Ok(None);
        }
        let staging = installer.staging.as_ref().filter(|it| it.is_active());
        for _ in 0..ROUNDS {
            // Before the server knows, since it sends other nodes here at once.
            let claim = staging.map(|_| self.claims.enter(&name, &installer.tally));
            let request = LocateImageRequest {
                reference: name.clone(),
                claim: claim.is_some(),
                failed: self.state.lock().failures.keys().cloned().collect(),
                node_tokens: Vec::new(),
            };
            let located = self.ask(request, FAST).await.unwrap_or_default();
            if located.holders.is_empty() {
                if let Some(staging) = staging {
                    *staging.claim.lock() = claim;
                }
                break;
            }
            drop(claim);
            if let Some((image, _)) = self.fetch(digest, &located, FAST, true).await? {
                return Ok(Some(image));
            }
        }
        Ok(None)
    }

    /// Fetches an image without the registry, so the holders check access. Slow ones get a second chance.
    pub(super) async fn fetch_located(
        &self,
        mut located: LocateImageResponse,
    ) -> Result<Option<(Installation, Granted)>, ImageError> {
        // A digest in the reference is final, whatever a server says.
        let digest = self.reference.digest.clone();
        let Some(digest) = digest.or_else(|| located.digest.parse().ok()) else {
            return Ok(None);
        };
        for pace in [FAST, SLOW] {
            if let Some(found) = self.fetch(&digest, &located, pace, false).await? {
                return Ok(Some(found));
            }
            let state = self.state.lock();
            let is_slow = |it: &Holder| state.failures.get(&it.node).is_some_and(|it| it.is_slow);
            located.holders.retain(is_slow);
        }
        Ok(None)
    }

    /// Tries the holder that responds first, and the others after its failure.
    async fn fetch(
        &self,
        digest: &Digest,
        located: &LocateImageResponse,
        pace: Pace,
        is_confirmed: bool,
    ) -> Result<Option<(Installation, Granted)>, ImageError> {
        let mut request = BlobRequest {
            image: self.name(digest),
            ..BlobRequest::default()
        };
        if !self.state.lock().is_denied {
            request.pod = self.request.pod.clone().unwrap_or_default();
            request.proofs.clone_from(&located.proofs);
        }
        let sources = located.holders.iter().map(|holder| Source {
            pull: self,
            holder,
            request: &request,
            pace,
        });
        let mut sources: Vec<Source<'_>> = sources.collect();
        for source in &sources {
            self.state.lock().failures.remove(&source.holder.node);
        }
        while !sources.is_empty() {
            let mut attempts: Vec<BoxFuture<'_, Result<_, ImageError>>> = Vec::new();
            for (turn, source) in (0..).zip(&sources) {
                attempts.push(Box::pin(async move {
                    tokio::time::sleep(STAGGER * turn).await;
                    Ok((source, source.document(digest).await?))
                }));
            }
            let Ok(((source, (top, grants)), others)) = select_ok(attempts).await else {
                break;
            };
            drop(others);
            let fetch = Fetch {
                remote: source,
                installer: self.installer,
                reference: self.reference,
                is_confirmed,
            };
            let result = match self.granted(&grants) {
                Some(granted) => Box::pin(fetch.image(top)).await.map(|it| (it, granted)),
                None => Err(source.fail(&io::ErrorKind::PermissionDenied.into())),
            };
            match result {
                Ok(found) => return Ok(Some(found)),
                Err(error) if error.is_local() => return Err(error),
                Err(ImageError::Peers { .. }) => {}
                Err(error) => drop(source.fail(&io::Error::other(error))),
            }
            let state = self.state.lock();
            sources.retain(|it| !state.failures.contains_key(&it.holder.node));
        }
        Ok(None)
    }

    /// The credentials to record after a holder has accepted `grants`. `None` if the pull has none of them.
    fn granted(&self, grants: &[String]) -> Option<Granted> {
        let own = &self.credentials;
        if grants.is_empty() {
            let mut granted = own.clone();
            granted.node.retain(|_| own.secret.is_empty());
            return Some(granted);
        }
        let is_accepted = |grant: &Digest| grants.contains(&grant.to_string());
        let secret = self.request.logins.iter().flat_map(access::grants);
        let node = own.node.iter();
        let node = node.filter(|it| is_accepted(&access::node_grant(&it.to_string())));
        let granted = Granted {
            secret: secret.filter(is_accepted).collect(),
            node: node.cloned().collect(),
        };
        (!granted.secret.is_empty() || !granted.node.is_empty()).then_some(granted)
    }
}

/// One holder.
struct Source<'a> {
    pull: &'a FromPeers<'a>,
    holder: &'a Holder,
    request: &'a BlobRequest,
    pace: Pace,
}

impl Remote for Source<'_> {
    fn manifest<'a>(&'a self, digest: &'a Digest) -> BoxFuture<'a, Result<Vec<u8>, ImageError>> {
        Box::pin(async move { Ok(self.document(digest).await?.0) })
    }

    fn blob<'a>(
        &'a self,
        blob: &'a Descriptor,
        count: Count<'a>,
    ) -> BoxFuture<'a, Result<(), ImageError>> {
        Box::pin(async move {
            let lease = Arc::clone(&self.pull.installer.lease);
            let path = lease.temporary();
            // Not on another thread, which could create it after a cancelled pull has cleaned up.
            let file = std::fs::File::create(&path).map(tokio::fs::File::from_std);
            let file = file.map_err(failed("create", &path))?;
            let mut file = BufWriter::with_capacity(inflate::CHUNK, file);
            let digest = blob.digest.clone();
            self.download(&digest, blob.size, &mut file, count).await?;
            file.flush().await.map_err(failed("write", &path))?;
            blocking(move || lease.keep(&path, &digest)).await
        })
    }
}

impl Source<'_> {
    /// An index or manifest, and the grants that the holder accepted.
    async fn document(&self, digest: &Digest) -> Result<(Vec<u8>, Vec<String>), ImageError> {
        let (mut bytes, limit) = (Vec::new(), MAX_MANIFEST_BYTES as u64);
        let grants = self.download(digest, limit, &mut bytes, &|_| {}).await?;
        Ok((bytes, grants))
    }

    /// Writes a blob of at most `limit` bytes to `out`, and returns the grants that the holder accepted.
    async fn download(
        &self,
        digest: &Digest,
        limit: u64,
        out: &mut (dyn AsyncWrite + Send + Unpin),
        count: Count<'_>,
    ) -> Result<Vec<String>, ImageError> {
        let progress = Progress::default();
        // One step for each timeout is the least rate.
        let step = self.pace.bytes_per_second * self.pace.timeout.as_secs();
        let transfer = async {
            let (connection, response) = self.open(digest, &progress).await?;
            if response.bytes > limit {
                return Err(io::Error::other("longer than the manifest says"));
            }
            progress.advance();
            let mut body = connection.take(response.bytes);
            let (mut hasher, mut received) = (Hasher::default(), 0);
            let mut chunk = Vec::with_capacity(READ_BYTES);
            while body.read_buf(&mut chunk).await? > 0 {
                hasher.update(&chunk);
                out.write_all(&chunk).await?;
                let length = chunk.len() as u64;
                if received / step != (received + length) / step {
                    progress.advance();
                }
                received += length;
                (self.pull.installer.tally).add_peer(&self.holder.node, length);
                count(length);
                chunk.clear();
            }
            if hasher.finish() != *digest {
                return Err(io::Error::other(format!("digest mismatch of {digest}")));
            }
            Ok(response.grants)
        };
        let result = progress
            .timeout(self.pace.timeout, Box::pin(transfer))
            .await;
        peers::in_time(result).map_err(|error| self.fail(&error))
    }

    /// Requests a blob, and waits while the holder is pulling its image fast enough.
    async fn open(
        &self,
        digest: &Digest,
        progress: &Progress,
    ) -> io::Result<(Box<dyn Connection>, BlobResponse)> {
        let mut connection = self.pull.peers.connect(self.holder).await?;
        let request = BlobRequest {
            blob: digest.to_string(),
            ..self.request.clone()
        };
        peers::send(&mut *connection, &request).await?;
        let started = Instant::now();
        loop {
            let response: BlobResponse = peers::receive(&mut *connection).await?;
            match response.status() {
                Status::Ok => return Ok((connection, response)),
                Status::Pulling => {}
                Status::Denied => return Err(io::ErrorKind::PermissionDenied.into()),
                Status::NotFound => return Err(io::Error::other("not in its cache")),
                Status::Failed | Status::Unspecified => {
                    return Err(io::Error::other(response.message));
                }
            }
            let earned = Duration::from_secs(response.bytes / self.pace.bytes_per_second);
            if started.elapsed() < PULL_GRACE.saturating_add(earned).min(MAX_PULL_WAIT) {
                progress.advance();
            }
        }
    }

    /// Records that the holder has failed.
    fn fail(&self, error: &io::Error) -> ImageError {
        let node = &self.holder.node;
        let is_slow = matches!(error.get_ref(), Some(it) if it.is::<pintle_progress::Stalled>());
        let is_denied =
            error.kind() == io::ErrorKind::PermissionDenied && error.raw_os_error().is_none();
        let message = if is_denied {
            reason::PEER_DENIED.with([node])
        } else if is_slow {
            reason::PEER_FAILED.with([node, &"too slow"])
        } else {
            reason::PEER_FAILED.with([node, &printable(&chain(error), EXCERPT)])
        };
        tracing::info!(image = self.request.image, "{message}");
        let failure = Failure {
            message: message.clone(),
            is_slow,
        };
        self.pull
            .state
            .lock()
            .failures
            .insert(node.clone(), failure);
        ImageError::Peers { message }
    }
}
