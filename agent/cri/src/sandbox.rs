//! The life cycle of sandboxes.
//!
//! A client's sandbox exists once the file [`ADDRESSES`] is in its directory, which is the last step of its creation.
//! One without that file was never acknowledged, and the next server removes it. Nothing is synced: the run
//! directory does not outlive a boot, and neither do the sandboxes.

use std::fs::{self, Permissions};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use pintle_runtime::{Owner, SandboxSpec, SandboxState};
use pintle_util::atomic::{self, Durability};
use pintle_util::error::chain;
use tokio::sync::OwnedMutexGuard;

use crate::error::{Error, Result, existing, invalid};
use crate::record::{self, ContainerRecord};
use crate::server::{Core, Entry};
use crate::v1::ContainerEventType as Event;
use crate::{id, spec, v1};

/// In a sandbox's directory: its IP addresses, one a line.
const ADDRESSES: &str = "addresses";

fn not_found(id: &str) -> Error {
    let id = id.to_owned();
    Error::NotFound {
        kind: "sandbox",
        id,
    }
}

impl Core {
    /// The addresses of a client's sandbox that has been created.
    pub(crate) fn ips(&self, id: &str) -> Option<Vec<IpAddr>> {
        self.entries.lock().get(id)?.ips.lock().clone()
    }

    fn is_visible(&self, sandbox: &SandboxState) -> bool {
        sandbox.spec.owner != Owner::Cri || self.ips(&sandbox.spec.id).is_some()
    }

    /// The sandboxes of both owners.
    pub(crate) fn sandboxes(&self) -> Vec<SandboxState> {
        let mut all = self.runtime.list_all();
        all.retain(|sandbox| self.is_visible(sandbox));
        all
    }

    /// The sandbox with this ID, or the only one whose ID starts with it.
    pub(crate) fn find_sandbox(&self, prefix: &str) -> Result<SandboxState> {
        if let Some(exact) = self
            .runtime
            .sandbox(prefix)
            .filter(|it| self.is_visible(it))
        {
            return Ok(exact);
        }
        let all = self.sandboxes().into_iter();
        let matching = all.filter(|it| it.spec.id.starts_with(prefix));
        id::only("pod_sandbox_id", prefix, matching)?.ok_or_else(|| not_found(prefix))
    }

    /// Locks a client's sandbox, and returns its state under the lock.
    pub(crate) async fn lock(&self, id: &str) -> Result<(OwnedMutexGuard<()>, SandboxState)> {
        let entry = self.entries.lock().get(id).cloned();
        let Some(entry) = entry else {
            let is_managed = self.runtime.sandbox(id).is_some();
            return Err(if is_managed {
                Error::Managed(id.to_owned())
            } else {
                not_found(id)
            });
        };
        let guard = entry.lock.clone().lock_owned().await;
        let sandbox = self.runtime.sandbox(id).ok_or_else(|| not_found(id))?;
        Ok((guard, sandbox))
    }

    pub(crate) async fn run_sandbox(&self, request: v1::RunPodSandboxRequest) -> Result<String> {
        if !request.runtime_handler.is_empty() {
            let reason = format!("no runtime for {:?} is configured", request.runtime_handler);
            return Err(invalid("runtime_handler", reason));
        }
        let config = spec::required("config", request.config)?;
        (self.host.admit(&config)).map_err(|reason| invalid("annotations", reason))?;
        let id = id::new();
        let node_name = rustix::system::uname();
        let spec = spec::sandbox(&id, &config, &node_name.nodename().to_string_lossy())?;
        let files = [
            ("hostname", format!("{}\n", spec.hostname).into_bytes()),
            ("hosts", host_file("/etc/hosts")?),
            match &config.dns_config {
                Some(dns) => ("resolv.conf", spec::resolv_conf(dns)?.into_bytes()),
                None => ("resolv.conf", host_file("/etc/resolv.conf")?),
            },
        ];
        let entry = Entry::new(&spec, None);
        let _guard = entry.lock.lock().await;
        self.reserve(&id, &entry)?;
        if let Err(error) = self.start_sandbox(spec, &config, &files).await {
            self.discard(&id).await;
            return Err(error);
        }
        self.announce(Event::ContainerCreatedEvent, &id, &id);
        self.announce(Event::ContainerStartedEvent, &id, &id);
        Ok(id)
    }

