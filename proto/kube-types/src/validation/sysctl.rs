//! Validation of a pod's `securityContext.sysctls`.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::{PodSpec, Sysctl};

use crate::field::{ErrorList, FieldError, Path};
use crate::sysctl::{Namespace, is_valid_name, normalize};

const MALFORMED: &str = "must have at most 253 characters and match regex ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$";
const HOST_NETWORK: &str = "may not be specified when 'hostNetwork' is true";
const HOST_IPC: &str = "may not be specified when 'hostIPC' is true";

/// Names must be well formed, unique, and outside the namespaces shared with the host.
pub(super) fn validate(pod: &PodSpec, sysctls: &[Sysctl], path: &Path, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for (i, Sysctl { name, .. }) in sysctls.iter().enumerate() {
        let path = path.index(i).child("name");
        if name.is_empty() {
            errors.push(FieldError::required(&path, ""));
        } else if !is_valid_name(name) {
            errors.push(FieldError::invalid(&path, name, MALFORMED));
        } else if !seen.insert(name) {
            errors.push(FieldError::duplicate(&path, name));
        }
        match Namespace::of(&normalize(name)).filter(|it| it.is_shared_with_host(pod)) {
            Some(Namespace::Net) => errors.push(FieldError::invalid(&path, name, HOST_NETWORK)),
            Some(Namespace::Ipc) => errors.push(FieldError::invalid(&path, name, HOST_IPC)),
            None => {}
        }
    }
}

/// Drops the host namespace errors of an update if the stored object has one too, so that it can
/// still be scaled, relabelled and finalized. The node rejects such pods regardless.
pub fn ratchet(errors: &mut ErrorList, stored_errors: impl FnOnce() -> ErrorList) {
    let is_host = |error: &FieldError| matches!(error.detail.as_str(), HOST_NETWORK | HOST_IPC);
    if errors.iter().any(is_host) && stored_errors().iter().any(is_host) {
        errors.0.retain(|error| !is_host(error));
    }
}
