//! Rules of a pod's containers.

use std::borrow::Cow;
use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{
    Container, ContainerPort, EphemeralContainer, PodSpec, ResourceRequirements,
};
use pintle_util::sort::CollectTree as _;

use super::probe::{self, Purpose};
use super::{Volumes, env, mount, resources, security};
use crate::access::prelude::*;
use crate::field::{ErrorList, FieldError, Path};
use crate::names;
use crate::validation::{invalid_each, one_of, one_of_if_set, one_of_or_none, required_name};

const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];

/// The init, regular and ephemeral containers of the spec at `path`.
pub(super) fn with_paths<'a>(
    spec: &'a PodSpec,
    path: &'a Path,
) -> impl Iterator<Item = (Cow<'a, Container>, Path)> {
    let init = spec.init_containers.as_deref().unwrap_or_default();
    let lists = [
        ("initContainers", init),
        ("containers", spec.containers.as_slice()),
    ];
    let own = lists.into_iter().flat_map(move |(field, list)| {
        let items = list.iter().enumerate();
        items.map(move |(i, item)| (Cow::Borrowed(item), path.child(field).index(i)))
    });
    let added = spec.ephemeral_containers.iter().flatten().enumerate();
    own.chain(added.map(move |(i, item)| {
        let path = path.child("ephemeralContainers").index(i);
        (Cow::Owned(as_container(item)), path)
    }))
}

/// What the containers of a pod refer to by name.
struct Declared<'a> {
    valid_volumes: &'a Volumes<'a>,
    volumes: Volumes<'a>,
    claims: BTreeSet<&'a str>,
}

/// Rules of all containers of a pod.
pub(super) fn containers(
    spec: &PodSpec,
    volumes: &Volumes<'_>,
    template: bool,
    path: &Path,
    errors: &mut ErrorList,
) {
    let all_volumes = spec.volumes.iter().flatten().rev();
    let claims = spec.resource_claims.iter().flatten();
    let declared = &Declared {
        valid_volumes: volumes,
        volumes: all_volumes.map(|it| (&*it.name, it)).collect_tree(),
        claims: claims.map(|it| &*it.name).collect_tree(),
    };
    let regular_path = path.child("containers");
    if spec.containers.is_empty() {
        errors.push(FieldError::required(&regular_path, ""));
    }
    let mut names = BTreeSet::new();
    for (i, item) in spec.containers.iter().enumerate() {
        let path = regular_path.index(i);
        container(item, spec, declared, template, &path, errors);
        regular(item, spec, &path, errors);
        unique(&item.name, &mut names, &path, errors);
    }
    host_ports(&spec.containers, &regular_path, errors);
    if spec.host_network == Some(true) {
        host_network(&spec.containers, template, &regular_path, errors);
    }
    for (i, item) in spec.init_containers.iter().flatten().enumerate() {
        let path = path.child("initContainers").index(i);
        container(item, spec, declared, template, &path, errors);
        init(item, spec, &path, errors);
        unique(&item.name, &mut names, &path, errors);
    }
    for item in spec.init_containers.iter().flatten() {
        host_ports(
            std::slice::from_ref(item),
            &path.child("initContainers"),
            errors,
        );
    }
    let targets = names.clone();
    for (i, item) in spec.ephemeral_containers.iter().flatten().enumerate() {
        let path = path.child("ephemeralContainers").index(i);
        container(&as_container(item), spec, declared, false, &path, errors);
        unique(&item.name, &mut names, &path, errors);

        if let Some(target) = item
            .target_container_name
            .as_deref()
            .filter(|t| !t.is_empty())
            && !targets.contains(target)
        {
            errors.push(FieldError::not_found(
                &path.child("targetContainerName"),
                target,
            ));
        }
        ephemeral(item, &path, errors);
    }
}

/// An ephemeral container has no resources, takes no traffic and is never restarted.
fn ephemeral(item: &EphemeralContainer, path: &Path, errors: &mut ErrorList) {
    let mut forbid = |path: &Path, fields: &[(&str, bool)]| {
        for (field, _) in fields.iter().filter(|(_, is_set)| *is_set) {
            let detail = "cannot be set for an Ephemeral Container";
            errors.push(FieldError::forbidden(&path.child(field), detail));
        }
    };
    let has_resources =
        (item.resources.as_ref()).is_some_and(|it| *it != ResourceRequirements::default());
    forbid(
        path,
        &[
            ("ports", item.ports.is_some()),
            ("resources", has_resources),
            ("resizePolicy", item.resize_policy.is_some()),
            ("restartPolicy", item.restart_policy.is_some()),
            ("restartPolicyRules", item.restart_policy_rules.is_some()),
            ("livenessProbe", item.liveness_probe.is_some()),
            ("readinessProbe", item.readiness_probe.is_some()),
            ("startupProbe", item.startup_probe.is_some()),
            ("lifecycle", item.lifecycle.is_some()),
        ],
    );
    for (i, mount) in item.volume_mounts.iter().flatten().enumerate() {
        forbid(
            &path.child("volumeMounts").index(i),
            &[
                ("subPath", mount.sub_path.is_some()),
                ("subPathExpr", mount.sub_path_expr.is_some()),
            ],
        );
    }
}

