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
use pintle_util::error::chain;
use pintle_util::text::count;
use pintle_view::formats;
use pintle_volumes::{manager, mounted, propagation};

use super::{Agent, AgentError, cgroup_root, runtime_config, teardown, volume_config};
use crate::cgroup::CgroupTree;
use crate::config::AgentConfig;
use crate::runtime::Runtime;

/// How long the workers may take to end, and a server to learn that no volume is in use.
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
        self.stop_pods(progress).await;
        self.stop_components().await;
        remove(&inner.config, &inner.runtime, progress).await
    }

    /// Ends the components, which would start again what is being removed.
    pub(super) async fn stop_components(&self) {
        let inner = &self.inner;
        inner.stop.cancel();
        let mut running = inner.running.subscribe();
        if running.wait_for(|running| !running).await.is_err() {
            tracing::debug!("the agent has stopped");
        }
    }

    /// Ends the pod workers and leaves their pods as they are. Returns whether they ended in time.
    pub(super) async fn stop_workers(&self) -> bool {
        self.inner.stop_workers.cancel();
        let stopped = self.inner.workers_stopped.cancelled();
        pintle_progress::timeout(RELEASE_TIMEOUT, stopped)
            .await
            .is_ok()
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
        progress(format!("marking {} as not ready", count(pods.len(), "pod")));
        let steps = pintle_progress::Progress::default();
        let flushes = pods.iter().map(|uid| inner.status.flushed(uid));
        let stored = join_all(flushes.map(|it| it.inspect(|()| steps.advance())));
        if steps.timeout(WITHDRAW_TIMEOUT, stored).await.is_err() {
            return tracing::warn!("timed out marking the pods as not ready");
        }
        tokio::time::sleep(ENDPOINT_DRAIN).await;
    }

    /// Stops the pods and releases their volumes, while the volume manager and the session still run.
    async fn stop_pods(&self, progress: Progress<'_>) {
        let inner = &self.inner;
        let has_workers = *inner.running.borrow() && !inner.config.is_standalone();
        // Workers would restart the containers, or report their pods as completed.
        if !has_workers || !self.stop_workers().await {
            return;
        }
        let had_volumes = !inner.storage.manager.is_empty();
        let is_clean = teardown::with_agent(inner, None, progress).await;
        if !had_volumes || !is_clean || inner.session.watch().borrow().is_none() {
            return;
        }
        // Otherwise the volumes could not be detached from this node.
        let mut health = inner.view.health.watch();
        let stored = async { health.wait_for(|it| !it.has_stored_volumes).await.is_ok() };
        if pintle_progress::timeout(RELEASE_TIMEOUT, stored)
            .await
            .is_err()
        {
            tracing::warn!("timed out removing the volumes from the Node's status");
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
    teardown::without_agent(config, runtime, progress).await?;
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
        let volumes = count(left, "volume");
        progress(format!("unmounted {volumes} without a driver"));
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
    if let Some(notice) = network::forwarding_notice() {
        progress(notice);
    }
    progress("removing the service data path".to_owned());
    service::teardown(&config.bpffs_dir)?;
    secondary.map_err(Box::new)?;
    Ok(by_plugins?)
}

fn remove_directory(path: &Path) {
    if let Err(error) = pintle_host::remove::tree(path) {
        tracing::warn!(path = %path.display(), %error, "failed to remove path");
    }
}
