//! A namespace's Pod Security labels, and the checks that each level and version selects.

use std::fmt;

use pintle_kube_types::pod_security::{self, LABEL_PREFIX, PodSecurity, minor_version};
use pintle_kube_types::{ErrorList, FieldError, Object, Path};
use pintle_reason::POD_SECURITY;

use super::pod::{Pod, Violation};
use super::{baseline, restricted};

const LEVELS: [Level; 3] = [Level::Privileged, Level::Baseline, Level::Restricted];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    Privileged,
    Baseline,
    Restricted,
}

/// A level as one version of Kubernetes defines it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Standard {
    pub(super) level: Level,
    /// The `x` of `v1.x`; `None` for `latest`.
    pub(super) minor: Option<u64>,
}

/// The standard of each mode, and the faults of the labels.
pub(super) struct Policy {
    pub(super) enforce: Standard,
    pub(super) audit: Standard,
    pub(super) warn: Standard,
    pub(super) errors: ErrorList,
}

impl Policy {
    pub(super) fn of(namespace: &Object, setting: &PodSecurity) -> Self {
        let mut errors = ErrorList::new();
        let [enforce, audit, mut warn] =
            pod_security::MODES.map(|mode| parse_mode(namespace, mode, setting, &mut errors));
        // A client learns at once that the pods of its workload would be refused.
        if namespace.label("pod-security.kubernetes.io/warn").is_none()
            && namespace
                .label("pod-security.kubernetes.io/enforce")
                .is_some()
            && enforce.level > warn.level
        {
            warn.level = enforce.level;
            if namespace
                .label("pod-security.kubernetes.io/warn-version")
                .is_none()
            {
                warn.minor = enforce.minor;
            }
        }
        Self {
            enforce,
            audit,
            warn,
            errors,
        }
    }

    /// The modes that check anything other than `default` does, such as `enforce=baseline:latest`.
    pub(super) fn describe(&self, default: &Self) -> Option<String> {
        let modes = [
            ("enforce", self.enforce, default.enforce),
            ("audit", self.audit, default.audit),
            ("warn", self.warn, default.warn),
        ];
        let set = modes
            .into_iter()
            .filter(|(_, own, default)| own.level > Level::Privileged && own != default);
        let texts: Vec<_> = set.map(|(mode, own, _)| format!("{mode}={own}")).collect();
        (!texts.is_empty()).then(|| texts.join(", "))
    }
}

/// The standard of a mode, by its two labels or else the cluster's defaults. An invalid `enforce` fails closed.
fn parse_mode(
    namespace: &Object,
    mode: &str,
    setting: &PodSecurity,
    errors: &mut ErrorList,
) -> Standard {
    let mut invalid = |label: &str, value: &str, detail: &str| {
        errors.push(FieldError::invalid(
            &Path::new("metadata.labels").key(label),
            value,
            detail,
        ));
    };
    let value_of = |label: &str| {
        let default = setting.defaults.get(&label[LABEL_PREFIX.len()..]);
        namespace.label(label).or(default.map(String::as_str))
    };
    let mut standard = Standard {
        level: Level::Privileged,
        minor: None,
    };
    let mut label = String::with_capacity(48);
    label.extend([LABEL_PREFIX, mode]);
    if let Some(value) = value_of(&label) {
        if let Some(index) = pod_security::LEVELS.iter().position(|it| *it == value) {
            standard.level = LEVELS[index];
        } else {
            invalid(
                &label,
                value,
                "must be one of privileged, baseline, restricted",
            );
            if mode == "enforce" {
                standard.level = Level::Restricted;
            }
        }
    }
    label.push_str("-version");
    if let Some(value) = value_of(&label) {
        standard.minor = minor_version(value);
        if standard.minor.is_none() && value != "latest" {
            invalid(&label, value, r#"must be "latest" or "v1.x""#);
        }
    }
    standard
}

type Check<'a> = dyn Fn() -> Option<Violation> + 'a;

impl Standard {
    /// The pod's violations, in the order that Kubernetes reports them.
    pub(super) fn check(self, pod: &Pod<'_>) -> Vec<Violation> {
        if self.level == Level::Privileged {
            return Vec::new();
        }
        let minor = self.minor.unwrap_or(u64::MAX);
        // A restricted check replaces its baseline counterpart from the version that introduced it.
        let restricted_since = |since: u64| self.level == Level::Restricted && minor >= since;
        // Nodes reject a Windows pod, and root in a user namespace is not the host's.
        let is_linux = minor < 25 || pod.spec["os"]["name"] != "windows";
        let has_host_users = minor < 35 || pod.spec["hostUsers"] != false;
        // These baseline checks forbid only values in a security context, which most pods leave empty.
        let contexts = pod.has_contexts();
        let checks: [(bool, &Check<'_>); 20] = [
            (true, &|| baseline::app_armor(pod)),
            (contexts && !restricted_since(22), &|| {
                baseline::capabilities(pod)
            }),
            (true, &|| baseline::host_namespaces(pod)),
            (!restricted_since(0), &|| baseline::host_paths(pod)),
            (true, &|| baseline::host_ports(pod)),
            (minor >= 34, &|| baseline::probe_hosts(pod)),
            (contexts, &|| baseline::privileged(pod)),
            (contexts && !restricted_since(35) && has_host_users, &|| {
                baseline::proc_mount(pod)
            }),
            (contexts, &|| baseline::se_linux(pod, minor)),
            (minor < 19, &|| baseline::seccomp_annotations(pod)),
            (contexts && minor >= 19 && !restricted_since(19), &|| {
                baseline::seccomp(pod)
            }),
            (contexts, &|| baseline::sysctls(pod, minor)),
            (contexts, &|| baseline::host_process(pod)),
            (restricted_since(8) && is_linux, &|| {
                restricted::privilege_escalation(pod)
            }),
            (restricted_since(22) && is_linux, &|| {
                restricted::capabilities(pod)
            }),
            (restricted_since(35), &|| baseline::proc_mount(pod)),
            (restricted_since(0), &|| restricted::volumes(pod)),
            (restricted_since(0) && has_host_users, &|| {
                restricted::non_root(pod)
            }),
            (restricted_since(23) && has_host_users, &|| {
                restricted::user(pod)
            }),
            (restricted_since(19) && is_linux, &|| {
                restricted::seccomp(pod)
            }),
        ];
        checks
            .into_iter()
            .filter_map(|(applies, check)| applies.then(check)?)
            .collect()
    }

    /// The text that follows "violates", if the pod does.
    pub(super) fn report(self, pod: &Pod<'_>) -> Option<String> {
        let violations: Vec<_> = self
            .check(pod)
            .iter()
            .map(|Violation { reason, detail }| format!("{reason} ({detail})"))
            .collect();
        (!violations.is_empty()).then(|| POD_SECURITY.with([&self, &violations.join(", ")]))
    }
}

impl fmt::Display for Standard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = pod_security::LEVELS[self.level as usize];
        match self.minor {
            Some(minor) => write!(f, "{level}:v1.{minor}"),
            None => write!(f, "{level}:latest"),
        }
    }
}
