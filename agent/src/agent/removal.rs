//! Taking a node off its host: pods stopped, and no trace left but the data.
//!
//! Changes everything that carries the instance's mark. Idempotent, and in an order in which
//! nothing that is gone already is missed.

use std::path::Path;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use pintle_datapath::{dns, network, service};
use pintle_progress::Stalled;
use pintle_util::error::chain;
use pintle_view::formats;
use pintle_volumes::plugin::blocking;
use pintle_volumes::{manager, mounted, propagation};
use tokio::task::JoinSet;

use super::{Agent, AgentError, cgroup_root, runtime_config, volume_config};
use crate::cgroup::CgroupTree;
use crate::config::AgentConfig;
use crate::runtime::{ContainerStatus, Runtime, SandboxState};

/// SIGTERM.
const TERM: i32 = 15;
/// Grace of containers when the whole node goes.
const GRACE: Duration = Duration::from_secs(10);

/// How long `pintle down` waits for progress of the plugins before it unmounts without them.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// The servers may have no quorum.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(3);
/// For EndpointSlices to reach the other nodes, and for requests in flight.
const ENDPOINT_DRAIN: Duration = Duration::from_secs(2);

/// Told each step.
pub(super) type Progress<'a> = &'a (dyn Fn(String) + Send + Sync);

impl Agent {
    /// Stops all pods and removes everything the agent made on the host but its data;
    /// `progress` is told each step.
    pub async fn teardown(&self, progress: Progress<'_>) -> Result<(), AgentError> {
        let inner = &self.inner;
        tokio::join!(
            inner.reconcilers.hand_over(),
            inner.reconcilers.withdraw_routes(),
            self.withdraw_endpoints(progress)
        );
        self.release_volumes(progress).await;
        // The rooms stop first, or they would start again what is being removed.
        inner.stop.cancel();
        let mut running = inner.running.subscribe();
        if running.wait_for(|running| !running).await.is_err() {
            tracing::debug!("the agent has stopped");
        }
        remove(&inner.config, &inner.runtime, progress).await
    }

    /// Makes the other nodes stop sending requests to this node's pods, which still run.
    async fn withdraw_endpoints(&self, progress: Progress<'_>) {
        let inner = &self.inner;
        if !inner.view.state.has_peers() || inner.session.watch().borrow().is_none() {
            return;
        }
        let pods = inner.status.withdraw(Time(Timestamp::now()));
        if pods.is_empty() {
            return;
        }
        progress(format!("marking {} pods as not ready", pods.len()));
        let steps = pintle_progress::Progress::default();
        let flushes = pods.iter().map(|uid| inner.status.flushed(uid));
        let stored = join_all(flushes.map(|it| it.inspect(|()| steps.advance())));
        if steps.timeout(WITHDRAW_TIMEOUT, stored).await.is_err() {
            return tracing::warn!("timed out marking the pods as not ready");
        }
        tokio::time::sleep(ENDPOINT_DRAIN).await;
    }

    /// Stops the pods that have volumes and releases those, while the drivers' pods and the session
    /// still run.
    async fn release_volumes(&self, progress: Progress<'_>) {
        let inner = &self.inner;
        let manager = &inner.storage.manager;
        if !*inner.running.borrow() || manager.is_empty() {
            return;
        }
        // Workers would restart the containers, or report their pods as completed.
        inner.stop_workers.cancel();
        let workers = pintle_progress::timeout(RELEASE_TIMEOUT, inner.workers_stopped.cancelled());
        if workers.await.is_err() {
            return;
        }
        let (mut sandboxes, pods) = (inner.runtime.list(), manager.pods());
        sandboxes.retain(|sandbox| pods.contains(&sandbox.spec.pod_uid));
        progress(format!("unmounting the volumes of {} pods", pods.len()));
        stop_all(&inner.runtime, sandboxes).await;
        let released = async {
            for uid in pods {
                // That also ends a container that was just being created.
                if let Err(error) = inner.runtime.remove_sandbox(&uid).await {
                    return Err(chain(&error));
                }
                let volumes = inner.storage.volumes.clone();
                let unmounted = blocking(move || Ok(volumes.unmount_sub_paths(&uid))).await;
                if let Ok(Err(error)) = unmounted {
                    return Err(chain(&error));
                }
            }
            manager.release_all().await;
            // Otherwise the volumes could not be detached from this node.
            let mut health = inner.view.health.watch();
            drop(health.wait_for(|it| !it.has_stored_volumes).await);
            Ok(())
        };
        // Each pod whose volumes are released is progress.
        let stalled = Stalled::when_constant(RELEASE_TIMEOUT, || {
            (inner.runtime.list().len(), manager.pods().len())
        });
        let outcome = tokio::select! {
            biased;
            released = released => Ok(released),
            stalled = stalled => Err(stalled),
        };
        match outcome {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(error, "failed to release the volumes"),
            Err(_) => tracing::warn!("timed out waiting for the volumes to be released"),
        }
    }
}

