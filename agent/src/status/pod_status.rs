//! Facts of a machine → `v1.PodStatus`, as the kubelet writes it. Pure.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStateWaiting, ContainerStatus, HostIP, PodCondition, PodIP, PodStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::qos::QosClass;
use pintle_kube_types::resize;
use pintle_reason::{PULL_BACKOFF, REJECTED};
use pintle_util::duration;
use pintle_util::sort::Order as _;

use crate::pod::machine::{
    ContainerFacts, Facts, ID_SCHEME, Image, ImageFailure, Life, Machine, RESTARTING_ALL, Role,
    Step, Termination, full_name, terminal_phase,
};
use crate::pod::support;

/// Bytes of termination messages, divided equally among a pod's containers (`normalizeStatus`).
const POD_MESSAGE_LIMIT: usize = 12 << 10;

/// Addresses of the node.
pub type HostAddresses = [IpAddr];

/// A pod in the host's network follows the node's addresses.
pub fn pod_ips<'a>(machine: &'a Machine, host: &'a HostAddresses) -> &'a [IpAddr] {
    let own = &machine.facts().ips;
    if machine.pod().host_network() && !own.is_empty() {
        host
    } else {
        own
    }
}

/// The status of a pod at `now`.
pub fn pod_status(machine: &Machine, host: &HostAddresses, now: Timestamp) -> PodStatus {
    let facts = machine.facts();
    let statuses = |wanted: &dyn Fn(Role) -> bool| -> Option<Vec<ContainerStatus>> {
        let list: Vec<ContainerStatus> = machine
            .containers()
            .enumerate()
            .filter(|(_, (_, container))| wanted(container.role))
            .map(|(index, (spec, container))| {
                let mut status = container_status(machine, index, spec, container);
                if facts.has_ended() && was_due(facts, index) {
                    terminated_for_good(&mut status);
                }
                truncate_messages(&mut status, POD_MESSAGE_LIMIT / facts.containers.len());
                status
            })
            .collect();
        (!list.is_empty()).then_some(list)
    };
    let init = statuses(&Role::is_init);
    let main = statuses(&|role| role == Role::Main);
    let ephemeral = statuses(&|role| role == Role::Ephemeral);
    let phase = phase(machine, main.as_deref().unwrap_or_default());
    let ips: Vec<String> = pod_ips(machine, host)
        .iter()
        .map(ToString::to_string)
        .collect();
    let mut status = PodStatus {
        observed_generation: machine.observed_generation(),
        allocated_resources: machine.allocated_requests(),
        resources: machine.actual_resources(),
        phase: Some(phase.to_owned()),
        reason: facts.stop.as_ref().and_then(|stop| stop.reason.clone()),
        message: facts.stop.as_ref().and_then(|stop| stop.message.clone()),
        host_ip: host.first().map(ToString::to_string),
        host_ips: (!host.is_empty()).then(|| {
            host.iter()
                .map(|ip| HostIP { ip: ip.to_string() })
                .collect()
        }),
        pod_ip: ips.first().cloned(),
        pod_ips: (!ips.is_empty()).then(|| ips.into_iter().map(|ip| PodIP { ip }).collect()),
        start_time: Some(Time(whole_seconds(facts.start_time))),
        init_container_statuses: init,
        container_statuses: main,
        ephemeral_container_statuses: ephemeral,
        qos_class: Some(
            machine
                .pod()
                .status
                .as_ref()
                .and_then(|status| status.qos_class.clone())
                .unwrap_or_else(|| QosClass::of(machine.pod()).as_str().to_owned()),
        ),
        ..PodStatus::default()
    };
    if let Some(known) = &machine.pod().status {
        // Written by others; the status is sent whole.
        status
            .nominated_node_name
            .clone_from(&known.nominated_node_name);
        status
            .resource_claim_statuses
            .clone_from(&known.resource_claim_statuses);
        status
            .extended_resource_claim_status
            .clone_from(&known.extended_resource_claim_status);
        status.resize.clone_from(&known.resize);
    }
    status.conditions = Some(conditions(machine, &status, phase, now));
    // `normalizeStatus` sorts by name, after the conditions have listed containers in the spec's order.
    let lists = [
        &mut status.container_statuses,
        &mut status.ephemeral_container_statuses,
    ];
    for list in lists.into_iter().flatten() {
        list.order_by(|one, other| one.name.cmp(&other.name));
    }
    // The kubelet reports only why it rejects a pod, so kubectl shows the reason.
    let message = status.message.as_deref().unwrap_or_default();
    if facts.never_ran() && REJECTED.parse(message).is_some() {
        status.init_container_statuses = None;
        status.container_statuses = None;
        (status.host_ip, status.host_ips, status.allocated_resources) = (None, None, None);
        let stored = machine
            .pod()
            .status
            .iter()
            .flat_map(|it| &it.conditions)
            .flatten();
        let mut conditions = status.conditions.take().unwrap_or_default();
        conditions.retain(|new| stored.clone().any(|old| old.type_ == new.type_));
        status.conditions = Some(conditions).filter(|it| !it.is_empty());
    }
    status
}

