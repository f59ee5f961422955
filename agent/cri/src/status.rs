//! The runtime's sandboxes and containers as CRI reports them, and the filters of the list calls.
//!
//! The pod worker's get the labels that the kubelet would have given them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use pintle_runtime::{ContainerState, ContainerStatus, Owner, SandboxSpec, SandboxState};

use crate::host::PodInfo;
use crate::record::{self, ContainerRecord};
use crate::server::Core;
use crate::{spec, v1};

type Labels = BTreeMap<String, String>;

/// Nanoseconds since the epoch.
pub(crate) fn now() -> i64 {
    let since = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    since.as_nanos().try_into().unwrap_or(i64::MAX)
}

fn has_labels(labels: &Labels, selector: &Labels) -> bool {
    let mut wanted = selector.iter();
    wanted.all(|(key, value)| labels.get(key) == Some(value))
}

fn pod_labels(spec: &SandboxSpec) -> Labels {
    let labels = [
        ("io.kubernetes.pod.name", &spec.name),
        ("io.kubernetes.pod.namespace", &spec.namespace),
        ("io.kubernetes.pod.uid", &spec.pod_uid),
    ];
    (labels.map(|(key, value)| (key.to_owned(), value.clone()))).into()
}

pub(crate) fn container_labels(sandbox: &SandboxSpec, container: &ContainerState) -> Labels {
    let mut labels = container.labels.clone();
    if sandbox.owner != Owner::Cri {
        labels.extend(pod_labels(sandbox));
        let key = "io.kubernetes.container.name".to_owned();
        labels.insert(key, container.name.clone());
    }
    labels
}

pub(crate) fn container_metadata(container: &ContainerState) -> v1::ContainerMetadata {
    v1::ContainerMetadata {
        name: container.name.clone(),
        attempt: container.attempt,
    }
}

fn container_state(container: &ContainerState) -> v1::ContainerState {
    match container.state {
        ContainerStatus::Created => v1::ContainerState::ContainerCreated,
        ContainerStatus::Running => v1::ContainerState::ContainerRunning,
        ContainerStatus::Exited(_) => v1::ContainerState::ContainerExited,
    }
}

/// Whether a container passes a list call's filter. IDs match by prefix.
pub(crate) fn selects(
    filter: &v1::ContainerFilter,
    sandbox: &SandboxSpec,
    container: &ContainerState,
) -> bool {
    container.id.starts_with(&filter.id)
        && sandbox.id.starts_with(&filter.pod_sandbox_id)
        && (filter.state).is_none_or(|it| it.state == i32::from(container_state(container)))
        && (filter.label_selector.is_empty()
            || has_labels(
                &container_labels(sandbox, container),
                &filter.label_selector,
            ))
}

fn namespace_options(spec: &SandboxSpec) -> v1::NamespaceOption {
    let mode = |is_node: bool, other: v1::NamespaceMode| -> i32 {
        let node = v1::NamespaceMode::Node;
        if is_node { node } else { other }.into()
    };
    let pid = if spec.share_process_namespace {
        v1::NamespaceMode::Pod
    } else {
        v1::NamespaceMode::Container
    };
    let user = spec.user_namespace.map(|range| v1::UserNamespace {
        mode: v1::NamespaceMode::Pod.into(),
        uids: vec![spec::mapping(range)],
        gids: vec![spec::mapping(range)],
    });
    v1::NamespaceOption {
        network: mode(spec.host_network, v1::NamespaceMode::Pod),
        pid: mode(spec.host_pid, pid),
        ipc: mode(spec.host_ipc, v1::NamespaceMode::Pod),
        target_id: String::new(),
        userns_options: user,
    }
}

