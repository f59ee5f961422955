//! The actions of the machine, each a small task that answers with an event.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod};
use pintle_datapath::network::PodNetwork;
use pintle_kube_types::access::prelude::*;
use pintle_shim::spec::SandboxSpec;
use pintle_util::error::chain;
use pintle_view::{Announcement, Clock, ClusterState, EventSink, RequestError};
use pintle_volumes::logs;
use tokio_util::sync::CancellationToken;

use super::start::Start;
use super::{Answer, Backends, Cluster, Directories, Handles, Worker, devices, exits, image};
use crate::pod::machine::{Action, Event, Image, ProbeKind, Termination};
use crate::pod::{build, record};
use crate::probe::{self, Report, Target, hooks};
use crate::runtime::RuntimeError;

/// SIGTERM.
const TERM: i32 = 15;
/// How long a pod may go on being offered to new connections before its containers are
/// stopped all the same.
const WITHDRAWAL: Duration = Duration::from_secs(2);
/// How long connections may be under way to a pod that is no longer offered.
const SETTLING: Duration = Duration::from_millis(30);
/// The least time from the stop signal to SIGKILL, whatever the grace period (`killContainer`).
const LEAST_GRACE: Duration = Duration::from_secs(2);

impl Worker {
    pub(super) fn perform(&mut self, action: Action) {
        let handles = self.handles.clone();
        let pod = self.machine.pod().clone();
        match action {
            Action::PrepareVolumes => self.prepare_volumes(true),
            Action::StartSandbox { replace } => {
                let ending = self.ending.clone();
                let step = async move {
                    Answer::Event(match devices::allocate(&handles, &pod, &ending).await {
                        Some(refusal) => refusal,
                        None => start_sandbox(&handles, &pod, replace).await,
                    })
                };
                self.start_step(step, |message| Event::SandboxFailed { message });
            }
            Action::AttachNetwork => {
                let step = async move { Answer::Event(attach_network(&handles, &pod).await) };
                self.start_step(step, |message| Event::NetworkFailed { message });
            }
            Action::PullImage { container } => self.pull(&container),
            Action::StartContainer {
                container,
                id,
                attempt,
                image_id,
            } => {
                let Some(spec) = self.machine.container(&container).cloned() else {
                    return;
                };
                let start = Start {
                    pod,
                    container: spec,
                    id,
                    attempt,
                    image_id,
                    downward: self.downward(),
                    target: None,
                };
                self.start(start);
            }
            Action::RunPostStart { container, id } => self.post_start(&container, id),
            Action::StartProbe {
                container,
                id,
                probe,
            } => self.start_probe(&container, id, probe),
            Action::StopProbe { id, probe } => {
                if let Some(task) = self.probes.remove(&(id, probe)) {
                    task.abort();
                }
            }
            Action::RunPreStop { container, id } => {
                self.pre_stop(&container, &id);
            }
            Action::StopContainer {
                container,
                id,
                grace,
                pre_stop,
            } => self.stop(&container, id, grace, pre_stop),
            Action::RemoveContainer {
                container,
                id,
                attempt,
            } => {
                self.stops.remove(&id);
                self.pre_stops.remove(&id);
                let uid = self.uid.clone();
                self.tasks.spawn(async move {
                    remove_container(
                        &handles.backends,
                        &handles.dirs,
                        &pod,
                        &uid,
                        &container,
                        &id,
                        attempt,
                    )
                    .await;
                });
            }
            Action::Resize => self.resize(),
            Action::TearDown => self.tear_down(),
            Action::Finalize => {
                let uid = self.uid.clone();
                self.task(async move { finalize(&handles.cluster, &pod, &uid).await });
            }
            Action::RemoveData => {
                let (data, logs) = (handles.dirs.pod(&self.uid), handles.dirs.logs(&pod));
                self.task(async move { remove_data(data, logs).await });
            }
            Action::Announce(announcement) => handles.cluster.events.pod(&pod, announcement),
        }
    }

    pub(super) fn task<F>(&mut self, future: F) -> tokio::task::AbortHandle
    where
        F: Future<Output = Event> + Send + 'static,
    {
        let answer = self.answer.clone();
        self.tasks.spawn(async move {
            let event = future.await;
            // The worker may have ended with the agent.
            if answer.send(Answer::Event(event)).is_err() {
                tracing::trace!("the pod worker has exited");
            }
        })
    }

