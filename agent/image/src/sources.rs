//! Chooses between the registry and other nodes while images are shared.
//!
//! The registry resolves a name whenever it can, so a tag that has moved is followed. The cluster's own knowledge of a
//! name is used only under `IfNotPresent`: for an imported image, and when the registry fails or is silent.
//! A registry that refuses an image has not failed.

use std::time::Duration;

use pintle_reason as reason;
use pintle_util::error::chain;

use super::access::Granted;
use super::config::ImageConfig;
use super::digest::Digest;
use super::error::{ImageError, printable};
use super::from_peers::{FAST, FromPeers, SLOW};
use super::install::{Installation, Installer};
use super::reference::Reference;
use super::registry;
use super::types::{PullPolicy, PullRequest};

/// How long the registry may take to resolve a name that the cluster knows.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Characters of the registry's error, so that those of the peers are not cut off.
const REGISTRY_EXCERPT: usize = 900;
const NO_HOLDER: &str = "no other node has the image in its cache";
const REFUSAL_HOLDS: &str = "other nodes have the image, but the registry's refusal holds";

/// An unpacked image, and the credentials that it needed.
type Fetched = (Installation, Granted);

pub(super) async fn pull(
    config: &ImageConfig,
    installer: &Installer,
    reference: &Reference,
    request: &PullRequest,
    peers: &FromPeers<'_>,
) -> Result<Fetched, ImageError> {
    let mut known = None;
    if request.policy == PullPolicy::IfNotPresent {
        let located = peers.locate(reference.to_string(), FAST).await;
        known = located.ok().filter(|it| !it.holders.is_empty());
    }
    if let Some(imported) = known.take_if(|it| it.imported)
        && let Some(fetched) = Box::pin(peers.fetch_located(imported)).await?
    {
        return Ok(fetched);
    }
    let logins = &request.logins;
    let mut fetching = Box::pin(registry::fetch(
        config,
        installer,
        reference,
        logins,
        Some(peers),
    ));
    let mut result = None;
    if let Some(known) = known {
        result = pintle_progress::timeout(RESOLVE_TIMEOUT, &mut fetching)
            .await
            .ok();
        if result.is_none()
            && peers.confirmed().is_none()
            && let Some(fetched) = Box::pin(peers.fetch_located(known)).await?
        {
            return Ok(fetched);
        }
    }
    let result = match result {
        Some(result) => result,
        None => fetching.await,
    };
    match result {
        Err(error) if !error.is_local() && request.pod.is_some() => {
            // Two nodes that wait for each other would get nothing.
            if let Some(staging) = &installer.staging {
                *staging.claim.lock() = None;
            }
            Box::pin(after_registry(&error, reference, request.policy, peers)).await
        }
        result => result,
    }
}

/// The registry has failed a pod's pull with `error`.
async fn after_registry(
    error: &ImageError,
    reference: &Reference,
    policy: PullPolicy,
    peers: &FromPeers<'_>,
) -> Result<Fetched, ImageError> {
    let confirmed = peers.confirmed().map(|digest| peers.name(&digest));
    let is_allowed = confirmed.is_some() || policy == PullPolicy::IfNotPresent;
    let is_tag = confirmed.is_none() && reference.digest.is_none();
    let name = confirmed.unwrap_or_else(|| reference.to_string());
    let why = match peers.locate(name, SLOW).await {
        Err(error) => format!("failed to locate the image: {}", chain(&error)),
        Ok(located) if located.unconfirmed => reason::UNCONFIRMED_TAG.text().to_owned(),
        Ok(located) if located.holders.is_empty() => NO_HOLDER.to_owned(),
        Ok(it) if peers.is_denied() && !it.imported && (is_tag || it.from_registry) => {
            REFUSAL_HOLDS.to_owned()
        }
        Ok(_) if !is_allowed => reason::PEERS_UNUSED.text().to_owned(),
        Ok(located) => match peers.fetch_located(located).await? {
            Some(fetched) => return Ok(fetched),
            None => peers.failures().join(", "),
        },
    };
    let error = printable(&chain(error), REGISTRY_EXCERPT);
    Err(ImageError::Peers {
        message: reason::PULL_PEERS.with([&error, &why]),
    })
}

/// Fetches an image that another node has imported.
pub(super) async fn import(digest: &Digest, peers: &FromPeers<'_>) -> Result<Fetched, ImageError> {
    let why = match peers.locate(peers.name(digest), SLOW).await {
        Err(error) => format!("failed to locate the image: {}", chain(&error)),
        Ok(located) if located.holders.is_empty() => NO_HOLDER.to_owned(),
        Ok(mut located) => {
            located.digest = digest.to_string();
            match peers.fetch_located(located).await? {
                Some(fetched) => return Ok(fetched),
                None => peers.failures().join(", "),
            }
        }
    };
    Err(ImageError::Peers { message: why })
}