fn truncate_messages(status: &mut ContainerStatus, limit: usize) {
    let states = status.state.iter_mut().chain(&mut status.last_state);
    for message in states.filter_map(|state| state.terminated.as_mut()?.message.as_mut()) {
        message.truncate(message.floor_char_boundary(limit));
    }
}

/// Kubernetes writes times with whole seconds.
fn whole_seconds(at: Timestamp) -> Timestamp {
    Timestamp::from_second(at.as_second()).unwrap_or(at)
}

/// Whether the pod got as far as this container. Those behind an init container that never
/// succeeded stay `PodInitializing` (status_manager.go, `TerminatePod`).
fn was_due(facts: &Facts, index: usize) -> bool {
    let later = &facts.containers[index..];
    index == 0
        || facts.initialized
        || later[0].role == Role::Ephemeral
        || (later.iter()).any(|it| it.role != Role::Ephemeral && it.has_run())
        || facts
            .containers
            .iter()
            .all(|container| match container.role {
                Role::Init => facts.init_succeeded(container),
                Role::Sidecar => false,
                Role::Main | Role::Ephemeral => true,
            })
}

/// A container of a pod that has ended is not shown as waiting.
fn terminated_for_good(status: &mut ContainerStatus) {
    if status
        .state
        .as_ref()
        .is_some_and(|state| state.terminated.is_some())
    {
        return;
    }
    let last = status.last_state.take().and_then(|state| state.terminated);
    let terminated = last.unwrap_or_else(|| ContainerStateTerminated {
        reason: Some("ContainerStatusUnknown".to_owned()),
        message: Some("The container could not be located when the pod was terminated".to_owned()),
        exit_code: 137,
        ..ContainerStateTerminated::default()
    });
    status.state = Some(ContainerState {
        terminated: Some(terminated),
        ..ContainerState::default()
    });
}

/// kubelet_pods.go, `getPhase`.
fn phase(machine: &Machine, main: &[ContainerStatus]) -> &'static str {
    if let Some(phase) = terminal_phase(machine.pod()) {
        return phase;
    }
    let facts = machine.facts();
    let mut failed_init = false;
    let mut pending_init = false;
    for (_, container) in machine.containers() {
        match container.role {
            Role::Init => match container.exited() {
                Some(_) if facts.init_succeeded(container) => {}
                Some(_) if facts.has_ended() => failed_init = true,
                _ => pending_init = true,
            },
            Role::Sidecar => {
                pending_init |= !facts.initialized
                    && !container.running().is_some_and(|running| running.started);
            }
            Role::Main | Role::Ephemeral => {}
        }
    }
    let succeeded = main.iter().all(|status| {
        status
            .state
            .as_ref()
            .and_then(|state| state.terminated.as_ref())
            .is_some_and(|terminated| terminated.exit_code == 0)
    });
    if facts.has_ended() {
        let stopped = facts
            .stop
            .as_ref()
            .is_some_and(|stop| stop.reason.is_some());
        return if succeeded && !failed_init && !stopped {
            "Succeeded"
        } else {
            "Failed"
        };
    }
    if pending_init && !facts.initialized {
        return "Pending";
    }
    let waiting = main.iter().any(|status| {
        status
            .state
            .as_ref()
            .is_some_and(|state| state.waiting.is_some())
            && status
                .last_state
                .as_ref()
                .is_none_or(|last| last.terminated.is_none())
    });
    if waiting { "Pending" } else { "Running" }
}