    pub(super) fn prepare_volumes(&mut self, asked: bool) {
        let handles = self.handles.clone();
        let pod = self.machine.pod().clone();
        let downward = self.downward();
        let ending = self.ending.clone();
        let step = async move {
            let published = asked.then(|| handles.backends.volumes.acquire(&pod));
            let warn = |reason: &str, message: String| {
                handles.cluster.events.pod_warning(&pod, reason, message);
            };
            let mut result = (handles.backends.volumes.prepare(&pod, &downward, &warn)).await;
            // Not in a refresh, which the teardown does not wait for.
            if asked && result.is_ok() {
                result = handles.backends.volumes.alias(&pod).await.and(result);
            }
            let is_abandoned = match published.filter(|_| result.is_ok()) {
                Some(published) => ending.run_until_cancelled(published).await.is_none(),
                None => false,
            };
            if is_abandoned {
                Answer::Event(Event::VolumesAbandoned)
            } else {
                Answer::Volumes { asked, result }
            }
        };
        self.start_step(step, |message| Event::VolumesFailed { message });
    }

    fn pull(&mut self, container: &str) {
        let Some(spec) = self.machine.container(container).cloned() else {
            return;
        };
        let field_path = self.machine.field_path_of(container);
        let (handles, pod) = (self.handles.clone(), self.machine.pod().clone());
        let ensure = image::ensure(handles, pod, spec, field_path, self.journey.clone());
        let task = self.task(Box::pin(ensure));
        self.pulls.insert(container.to_owned(), task);
    }

    fn target(&self, container: &str, id: &str) -> Option<Arc<Target>> {
        Some(Arc::new(Target {
            sandboxes: self.handles.backends.sandboxes.clone(),
            pod_uid: self.uid.clone(),
            container_id: id.to_owned(),
            container: self.machine.container(container)?.clone(),
            pod_ip: self.machine.facts().ips.first().copied(),
            node: self
                .machine
                .pod()
                .host_network()
                .then(|| self.handles.settings.address.clone()),
            freezer: self.handles.backends.volumes.freezer.clone(),
        }))
    }

    fn post_start(&mut self, container: &str, id: String) {
        let Some(target) = self.target(container, &id) else {
            return;
        };
        let handler = target
            .container
            .lifecycle
            .as_ref()
            .and_then(|lifecycle| lifecycle.post_start.clone());
        let (handles, pod) = (self.handles.clone(), self.machine.pod().clone());
        self.task(async move {
            let result = match &handler {
                None => Ok(()),
                Some(handler) => run_hook(&handles.cluster.events, &pod, &target, handler).await,
            };
            Event::PostStartFinished {
                id,
                failure: result.err().map(|error| hooks::words(&error)),
            }
        });
    }

    fn start_probe(&mut self, container: &str, id: String, kind: ProbeKind) {
        let Some(target) = self.target(container, &id) else {
            return;
        };
        let probe = match kind {
            ProbeKind::Startup => target.container.startup_probe.clone(),
            ProbeKind::Liveness => target.container.liveness_probe.clone(),
            ProbeKind::Readiness => target.container.readiness_probe.clone(),
        };
        let Some(probe) = probe else { return };
        let found = self
            .machine
            .containers()
            .find(|(_, facts)| facts.name == container)
            .and_then(|(_, facts)| facts.running());
        let Some(running) = found else {
            return;
        };
        let started_at = running.started_at;
        // Only an adopted container runs before this worker has prepared the volumes.
        let jitter = (running.ready && !self.prepared).then(|| probe::jitter(&probe));
        let field_path = self.machine.field_path_of(container);
        let clock = self.handles.cluster.clock.clone();
        let (events, pod) = (
            self.handles.cluster.events.clone(),
            self.machine.pod().clone(),
        );
        let (answer, run) = (self.answer.clone(), id.clone());
        let (table, uid, name) = (
            self.handles.table.clone(),
            self.uid.clone(),
            container.to_owned(),
        );
        let report = move |report| match report {
            Report::Attempt { healthy } => {
                if let Some(counts) = table.probes(&uid) {
                    counts.record(&name, kind, healthy);
                }
            }
            Report::Event { reason, message } => events.pod(
                &pod,
                Announcement {
                    warning: true,
                    reason,
                    message,
                    field_path: field_path.clone(),
                },
            ),
            Report::Verdict { healthy } => {
                let event = Event::Probe {
                    id: run.clone(),
                    probe: kind,
                    healthy,
                };
                if answer.send(Answer::Event(event)).is_err() {
                    tracing::trace!("the pod worker has exited");
                }
            }
        };
        let task = self.tasks.spawn(Box::pin(async move {
            if let Some(jitter) = jitter {
                tokio::time::sleep(jitter).await;
            }
            probe::run(probe, kind, target, started_at, clock, report).await;
        }));
        if let Some(old) = self.probes.insert((id, kind), task) {
            old.abort();
        }
    }