/// What [`Agent::teardown`] does, when no agent runs: finds by its marks whatever an instance
/// left on the host and removes it.
pub async fn cleanup_host(config: &AgentConfig, progress: Progress<'_>) -> Result<(), AgentError> {
    formats::check(&config.agent_dir(), &config.run_dir)?;
    let cgroups = CgroupTree::build(&cgroup_root(config))?;
    let runtime = Runtime::build(runtime_config(config, cgroups))?;
    runtime.adopt().await?;
    remove(config, &runtime, progress).await
}

async fn remove(
    config: &AgentConfig,
    runtime: &Runtime,
    progress: Progress<'_>,
) -> Result<(), AgentError> {
    let sandboxes = runtime.list_all();
    progress(format!("stopping {} pods", sandboxes.len()));
    stop_all(runtime, sandboxes).await;
    progress("removing sandboxes and cgroups".to_owned());
    runtime.teardown_all().await?;
    crate::pod::confinement::apparmor::unload(&config.instance_id);
    progress("removing temporary volumes".to_owned());
    let memory = volume_config(config).memory_dir;
    let volumes = super::volumes::manager_config(config);
    let pods = crate::pod::record::list(&config.pods_dir()).unwrap_or_else(|error| {
        tracing::warn!(error = chain(&error), "failed to list the pods");
        Vec::new()
    });
    for uid in pods {
        manager::remove_aliases(&volumes, &uid)?;
    }
    let left = manager::unmount_recorded(&volumes).await?;
    if left > 0 {
        progress(format!("unmounted {left} volumes without their drivers"));
    }
    propagation::unshare_kubelet_dir(&config.kubelet_dir, &memory)?;
    for directory in [&memory, &config.pods_dir()] {
        mounted::unmount_below(directory)?;
    }
    remove_directory(&memory);
    crate::fencing::release(&config.run_dir).await;
    dns::release(&config.dns_keeper().file);
    progress("removing the pod network".to_owned());
    // What a plugin does not do holds up nothing else.
    let secondary = Box::pin(config.secondary_networks().cleanup()).await;
    let by_plugins = network::cleanup_plugins(&config.plugins()).await;
    network::cleanup(&config.instance_id, &config.agent_dir().join("ipam")).await?;
    progress("removing the service data path".to_owned());
    service::teardown(&config.bpffs_dir)?;
    secondary.map_err(Box::new)?;
    Ok(by_plugins?)
}

async fn stop_all(runtime: &Runtime, sandboxes: Vec<SandboxState>) {
    let mut stops = JoinSet::new();
    for sandbox in sandboxes {
        for container in sandbox.containers {
            if container.state != ContainerStatus::Running {
                continue;
            }
            let (runtime, uid) = (runtime.clone(), sandbox.spec.id.clone());
            stops.spawn(async move {
                let stopped = runtime
                    .stop_container(&uid, &container.id, TERM, GRACE)
                    .await;
                if let Err(error) = stopped {
                    tracing::debug!(uid, error = chain(&error), "failed to stop container");
                }
            });
        }
    }
    while stops.join_next().await.is_some() {}
}

fn remove_directory(path: &Path) {
    if let Err(error) = pintle_host::remove::tree(path) {
        tracing::warn!(path = %path.display(), %error, "failed to remove path");
    }
}