fn container_status(
    machine: &Machine,
    index: usize,
    spec: &Container,
    container: &ContainerFacts,
) -> ContainerStatus {
    let running = container.running();
    let last_exit = container.last.as_ref();
    let mut status = ContainerStatus {
        name: container.name.clone(),
        image: match container.life {
            Life::Waiting => spec.image.clone().unwrap_or_default(),
            _ => container.image_reference.clone(),
        },
        image_id: match &container.image {
            Image::Ready { id } => id.clone(),
            _ => String::new(),
        },
        ready: running.is_some_and(|running| running.ready && running.hooked),
        started: Some(running.is_some_and(|running| running.started)),
        restart_count: i32::try_from(container.attempt).unwrap_or(i32::MAX),
        last_state: last_exit.map(terminated),
        resources: (running.and(container.actual.as_ref()))
            .or(spec.resources.as_ref())
            .cloned(),
        allocated_resources: spec
            .resources
            .as_ref()
            .and_then(|resources| resources.requests.clone()),
        ..ContainerStatus::default()
    };
    if container.role == Role::Init {
        // An init container is ready once it has done its work.
        status.ready = machine.facts().init_succeeded(container);
    }
    if container.role == Role::Ephemeral {
        (status.ready, status.started) = (false, None);
    }
    match &container.life {
        Life::Running(running) => {
            status.container_id = Some(format!("{ID_SCHEME}{}", running.id));
            status.state = Some(ContainerState {
                running: Some(ContainerStateRunning {
                    started_at: Some(Time(whole_seconds(running.started_at))),
                }),
                ..ContainerState::default()
            });
        }
        Life::Exited { exit, announced } => {
            status.container_id = Some(format!("{ID_SCHEME}{}", exit.id));
            // A pod that is ending restarts nothing (`ShouldContainerBeRestarted`).
            if *announced && !machine.must_end() {
                let message = format!(
                    "back-off {} restarting failed container={} pod={}",
                    duration::go(container.backoff.delay()),
                    container.name,
                    full_name(machine.pod())
                );
                status.state = Some(waiting("CrashLoopBackOff", Some(message)));
                status.last_state = Some(terminated(exit));
            } else {
                status.state = Some(terminated(exit));
            }
        }
        Life::Waiting | Life::Creating => waiting_status(machine, index, &mut status),
    }
    status
}

fn waiting_status(machine: &Machine, index: usize, status: &mut ContainerStatus) {
    let container = &machine.facts().containers[index];
    // A restart counts once its container exists, or at once for all containers (`convertToAPIContainerStatuses`).
    if container
        .last
        .as_ref()
        .is_some_and(|exit| exit.reason != RESTARTING_ALL)
    {
        status.restart_count = (status.restart_count - 1).max(0);
    }
    status.container_id = container
        .last
        .as_ref()
        .map(|exit| format!("{ID_SCHEME}{}", exit.id));
    if let Some(failure) = &container.failure {
        status.state = Some(waiting(
            failure.reason.reason(),
            Some(failure.message.clone()),
        ));
        return;
    }
    if let Image::Failed {
        reason,
        message,
        announce_at,
        ..
    } = &container.image
    {
        let backing_off = *reason == ImageFailure::Pull && announce_at.is_none();
        status.state = Some(if backing_off {
            let text = PULL_BACKOFF.with([&container.image_reference, message]);
            waiting("ImagePullBackOff", Some(text))
        } else {
            waiting(reason.reason(), Some(message.clone()))
        });
        return;
    }
    if let Some(exit) = &container.last {
        // Between two runs the kubelet still shows the end of the former.
        status.state = Some(if exit.reason == RESTARTING_ALL {
            waiting(RESTARTING_ALL, exit.message.clone())
        } else if machine.runs_once(index) {
            // Its image changed, and the API would not let it leave the terminated state.
            waiting("ContainerCreating", None)
        } else {
            terminated(exit)
        });
        return;
    }
    let has_init = machine
        .containers()
        .any(|(_, container)| matches!(container.role, Role::Init | Role::Sidecar));
    let reason = if has_init {
        "PodInitializing"
    } else {
        "ContainerCreating"
    };
    let refusal = support::check(machine.pod()).err();
    // The kubelet has this only in an Event, which expires long before an absent signer is noticed.
    let failure = (machine.volume_failure())
        .filter(|_| pintle_kube_types::certificates::are_mounted(machine.pod()));
    let message = refusal.map(|it| it.to_string());
    status.state = Some(waiting(reason, message.or(failure.map(str::to_owned))));
}

