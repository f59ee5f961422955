//! One pass over a scan of the directory: record the declarations, apply those that changed, then prune.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use pintle_client::user::{GROUP_AUTHENTICATED, GROUP_MASTERS};
use pintle_client::{Client, EventRecorder, UserInfo};
use pintle_kube_types::{GroupVersionResource, Object, Status};
use pintle_util::sort::{CollectTree as _, Order as _};
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use super::directory::{FileTime, Scan};
use super::document::Documents;
use super::inventory::{Id, InventoryError, Shared};
use super::objects::{Objects, stage};
use super::report::{Report, summary};

/// Unlike the API server itself, this user is subject to webhooks and admission policies.
pub(super) const USER: &str = "system:addons";
/// After a failure this slow, such as a webhook's timeout, other objects of that kind wait for the next pass.
const SLOW: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum PassError {
    #[error(transparent)]
    Inventory(#[from] InventoryError),
    #[error("failed to find the objects in use before pruning: {0}")]
    Claims(#[from] Box<Status>),
}

struct Declared {
    file: String,
    gvr: GroupVersionResource,
    object: Object,
    digest: String,
    position: usize,
    /// Whether the file was written since the last pass.
    is_saved: bool,
}

pub(super) struct Reconciler {
    client: Client,
    inventory: Shared,
    identity: Option<(u64, u64)>,
    /// The files that this process has read in the directory with that identity. Only their objects are pruned: any
    /// other file may be absent because a mount is.
    seen: BTreeMap<String, FileTime>,
    /// The objects that the last pruning left in the cluster.
    kept: BTreeMap<Id, String>,
    events: Option<EventRecorder>,
    last_warning: String,
    /// The problems of the last pass. Only the log has them all.
    logged: BTreeSet<String>,
}

impl Reconciler {
    pub(super) fn new(client: &Client, inventory: Shared) -> Self {
        Self {
            client: client.impersonate(UserInfo::new(USER, &[GROUP_MASTERS, GROUP_AUTHENTICATED])),
            inventory,
            identity: None,
            seen: BTreeMap::new(),
            kept: BTreeMap::new(),
            events: None,
            last_warning: String::new(),
            logged: BTreeSet::new(),
        }
    }

    pub(super) async fn pass(&mut self, scan: Scan, may_prune: bool) -> Report {
        if std::mem::replace(&mut self.identity, scan.identity) != scan.identity {
            self.seen.clear();
        }
        let mut report = Report {
            exists: scan.identity.is_some(),
            problems: scan.problems,
            ignored: scan.ignored,
            misnamed: scan.misnamed,
            needs_retry: scan.needs_retry,
            ..Report::default()
        };
        if let Err(error) = Box::pin(self.reconcile(scan.files, may_prune, &mut report)).await {
            report.retry(error.to_string());
        }
        report.kept = self
            .kept
            .iter()
            .map(|(id, reason)| format!("{id} ({reason})"))
            .collect();
        let problems: BTreeSet<_> = report
            .problems
            .iter()
            .map(|it| summary([it], ""))
            .collect_tree();
        for problem in problems.difference(&self.logged) {
            tracing::warn!(problem, "failed to reconcile the add-ons");
        }
        self.logged = problems;
        let warning = summary(&report.problems, "; ");
        if warning != self.last_warning && !warning.is_empty() {
            self.event("Warning", "AddonFailed", &warning);
        }
        self.last_warning = warning;
        report
    }

    async fn reconcile(
        &mut self,
        files: BTreeMap<String, (FileTime, Documents)>,
        may_prune: bool,
        report: &mut Report,
    ) -> Result<(), PassError> {
        let (inventory, _) = self.inventory.read()?;
        if files.is_empty() && inventory.is_empty() {
            return Ok(());
        }
        let times: Vec<_> = files
            .iter()
            .map(|(name, (time, _))| (name.clone(), *time))
            .collect();
        let unterminated = files.iter().filter(|(_, (_, it))| it.may_be_truncated);
        let unterminated: BTreeSet<_> = unterminated.map(|(name, _)| name.clone()).collect_tree();
        let api = Objects::discover(&self.client);
        let mut declared = self.declare(&api, files, report);
        self.kept.retain(|id, _| !declared.contains_key(id));

        let mut removed = BTreeMap::new();
        for (id, mut entry) in inventory {
            if !declared.contains_key(&id)
                && let Some(claim) = entry.claims.remove(&self.inventory.server.id)
            {
                removed.insert(id, claim.file);
            }
        }
        let shrunk: BTreeSet<_> = removed.values().cloned().collect_tree();
        let truncated = &shrunk & &unterminated;
        declared.retain(|_, it| !truncated.contains(&it.file));
        for file in truncated {
            report.problems.push(format!(
                "{file}: looks truncated: it has lost objects and has no final newline"
            ));
        }

        let pending = self.claim(declared).await?;
        self.seen.extend(times);
        // Applying takes time, in which the files may change.
        let may_prune = may_prune && pending.is_empty();
        self.apply(&api, pending, report).await?;
        if report.problems.is_empty() {
            report.missing = shrunk
                .into_iter()
                .filter(|it| !self.seen.contains_key(it))
                .collect();
        }
        removed.retain(|_, file| self.seen.contains_key(file));
        // An object may have moved into a file that is broken, or be replaced by one that was refused.
        if may_prune && report.problems.is_empty() && !removed.is_empty() {
            return self
                .prune(&api, removed.into_keys().collect(), report)
                .await;
        }
        report.to_prune = removed.into_keys().collect();
        Ok(())
    }

    /// The objects of all files, without those of unknown kinds or with contradictory declarations.
    fn declare(
        &self,
        api: &Objects,
        files: BTreeMap<String, (FileTime, Documents)>,
        report: &mut Report,
    ) -> BTreeMap<Id, Declared> {
        let (mut declared, mut ambiguous) = (BTreeMap::new(), BTreeSet::new());
        for (file, (time, documents)) in files {
            let is_saved = self.seen.get(&file).is_some_and(|it| *it != time);
            for (gvk, mut object) in documents.objects {
                let Some((id, gvr)) = api.resolve(&gvk, &mut object) else {
                    report.retry(format!(
                        "{file}: waiting for the kind {} of {} to be served",
                        gvk.kind,
                        gvk.api_version()
                    ));
                    continue;
                };
                let digest = hex::encode(&Sha256::digest(object.to_vec())[..8]);
                let new = Declared {
                    file: file.clone(),
                    gvr,
                    object,
                    digest: digest.clone(),
                    position: declared.len(),
                    is_saved,
                };
                let first = declared.entry(id.clone()).or_insert(new);
                first.is_saved |= is_saved;
                if first.digest != digest {
                    report.problems.push(format!(
                        "{file}: {id} is declared differently in {}",
                        first.file
                    ));
                    ambiguous.insert(id);
                }
            }
        }
        declared.retain(|id, _| !ambiguous.contains(id));
        report.problems.dedup();
        declared
    }

    /// Records the declarations, and returns in order those that have to be applied.
    async fn claim(
        &self,
        declared: BTreeMap<Id, Declared>,
    ) -> Result<Vec<(Id, Declared)>, InventoryError> {
        let server = &self.inventory.server;
        let pending = self.inventory.update(|inventory| {
            let mut pending = BTreeSet::new();
            for (id, it) in &declared {
                if inventory.entry(id.clone()).or_default().declare(
                    server,
                    &it.file,
                    &it.digest,
                    it.is_saved,
                ) {
                    pending.insert(id.clone());
                }
            }
            pending
        });
        let pending = pending.await?;
        let mut pending: Vec<_> = declared
            .into_iter()
            .filter(|(id, _)| pending.contains(id))
            .collect();
        pending.order_by_key(|(id, it)| (stage(id), it.position));
        Ok(pending)
    }

    async fn apply(
        &self,
        api: &Objects,
        pending: Vec<(Id, Declared)>,
        report: &mut Report,
    ) -> Result<(), InventoryError> {
        let (mut applied, mut slow) = (Vec::new(), BTreeSet::new());
        for (
            id,
            Declared {
                file, gvr, object, ..
            },
        ) in pending
        {
            if slow.contains(&id.kind) {
                continue;
            }
            let start = Instant::now();
            match api.apply(&id, &gvr, object).await {
                Ok(manager) => applied.push((id, manager)),
                Err(status) => {
                    report.retry(format!(
                        "{file}: failed to apply {id} ({}): {status}",
                        gvr.api_version()
                    ));
                    slow.extend((start.elapsed() > SLOW).then_some(id.kind));
                }
            }
        }
        if applied.is_empty() {
            return Ok(());
        }
        tracing::info!(objects = applied.len(), "applied add-ons");
        let confirm = self.inventory.update(|inventory| {
            for (id, manager) in &applied {
                if let Some(entry) = inventory.get_mut(id) {
                    entry.confirm(&self.inventory.server, *manager);
                }
            }
        });
        confirm.await
    }

    async fn prune(
        &mut self,
        api: &Objects,
        removed: Vec<Id>,
        report: &mut Report,
    ) -> Result<(), PassError> {
        let server = &self.inventory.server;
        let withdraw = self.inventory.update(|inventory| {
            let mut last = removed.clone();
            last.retain(|id| inventory.get_mut(id).is_some_and(|it| it.withdraw(server)));
            last
        });
        let mut last = withdraw.await?;
        last.order_by_key(|id| std::cmp::Reverse(stage(id)));
        let owners = api.claim_owners().await.map_err(Box::new)?;
        let mut used = Box::pin(api.in_use(&last, &owners))
            .await
            .map_err(Box::new)?;
        // A retry continues the same pruning.
        if self.last_warning.is_empty() {
            self.kept.clear();
        }
        let (mut deleted, mut done) = (Vec::new(), Vec::new());
        for id in last {
            let object = id.to_string();
            let outcome = match used.remove(&id) {
                Some(reason) => Ok(Some(reason)),
                None => api.prune(&id, &owners).await,
            };
            match outcome {
                Ok(Some(reason)) => {
                    tracing::info!(object, reason, "kept an object that no add-on declares");
                    self.kept.insert(id.clone(), reason);
                }
                Ok(None) => {
                    tracing::info!(object, "pruned an add-on's object");
                    deleted.push(object);
                }
                Err(status) => {
                    report.retry(format!("failed to prune {id}: {status}"));
                    continue;
                }
            }
            done.push(id);
        }
        let release = self.inventory.update(|inventory| {
            for id in &done {
                if let Some(entry) = inventory.get_mut(id) {
                    entry.claims.remove(&server.id);
                    // Another server may have declared it meanwhile.
                    entry.invalidate();
                }
            }
        });
        release.await?;
        if !deleted.is_empty() {
            self.event(
                "Normal",
                "AddonPruned",
                &format!("deleted {}", summary(deleted, ", ")),
            );
        }
        Ok(())
    }

    fn event(&mut self, type_: &str, reason: &str, message: &str) {
        let node = &self.inventory.server.node;
        // `kubectl describe node` finds Events by the name in place of the UID.
        let regarding = ObjectReference {
            kind: Some("Node".to_owned()),
            name: Some(node.clone()),
            uid: Some(node.clone()),
            ..ObjectReference::default()
        };
        let events = self
            .events
            .get_or_insert_with(|| EventRecorder::on_node(&self.client, "addons", node));
        events.record(regarding, type_, reason, message);
    }
}
