//! The life cycle of containers.
//!
//! A container's snapshots are made before the runtime records it and released after the runtime has forgotten it.
//! After a crash in between, the image store collects them.

use std::fs;
use std::path::Path;
use std::time::Duration;

use pintle_image::{ImageError, ImageRecord};
use pintle_runtime::{ContainerState, ContainerStatus, Owner, SandboxState, signal_number};
use pintle_util::error::chain;

use crate::error::{Error, Result, existing, invalid};
use crate::record::{self, ContainerRecord};
use crate::sandbox::file_error;
use crate::server::Core;
use crate::v1::ContainerEventType as Event;
use crate::{id, spec, v1};

impl Core {
    /// The container with this ID, or the only one whose ID starts with it, and its sandbox's ID.
    pub(crate) fn find_container(&self, prefix: &str) -> Result<(String, ContainerState)> {
        if let Some(exact) = self.runtime.container(prefix) {
            return Ok(exact);
        }
        let matching = self.sandboxes().into_iter().flat_map(|sandbox| {
            let containers = sandbox.containers.into_iter();
            let containers = containers.filter(|it| it.id.starts_with(prefix));
            containers.map(move |it| (sandbox.spec.id.clone(), it))
        });
        id::only("container_id", prefix, matching)?.ok_or_else(|| Error::NotFound {
            kind: "container",
            id: prefix.to_owned(),
        })
    }

    /// The IDs of a running container's sandbox and of the container.
    pub(crate) fn find_running(&self, prefix: &str) -> Result<(String, String)> {
        let (sandbox_id, container) = self.find_container(prefix)?;
        match container.state {
            ContainerStatus::Running => Ok((sandbox_id, container.id)),
            _ => Err(Error::NotRunning(container.id)),
        }
    }

    fn image(&self, reference: &str) -> Result<ImageRecord> {
        let image = self.images.find(reference);
        let reference = reference.to_owned();
        Ok(image.ok_or(ImageError::NotFound { reference })?)
    }

    /// The request's `sandbox_config` repeats what the sandbox was created with, which is used instead.
    pub(crate) async fn create_container(
        &self,
        request: v1::CreateContainerRequest,
    ) -> Result<String> {
        let config = spec::required("config", request.config)?;
        let metadata = spec::required("metadata", config.metadata.as_ref())?;
        let sandbox_id = self.find_sandbox(&request.pod_sandbox_id)?.spec.id;
        let (_guard, sandbox) = self.lock(&sandbox_id).await?;
        if !sandbox.alive {
            return Err(Error::NotReady(sandbox_id));
        }
        let (name, attempt) = (&metadata.name, metadata.attempt);
        let mut others = sandbox.containers.iter();
        if let Some(holder) = others.find(|it| it.name == *name && it.attempt == attempt) {
            return Err(Error::NameReserved {
                kind: "container",
                name: format!("{name}_{attempt}"),
                id: holder.id.clone(),
            });
        }
        let requested = spec::required("image", config.image.as_ref())?;
        let image = self.image(&requested.image)?;
        let named = Some(&requested.user_specified_image).filter(|name| !name.is_empty());
        let record = ContainerRecord {
            image: Some(requested.clone()),
            image_id: image.id.clone(),
            image_ref: image.image_ref(named.unwrap_or(&requested.image)),
            mounts: config.mounts.clone(),
            resources: (config.linux.as_ref()).and_then(|linux| linux.resources.clone()),
        };
        let id = id::new();
        let recorded = self.record_container(&id, &sandbox, &config, &image, &record);
        if let Err(error) = Box::pin(recorded).await {
            if let Err(error) = self.release(&id, &record).await {
                let error = chain(&error);
                tracing::warn!(id, error, "failed to remove an unfinished container");
            }
            return Err(error);
        }
        self.announce(Event::ContainerCreatedEvent, &id, &sandbox_id);
        Ok(id)
    }

    async fn record_container(
        &self,
        id: &str,
        sandbox: &SandboxState,
        config: &v1::ContainerConfig,
        image: &ImageRecord,
        record: &ContainerRecord,
    ) -> Result<()> {
        let sandbox_id = &sandbox.spec.id;
        let directory = self.runtime.sandbox_dir(sandbox_id);
        let (mut spec, confinement) =
            spec::container(id, config, &image.config, &sandbox.spec, &directory)?;
        if spec.has_binary_variable() && self.host.may_roll_back() {
            let reason = "expected UTF-8 until the upgrade is finalized";
            return Err(invalid("envs", reason));
        }
        spec.metadata = record::encode(record);
        if let Some(pintle_runtime::NamespaceMode::Target(target)) = &mut spec.pid_namespace {
            let (owner, id) = self.find_running(target)?;
            if owner != *sandbox_id {
                return Err(invalid("target_id", "expected a container of this sandbox"));
            }
            *target = id;
        }
        for (index, (mount, made)) in config.mounts.iter().zip(&mut spec.mounts).enumerate() {
            let Some(reference) = record::mounted_image(mount) else {
                create_missing(&made.source)?;
                continue;
            };
            let snapshot = record::mount_snapshot(id, index);
            let image = self.image(reference)?;
            made.layers = self.images.prepare(&snapshot, &image.id).await?.lowers;
        }
        spec.rootfs = self.images.prepare(id, &image.id).await?;
        let confined = self.host.confine(sandbox_id, &confinement, &mut spec).await;
        confined.map_err(|source| Error::Host {
            operation: "confine the container",
            source,
        })?;
        let devices = config.cdi_devices.iter();
        let devices: Vec<String> = devices.map(|it| it.name.clone()).collect();
        let injected = self.cdi.inject(&devices, &config.annotations, &mut spec);
        (injected.await).map_err(|error| invalid("CDI_devices", error.to_string()))?;
        Ok(self.runtime.create_container(sandbox_id, spec).await?)
    }