    fn reserve(&self, id: &str, entry: &Arc<Entry>) -> Result<()> {
        let mut entries = self.entries.lock();
        if let Some((holder, _)) = entries.iter().find(|(_, other)| other.key == entry.key) {
            let (name, namespace, uid, attempt) = &entry.key;
            return Err(Error::NameReserved {
                kind: "sandbox",
                name: format!("{name}_{namespace}_{uid}_{attempt}"),
                id: holder.clone(),
            });
        }
        entries.insert(id.to_owned(), entry.clone());
        Ok(())
    }

    async fn start_sandbox(
        &self,
        spec: SandboxSpec,
        config: &v1::PodSandboxConfig,
        files: &[(&str, Vec<u8>)],
    ) -> Result<()> {
        let (id, host_network) = (spec.id.clone(), spec.host_network);
        let sandbox = self.runtime.run_sandbox(spec).await?;
        let directory = self.runtime.sandbox_dir(&id);
        for (name, content) in files {
            write(&directory.join(name), content)?;
        }
        if host_network {
            return self.set_ips(&id, Vec::new());
        }
        self.attach(&id, config, &sandbox.netns).await
    }

    async fn attach(&self, id: &str, config: &v1::PodSandboxConfig, netns: &Path) -> Result<()> {
        let ips = self.host.attach(id, config, netns).await;
        let ips = ips.map_err(|source| Error::Host {
            operation: "set up the sandbox's network",
            source,
        })?;
        self.set_ips(id, ips)
    }

    fn set_ips(&self, id: &str, ips: Vec<IpAddr>) -> Result<()> {
        if self.ips(id).as_ref() == Some(&ips) {
            return Ok(());
        }
        let lines: Vec<String> = ips.iter().map(ToString::to_string).collect();
        let path = self.runtime.sandbox_dir(id).join(ADDRESSES);
        let text = lines.join("\n");
        atomic::write(&path, text.as_bytes(), 0o644, Durability::Unsynced)
            .map_err(file_error("write", &path))?;
        if let Some(entry) = self.entries.lock().get(id) {
            *entry.ips.lock() = Some(ips);
        }
        Ok(())
    }

    /// Removes a sandbox that was never acknowledged. What stays is removed by the next server.
    async fn discard(&self, id: &str) {
        let detached = self.detach(id).await;
        let removed = self.runtime.remove_sandbox(id).await;
        if let Err(error) = detached.and(removed.map_err(Error::from)) {
            let error = chain(&error);
            tracing::warn!(id, error, "failed to remove an unfinished sandbox");
        }
        self.entries.lock().remove(id);
    }

    async fn detach(&self, id: &str) -> Result<()> {
        self.host.detach(id).await.map_err(|source| Error::Host {
            operation: "tear down the sandbox's network",
            source,
        })
    }

