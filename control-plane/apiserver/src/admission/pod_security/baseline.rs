//! The checks of the baseline level, which prevents known privilege escalations.
//!
//! See <https://kubernetes.io/docs/concepts/security/pod-security-standards/#baseline>.

use pintle_kube_types::lookup::{entries, items, text};
use pintle_util::sort::Order as _;

use super::pod::{Offenders, Pod, Violation, except, flag, plural, quoted};

const CAPABILITIES: &[&str] = &[
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// Each with the minor version from which it is allowed.
const SYSCTLS: &[(&str, u64)] = &[
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_notsent_lowat", 37),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_slow_start_after_idle", 37),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.tcp_wmem", 32),
];

/// Each with the minor version from which it is allowed.
const SE_LINUX_TYPES: &[(&str, u64)] = &[
    ("", 0),
    ("container_engine_t", 31),
    ("container_init_t", 0),
    ("container_kvm_t", 0),
    ("container_t", 0),
];

fn allowed_at(table: &[(&'static str, u64)], minor: u64) -> Vec<&'static str> {
    let allowed = table.iter().filter(|(_, since)| minor >= *since);
    allowed.map(|(name, _)| *name).collect()
}

fn listing(reason: &'static str, values: &[String]) -> Option<Violation> {
    (!values.is_empty()).then(|| Violation {
        reason,
        detail: values.join(", "),
    })
}

fn unconfined(pod: &Pod<'_>, field: &str) -> Option<Offenders> {
    pod.in_contexts(&|context| match context.get(field) {
        Some(profile) => except(
            &text(&profile["type"]).into(),
            &["RuntimeDefault", "Localhost"],
        ),
        None => Vec::new(),
    })
}

/// `key="profile"`, unless the annotation selects a local profile, the default one or `alias`.
fn unconfined_annotation(pod: &Pod<'_>, key: &str, alias: &str) -> Option<String> {
    let profile = pod.annotations[key].as_str()?;
    let confined =
        profile == "runtime/default" || profile == alias || profile.starts_with("localhost/");
    (!confined).then(|| format!("{key}={profile:?}"))
}

pub(super) fn app_armor(pod: &Pod<'_>) -> Option<Violation> {
    let (mut setters, mut values) = unconfined(pod, "appArmorProfile")
        .map_or_default(|found| (vec![found.to_string()], found.values));
    let mut annotations: Vec<_> = entries(pod.annotations)
        .filter(|(key, _)| key.starts_with("container.apparmor.security.beta.kubernetes.io/"))
        .filter_map(|(key, _)| unconfined_annotation(pod, key, ""))
        .collect();
    annotations.order();
    if !annotations.is_empty() {
        setters.push(plural("annotation", &annotations));
        values.extend(annotations);
    }
    let reason = match values.len() {
        0 => return None,
        1 => "forbidden AppArmor profile",
        _ => "forbidden AppArmor profiles",
    };
    let detail = format!(
        "{} must not set AppArmor profile type to {}",
        setters.join(" and "),
        quoted(&values)
    );
    Some(Violation { reason, detail })
}

pub(super) fn capabilities(pod: &Pod<'_>) -> Option<Violation> {
    added_capabilities(pod, CAPABILITIES).map(|detail| Violation {
        reason: "non-default capabilities",
        detail,
    })
}

pub(super) fn added_capabilities(pod: &Pod<'_>, allowed: &[&str]) -> Option<String> {
    let found =
        pod.in_container_contexts(&|context| except(&context["capabilities"]["add"], allowed))?;
    let added = quoted(&found.values);
    Some(format!(
        "{found} must not include {added} in securityContext.capabilities.add"
    ))
}

pub(super) fn host_namespaces(pod: &Pod<'_>) -> Option<Violation> {
    let shared: Vec<_> = ["hostNetwork", "hostPID", "hostIPC"]
        .into_iter()
        .filter(|field| pod.spec[*field] == true)
        .map(|field| format!("{field}=true"))
        .collect();
    listing("host namespaces", &shared)
}

pub(super) fn host_paths(pod: &Pod<'_>) -> Option<Violation> {
    let found = pod.in_volumes(&|volume| flag(!volume["hostPath"].is_null()))?;
    Some(Violation {
        reason: "hostPath volumes",
        detail: found.to_string(),
    })
}

pub(super) fn host_ports(pod: &Pod<'_>) -> Option<Violation> {
    let found = pod.in_containers(&|container| {
        items(&container["ports"])
            .iter()
            .filter_map(|port| port["hostPort"].as_i64())
            .filter(|port| *port != 0)
            .map(|port| port.to_string())
            .collect()
    })?;
    Some(found.violate(
        "hostPort",
        &found.uses("hostPort", &found.values.join(", ")),
    ))
}

pub(super) fn probe_hosts(pod: &Pod<'_>) -> Option<Violation> {
    let mut found = pod.in_containers(&|container| {
        let probes =
            ["livenessProbe", "readinessProbe", "startupProbe"].map(|probe| &container[probe]);
        let hooks = ["postStart", "preStop"].map(|hook| &container["lifecycle"][hook]);
        probes
            .into_iter()
            .chain(hooks)
            .flat_map(|handler| [&handler["httpGet"], &handler["tcpSocket"]])
            .flat_map(|action| except(&action["host"], &[""]))
            .collect()
    })?;
    found.names.order();
    let reason = "probe or lifecycle host";
    Some(found.violate(reason, &found.uses(reason, &quoted(&found.values))))
}

pub(super) fn privileged(pod: &Pod<'_>) -> Option<Violation> {
    let found = pod.in_container_contexts(&|context| flag(context["privileged"] == true))?;
    Some(found.violate("privileged", "must not set securityContext.privileged=true"))
}

pub(super) fn proc_mount(pod: &Pod<'_>) -> Option<Violation> {
    let found =
        pod.in_container_contexts(&|context| except(&context["procMount"], &["Default"]))?;
    let types = quoted(&found.values);
    Some(found.violate(
        "procMount",
        &format!("must not set securityContext.procMount to {types}"),
    ))
}

pub(super) fn se_linux(pod: &Pod<'_>, minor: u64) -> Option<Violation> {
    let types = allowed_at(SE_LINUX_TYPES, minor);
    let rules: [(&str, &[&str]); 3] = [("type", &types), ("user", &[""]), ("role", &[""])];
    let search = |rules: &[(&str, &[&str])]| {
        pod.in_contexts(&|context| {
            let options = &context["seLinuxOptions"];
            rules
                .iter()
                .flat_map(|(field, allowed)| except(&options[*field], allowed))
                .collect()
        })
    };
    let found = search(&rules)?;
    let mut faults = Vec::new();
    for rule in rules {
        faults.extend(
            search(&[rule]).map(|Offenders { values, .. }| match rule.0 {
                "type" => format!("{} {}", plural("type", &values), quoted(&values)),
                field => format!("{field} may not be set"),
            }),
        );
    }
    let faults = faults.join("; ");
    Some(found.violate(
        "seLinuxOptions",
        &format!("set forbidden securityContext.seLinuxOptions: {faults}"),
    ))
}

pub(super) fn seccomp_annotations(pod: &Pod<'_>) -> Option<Violation> {
    let names = pod
        .containers
        .iter()
        .map(|container| text(&container["name"]));
    let mut found: Vec<_> = names
        .map(|name| format!("container.seccomp.security.alpha.kubernetes.io/{name}"))
        .chain(["seccomp.security.alpha.kubernetes.io/pod".to_owned()])
        .filter_map(|key| unconfined_annotation(pod, &key, "docker/default"))
        .collect();
    found.order();
    (!found.is_empty()).then(|| Violation {
        reason: "seccompProfile",
        detail: format!(
            "forbidden {} {}",
            plural("annotation", &found),
            found.join(", ")
        ),
    })
}

pub(super) fn seccomp(pod: &Pod<'_>) -> Option<Violation> {
    let found = unconfined(pod, "seccompProfile")?;
    let types = quoted(&found.values);
    Some(found.violate(
        "seccompProfile",
        &format!("must not set securityContext.seccompProfile.type to {types}"),
    ))
}

pub(super) fn sysctls(pod: &Pod<'_>, minor: u64) -> Option<Violation> {
    let allowed = allowed_at(SYSCTLS, minor);
    let names: Vec<_> = items(&pod.spec["securityContext"]["sysctls"])
        .iter()
        .flat_map(|sysctl| except(&sysctl["name"], &allowed))
        .collect();
    listing("forbidden sysctls", &names)
}

pub(super) fn host_process(pod: &Pod<'_>) -> Option<Violation> {
    let found =
        pod.in_contexts(&|context| flag(context["windowsOptions"]["hostProcess"] == true))?;
    Some(found.violate(
        "hostProcess",
        "must not set securityContext.windowsOptions.hostProcess=true",
    ))
}