    /// Starts the pre-stop hook of a run, unless it has been started. The token is cancelled
    /// when the hook has ended; cancelling it ends the hook.
    fn pre_stop(&mut self, container: &str, id: &str) -> Option<CancellationToken> {
        if let Some(ended) = self.pre_stops.get(id) {
            return Some(ended.clone());
        }
        let target = self.target(container, id)?;
        let hook = target.container.lifecycle.as_ref()?.pre_stop.clone()?;
        let field_path = self.machine.field_path_of(container);
        let (handles, pod) = (self.handles.clone(), self.machine.pod().clone());
        let ended = CancellationToken::new();
        self.pre_stops.insert(id.to_owned(), ended.clone());
        let token = ended.clone();
        self.tasks.spawn(async move {
            let run = run_hook(&handles.cluster.events, &pod, &target, &hook);
            if let Some(Err(error)) = token.run_until_cancelled(run).await {
                tracing::debug!(error = hooks::words(&error), "preStop hook failed");
                let announcement = Announcement {
                    warning: true,
                    reason: "FailedPreStopHook",
                    message: "PreStopHook failed".to_owned(),
                    field_path,
                };
                handles.cluster.events.pod(&pod, announcement);
            }
            token.cancel();
        });
        Some(ended)
    }

    fn stop(&mut self, container: &str, id: String, grace: Duration, pre_stop: bool) {
        let Some(target) = self.target(container, &id) else {
            return;
        };
        let hook = pre_stop.then(|| self.pre_stop(container, &id)).flatten();
        let signal = self.stop_signal(&target.container);
        let known = self
            .machine
            .containers()
            .find(|(_, facts)| facts.name == container)
            .map(|(spec, facts)| (spec.clone(), facts.attempt));
        let (handles, pod) = (self.handles.clone(), self.machine.pod().clone());
        // A stop that has less time replaces the one in flight, and awaits the same hook.
        if let Some(old) = self.stops.remove(&id) {
            old.abort();
        }
        let run = id.clone();
        let deleted = pod.is_deleting() && !self.machine.facts().gone;
        let task = self.task(async move {
            let began = handles.cluster.clock.now();
            let mut hooked = false;
            let withdrawal = async {
                if deleted {
                    withdraw(&handles.cluster.state, &target.pod_uid).await;
                }
            };
            let hook_run = async {
                if let Some(hook) = hook {
                    hooked = true;
                    if tokio::time::timeout(grace, hook.cancelled()).await.is_err() {
                        tracing::debug!(run, "preStop hook exceeded the grace period");
                        hook.cancel();
                    }
                }
            };
            tokio::join!(withdrawal, hook_run);
            let mut grace = grace;
            if hooked {
                grace = grace.saturating_sub(handles.cluster.clock.since(began));
            }
            let result = handles
                .backends
                .sandboxes
                .stop_container(&target.pod_uid, &run, signal, grace.max(LEAST_GRACE))
                .await;
            let exit = match result {
                Ok(exit) => exits::termination(
                    &handles.backends,
                    &handles.dirs,
                    &pod,
                    known.as_ref().map(|(spec, attempt)| (spec, *attempt)),
                    &run,
                    &exit,
                ),
                Err(error) => lost(&handles.cluster.clock, &run, &error),
            };
            Event::ContainerExited { id: run, exit }
        });
        self.stops.insert(id, task);
    }

    fn stop_signal(&self, container: &Container) -> i32 {
        let from_spec = container
            .lifecycle
            .as_ref()
            .and_then(|lifecycle| lifecycle.stop_signal.clone());
        let from_image = || {
            // By id: the spec or the tag may name another image by now.
            let mut containers = self.machine.containers();
            let (_, facts) = containers.find(|(spec, _)| spec.name == container.name)?;
            let reference = match &facts.image {
                Image::Ready { id } => id,
                _ => &facts.image_reference,
            };
            let record = self.handles.backends.images.lookup(reference)?;
            record.config.config().as_ref()?.stop_signal().clone()
        };
        from_spec
            .or_else(from_image)
            .and_then(|name| crate::runtime::signal_number(&name))
            .unwrap_or(TERM)
    }