fn waiting(reason: &str, message: Option<String>) -> ContainerState {
    ContainerState {
        waiting: Some(ContainerStateWaiting {
            reason: Some(reason.to_owned()),
            message,
        }),
        ..ContainerState::default()
    }
}

fn terminated(exit: &Termination) -> ContainerState {
    ContainerState {
        terminated: Some(ContainerStateTerminated {
            container_id: Some(format!("{ID_SCHEME}{}", exit.id)),
            exit_code: exit.exit_code,
            // The CRI gives no signal, and so the kubelet writes none.
            signal: None,
            reason: Some(exit.reason.clone()),
            message: exit.message.clone(),
            started_at: exit.started_at.map(|at| Time(whole_seconds(at))),
            finished_at: Some(Time(whole_seconds(exit.finished_at))),
        }),
        ..ContainerState::default()
    }
}

/// status/generate.go.
fn conditions(
    machine: &Machine,
    status: &PodStatus,
    phase: &str,
    now: Timestamp,
) -> Vec<PodCondition> {
    let facts = machine.facts();
    // The kubelet creates a sandbox after the volumes. A new agent checks those again, which changes nothing.

    let has_volumes = facts.volumes == Step::Ready
        || facts.containers.iter().any(ContainerFacts::has_run)
        || facts.conditions.has_condition("PodReadyToStartContainers");
    let connected = facts.sandbox.step == Step::Ready
        && !facts.ips.is_empty()
        && has_volumes
        && !facts.terminal;
    let mut list = vec![condition(
        "PodReadyToStartContainers",
        connected,
        None,
        None,
    )];
    list.push(initialized(machine, phase));
    let containers_ready = containers_ready(machine, status, phase);
    list.push(ready(machine, &containers_ready));
    list.push(containers_ready);
    list.extend(all_containers_restarting(machine, phase));
    let scheduled = machine.pod().condition("PodScheduled").cloned();
    list.push(scheduled.unwrap_or_else(|| condition("PodScheduled", true, None, None)));
    if let Some(message) = facts.disruption.clone().filter(|_| facts.terminal) {
        let reason = Some("TerminationByKubelet");
        list.push(condition("DisruptionTarget", true, reason, Some(message)));
    }
    list.extend(machine.resize_conditions());
    let owned: Vec<String> = list
        .iter()
        .map(|condition| condition.type_.clone())
        .collect();
    // Conditions that others set (readiness gates, DisruptionTarget) are theirs.
    list.extend(
        machine
            .pod()
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten())
            .filter(|it| !owned.contains(&it.type_) && !resize::is_condition(&it.type_))
            .cloned(),
    );
    for condition in &mut list {
        if !owned.contains(&condition.type_) {
            continue;
        }
        if !resize::is_condition(&condition.type_) {
            condition.observed_generation = machine.observed_generation();
        }
        let before = facts
            .conditions
            .iter()
            .find(|before| before.type_ == condition.type_ && before.status == condition.status);
        condition.last_transition_time = before
            .and_then(|before| before.last_transition_time.clone())
            .or(condition.last_transition_time.take())
            .or(Some(Time(whole_seconds(now))));
    }
    list
}

