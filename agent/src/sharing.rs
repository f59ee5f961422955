//! This node's part in the cluster setting `imageSharing`.
//!
//! While the setting is on, it serves the image store's cache on a port and announces it to the servers. The store
//! decides what is fetched from where.

mod nodes;
mod port;
mod tls;

use std::sync::Arc;
use std::time::Duration;

use pintle_kube_types::node_session::IMAGE_PORT;
use pintle_proto::node::{AnnounceImagesRequest, AnnounceImagesResponse};
use pintle_supervisor::work;
use pintle_util::backoff::Backoff;
use pintle_view::{ControlPlane as _, View};
use tokio::sync::Mutex;

use crate::image::{ImageRecord, ImageStore, Peers as _};
use crate::session::SessionHandle;
use crate::session::identity::IdentityStore;
use nodes::Nodes;

/// An unchanged list is announced again, so that this node replaces holders that have failed.
const ANNOUNCE_INTERVAL: Duration = Duration::from_mins(5);
/// The server may ask registries before it responds.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_mins(1);
const IMPORT_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY: Backoff = Backoff::from_millis(500, 60_000);

pub(crate) struct Sharing {
    nodes: Arc<Nodes>,
    images: ImageStore,
    view: View,
    /// What the servers have. Locked during an announcement, so that an older list does not overtake a newer one.
    announced: Mutex<Option<AnnounceImagesRequest>>,
}

impl Sharing {
    /// From now on the store follows the setting.
    pub(crate) fn new(
        images: ImageStore,
        view: View,
        session: SessionHandle,
        identity: IdentityStore,
    ) -> Self {
        let nodes = Arc::new(Nodes::new(&view.state, session, identity));
        images.share_with(nodes.clone());
        Self {
            nodes,
            images,
            view,
            announced: Mutex::new(None),
        }
    }

    /// Follows the setting until dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut settings = self.view.state.watch_cluster_config();
        loop {
            let setting = settings.borrow_and_update().image_sharing;
            let changed = async {
                settings
                    .wait_for(|it| it.image_sharing != setting)
                    .await
                    .is_ok()
            };
            tokio::select! {
                is_open = changed => if !is_open { return },
                () = Box::pin(self.apply(setting)) => {}
            }
        }
    }

    /// Never returns. Until a server has sent the setting, the cache stays as it is.
    async fn apply(&self, setting: Option<bool>) {
        if setting.is_some()
            && let Err(error) = self.images.trim_cache().await
        {
            tracing::warn!(error = error.message(), "failed to trim the image cache");
        }
        if setting == Some(true) {
            let listener = self.listen().await;
            tokio::join!(
                port::serve(listener, &self.nodes, &self.images),
                self.keep_announced()
            );
        } else if work(self.announced.lock()).await.take().is_some() {
            // After a failure the entries stay, but no node asks for them.
            drop(self.nodes.announce(AnnounceImagesRequest::default()).await);
        }
        std::future::pending::<()>().await;
    }

    async fn listen(&self) -> tokio::net::TcpListener {
        let mut retry = RETRY.first;
        loop {
            match crate::server::listen(IMAGE_PORT) {
                Ok(listener) => return listener,
                Err(error) => {
                    let message =
                        format!("failed to listen on port {IMAGE_PORT} for imageSharing: {error}");
                    tracing::warn!("{message}");
                    self.view.warn("ImageSharingFailed", message);
                }
            }
            tokio::time::sleep(retry).await;
            retry = RETRY.after(retry);
        }
    }

    async fn keep_announced(&self) {
        let (mut retry, mut sessions) = (RETRY.first, self.nodes.session.watch());
        let mut is_due = true;
        loop {
            self.nodes.session.connected().await;
            sessions.mark_unchanged();
            let is_current =
                work(self.announced.lock()).await.as_ref() == Some(&self.images.inventory());
            let mut pause = ANNOUNCE_INTERVAL;
            if is_due || !is_current {
                match self.announce(ANNOUNCE_TIMEOUT).await {
                    Ok(_) => retry = RETRY.first,
                    Err(error) => {
                        tracing::debug!(%error, "failed to announce the node's images");
                        (pause, retry) = (retry, RETRY.after(retry));
                    }
                }
            }
            is_due = tokio::select! {
                () = self.images.changed() => false,
                Ok(()) = sessions.changed() => true,
                () = tokio::time::sleep(pause) => true,
            };
        }
    }

    async fn announce(&self, timeout: Duration) -> std::io::Result<AnnounceImagesResponse> {
        let announce = async {
            let mut announced = work(self.announced.lock()).await;
            let mut inventory = self.images.inventory();
            // Unknown until the response.
            *announced = None;
            let response = self.nodes.announce(inventory.clone()).await?;
            self.images.mark_announced(&mut inventory);
            *announced = Some(inventory);
            Ok(response)
        };
        let result = pintle_progress::timeout(timeout, Box::pin(announce)).await;
        result.map_err(std::io::Error::other)?
    }

    /// Announces an image that was just imported. Returns what keeps other nodes from using it.
    pub(crate) async fn imported(&self, record: &ImageRecord) -> Vec<String> {
        if !self.nodes.is_enabled() {
            return Vec::new();
        }
        let response = match self.announce(IMPORT_TIMEOUT).await {
            Ok(response) => response,
            Err(error) => {
                return vec![format!(
                    "failed to announce the image to the servers: {error}; the node keeps trying, but repeat the import if Pintle restarts first"
                )];
            }
        };
        let mut notes = Vec::new();
        if response.refused > 0 {
            notes.push(
                "the servers' image directory is full, so other nodes may not find the image"
                    .to_owned(),
            );
        }
        let images = self.images.inventory().images.into_iter();
        for image in images.filter(|it| record.repo_digests.contains(&it.reference)) {
            let (repository, digest) = image.reference.split_once('@').unwrap_or_default();
            if !image.cached {
                notes.push(format!(
                    "{repository} is not shared with other nodes: it exceeds imageCacheSize"
                ));
            } else if !response.is_server {
                notes.extend(image.imported_tags.iter().map(|tag| {
                    format!(
                        "other nodes can use the image only by digest; to share its tag, run on a server:\n  \
                         pintle image share {repository}:{tag}@{digest}"
                    )
                }));
            }
        }
        notes
    }
}
