//! The task of one volume: performs its operations one at a time, with the record written around each.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt;
use k8s_openapi::api::core::v1::Pod;
use pintle_metrics::node::storage_operation;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::expand::Expansion;
use super::machine::{Machine, Next, Operation, Outcome, Step, Success};
use super::record::Record;
use super::{VolumeManager, directories, resolve};
use crate::bind::{self, failed, uncertain};
use crate::ownership;
use crate::plugin::{PluginError, Publication, Source, Target, Volume, VolumePlugin, blocking};

pub(super) struct Task {
    manager: VolumeManager,
    name: String,
    expansion: Expansion,
}

/// A bug in a plugin must not end the volume's task.
async fn guarded<T>(
    operation: impl Future<Output = Result<T, PluginError>>,
) -> Result<T, PluginError> {
    let result = AssertUnwindSafe(operation).catch_unwind().await;
    result.unwrap_or_else(|_panic| Err(PluginError::Uncertain("the plugin panicked".to_owned())))
}

/// Records an operation under the kubelet's names, unless it only waited.
fn observe(step: &Step, began: Instant, outcome: &Outcome) {
    let name = match step.operation {
        Operation::Stage => "mount_device",
        Operation::Publish | Operation::Republish => "volume_mount",
        Operation::Unpublish => "volume_unmount",
        Operation::Unstage => "unmount_device",
    };
    if !matches!(outcome, Err(PluginError::Waiting(_))) {
        let seconds = began.elapsed().as_secs_f64();
        storage_operation(name, &step.volume.plugin, seconds, outcome.is_err());
    }
}

impl Task {
    pub(super) fn new(manager: VolumeManager, name: String) -> Self {
        Self {
            manager,
            name,
            expansion: Expansion::default(),
        }
    }

    fn with<T>(&self, work: impl FnOnce(&mut Machine) -> T) -> Option<T> {
        let mut state = self.manager.0.state.lock();
        let entry = state.volumes.get_mut(&self.name)?;
        Some(work(&mut entry.machine))
    }

    /// Runs until nothing is left of the volume.
    pub(super) async fn run(mut self, wake: Arc<Notify>) {
        Box::pin(self.alias_adopted()).await;
        while let Some(next) = self.next() {
            match next {
                Next::Step(step) => Box::pin(self.step(&step)).await,
                Next::Idle(due) => {
                    Box::pin(self.expand(None)).await;
                    let due = due.into_iter().chain(self.expansion.retry_at()).min();
                    tokio::select! {
                        () = wake.notified() => {}
                        () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
                    }
                }
                Next::Finished => return,
            }
        }
    }

    /// An alias may have failed before the restart, or have been unmounted since.
    async fn alias_adopted(&self) {
        let adopted = self.with(|it| {
            (
                it.volume.clone(),
                it.published().cloned().collect::<Vec<_>>(),
            )
        });
        let Some((volume, publications)) = adopted else {
            return;
        };
        for publication in &publications {
            self.manager.alias(&volume, publication, None).await;
        }
    }

    fn next(&mut self) -> Option<Next> {
        let shared = &self.manager.0;
        let volume = self.refreshed(self.with(|machine| machine.volume.clone())?);
        let ready = self.ready(&volume);
        let mut state = shared.state.lock();
        let entry = state.volumes.get_mut(&self.name)?;
        entry.machine.volume = volume;
        // Taken here, so that a notification during an operation counts for its retry.
        if let Some(also_failed) = entry.woken.take() {
            entry.machine.wake(also_failed);
            self.expansion.wake(also_failed);
        }
        let is_news = entry.machine.set_ready(ready);
        let next = entry.machine.next(Instant::now());
        if matches!(next, Next::Finished) {
            state.volumes.remove(&self.name);
            shared.report_in_use(&state);
        } else if !is_news {
            return Some(next);
        }
        shared.progress.send_replace(());
        Some(next)
    }

