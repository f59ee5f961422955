//! A namespace's Pod Security labels, and the checks that each level and version selects.
//!
//! Kubernetes waives some checks for `os.name: windows` and `hostUsers: false`. Pintle does not:
//! 0.1.0 nodes run such pods as ordinary Linux pods, so either field would bypass the policy.

use std::fmt;

use pintle_kube_types::{ErrorList, FieldError, Object, Path};
use pintle_util::reason::POD_SECURITY;

use super::pod::{Pod, Violation};
use super::{baseline, restricted};

const LEVELS: [(&str, Level); 3] = [
    ("privileged", Level::Privileged),
    ("baseline", Level::Baseline),
    ("restricted", Level::Restricted),
];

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
    pub(super) fn of(namespace: &Object) -> Self {
        let mut errors = ErrorList::new();
        let unset = Standard {
            level: Level::Privileged,
            minor: None,
        };
        let enforce = parse_mode(namespace, "enforce", unset, &mut errors);
        let audit = parse_mode(namespace, "audit", unset, &mut errors);
        let inherited = match namespace.label("pod-security.kubernetes.io/warn") {
            Some(_) => unset,
            None => enforce,
        };
        let warn = parse_mode(namespace, "warn", inherited, &mut errors);
        Self {
            enforce,
            audit,
            warn,
            errors,
        }
    }
}

/// Overrides `standard` with the two labels of a mode. An invalid `enforce` fails closed.
fn parse_mode(
    namespace: &Object,
    mode: &str,
    mut standard: Standard,
    errors: &mut ErrorList,
) -> Standard {
    let mut invalid = |label: &str, value: &str, detail: &str| {
        errors.push(FieldError::invalid(
            &Path::new("metadata.labels").key(label),
            value,
            detail,
        ));
    };
    let mut label = String::with_capacity(48);
    label.extend(["pod-security.kubernetes.io/", mode]);
    if let Some(value) = namespace.label(&label) {
        if let Some((_, level)) = LEVELS.into_iter().find(|(name, _)| *name == value) {
            standard.level = level;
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
    if let Some(value) = namespace.label(&label) {
        standard.minor = value
            .strip_prefix("v1.")
            .and_then(|minor| minor.parse::<u64>().ok())
            .filter(|minor| value == format!("v1.{minor}"));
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
        let checks: [(bool, &Check<'_>); 20] = [
            (true, &|| baseline::app_armor(pod)),
            (!restricted_since(22), &|| baseline::capabilities(pod)),
            (true, &|| baseline::host_namespaces(pod)),
            (!restricted_since(0), &|| baseline::host_paths(pod)),
            (true, &|| baseline::host_ports(pod)),
            (minor >= 34, &|| baseline::probe_hosts(pod)),
            (true, &|| baseline::privileged(pod)),
            (!restricted_since(35), &|| baseline::proc_mount(pod)),
            (true, &|| baseline::se_linux(pod, minor)),
            (minor < 19, &|| baseline::seccomp_annotations(pod)),
            (minor >= 19 && !restricted_since(19), &|| {
                baseline::seccomp(pod)
            }),
            (true, &|| baseline::sysctls(pod, minor)),
            (true, &|| baseline::host_process(pod)),
            (restricted_since(8), &|| {
                restricted::privilege_escalation(pod)
            }),
            (restricted_since(22), &|| restricted::capabilities(pod)),
            (restricted_since(35), &|| baseline::proc_mount(pod)),
            (restricted_since(0), &|| restricted::volumes(pod)),
            (restricted_since(0), &|| restricted::non_root(pod)),
            (restricted_since(23), &|| restricted::user(pod)),
            (restricted_since(19), &|| restricted::seccomp(pod)),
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
        let (level, _) = LEVELS[self.level as usize];
        match self.minor {
            Some(minor) => write!(f, "{level}:v1.{minor}"),
            None => write!(f, "{level}:latest"),
        }
    }
}
