//! Applies a node's list of images to the directory, and confirms its tags with the registry.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use k8s_openapi::api::core::v1::Secret;
use parking_lot::Mutex;
use pintle_client::Cached;
use pintle_proto::node::announce_images_request::Image;
use pintle_util::sort::{CollectTree as _, Order as _};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::Status;

use super::record::{self, Announced, MAX_TAGS, Record};
use super::records::MAX_RECORDS;
use super::{Directory, MAX_LIST, Name, limit, now, pods};
use crate::caller::unavailable;

/// Requests to registries at a time.
const PARALLEL_CHECKS: usize = 4;
/// For one announcement. The next one continues with the other tags.
const MAX_CHECKS: usize = 16;
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// A node's tag is checked at most this often, which is a little more often than the node announces it.
const CHECK_INTERVAL: Duration = Duration::from_mins(4);
const MAX_RECENT_CHECKS: usize = 4096;
/// Pull secrets that are tried.
const MAX_SECRETS: usize = 8;

/// This server's requests to registries.
pub(super) struct Checks {
    slots: Semaphore,
    /// By node, image and tag.
    recent: Mutex<HashMap<String, Instant>>,
}

impl Default for Checks {
    fn default() -> Self {
        Self {
            slots: Semaphore::new(PARALLEL_CHECKS),
            recent: Mutex::default(),
        }
    }
}

impl Checks {
    fn is_due(&self, key: String) -> bool {
        let mut recent = self.recent.lock();
        recent.retain(|_, at| at.elapsed() < CHECK_INTERVAL);
        let is_due = recent.len() < MAX_RECENT_CHECKS && !recent.contains_key(&key);
        if is_due {
            recent.insert(key, Instant::now());
        }
        is_due
    }
}

/// A tag that a node has resolved for a pod, and that the directory does not have at that digest.
struct Check<'a> {
    repository: &'a str,
    digest: &'a str,
    tag: &'a str,
    secrets: Vec<Arc<Cached<Secret>>>,
}

impl Directory {
    /// Returns the number of images for which the directory has no capacity.
    pub(super) async fn apply(
        &self,
        node: &str,
        is_server: bool,
        disk: Option<&str>,
        images: Vec<Image>,
    ) -> Result<u32, Status> {
        self.limit.charge(node, limit::ANNOUNCEMENT)?;
        let images = images.into_iter().take(MAX_LIST);
        let images: BTreeMap<String, Image> =
            images.filter_map(|it| self.validate(it)).collect_tree();
        let stored = self.records.scan("").await?;
        let known: BTreeSet<&str> = stored.iter().map(|it| it.image.as_str()).collect_tree();
        // A server's announcement also removes what deleted nodes have left.
        let others = stored.iter().filter(|it| !images.contains_key(&it.image));
        let others = others.filter(|it| is_server || it.mentions(node));
        let mut names: Vec<&String> = others.map(|it| &it.image).collect();
        let (mut capacity, mut refused) = (MAX_RECORDS.saturating_sub(stored.len()), 0);
        for name in images.keys() {
            if known.contains(name.as_str()) || is_server {
                names.push(name);
            } else if capacity > 0 {
                capacity -= 1;
                names.push(name);
            } else {
                refused += 1;
            }
        }
        let absent = Image::default();
        for name in names {
            let announced = Announced {
                node,
                is_server,
                disk,
                image: images.get(name).unwrap_or(&absent),
                revision: self.records.revision(),
            };
            let change = |record: &mut Record| {
                let before = record.clone();
                record.prune(&|node| self.state(node), now());
                record.announce(&announced, &|node| self.state(node));
                *record != before
            };
            // The node's next attempt continues with the records that still differ.
            if self.records.update(name, &change).await? {
                self.limit.charge(node, limit::WRITE)?;
            }
        }
        let checks = self.due_checks(node, &images).await?;
        let checks = checks.iter().map(|check| Box::pin(self.check(node, check)));
        let checks: Vec<_> = checks.collect();
        join_all(checks)
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
        Ok(refused)
    }

