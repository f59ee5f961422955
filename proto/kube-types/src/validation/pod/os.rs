//! Rules of `spec.os`: the fields that a Linux or a Windows pod cannot have.

use k8s_openapi::api::core::v1::PodSpec;

use super::container::with_paths;
use crate::field::{ErrorList, FieldError, Path};
use crate::validation::one_of;

pub(super) fn rules(spec: &PodSpec, path: &Path, errors: &mut ErrorList) {
    match spec.os.as_ref().map(|os| os.name.as_str()) {
        None => {}
        Some("linux") => linux(spec, path, errors),
        Some("windows") => windows(spec, path, errors),
        Some("") => errors.push(FieldError::required(&path.child("os.name"), "")),
        name => one_of(errors, &path.child("os"), name, &["linux", "windows"]),
    }
}

fn linux(spec: &PodSpec, path: &Path, errors: &mut ErrorList) {
    let mut forbid = |path: &Path| {
        errors.push(FieldError::forbidden(
            &path.child("securityContext.windowsOptions"),
            "windows options cannot be set for a linux pod",
        ));
    };
    let context = spec.security_context.as_ref();
    if context.is_some_and(|it| it.windows_options.is_some()) {
        forbid(path);
    }
    for (item, path) in with_paths(spec, path) {
        let context = item.security_context.as_ref();
        if context.is_some_and(|it| it.windows_options.is_some()) {
            forbid(&path);
        }
    }
}

fn windows(spec: &PodSpec, path: &Path, errors: &mut ErrorList) {
    let mut forbid = |path: &Path, fields: &[(&str, bool)]| {
        for (field, _) in fields.iter().filter(|(_, is_set)| *is_set) {
            errors.push(FieldError::forbidden(
                &path.child(field),
                "cannot be set for a windows pod",
            ));
        }
    };
    forbid(
        path,
        &[
            ("hostUsers", spec.host_users.is_some()),
            ("hostPID", spec.host_pid == Some(true)),
            ("hostIPC", spec.host_ipc == Some(true)),
            (
                "shareProcessNamespace",
                spec.share_process_namespace.is_some(),
            ),
            ("resources", spec.resources.is_some()),
        ],
    );
    if let Some(it) = &spec.security_context {
        forbid(
            &path.child("securityContext"),
            &[
                ("appArmorProfile", it.app_armor_profile.is_some()),
                ("seLinuxOptions", it.se_linux_options.is_some()),
                ("seccompProfile", it.seccomp_profile.is_some()),
                ("fsGroup", it.fs_group.is_some()),
                ("fsGroupChangePolicy", it.fs_group_change_policy.is_some()),
                ("sysctls", it.sysctls.is_some()),
                ("runAsUser", it.run_as_user.is_some()),
                ("runAsGroup", it.run_as_group.is_some()),
                ("supplementalGroups", it.supplemental_groups.is_some()),
                (
                    "supplementalGroupsPolicy",
                    it.supplemental_groups_policy.is_some(),
                ),
                ("seLinuxChangePolicy", it.se_linux_change_policy.is_some()),
            ],
        );
    }
    for (item, path) in with_paths(spec, path) {
        let Some(it) = &item.security_context else {
            continue;
        };
        forbid(
            &path.child("securityContext"),
            &[
                ("appArmorProfile", it.app_armor_profile.is_some()),
                ("seLinuxOptions", it.se_linux_options.is_some()),
                ("seccompProfile", it.seccomp_profile.is_some()),
                ("capabilities", it.capabilities.is_some()),
                (
                    "readOnlyRootFilesystem",
                    it.read_only_root_filesystem.is_some(),
                ),
                ("privileged", it.privileged.is_some()),
                (
                    "allowPrivilegeEscalation",
                    it.allow_privilege_escalation.is_some(),
                ),
                ("procMount", it.proc_mount.is_some()),
                ("runAsUser", it.run_as_user.is_some()),
                ("runAsGroup", it.run_as_group.is_some()),
            ],
        );
    }
}