    /// Kills a sandbox's processes and releases its network; with `remove`, deletes it and its containers. A pod
    /// worker's sandbox is only stopped: its worker replaces it.
    pub(crate) async fn stop_sandbox(&self, prefix: &str, remove: bool) -> Result<()> {
        let Some(sandbox) = existing(self.find_sandbox(prefix))? else {
            return Ok(());
        };
        let id = &sandbox.spec.id;
        if sandbox.spec.owner != Owner::Cri {
            return Ok(self.runtime.interrupt_sandbox(id).await?);
        }
        let lock = self.runtime.cancelling_starts(id, None, self.lock(id));
        let Some((_guard, sandbox)) = existing(lock.await)? else {
            return Ok(());
        };
        self.runtime.stop_sandbox(id).await?;
        if self.ips(id).is_some_and(|ips| !ips.is_empty()) {
            self.detach(id).await?;
            self.set_ips(id, Vec::new())?;
        }
        if sandbox.alive {
            self.announce(Event::ContainerStoppedEvent, id, id);
        }
        if !remove {
            return Ok(());
        }
        for container in &sandbox.containers {
            self.delete_container(id, container).await?;
        }
        let event = self.event(Event::ContainerDeletedEvent, id, id);
        self.runtime.remove_sandbox(id).await?;
        self.entries.lock().remove(id);
        self.send(event);
        Ok(())
    }

    pub(crate) async fn update_sandbox(
        &self,
        request: v1::UpdatePodSandboxResourcesRequest,
    ) -> Result<()> {
        let id = self.find_sandbox(&request.pod_sandbox_id)?.spec.id;
        let limits = spec::sandbox_limits(request.resources.as_ref(), request.overhead.as_ref())?;
        let (_guard, sandbox) = self.lock(&id).await?;
        if !sandbox.alive {
            return Err(Error::NotReady(id));
        }
        if limits.huge_pages != sandbox.spec.huge_pages && !limits.huge_pages.is_empty() {
            return Err(invalid("hugepage_limits", "cannot be changed"));
        }
        Ok(self.runtime.update_sandbox(&id, &limits.resources)?)
    }

    /// The names in the image store of a sandbox's containers.
    pub(crate) fn snapshots(sandbox: &SandboxState) -> Vec<String> {
        let containers = sandbox.containers.iter();
        containers
            .flat_map(|it| record::decode::<ContainerRecord>(&it.metadata).snapshots(&it.id))
            .collect()
    }

    /// Takes over the sandboxes of an earlier server.
    pub(crate) async fn adopt(&self) {
        for sandbox in self.runtime.list_all() {
            let SandboxState { spec, alive, .. } = sandbox;
            if spec.owner != Owner::Cri {
                continue;
            }
            let path = self.runtime.sandbox_dir(&spec.id).join(ADDRESSES);
            let text = match fs::read_to_string(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    tracing::info!(id = spec.id, "removing an unfinished sandbox");
                    self.discard(&spec.id).await;
                    continue;
                }
                text => text.unwrap_or_default(),
            };
            let ips: Vec<IpAddr> = text.lines().flat_map(str::parse).collect();
            if alive && !spec.host_network {
                let config = record::sandbox_config(&spec);
                self.host.restore(&spec.id, &config, &ips);
            }
            let entry = Entry::new(&spec, Some(ips));
            self.entries.lock().insert(spec.id, entry);
        }
    }

    /// Tells the network where the adopted sandboxes are, so that it can repair their interfaces.
    pub(crate) async fn reattach(&self) {
        let ids: Vec<String> = self.entries.lock().keys().cloned().collect();
        for id in ids {
            let Ok((_guard, state)) = self.lock(&id).await else {
                continue;
            };
            let is_attached = state.alive && !state.spec.host_network;
            let Some(sandbox) = state.sandbox.filter(|_| is_attached) else {
                continue;
            };
            let config = record::sandbox_config(&state.spec);
            if let Err(error) = self.attach(&id, &config, &sandbox.netns).await {
                let error = chain(&error);
                tracing::warn!(id, error, "failed to reconnect a sandbox");
            }
        }
    }
}

pub(crate) fn file_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::File {
        operation,
        path,
        source,
    }
}

/// A file of the host; a missing one is empty.
fn host_file(path: &str) -> Result<Vec<u8>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        content => content.map_err(file_error("read", Path::new(path))),
    }
}

/// Writes a file that every user of a container can read.
fn write(path: &Path, content: &[u8]) -> Result<()> {
    fs::write(path, content)
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o644)))
        .map_err(file_error("write", path))
}