    /// An image under its normalized name, with its valid tags.
    fn validate(&self, mut image: Image) -> Option<(String, Image)> {
        let name = self.parse(&image.reference)?;
        for tags in [&mut image.imported_tags, &mut image.resolved_tags] {
            tags.truncate(MAX_TAGS);
            tags.retain(|tag| {
                self.names_tag(&format!("{}:{tag}", name.repository), &name.repository, tag)
            });
        }
        Some((format!("{}@{}", name.repository, name.digest?), image))
    }

    /// Whether a reference is this tag, without a digest.
    fn names_tag(&self, reference: &str, repository: &str, tag: &str) -> bool {
        self.parse(reference).is_some_and(|name| match name {
            Name {
                repository: own,
                tag: Some(own_tag),
                digest: None,
            } => own == repository && own_tag == tag,
            _ => false,
        })
    }

    /// Only tags of the node's pods are checked, so a node cannot direct the server at a host of its choice.
    async fn due_checks<'a>(
        &self,
        node: &str,
        images: &'a BTreeMap<String, Image>,
    ) -> Result<Vec<Check<'a>>, Status> {
        let (informers, mut checks) = (self.board.informers(), Vec::new());
        for (name, image) in images.iter().filter(|(_, it)| !it.resolved_tags.is_empty()) {
            let Some((repository, digest)) = name.split_once('@') else {
                continue;
            };
            let records = self.records.of_repository(repository).await?;
            for tag in &image.resolved_tags {
                if checks.len() == MAX_CHECKS || record::verified(&records, tag) == Some(digest) {
                    continue;
                }
                let mut users = informers.graph.pods_on(node);
                users.retain(|pod| {
                    !pods::is_mirror(pod)
                        && pods::images(pod).any(|it| self.names_tag(it, repository, tag))
                });
                if users.is_empty() || !self.checks.is_due(format!("{node} {name} {tag}")) {
                    continue;
                }
                let secrets = users.iter();
                let secrets = secrets.flat_map(|it| pods::pull_secrets(it, &informers.secrets));
                let mut secrets: Vec<_> = secrets.collect();
                secrets.order_by_key(|it| it.metadata.uid.clone());
                secrets.dedup_by_key(|it| it.metadata.uid.clone());
                secrets.truncate(MAX_SECRETS);
                checks.push(Check {
                    repository,
                    digest,
                    tag,
                    secrets,
                });
            }
        }
        Ok(checks)
    }

    async fn check(&self, node: &str, check: &Check<'_>) -> Result<(), Status> {
        let Check {
            repository,
            digest,
            tag,
            ..
        } = *check;
        let reference = format!("{repository}:{tag}");
        let slot = self.checks.slots.acquire().await;
        // Another node's announcement may have been checked meanwhile.
        let records = self.records.of_repository(repository).await?;
        if record::verified(&records, tag) == Some(digest) {
            return Ok(());
        }
        let mut secrets = Vec::new();
        for cached in &check.secrets {
            let secret = self.client.load(cached).await.map_err(unavailable)?;
            secrets.extend(secret.map(Arc::new));
        }
        let resolving = self.registries.resolve(&reference, &secrets);
        let resolved = pintle_progress::timeout(CHECK_TIMEOUT, resolving).await;
        let (resolved, revision) = (resolved.ok().flatten(), self.records.revision());
        tracing::debug!(node, reference, digest, resolved, "checked an image tag");
        let change = |record: &mut Record| match resolved.as_deref() {
            Some(current) if current == digest => record.verify(tag, revision),
            Some(_) => {}
            None => record.witness(tag, node, revision),
        };
        let image = format!("{repository}@{digest}");
        let updated = self.records.update(&image, &change).await;
        drop(slot);
        updated
    }
}