impl Core {
    pub(crate) fn pod_info(&self, spec: &SandboxSpec) -> PodInfo {
        if spec.owner == Owner::Cri {
            return PodInfo {
                labels: spec.labels.clone(),
                annotations: spec.annotations.clone(),
                ips: self.ips(&spec.id).unwrap_or_default(),
                ..PodInfo::default()
            };
        }
        let mut info = self.host.pod(&spec.pod_uid).unwrap_or_default();
        info.labels.extend(pod_labels(spec));
        info.ips.retain(|_| !spec.host_network);
        info
    }

    pub(crate) fn sandbox_status(&self, sandbox: &SandboxState) -> v1::PodSandboxStatus {
        let spec = &sandbox.spec;
        let info = self.pod_info(spec);
        let mut ips = info.ips.iter().map(IpAddr::to_string);
        let state = if sandbox.alive {
            v1::PodSandboxState::SandboxReady
        } else {
            v1::PodSandboxState::SandboxNotready
        };
        v1::PodSandboxStatus {
            id: spec.id.clone(),
            metadata: Some(v1::PodSandboxMetadata {
                name: spec.name.clone(),
                uid: spec.pod_uid.clone(),
                namespace: spec.namespace.clone(),
                attempt: spec.attempt,
            }),
            state: state.into(),
            created_at: sandbox.created_at,
            network: Some(v1::PodSandboxNetworkStatus {
                ip: ips.next().unwrap_or_default(),
                additional_ips: ips.map(|ip| v1::PodIp { ip }).collect(),
            }),
            linux: Some(v1::LinuxPodSandboxStatus {
                namespaces: Some(v1::Namespace {
                    options: Some(namespace_options(spec)),
                }),
            }),
            labels: info.labels,
            annotations: info.annotations,
            runtime_handler: spec.runtime_handler().to_owned(),
        }
    }

    /// The sandboxes that pass a filter, with their statuses.
    pub(crate) fn select_sandboxes(
        &self,
        filter: &v1::PodSandboxFilter,
    ) -> Vec<(SandboxState, v1::PodSandboxStatus)> {
        let all = self.sandboxes().into_iter();
        all.filter(|it| it.spec.id.starts_with(&filter.id))
            .filter_map(|sandbox| {
                let status = self.sandbox_status(&sandbox);
                let passes = (filter.state).is_none_or(|it| it.state == status.state)
                    && has_labels(&status.labels, &filter.label_selector);
                passes.then_some((sandbox, status))
            })
            .collect()
    }

    pub(crate) fn list_sandboxes(
        &self,
        filter: Option<v1::PodSandboxFilter>,
    ) -> Vec<v1::PodSandbox> {
        let selected = self.select_sandboxes(&filter.unwrap_or_default());
        let items = selected.into_iter().map(|(_, status)| v1::PodSandbox {
            id: status.id,
            metadata: status.metadata,
            state: status.state,
            created_at: status.created_at,
            labels: status.labels,
            annotations: status.annotations,
            runtime_handler: status.runtime_handler,
        });
        items.collect()
    }

    fn record(&self, sandbox: &SandboxSpec, container: &ContainerState) -> ContainerRecord {
        if sandbox.owner == Owner::Cri {
            return record::decode(&container.metadata);
        }
        let name = &container.image;
        let image = self.images.lookup(name);
        let image = image.map(|image| (image.image_ref(name), image.id));
        // Clients reject a status without a reference, and the image may have been removed.
        let (image_ref, image_id) = image.unwrap_or_else(|| (name.clone(), String::new()));
        ContainerRecord {
            image: Some(v1::ImageSpec {
                image: name.clone(),
                user_specified_image: name.clone(),
                ..v1::ImageSpec::default()
            }),
            image_id,
            image_ref,
            ..ContainerRecord::default()
        }
    }

