//! Starting one run of a container.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Container, Pod, Secret};
use pintle_kube_types::access::prelude::*;
use pintle_shim::protocol::CallError;
use pintle_shim::spec::NamespaceMode;
use pintle_util::error::chain;
use pintle_view::{ClusterState, EventSink, Rollback, Unreadable};
use pintle_volumes::downward::Downward;
use pintle_volumes::pod::{file_work, may_hang};
use pintle_volumes::{Volumes, logs, subpath};

use super::exits::at;
use super::{Backends, Handles, listen};
use crate::node::last_ip;
use crate::pod::build::{self, BuildError, Run};
use crate::pod::env_file;
use crate::pod::environment::{self, CommandError, EnvironmentError, Sources};
use crate::pod::machine::{Event, StartFailure, full_name};
use crate::runtime::{ContainerStatus, RuntimeError};

/// What is to be started.
pub(super) struct Start {
    pub(super) pod: Arc<Pod>,
    pub(super) container: Container,
    pub(super) id: String,
    pub(super) attempt: u32,
    pub(super) image_id: String,
    pub(super) downward: Downward,
    /// The run whose PID namespace an ephemeral container joins.
    pub(super) target: Option<String>,
}

struct NamespaceSources<'a> {
    state: &'a ClusterState,
    volumes: &'a Volumes,
    pod: &'a Pod,
    namespace: &'a str,
    rollback: &'a Rollback,
    events: &'a EventSink,
}

impl Sources for NamespaceSources<'_> {
    fn config_map(&self, name: &str) -> Result<Option<Arc<ConfigMap>>, Unreadable> {
        self.state.try_config_map(self.namespace, name)
    }

    fn secret(&self, name: &str) -> Result<Option<Arc<Secret>>, Unreadable> {
        self.state.try_secret(self.namespace, name)
    }

    fn file(&self, volume: &str, path: &str) -> io::Result<Vec<u8>> {
        let uid = self.pod.uid();
        let directory = self.volumes.path(self.pod, uid, volume);
        let unknown = || io::Error::other(format!("cannot find the volume {volume:?}"));
        let directory = directory.ok_or_else(unknown)?;
        subpath::read(&directory, Path::new(path), env_file::SIZE_LIMIT)
    }

    /// The application may have encrypted data with the value that 0.6.0 gave it, and would get that again after a rollback.
    fn value(&self, variable: &str, bytes: Vec<u8>) -> OsString {
        if str::from_utf8(&bytes).is_ok() || !self.rollback.is_possible() {
            return OsString::from_vec(bytes);
        }
        let message = format!(
            "variable {variable} is not UTF-8: it has U+FFFD for each invalid sequence, as in Pintle 0.6.0, until the \
             upgrade is finalized; hint: if the application needs that value, store it before you finalize"
        );
        self.events
            .pod_warning(self.pod, "VariableAltered", message);
        String::from_utf8_lossy(&bytes).into_owned().into()
    }
}

/// Starts it; the answer for the machine.
pub(super) async fn start(handles: Arc<Handles>, start: Start) -> Event {
    let (container, id) = (start.container.name.clone(), start.id.clone());
    match run(&handles, start).await {
        Ok(started_at) => Event::ContainerStarted {
            container,
            id,
            started_at: at(started_at),
        },
        Err((reason, message)) => Event::ContainerFailed {
            container,
            id,
            reason,
            message,
        },
    }
}

