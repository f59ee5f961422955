//! The lines of `pintle check` about the kernel, cgroups and file systems. They need no agent and change nothing.

pub mod file_system;

use std::path::Path;

use pintle_proto::admin::{Check, Health};
use pintle_util::error::chain;
use pintle_view::health::check;
use rustix::fs::{Access, access};
use rustix::io::Errno;

use crate::host::controllers;
use crate::preflight;

pub use pintle_kube_types::external::FENCING_PORT;
pub use pintle_kube_types::node_session::IMAGE_PORT;

/// The line for an error that would end a start. Its message names the remedy.
fn refusal(name: &str, error: &preflight::PreflightError) -> Check {
    let hint = match error {
        preflight::PreflightError::NeedsReboot(_) => "see docs/upgrade.md#nodes-that-need-a-reboot",
        _ => "see the host requirements in docs/install.md",
    };
    check("node", name, Health::Failed, chain(error), hint)
}

/// Runs the probes of a start, and those of the features that only some pods need. They need root.
pub fn kernel(cgroup_parent: Option<&Path>, connects_pods: bool) -> Vec<Check> {
    let cgroup_root = preflight::cgroup_root(cgroup_parent).ok();
    let mut checks = vec![
        match preflight::check_kernel(cgroup_root.as_deref(), connects_pods) {
            Ok(()) => {
                let release = pintle_host::kernel::release();
                let detail = format!("Linux {release} has the required features");
                check("node", "kernel", Health::Ok, detail, "")
            }
            Err(error) => refusal("kernel", &error),
        },
    ];
    if !Path::new("/proc/sys/kernel/seccomp").exists() {
        let detail = "missing: containers with a seccomp profile would not start".to_owned();
        let hint = "use a kernel with CONFIG_SECCOMP_FILTER";
        checks.push(check("node", "seccomp", Health::Degraded, detail, hint));
    }
    let (health, detail, hint) = match crate::sys::idmap::probe("tmpfs") {
        Ok(()) => (Health::Ok, "available".to_owned(), ""),
        Err(error) => (
            Health::Degraded,
            format!(
                "pods with `hostUsers: false` would not start: failed to idmap a tmpfs: {error}"
            ),
            "if you need such pods, use Linux 6.3 or newer, and check the sysctl user.max_user_namespaces",
        ),
    };
    checks.push(check("node", "user namespaces", health, detail, hint));
    checks
}

/// Whether pods would get cgroups, and with which controllers.
pub fn cgroups(parent: Option<&Path>, instance_id: &str) -> Vec<Check> {
    if let Err(error) = preflight::require_rebooted(parent, instance_id) {
        return vec![refusal("cgroups", &error)];
    }
    let root = match preflight::cgroup_root(parent) {
        Ok(root) => root,
        Err(error) => return vec![refusal("cgroups", &error)],
    };
    let found = format!("cgroup v2 at {}", root.display());
    let (health, detail, hint) = if access(&root, Access::WRITE_OK) == Err(Errno::ROFS) {
        let hint = "remount it read-write, or set cgroupParent";
        (Health::Failed, format!("{found} is read-only"), hint)
    } else {
        (Health::Ok, found, "")
    };
    vec![
        check("node", "cgroups", health, detail, hint),
        controllers::check(&controllers::missing_below(&root)),
    ]
}