fn unique(name: &str, names: &mut BTreeSet<String>, path: &Path, errors: &mut ErrorList) {
    if !name.is_empty() && !names.insert(name.to_owned()) {
        errors.push(FieldError::duplicate(&path.child("name"), name));
    }
}

/// What ephemeral and other containers have in common.
fn as_container(item: &EphemeralContainer) -> Container {
    Container {
        name: item.name.clone(),
        image: item.image.clone(),
        image_pull_policy: item.image_pull_policy.clone(),
        env: item.env.clone(),
        env_from: item.env_from.clone(),
        ports: item.ports.clone(),
        resources: item.resources.clone(),
        resize_policy: item.resize_policy.clone(),
        volume_mounts: item.volume_mounts.clone(),
        volume_devices: item.volume_devices.clone(),
        security_context: item.security_context.clone(),
        termination_message_policy: item.termination_message_policy.clone(),
        ..Container::default()
    }
}

/// Rules of every container.
fn container(
    item: &Container,
    spec: &PodSpec,
    declared: &Declared<'_>,
    template: bool,
    path: &Path,
    errors: &mut ErrorList,
) {
    required_name(
        errors,
        &path.child("name"),
        &item.name,
        names::dns1123_label,
    );
    match item.image.as_deref() {
        None | Some("") => errors.push(FieldError::required(&path.child("image"), "")),
        Some(image) if !template && image.trim() != image => errors.push(FieldError::invalid(
            &path.child("image"),
            image,
            "must not have leading or trailing whitespace",
        )),
        Some(_) => {}
    }
    one_of_or_none(
        errors,
        &path.child("terminationMessagePolicy"),
        item.termination_message_policy.as_deref(),
        &["FallbackToLogsOnError", "File"],
    );
    ports(
        item.ports.as_deref().unwrap_or_default(),
        &path.child("ports"),
        errors,
    );
    env::variables(
        item.env.as_deref().unwrap_or_default(),
        &declared.volumes,
        &path.child("env"),
        errors,
    );
    env::sources(
        item.env_from.as_deref().unwrap_or_default(),
        &path.child("envFrom"),
        errors,
    );
    let volumes = declared.valid_volumes;
    mount::mounts(item, volumes, &path.child("volumeMounts"), errors);
    mount::devices(item, volumes, &path.child("volumeDevices"), errors);
    one_of(
        errors,
        &path.child("imagePullPolicy"),
        item.image_pull_policy.as_deref(),
        &["Always", "IfNotPresent", "Never"],
    );
    resources::container(item, spec, &declared.claims, path, errors);
    security::container(item, spec, path, errors);
    restart(item, path, errors);
}

/// Rules of a container's own restart policy and rules (KEP-5307).
fn restart(item: &Container, path: &Path, errors: &mut ErrorList) {
    let rules = item.restart_policy_rules.as_deref().unwrap_or_default();
    let (policy, policy_path) = (item.restart_policy.as_deref(), path.child("restartPolicy"));
    one_of_if_set(
        errors,
        &policy_path,
        policy,
        &["Always", "Never", "OnFailure"],
    );
    if rules.is_empty() {
        return;
    }
    if policy.is_none() {
        let detail = "must specify restartPolicy when restart rules are used";
        errors.push(FieldError::required(&policy_path, detail));
    }
    let path = path.child("restartPolicyRules");
    if rules.len() > 20 {
        errors.push(FieldError::too_many(&path, rules.len(), 20));
    }
    for (i, rule) in rules.iter().enumerate() {
        let path = path.index(i);
        one_of_if_set(
            errors,
            &path.child("action"),
            Some(&rule.action),
            &["Restart", "RestartAllContainers"],
        );
        let path = path.child("exitCodes");
        let Some(codes) = &rule.exit_codes else {
            errors.push(FieldError::required(&path, "must be specified"));
            continue;
        };
        one_of_if_set(
            errors,
            &path.child("operator"),
            Some(&codes.operator),
            &["In", "NotIn"],
        );
        let count = codes.values.as_ref().map_or(0, Vec::len);
        if count > 255 {
            errors.push(FieldError::too_many(&path.child("values"), count, 255));
        }
    }
}

