//! Rules of the security context of pods and containers.

use k8s_openapi::api::core::v1::{
    AppArmorProfile, Container, PodSpec, SeccompProfile, SecurityContext,
};

use super::container::with_paths;
use crate::field::{ErrorList, FieldError, Path};
use crate::validation::{one_of, one_of_if_set, sysctl};

const ID_RANGE: &str = "must be between 0 and 2147483647, inclusive";

fn id(value: Option<i64>, path: &Path, errors: &mut ErrorList) {
    if let Some(value) = value
        && !(0..=i64::from(i32::MAX)).contains(&value)
    {
        errors.push(FieldError::invalid(path, value, ID_RANGE));
    }
}

/// Rules of a pod's security context.
pub(super) fn pod(spec: &PodSpec, path: &Path, errors: &mut ErrorList) {
    if spec.host_users == Some(false) {
        user_namespace(spec, path, errors);
    }
    let path = path.child("securityContext");
    if spec.share_process_namespace == Some(true) && spec.host_pid == Some(true) {
        errors.push(FieldError::invalid(
            &path.child("shareProcessNamespace"),
            true,
            "ShareProcessNamespace and HostPID cannot both be enabled",
        ));
    }
    let Some(context) = &spec.security_context else {
        return;
    };
    id(context.run_as_user, &path.child("runAsUser"), errors);
    id(context.run_as_group, &path.child("runAsGroup"), errors);
    id(context.fs_group, &path.child("fsGroup"), errors);
    for (i, group) in context.supplemental_groups.iter().flatten().enumerate() {
        id(
            Some(*group),
            &path.child("supplementalGroups").index(i),
            errors,
        );
    }
    if let Some(sysctls) = &context.sysctls {
        sysctl::validate(spec, sysctls, &path.child("sysctls"), errors);
    }
    one_of_if_set(
        errors,
        &path.child("fsGroupChangePolicy"),
        context.fs_group_change_policy.as_deref(),
        &["Always", "OnRootMismatch"],
    );
    one_of_if_set(
        errors,
        &path.child("supplementalGroupsPolicy"),
        context.supplemental_groups_policy.as_deref(),
        &["Merge", "Strict"],
    );
    if let Some(profile) = &context.seccomp_profile {
        seccomp(profile, &path.child("seccompProfile"), errors);
    }
    if let Some(profile) = &context.app_armor_profile {
        app_armor(profile, &path.child("appArmorProfile"), errors);
    }
    one_of_if_set(
        errors,
        &path.child("seLinuxChangePolicy"),
        context.se_linux_change_policy.as_deref(),
        &["MountOption", "Recursive"],
    );
}

/// A pod with its own user namespace shares no other namespace, and no block device, with the host.
fn user_namespace(spec: &PodSpec, path: &Path, errors: &mut ErrorList) {
    const DETAIL: &str = "when `hostUsers` is false";
    // Kubernetes capitalizes the last two.
    for (field, shared) in [
        ("hostNetwork", spec.host_network),
        ("HostPID", spec.host_pid),
        ("HostIPC", spec.host_ipc),
    ] {
        if shared == Some(true) {
            errors.push(FieldError::forbidden(&path.child(field), DETAIL));
        }
    }
    for (item, path) in with_paths(spec, path) {
        if item.volume_devices.is_some() {
            errors.push(FieldError::forbidden(&path.child("volumeDevices"), DETAIL));
        }
    }
}

fn app_armor(profile: &AppArmorProfile, path: &Path, errors: &mut ErrorList) {
    /// `PATH_MAX` without the terminator.
    const MAX_LENGTH: usize = 4095;
    one_of(
        errors,
        &path.child("type"),
        Some(&profile.type_),
        &["Localhost", "RuntimeDefault", "Unconfined"],
    );
    let path = path.child("localhostProfile");
    errors.push(
        match (profile.type_.as_str(), profile.localhost_profile.as_deref()) {
            ("Localhost", None | Some("")) => {
                FieldError::required(&path, "must be set when AppArmor type is Localhost")
            }
            ("Localhost", Some(name)) if name.trim() != name => {
                FieldError::invalid(&path, name, "must not be padded with whitespace")
            }
            ("Localhost", Some(name)) if name.len() > MAX_LENGTH => {
                FieldError::too_long(&path, MAX_LENGTH)
            }
            ("RuntimeDefault" | "Unconfined", Some(name)) => FieldError::invalid(
                &path,
                name,
                "can only be set when AppArmor type is Localhost",
            ),
            _ => return,
        },
    );
}

fn seccomp(profile: &SeccompProfile, path: &Path, errors: &mut ErrorList) {
    one_of(
        errors,
        &path.child("type"),
        Some(&profile.type_),
        &["Localhost", "RuntimeDefault", "Unconfined"],
    );
    let file = profile.localhost_profile.as_deref();
    let path = path.child("localhostProfile");
    if profile.type_ == "Localhost" {
        match file {
            None => errors.push(FieldError::required(
                &path,
                "must be set when seccomp type is Localhost",
            )),
            Some(file) => super::volume::descending_path(file, &path, errors),
        }
    } else if file.is_some() {
        errors.push(FieldError::invalid(
            &path,
            file,
            "can only be set when seccomp type is Localhost",
        ));
    }
}

/// Rules of a container's security context.
pub(super) fn container(
    container: &Container,
    spec: &PodSpec,
    path: &Path,
    errors: &mut ErrorList,
) {
    let Some(context) = &container.security_context else {
        return;
    };
    let path = path.child("securityContext");
    context_rules(context, &path, errors);
    if context.proc_mount.as_deref() == Some("Unmasked") && spec.host_users != Some(false) {
        errors.push(FieldError::invalid(
            &path.child("procMount"),
            "Unmasked",
            "`hostUsers` must be false to use `Unmasked`",
        ));
    }
}

fn context_rules(context: &SecurityContext, path: &Path, errors: &mut ErrorList) {
    id(context.run_as_user, &path.child("runAsUser"), errors);
    id(context.run_as_group, &path.child("runAsGroup"), errors);
    one_of_if_set(
        errors,
        &path.child("procMount"),
        context.proc_mount.as_deref(),
        &["Default", "Unmasked"],
    );
    if let Some(profile) = &context.seccomp_profile {
        seccomp(profile, &path.child("seccompProfile"), errors);
    }
    if let Some(profile) = &context.app_armor_profile {
        app_armor(profile, &path.child("appArmorProfile"), errors);
    }
    if context.allow_privilege_escalation == Some(false) {
        if context.privileged == Some(true) {
            errors.push(FieldError::invalid(
                path,
                context,
                "cannot set `allowPrivilegeEscalation` to false and `privileged` to true",
            ));
        }
        let admin = context
            .capabilities
            .iter()
            .flat_map(|c| c.add.iter().flatten())
            .any(|c| c == "CAP_SYS_ADMIN");
        if admin {
            errors.push(FieldError::invalid(
                path,
                context,
                "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN",
            ));
        }
    }
}