fn condition(
    type_: &str,
    holds: bool,
    reason: Option<&str>,
    message: Option<String>,
) -> PodCondition {
    PodCondition {
        type_: type_.to_owned(),
        status: if holds { "True" } else { "False" }.to_owned(),
        reason: reason.map(str::to_owned),
        message,
        ..PodCondition::default()
    }
}

fn all_containers_restarting(machine: &Machine, phase: &str) -> Option<PodCondition> {
    let (holds, reason) = match phase {
        "Succeeded" => (false, Some("PodCompleted")),
        "Failed" => (false, Some("PodFailed")),
        _ if machine.restart_all_trigger().is_some() => (true, Some("RestartAllContainersStarted")),
        _ => (false, None),
    };
    let message = holds.then(|| "container exited with restart policy rule".to_owned());
    machine
        .may_restart_all()
        .then(|| condition("AllContainersRestarting", holds, reason, message))
}

fn initialized(machine: &Machine, phase: &str) -> PodCondition {
    let incomplete: Vec<&str> = machine
        .containers()
        .filter(|(_, container)| match container.role {
            Role::Init => !machine.facts().init_succeeded(container),
            Role::Sidecar => {
                !machine.facts().initialized
                    && !container.running().is_some_and(|running| running.started)
            }
            Role::Main | Role::Ephemeral => false,
        })
        .map(|(_, container)| container.name.as_str())
        .collect();
    let main_has_run = machine
        .containers()
        .any(|(_, container)| container.role == Role::Main && container.has_run());
    // It never reverts (`GeneratePodInitializedCondition`).
    let held = machine.facts().conditions.has_condition("Initialized");
    if incomplete.is_empty() || held || main_has_run || phase == "Succeeded" {
        let reason = (phase == "Succeeded").then_some("PodCompleted");
        return condition("Initialized", true, reason, None);
    }
    condition(
        "Initialized",
        false,
        Some("ContainersNotInitialized"),
        Some(format!(
            "containers with incomplete status: [{}]",
            incomplete.join(" ")
        )),
    )
}

fn containers_ready(machine: &Machine, status: &PodStatus, phase: &str) -> PodCondition {
    match phase {
        "Succeeded" => return condition("ContainersReady", false, Some("PodCompleted"), None),
        "Failed" => return condition("ContainersReady", false, Some("PodFailed"), None),
        _ => {}
    }
    let sidecars = status
        .init_container_statuses
        .iter()
        .flatten()
        .filter(|status| {
            machine.containers().any(|(_, container)| {
                container.role == Role::Sidecar && container.name == status.name
            })
        });
    let unready: Vec<&str> = sidecars
        .chain(status.container_statuses.iter().flatten())
        .filter(|status| !status.ready)
        .map(|status| status.name.as_str())
        .collect();
    if unready.is_empty() {
        return condition("ContainersReady", true, None, None);
    }
    condition(
        "ContainersReady",
        false,
        Some("ContainersNotReady"),
        Some(format!(
            "containers with unready status: [{}]",
            unready.join(" ")
        )),
    )
}

fn ready(machine: &Machine, containers_ready: &PodCondition) -> PodCondition {
    if containers_ready.status != "True" {
        return PodCondition {
            type_: "Ready".to_owned(),
            ..containers_ready.clone()
        };
    }
    let pod = machine.pod();
    let known = pod
        .status
        .as_ref()
        .and_then(|status| status.conditions.as_deref())
        .unwrap_or_default();
    let mut messages = Vec::new();
    for gate in pod
        .spec
        .iter()
        .flat_map(|spec| spec.readiness_gates.iter().flatten())
    {
        let name = &gate.condition_type;
        match known.iter().find(|condition| condition.type_ == *name) {
            None => messages.push(format!(
                "corresponding condition of pod readiness gate \"{name}\" does not exist."
            )),
            Some(condition) if condition.status != "True" => messages.push(format!(
                "the status of pod readiness gate \"{name}\" is not \"True\", but {}",
                condition.status
            )),
            Some(_) => {}
        }
    }
    if messages.is_empty() {
        return condition("Ready", true, None, None);
    }
    condition(
        "Ready",
        false,
        Some("ReadinessGatesNotReady"),
        Some(messages.join(", ")),
    )
}