    /// The volume with the current `mountOptions` and capacity of its PersistentVolume.
    fn refreshed(&self, volume: Arc<Volume>) -> Arc<Volume> {
        let cluster = &self.manager.0.cluster;
        if let Source::Persistent(known) = &volume.source
            && let Some(current) = cluster.persistent_volume(volume.source.name())
            && current.metadata.uid == known.metadata.uid
            && current.metadata.resource_version != known.metadata.resource_version
        {
            return Arc::new(Volume {
                source: resolve::source_of(&current),
                ..Volume::clone(&volume)
            });
        }
        volume
    }

    fn ready(&self, volume: &Volume) -> Result<(), PluginError> {
        if volume.attachable && !self.manager.0.health.is_volume_reported(&self.name) {
            let message = "volume has not been added to the node's status.volumesInUse";
            return Err(PluginError::Waiting(message.to_owned()));
        }
        self.manager.plugin(volume)?.ready(volume)
    }

    async fn step(&mut self, step: &Step) {
        let operation = step.operation;
        let is_recorded = operation != Operation::Republish;
        let began = Instant::now();
        let mut stored = Ok(());
        if is_recorded {
            let record = self.with(|machine| machine.record()).flatten();
            stored = self.store(record).await;
        }
        let outcome = match stored {
            // A full disk must not keep pods from being removed.
            Err(error) if matches!(operation, Operation::Stage | Operation::Publish) => Err(error),
            _ => guarded(Box::pin(self.perform(step))).await,
        };
        observe(step, began, &outcome);
        // The pod that would show this failure may be gone.
        if operation.is_undo() {
            let action = format!("unmount volume {}", self.name);
            match &outcome {
                Ok(_) => pintle_supervisor::repaired(&action),
                Err(error) => {
                    pintle_supervisor::retrying(&action, error, super::machine::BACKOFF.max);
                }
            }
        }
        if let Err(error) = &outcome {
            if matches!(error, PluginError::Waiting(_)) {
                tracing::debug!(volume = self.name, ?operation, %error, "volume operation is waiting");
            } else {
                tracing::warn!(volume = self.name, ?operation, %error, "volume operation failed");
            }
            if let Some(pod) = step.pod.as_ref().filter(|_| !is_recorded) {
                let message = super::describe_error(operation, step.volume.source.name(), error);
                (self.manager.0.events).pod_warning(pod, "FailedMount", message);
            }
        } else if operation == Operation::Publish {
            // Before the pod starts: it may need the space to start at all.
            Box::pin(self.expand(step.publication.clone())).await;
        }
        // Stored before the pod's worker sees it: after a crash, the fsGroup walk must not run again
        // below a running pod. A successful stage is stored with the publish that follows.
        if is_recorded && (operation != Operation::Stage || outcome.is_err()) {
            let record = self.with(|machine| {
                let mut after = machine.clone();
                after.finish(Instant::now(), step, outcome.clone());
                after.record()
            });
            if let Err(error) = self.store(record.flatten()).await {
                tracing::warn!(volume = self.name, %error, "failed to write the volume's record");
            }
        }
        self.with(|machine| machine.finish(Instant::now(), step, outcome));
        if is_recorded {
            self.manager.0.progress.send_replace(());
        }
    }

    async fn store(&self, record: Option<Record>) -> Result<(), PluginError> {
        let (records, name) = (self.manager.0.records.clone(), self.name.clone());
        blocking(move || {
            let what = format!("write a record in {}", records.directory.display());
            records.store(&name, record).map_err(failed(what))
        })
        .await
    }