async fn run(handles: &Handles, start: Start) -> Result<i64, (StartFailure, String)> {
    let pod = &start.pod;
    let uid = pod.uid().to_owned();
    let namespace = pod.namespace();
    let config_error = |message: String| (StartFailure::Config, message);
    if let Some(cause) = last_ip::delay(&handles.settings.address, pod, &start.container) {
        return Err(config_error(cause));
    }
    let image = handles
        .backends
        .images
        .lookup(&start.image_id)
        .ok_or_else(|| {
            (
                StartFailure::Create,
                format!("image {} is no longer on the node", start.image_id),
            )
        })?;
    let mut services = handles.cluster.state.services(namespace);
    if namespace != "default" {
        services.extend(handles.cluster.state.services("default"));
    }
    let sources = NamespaceSources {
        state: &handles.cluster.state,
        volumes: &handles.backends.volumes,
        pod,
        namespace,
        rollback: &handles.settings.rollback,
        events: &handles.cluster.events,
    };
    let mut environment =
        environment::environment(pod, &start.container, &services, &start.downward, &sources)
            .map_err(|error| (classify_environment(&error), error.to_string()))?;
    (handles.backends.devices).extend_environment(&uid, &start.container.name, &mut environment);
    super::image::mount_volumes(&handles.backends, &handles.cluster, pod, &start.container)
        .await
        .map_err(|message| (StartFailure::Create, message))?;
    let mounts = {
        let (volumes, pod) = (handles.backends.volumes.clone(), pod.clone());
        let (container, attempt) = (start.container.clone(), start.attempt);
        let (ips, environment) = (start.downward.pod_ips.clone(), environment.clone());
        file_work(may_hang(&pod), move || {
            volumes.mounts(&pod, &container, attempt, &ips, &environment)
        })
    };
    let (mounts, rootfs) = tokio::join!(
        mounts,
        handles.backends.images.prepare(&start.id, &image.id)
    );
    let mounts = mounts.map_err(|error| config_error(chain(&error)))?;
    let rootfs = rootfs.map_err(|error| (StartFailure::Create, chain(&error)))?;
    let hostname = handles.backends.volumes.hostname(pod);
    let log = (handles.dirs.create_logs(pod))
        .map_err(|message| (StartFailure::Create, message))?
        .join(&start.container.name)
        .join(format!("{}.log", start.attempt));
    let mut spec = build::container(
        pod,
        &start.container,
        Run {
            id: &start.id,
            attempt: start.attempt,
            image: start.container.image.as_deref().unwrap_or_default(),
            config: &image.config,
            rootfs,
            environment,
            mounts,
            log_path: log.clone(),
            node: handles.settings.resources,
            hostname: &hostname,
        },
    )
    .map_err(|error| spec_failure(&error, pod, &start.container.name))?;
    spec.pid_namespace = start.target.clone().map(NamespaceMode::Target);
    (handles
        .backends
        .volumes
        .complete(pod, &start.container, &mut spec))
    .map_err(|error| config_error(error.to_string()))?;
    handles
        .backends
        .confinement
        .apply(
            pod,
            &start.container,
            &mut spec,
            &handles.backends.volumes,
            &handles.cluster.events,
        )
        .await
        .map_err(|error| (StartFailure::Create, chain(&error)))?;
    let shim = handles
        .backends
        .sandboxes
        .sandbox(&uid)
        .and_then(|state| state.sandbox);
    let complete = super::devices::complete(handles, pod, &start.container, &mut spec);
    Box::pin(complete).await.map_err(config_error)?;
    let by_handler = super::handler::complete(handles, &uid, &mut spec);
    (Box::pin(by_handler).await).map_err(|error| config_error(error.to_string()))?;
    match handles
        .backends
        .sandboxes
        .create_container(&uid, spec)
        .await
    {
        Ok(info) => {
            logs::link(&handles.dirs.logs_dir, &log, &start.id);
            if let Some(shim) = shim {
                // A Service from the same manifest may have arrived during the start.
                let services = handles.cluster.state.services(namespace);
                listen::wait(pod, &start.container, &services, shim.shim_pid).await;
            }
            Ok(info.started_at)
        }
        // An earlier agent started it and did not live to hear of it.
        Err(RuntimeError::Refused(CallError::Exists { .. })) => {
            started_already(&handles.backends, &uid, &start.id)
        }
        Err(mut error) => {
            if let RuntimeError::Refused(refusal) = &mut error {
                build::unexpand(refusal, &start.container, &image.config);
            }
            // A volatile overlay can be mounted only once, so the retry needs new directories.
            if let Err(error) = handles.backends.images.release(&start.id).await {
                let error = chain(&error);
                tracing::warn!(
                    error,
                    "failed to remove the root file system of a failed start"
                );
            }
            Err((classify(&error), chain(&error)))
        }
    }
}

/// A failure that runc would meet ends the run as a `StartError`. The kubelet retries those of containerd's
/// `CreateContainer`, which resolves the user, the profiles and the target, without counting a run.
fn classify(error: &RuntimeError) -> StartFailure {
    // A shim identifies a step only by its name, and those of earlier releases use these too.
    const CREATE_STEPS: [&str; 6] = [
        "set user",
        "read /etc/passwd",
        "read /etc/group",
        "set seccomp filter",
        "set AppArmor profile",
        "join the target's namespace",
    ];
    match error {
        RuntimeError::Refused(CallError::Setup { step, .. })
            if CREATE_STEPS.contains(&step.as_str()) =>
        {
            StartFailure::Create
        }
        RuntimeError::Refused(CallError::Setup { .. } | CallError::Exec { .. })
        | RuntimeError::Cgroup { .. }
        | RuntimeError::OutOfMemory(_) => StartFailure::Run,
        _ => StartFailure::Create,
    }
}

/// The kubelet passes on an environment that execve(2) cannot take, so it is runc that fails.
fn classify_environment(error: &EnvironmentError) -> StartFailure {
    match error {
        EnvironmentError::Nul(_) | EnvironmentError::TooLarge(_) => StartFailure::Run,
        _ => StartFailure::Config,
    }
}

fn spec_failure(error: &BuildError, pod: &Pod, container: &str) -> (StartFailure, String) {
    let kind = match error {
        BuildError::Command(CommandError::TooLarge(_)) => StartFailure::Run,
        BuildError::NoCommand | BuildError::Command(CommandError::Binary(_)) => {
            StartFailure::Create
        }
        BuildError::Unsupported(_) => StartFailure::Config,
        // The kubelet's messages about `runAsNonRoot` name the container.
        _ => {
            let message = format!(
                "{error} (pod: {:?}, container: {container})",
                full_name(pod)
            );
            return (StartFailure::Config, message);
        }
    };
    (kind, error.to_string())
}

fn started_already(
    backends: &Backends,
    uid: &str,
    id: &str,
) -> Result<i64, (StartFailure, String)> {
    backends
        .sandboxes
        .sandbox(uid)
        .into_iter()
        .flat_map(|state| state.containers)
        .find(|container| container.id == id && container.state == ContainerStatus::Running)
        .map(|container| container.started_at)
        .ok_or_else(|| {
            (
                StartFailure::Run,
                "the container exists but is not running".to_owned(),
            )
        })
}