    fn tear_down(&mut self) {
        for (_, task) in self.pulls.drain() {
            task.abort();
        }
        for (_, task) in self.probes.drain() {
            task.abort();
        }
        let (handles, pod, uid) = (
            self.handles.clone(),
            self.machine.pod().clone(),
            self.uid.clone(),
        );
        let mut runs = Vec::new();
        for (_, facts) in self.machine.containers() {
            // The run before may still be on its way out.
            for attempt in facts.attempt.saturating_sub(1)..=facts.attempt {
                runs.push(self.machine.run_id(&facts.name, attempt));
            }
        }
        self.task(async move {
            match tear_down(&handles.backends, &pod, &uid, runs).await {
                Ok(()) => Event::TornDown,
                Err(message) => Event::TeardownFailed { message },
            }
        });
    }
}

/// Lets new connections go elsewhere before the container hears of its end. Kubernetes leaves
/// that to luck or to a pre-stop hook that sleeps; here the node knows its own data path.
async fn withdraw(state: &ClusterState, uid: &str) {
    let withdrawn = tokio::time::timeout(WITHDRAWAL, state.withdrawn(uid)).await;
    match withdrawn {
        Ok(false) => {}
        // The data path has the news by now; connections under way get there.
        Ok(true) => tokio::time::sleep(SETTLING).await,
        Err(_) => tracing::debug!(
            uid,
            "timed out waiting for the pod's removal from Service backends"
        ),
    }
}

async fn run_hook(
    events: &EventSink,
    pod: &Pod,
    target: &Target,
    hook: &LifecycleHandler,
) -> Result<(), hooks::HookError> {
    if let Some(message) = hooks::run(hook, target).await? {
        let announcement = Announcement {
            warning: true,
            reason: "LifecycleHTTPFallback",
            message,
            field_path: None,
        };
        events.pod(pod, announcement);
    }
    Ok(())
}

/// The end of a container of which the runtime cannot say more.
fn lost(clock: &Clock, id: &str, error: &RuntimeError) -> Termination {
    Termination {
        id: id.to_owned(),
        exit_code: 137,
        signal: None,
        reason: "ContainerStatusUnknown".to_owned(),
        message: Some(chain(error)),
        started_at: None,
        finished_at: clock.now(),
    }
}

async fn start_sandbox(handles: &Handles, pod: &Pod, replace: bool) -> Event {
    // Sysctls are written only when a sandbox is created, so an adopted pod keeps running.
    if let Some(spec) = &pod.spec
        && let Err(forbidden) = handles.settings.node.allowed_unsafe_sysctls.admit(spec)
    {
        return Event::Rejected {
            reason: "SysctlForbidden",
            message: forbidden.to_string(),
        };
    }
    let handler = match Box::pin(super::handler::resolve(handles, pod)).await {
        Ok(handler) => handler,
        Err(refusal) => return refusal,
    };
    let uid = pod.uid();
    if replace && let Err(error) = handles.backends.sandboxes.remove_sandbox(uid).await {
        return Event::SandboxFailed {
            message: chain(&error),
        };
    }
    let logs = match handles.dirs.create_logs(pod) {
        Ok(logs) => logs,
        Err(message) => return Event::SandboxFailed { message },
    };
    let mut spec = build::sandbox(
        pod,
        &handles.settings.cluster_domain,
        logs,
        &handles.settings.resources,
    );
    (spec.annotations).extend(handler.map(|name| (SandboxSpec::HANDLER.to_owned(), name)));
    if let Err(message) = build::check_host_name(&spec) {
        return Event::SandboxFailed { message };
    }
    match handles.backends.volumes.write_sandbox_files(pod) {
        Ok(warnings) => {
            for message in warnings {
                handles
                    .cluster
                    .events
                    .pod_warning(pod, "DNSConfigForming", message);
            }
        }
        Err(error) => {
            let message = chain(&error);
            return Event::SandboxFailed { message };
        }
    }
    match handles.backends.sandboxes.run_sandbox(spec).await {
        Ok(sandbox) => Event::SandboxStarted {
            shim_pid: sandbox.shim_pid,
        },
        Err(error) => Event::SandboxFailed {
            message: chain(&error),
        },
    }
}

async fn attach_network(handles: &Handles, pod: &Pod) -> Event {
    let event = attach_primary_network(handles, pod).await;
    if let Event::NetworkReady { ips } = &event
        && let Err(error) = Box::pin(super::networks::attach(handles, pod, ips)).await
    {
        let message = chain(&error);
        return Event::NetworkFailed { message };
    }
    event
}

