//! Add-ons: the manifests in a server's directory, applied to the cluster and pruned from it.
//!
//! Every server follows its own directory, leader or not, and records what it declares in the shared inventory. An
//! edit is applied once, so servers whose files differ never overwrite each other in a loop.
//!
//! ```text
//!   directory ──▶ document ──▶ reconciler ──▶ objects ──▶ API
//!                                  ▲▼
//!                              inventory ──▶ `pintle status` of every server
//! ```

mod bundled;
mod directory;
mod document;
mod inventory;
mod objects;
mod reconciler;
mod report;
#[cfg(test)]
mod tests;
mod usage;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pintle_client::Client;
use pintle_datastore::Datastore;
use pintle_progress::timeout;
use pintle_proto::admin::Check;
use pintle_supervisor::work;
use pintle_util::backoff::Backoff;
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::{Instant, sleep};

pub(crate) use self::bundled::Bundled;
use self::directory::Directory;
use self::inventory::{Server, Shared};
use self::reconciler::Reconciler;
use self::report::Report;
use crate::cluster_config::ConfigFile;
use crate::config::ControlPlaneConfig;

/// The files are read once they have not changed for this long.
const APPLY_DELAY: Duration = Duration::from_secs(1);
/// Longer, so that a download or a move between files can finish, and a mistake can be undone.
const PRUNE_DELAY: Duration = Duration::from_secs(30);
/// inotify reports neither a new mount nor a change by another NFS client.
const POLL: Duration = Duration::from_mins(1);
const RETRY: Backoff = Backoff::from_millis(500, 60_000);

/// The add-ons of this server. Clones share their state.
#[derive(Clone)]
pub(crate) struct Addons {
    path: PathBuf,
    inventory: Shared,
    report: Arc<Mutex<Option<Report>>>,
}

impl Addons {
    pub(crate) fn new(config: &ControlPlaneConfig, store: &Datastore, id: &str) -> Option<Self> {
        let server = Server {
            id: id.to_owned(),
            node: config.node_name.clone(),
        };
        Some(Self {
            path: config.addon_path.clone()?,
            inventory: Shared {
                store: store.clone(),
                server,
            },
            report: Arc::default(),
        })
    }

    /// The line of `pintle status`, once the directory has been read.
    pub(crate) fn status(&self) -> Option<Check> {
        let report = self.report.lock().clone()?;
        Some(report.check(&self.path, &self.inventory))
    }

    /// Follows the directory until the future is dropped, which is safe at any point.
    pub(crate) async fn run(&self, client: &Client, members: &ConfigFile) -> Result<(), JoinError> {
        let mut reconciler = Reconciler::new(client, self.inventory.clone());
        let mut directory = Directory::new(self.path.clone());
        let (mut prune_at, mut due, mut delay) = (Instant::now(), None, Duration::ZERO);
        loop {
            if let Err(error) = self.inventory.release_departed(members).await {
                tracing::debug!(%error, "failed to release the add-ons of former servers");
            }
            let is_due =
                due.map_or_else(|| self.inventory.has_pending(), |at| at <= Instant::now());
            let (has_changed, scan);
            (has_changed, scan, directory) = work(spawn_blocking(move || {
                // Listing again afterwards detects a write during the read.
                let scan = is_due.then(|| directory.read());
                (directory.list(), scan, directory)
            }))
            .await?;
            if has_changed {
                let now = Instant::now();
                (prune_at, due, delay) = (now + PRUNE_DELAY, Some(now), Duration::ZERO);
                if directory.has_files() {
                    *self.report.lock() = Some(Report::problem("applying the files".to_owned()));
                }
                sleep(APPLY_DELAY).await;
                continue;
            }
            if let Some(scan) = scan {
                let report = work(reconciler.pass(scan, prune_at <= Instant::now())).await;
                delay = RETRY.after(delay);
                due = if report.needs_retry {
                    Some(Instant::now() + delay)
                } else {
                    (report.problems.is_empty() && !report.to_prune.is_empty()).then_some(prune_at)
                };
                *self.report.lock() = Some(report);
            }
            let wait = due.map_or(POLL, |at| at.saturating_duration_since(Instant::now()));
            // A pause of this machine also pauses whatever is moving the files, so it must not use up the delay.
            if timeout(wait, directory.changed()).await.is_ok() {
                // Bounds the cost of a busy file that is not a manifest.
                sleep(APPLY_DELAY / 5).await;
            }
        }
    }
}