    pub(crate) fn container_status(
        &self,
        sandbox: &SandboxSpec,
        container: &ContainerState,
    ) -> v1::ContainerStatus {
        let record = self.record(sandbox, container);
        let (finished_at, exit_code, reason) = match &container.state {
            ContainerStatus::Created | ContainerStatus::Running => (0, 0, ""),
            ContainerStatus::Exited(exit) => {
                let reason = match exit.code {
                    _ if container.start_error.is_some() => "StartError",
                    _ if exit.oom_killed => "OOMKilled",
                    0 => "Completed",
                    _ => "Error",
                };
                (exit.finished_at, exit.code, reason)
            }
        };
        let created = record.resources.unwrap_or_default();
        let resources = container
            .resources
            .as_ref()
            .map(|it| v1::ContainerResources {
                linux: Some(spec::reported(it, created)),
            });
        let user = container.user.as_ref().map(|user| v1::ContainerUser {
            linux: Some(v1::LinuxContainerUser {
                uid: user.uid.into(),
                gid: user.gid.into(),
                supplemental_groups: user.groups.iter().copied().map(i64::from).collect(),
            }),
        });
        v1::ContainerStatus {
            id: container.id.clone(),
            metadata: Some(container_metadata(container)),
            state: container_state(container).into(),
            created_at: container.created_at,
            started_at: container.started_at,
            finished_at,
            exit_code,
            image: record.image,
            image_ref: record.image_ref,
            reason: reason.to_owned(),
            message: container.start_error.clone().unwrap_or_default(),
            labels: container_labels(sandbox, container),
            annotations: container.annotations.clone(),
            mounts: record.mounts,
            log_path: container.log_path.to_string_lossy().into_owned(),
            resources,
            image_id: record.image_id,
            user,
            stop_signal: spec::reported_signal(container.stop_signal.as_deref()).into(),
        }
    }

    pub(crate) fn container_statuses(&self, sandbox: &SandboxState) -> Vec<v1::ContainerStatus> {
        let containers = sandbox.containers.iter();
        (containers.map(|it| self.container_status(&sandbox.spec, it))).collect()
    }

    pub(crate) fn list_containers(
        &self,
        filter: Option<v1::ContainerFilter>,
    ) -> Vec<v1::Container> {
        let filter = filter.unwrap_or_default();
        let mut items = Vec::new();
        for SandboxState {
            spec, containers, ..
        } in self.sandboxes()
        {
            for container in containers.iter().filter(|it| selects(&filter, &spec, it)) {
                let record = self.record(&spec, container);
                items.push(v1::Container {
                    id: container.id.clone(),
                    pod_sandbox_id: spec.id.clone(),
                    metadata: Some(container_metadata(container)),
                    image: record.image,
                    image_ref: record.image_ref,
                    state: container_state(container).into(),
                    created_at: container.created_at,
                    labels: container_labels(&spec, container),
                    annotations: container.annotations.clone(),
                    image_id: record.image_id,
                });
            }
        }
        items
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_needs_all_of_its_parts_to_match() {
        let sandbox = SandboxSpec {
            id: "sandbox".into(),
            name: "web".into(),
            ..SandboxSpec::default()
        };
        let container = ContainerState {
            id: "container".into(),
            state: ContainerStatus::Running,
            ..ContainerState::default()
        };
        let matching = v1::ContainerFilter {
            id: "con".into(),
            pod_sandbox_id: "sand".into(),
            state: Some(v1::ContainerStateValue {
                state: v1::ContainerState::ContainerRunning.into(),
            }),
            label_selector: [("io.kubernetes.pod.name".into(), "web".into())].into(),
        };
        assert!(selects(&matching, &sandbox, &container));
        let changes: [fn(&mut v1::ContainerFilter); 4] = [
            |it| it.id.push('x'),
            |it| it.pod_sandbox_id.push('x'),
            |it| it.state = Some(v1::ContainerStateValue::default()),
            |it| it.label_selector.extend([("absent".into(), String::new())]),
        ];
        for change in changes {
            let mut filter = matching.clone();
            change(&mut filter);
            assert!(!selects(&filter, &sandbox, &container), "{filter:?}");
        }
    }
}