    async fn perform(&self, step: &Step) -> Outcome {
        let (volume, config) = (&*step.volume, self.manager.0.config.clone());
        let plugin = self.manager.plugin(volume)?;
        match (step.operation, &step.publication, &step.pod) {
            (Operation::Stage, Some(first), _) => {
                if let Some(path) = volume.staging_path.clone() {
                    blocking(move || directories::create(&config, &path)).await?;
                }
                plugin.stage(volume, first).await?;
            }
            (Operation::Publish | Operation::Republish, Some(publication), Some(pod)) => {
                return self.publish(plugin, step, publication, pod).await;
            }
            (Operation::Unpublish, Some(publication), _) => {
                if step.is_dirty {
                    plugin.unpublish(volume, publication).await?;
                }
                if let Some(path) = config.mount_point(volume, publication) {
                    blocking(move || directories::remove(&config, &path)).await?;
                }
            }
            (Operation::Unstage, ..) => {
                if step.is_dirty {
                    plugin.unstage(volume).await?;
                }
                if let Some(path) = volume.staging_path.clone() {
                    blocking(move || directories::remove(&config, &path)).await?;
                }
            }
            _ => return Err(PluginError::Failed("the operation has no pod".to_owned())),
        }
        Ok(Success::default())
    }

    async fn publish(
        &self,
        plugin: &dyn VolumePlugin,
        step: &Step,
        publication: &Publication,
        pod: &Pod,
    ) -> Outcome {
        let is_first = step.operation == Operation::Publish;
        let (path, is_managed) = (
            publication.target.path(),
            matches!(publication.target, Target::Managed(_)),
        );
        if let Some(parent) = path.parent().filter(|_| is_first && is_managed) {
            let (config, parent) = (self.manager.0.config.clone(), parent.to_owned());
            blocking(move || directories::create(&config, &parent)).await?;
        }
        let published = plugin.publish(&step.volume, publication, pod).await?;
        if let Some(group) = publication.fs_group
            && is_first
            && published.apply_fs_group
            && !publication.read_only
            && !step.volume.source.is_block()
            && !(plugin.applies_fs_group_once() && self.is_shared(pod, group))
        {
            let security = pod.spec.as_ref().and_then(|s| s.security_context.as_ref());
            let policy = security.and_then(|it| it.fs_group_change_policy.as_deref());
            let (root, on_mismatch) = (path.to_owned(), policy == Some("OnRootMismatch"));
            blocking(move || {
                ownership::apply(&root, group, on_mismatch).map_err(uncertain("apply fsGroup"))
            })
            .await?;
        }
        self.manager
            .alias(&step.volume, publication, Some(pod))
            .await;
        Ok(Success {
            is_mount_point: is_managed && bind::is_mounted(path)?,
            republish_after: published.republish_after,
        })
    }

    /// Whether another pod has the volume. Warns if that pod has another `fsGroup`.
    fn is_shared(&self, pod: &Pod, group: u32) -> bool {
        let other = self.with(|machine| {
            let name = machine.volume.source.name().to_owned();
            Some((name, machine.published().next()?.fs_group))
        });
        let Some((name, theirs)) = other.flatten() else {
            return false;
        };
        if let Some(theirs) = theirs.filter(|theirs| *theirs != group) {
            let message = format!(
                "The requested fsGroup is {group}, but the volume {name} has GID {theirs}. \
                 The volume may not be shareable."
            );
            (self.manager.0.events).pod_warning(pod, "AlreadyMountedVolume", message);
        }
        true
    }

    /// Expands the volume if its claim asks for that, through `fresh` or another publication.
    async fn expand(&mut self, fresh: Option<Publication>) {
        let is_writable = |it: &&Publication| it.claim.is_some() && !it.read_only;
        let found = self.with(|machine| {
            let (publication, pod) = (fresh.iter().chain(machine.published()))
                .filter(is_writable)
                .find_map(|it| Some((it, machine.pod(&it.pod_uid)?)))?;
            Some((machine.volume.clone(), publication.clone(), pod.clone()))
        });
        let Some((volume, publication, pod)) = found.flatten() else {
            self.expansion = Expansion::default();
            return;
        };
        (self.expansion)
            .reconcile(&self.manager, &volume, &publication, &pod)
            .await;
    }
}