    async fn release(&self, id: &str, record: &ContainerRecord) -> Result<()> {
        for snapshot in record.snapshots(id) {
            self.images.release(&snapshot).await?;
        }
        Ok(())
    }

    pub(crate) async fn start_container(&self, prefix: &str) -> Result<()> {
        let (sandbox_id, container) = self.find_container(prefix)?;
        let (_guard, sandbox) = self.lock(&sandbox_id).await?;
        if !sandbox.alive {
            return Err(Error::NotReady(sandbox_id));
        }
        let id = &container.id;
        self.runtime.start_container(&sandbox_id, id).await?;
        self.announce(Event::ContainerStartedEvent, id, &sandbox_id);
        Ok(())
    }

    /// Takes no lock, so that the grace period delays no other call. The shim keeps the time.
    pub(crate) async fn stop_container(&self, prefix: &str, timeout: i64) -> Result<()> {
        let Some((sandbox_id, container)) = existing(self.find_container(prefix))? else {
            return Ok(());
        };
        let grace = Duration::from_secs(timeout.try_into().unwrap_or(0));
        self.stop(&sandbox_id, &container, grace).await
    }

    async fn stop(&self, sandbox_id: &str, it: &ContainerState, grace: Duration) -> Result<()> {
        let own = it.stop_signal.as_deref().and_then(signal_number);
        let signal = if grace.is_zero() {
            libc::SIGKILL
        } else {
            own.unwrap_or(libc::SIGTERM)
        };
        let stopped = (self.runtime).stop_container(sandbox_id, &it.id, signal, grace);
        existing(stopped.await.map_err(Error::from)).map(drop)
    }

    pub(crate) async fn remove_container(&self, prefix: &str) -> Result<()> {
        let Some((sandbox_id, container)) = existing(self.find_container(prefix))? else {
            return Ok(());
        };
        let _guard = match self.runtime.sandbox(&sandbox_id).map(|it| it.spec.owner) {
            Some(Owner::Cri) => {
                let (only, lock) = (Some(container.id.as_str()), self.lock(&sandbox_id));
                existing(
                    self.runtime
                        .cancelling_starts(&sandbox_id, only, lock)
                        .await,
                )?
            }
            _ => None,
        };
        self.stop(&sandbox_id, &container, Duration::ZERO).await?;
        self.delete_container(&sandbox_id, &container).await
    }

    /// Removes a container that does not run.
    pub(crate) async fn delete_container(
        &self,
        sandbox_id: &str,
        container: &ContainerState,
    ) -> Result<()> {
        let id = &container.id;
        let removed = self.runtime.remove_container(sandbox_id, id).await;
        existing(removed.map_err(Error::from))?;
        self.announce(Event::ContainerDeletedEvent, id, sandbox_id);
        self.release(id, &record::decode(&container.metadata)).await
    }

    /// Changes the limits that the request sets, and keeps the others.
    pub(crate) async fn update_container(
        &self,
        request: v1::UpdateContainerResourcesRequest,
    ) -> Result<()> {
        spec::refuse_windows(request.windows.is_some())?;
        let (sandbox_id, container) = self.find_container(&request.container_id)?;
        let _guard = self.lock(&sandbox_id).await?;
        let (_, container) = self.find_container(&container.id)?;
        let Some(update) = request.linux else {
            return Ok(());
        };
        let record: ContainerRecord = record::decode(&container.metadata);
        let current = container.resources.unwrap_or_default();
        let resources = spec::updated(current, &record.resources.unwrap_or_default(), &update)?;
        let updated = (self.runtime).update_container(&sandbox_id, &container.id, &resources);
        Ok(updated.await?)
    }

    pub(crate) async fn exec_sync(
        &self,
        request: v1::ExecSyncRequest,
    ) -> Result<v1::ExecSyncResponse> {
        if request.cmd.is_empty() {
            return Err(invalid("cmd", "expected a command"));
        }
        let (sandbox_id, id) = self.find_running(&request.container_id)?;
        let seconds = u64::try_from(request.timeout).ok().filter(|it| *it > 0);
        let timeout = seconds.map(Duration::from_secs);
        let output = (self.runtime).exec_sync(&sandbox_id, &id, &request.cmd, timeout);
        let output = output.await?;
        Ok(v1::ExecSyncResponse {
            exit_code: output.code.ok_or(Error::Timeout(request.timeout))?,
            stdout: output.stdout.into(),
            stderr: output.stderr.into(),
        })
    }
}

/// A missing host path becomes a directory, as in containerd: `hostPath` volumes without a type rely on it.
fn create_missing(path: &Path) -> Result<()> {
    if path.exists() {
        return Ok(());
    }
    fs::create_dir_all(path).map_err(file_error("create", path))
}