/// Rules of containers that run for the pod's life.
fn regular(item: &Container, spec: &PodSpec, path: &Path, errors: &mut ErrorList) {
    let grace = spec.termination_grace_period_seconds;
    if let Some(lifecycle) = &item.lifecycle {
        probe::lifecycle(lifecycle, grace, &path.child("lifecycle"), errors);
    }
    for (field, item, purpose) in [
        ("livenessProbe", &item.liveness_probe, Purpose::Liveness),
        ("readinessProbe", &item.readiness_probe, Purpose::Readiness),
        ("startupProbe", &item.startup_probe, Purpose::Startup),
    ] {
        if let Some(item) = item {
            probe::probe(item, purpose, grace, &path.child(field), errors);
        }
    }
}

/// Rules of containers that run before: probes and hooks only for sidecars.
fn init(item: &Container, spec: &PodSpec, path: &Path, errors: &mut ErrorList) {
    if item.is_sidecar() {
        regular(item, spec, path, errors);
        return;
    }
    let mut policies = item.resize_policy.iter().flatten();
    if policies.any(|it| it.restart_policy == "RestartContainer") {
        errors.push(FieldError::invalid(
            &path.child("resizePolicy"),
            "RestartContainer",
            "must not be set to 'RestartContainer' for non-sidecar initContainers",
        ));
    }
    for (field, present) in [
        ("lifecycle", item.lifecycle.is_some()),
        ("livenessProbe", item.liveness_probe.is_some()),
        ("readinessProbe", item.readiness_probe.is_some()),
        ("startupProbe", item.startup_probe.is_some()),
    ] {
        if present {
            errors.push(FieldError::forbidden(
                &path.child(field),
                "may not be set for init containers without restartPolicy=Always",
            ));
        }
    }
}

/// In the host's network the host's port is the container's; templates may leave it open.
fn host_network(containers: &[Container], template: bool, path: &Path, errors: &mut ErrorList) {
    for (i, item) in containers.iter().enumerate() {
        for (j, port) in item.ports.iter().flatten().enumerate() {
            let number = port.host_port.unwrap_or(0);
            if number != port.container_port && !(template && number == 0) {
                errors.push(FieldError::invalid(
                    &path.index(i).child("ports").index(j).child("hostPort"),
                    number,
                    "must match `containerPort` when `hostNetwork` is true",
                ));
            }
        }
    }
}

fn ports(ports: &[ContainerPort], path: &Path, errors: &mut ErrorList) {
    let mut seen = BTreeSet::new();
    for (i, port) in ports.iter().enumerate() {
        let path = path.index(i);
        if let Some(name) = port.name.as_deref().filter(|n| !n.is_empty()) {
            let messages = names::port_name(name);
            let valid = messages.is_empty();
            invalid_each(errors, &path.child("name"), name, messages);
            if valid && !seen.insert(name) {
                errors.push(FieldError::duplicate(&path.child("name"), name));
            }
        }
        if port.container_port == 0 {
            errors.push(FieldError::required(&path.child("containerPort"), ""));
        } else {
            invalid_each(
                errors,
                &path.child("containerPort"),
                port.container_port,
                names::port_number(port.container_port.into()),
            );
        }
        let host_port = port.host_port.unwrap_or(0);
        if host_port != 0 {
            let messages = names::port_number(host_port.into());
            invalid_each(errors, &path.child("hostPort"), host_port, messages);
        }
        one_of(
            errors,
            &path.child("protocol"),
            port.protocol.as_deref(),
            PROTOCOLS,
        );
    }
}

/// No two containers may want the same port of the host.
fn host_ports(containers: &[Container], path: &Path, errors: &mut ErrorList) {
    let mut taken = BTreeSet::new();
    for (i, item) in containers.iter().enumerate() {
        let path = path.index(i);
        for (j, port) in item.ports.iter().flatten().enumerate() {
            let number = port.host_port.unwrap_or(0);
            if number == 0 {
                continue;
            }
            let key = format!(
                "{}/{}/{number}",
                port.protocol.as_deref().unwrap_or(""),
                port.host_ip.as_deref().unwrap_or(""),
            );
            if !taken.insert(key.clone()) {
                errors.push(FieldError::duplicate(
                    &path.child("ports").index(j).child("hostPort"),
                    key,
                ));
            }
        }
    }
}