async fn attach_primary_network(handles: &Handles, pod: &Pod) -> Event {
    if pod.host_network() {
        return Event::NetworkReady {
            ips: handles.settings.address.reported(),
        };
    }
    let uid = pod.uid();
    let netns = handles
        .backends
        .sandboxes
        .sandbox(uid)
        .and_then(|state| state.sandbox)
        .map(|sandbox| sandbox.netns);
    let Some(netns) = netns else {
        return Event::NetworkFailed {
            message: "the sandbox is gone".to_owned(),
        };
    };
    match handles.backends.networks.attach(pod, &netns).await {
        Ok(PodNetwork { ips, warning }) => {
            if let Some(message) = warning {
                let announcement = Announcement {
                    warning: true,
                    reason: "NetworkIncomplete",
                    message,
                    field_path: None,
                };
                handles.cluster.events.pod(pod, announcement);
            }
            Event::NetworkReady { ips }
        }
        Err(error) => Event::NetworkFailed {
            message: chain(&error),
        },
    }
}

/// Removes a run that is over. What fails here is done again by the teardown.
async fn remove_container(
    backends: &Backends,
    dirs: &Directories,
    pod: &Pod,
    uid: &str,
    container: &str,
    id: &str,
    attempt: u32,
) {
    if let Err(error) = backends.sandboxes.remove_container(uid, id).await {
        tracing::debug!(id, error = chain(&error), "failed to remove container");
    }
    if let Err(error) = backends.images.release(id).await {
        tracing::debug!(
            id,
            error = chain(&error),
            "failed to release root file system"
        );
    }
    let Some(older) = attempt.checked_sub(1) else {
        return;
    };
    // The log of this run stays for `kubectl logs --previous`; the one before goes.
    let (record, name) = (dirs.logs(pod), container.to_owned());
    let words = backends.volumes.termination_log(uid, container, older);
    let remove = move || logs::remove_run(&record, &name, older);
    if let Ok(Err(error)) = tokio::task::spawn_blocking(remove).await {
        tracing::debug!(id, %error, "failed to remove log");
    }
    if let Err(error) = tokio::fs::remove_file(&words).await {
        tracing::trace!(path = %words.display(), %error, "failed to remove file");
    }
}

pub(super) async fn tear_down(
    backends: &Backends,
    pod: &Pod,
    uid: &str,
    runs: Vec<String>,
) -> Result<(), String> {
    backends
        .sandboxes
        .remove_sandbox(uid)
        .await
        .map_err(|error| format!("error killing pod: {}", chain(&error)))?;
    // Before the devices, which a plugin may have to reset.
    let secondary = backends.secondary.detach(uid).await;
    secondary.map_err(|error| format!("error killing pod: {}", chain(&error)))?;
    backends.devices.release(uid).await;
    Box::pin(backends.devices.unprepare_claims(uid))
        .await
        .map_err(|error| format!("failed to unprepare dynamic resources: {}", chain(&error)))?;
    let network = async {
        if pod.host_network() {
            return Ok(());
        }
        backends.networks.detach(uid).await
    };
    let (network, volumes) = tokio::join!(network, backends.volumes.release(pod, uid));
    network.map_err(|error| format!("error killing pod: {}", chain(&error)))?;
    volumes.map_err(|error| format!("error unmounting volumes: {}", chain(&error)))?;
    let images = super::image::release_volumes(&*backends.images, &backends.volumes, uid).await;
    images.map_err(|error| format!("error unmounting volumes: {}", chain(&error)))?;
    for id in runs {
        backends
            .images
            .release(&id)
            .await
            .map_err(|error| format!("error killing pod: {}", chain(&error)))?;
    }
    Ok(())
}

/// The last status must be there before the object goes.
async fn finalize(cluster: &Cluster, pod: &Pod, uid: &str) -> Event {
    cluster.status.flushed(uid).await;
    let meta = &pod.metadata;
    let result = cluster
        .control_plane
        .finalize_pod(meta.namespace(), meta.name(), uid)
        .await;
    match result {
        Ok(()) => Event::Finalized,
        Err(error) if error.is_gone() => Event::Finalized,
        Err(error) => {
            if matches!(error, RequestError::Disconnected) {
                cluster.control_plane.connected().await;
            }
            tracing::debug!(pod = meta.name, %error, "failed to finalize pod deletion");
            Event::FinalizeFailed
        }
    }
}

pub(super) async fn remove_data(data: PathBuf, log_dir: PathBuf) -> Event {
    let result = tokio::task::spawn_blocking(move || {
        if let Err(error) = logs::remove(&log_dir) {
            tracing::warn!(path = %log_dir.display(), %error, "failed to remove the pod's logs");
        }
        record::remove(&data)
    })
    .await;
    match result {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(error = chain(&error), "failed to remove the pod's data"),
        Err(error) => tracing::warn!(%error, "failed to remove the pod's data"),
    }
    Event::DataRemoved
}
