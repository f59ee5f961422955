//! The files that every container gets: /etc/hosts, /etc/hostname, /etc/resolv.conf and the
//! termination log.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, Pod};
use pintle_host::regular;
use pintle_kube_types::access::prelude::*;
use pintle_shim::spec::{Mount, Propagation};
use pintle_view::pod::kernel_host_name;

use super::{hosts, resolv};
use crate::directory::{make_directory, set_mode};
use crate::{VolumeError, Volumes};

impl Volumes {
    /// The name that `hostname` prints in a pod.
    pub fn hostname(&self, pod: &Pod) -> String {
        if pod.host_network() {
            let node = rustix::system::uname();
            return node.nodename().to_string_lossy().into_owned();
        }
        kernel_host_name(pod, &self.config.cluster_domain)
    }

    /// Writes resolv.conf and hostname, once per sandbox, so that a container's edits last
    /// (containerd's `setupSandboxFiles`). Returns the messages of `DNSConfigForming` Events.
    pub fn write_sandbox_files(&self, pod: &Pod) -> Result<Vec<String>, VolumeError> {
        let directory = self.pod_dir(pod.uid());
        make_directory(&directory, 0o750)?;
        let (conf, warnings) = resolv::resolv_conf(
            pod,
            &resolv::host_conf(pintle_host::resolv::HOST_FILES),
            &self.config.cluster_domain,
            self.config.cluster_dns,
        );
        replace(&directory.join("resolv.conf"), conf.as_bytes())?;
        let hostname = self.hostname(pod) + "\n";
        replace(&directory.join("hostname"), hostname.as_bytes())?;
        Ok(warnings)
    }

    /// /etc/hosts is rewritten at each start and always writable (the kubelet's `makeHostsMount`).
    /// The sandbox's files are read-only if the root is (containerd's `linuxContainerMounts`).
    pub(super) fn file_mounts(
        &self,
        pod: &Pod,
        uid: &str,
        container: &Container,
        attempt: u32,
        pod_ips: &[IpAddr],
    ) -> Result<Vec<Mount>, VolumeError> {
        let [hosts, conf, hostname] =
            ["etc-hosts", "resolv.conf", "hostname"].map(|name| self.pod_dir(uid).join(name));
        // resolv.conf can be empty because the host had none yet.
        if !conf.metadata().is_ok_and(|meta| meta.len() > 0) {
            self.write_sandbox_files(pod)?;
        }
        let content = hosts::hosts(pod, pod_ips, &self.config.cluster_domain, || {
            std::fs::read("/etc/hosts").unwrap_or_default()
        });
        replace(&hosts, &content)?;
        let log = self.termination_log(uid, &container.name, attempt);
        if let Some(parent) = log.parent() {
            make_directory(parent, 0o755)?;
        }
        if !log.exists() {
            std::fs::write(&log, "").map_err(VolumeError::file("write", &log))?;
        }
        // An agent may have been killed between creating the file and this step.
        set_mode(&log, 0o666)?;
        let log_target = container.termination_message_path.as_deref();
        let security = container.security_context.as_ref();
        let is_read_only = security.and_then(|it| it.read_only_root_filesystem) == Some(true);
        let mount = |source: PathBuf, target: &str, readonly| Mount {
            source,
            target: Path::new("/").join(target),
            readonly,
            propagation: Propagation::Private,
            ..Mount::default()
        };
        Ok(vec![
            mount(hosts, "/etc/hosts", false),
            mount(conf, "/etc/resolv.conf", is_read_only),
            mount(hostname, "/etc/hostname", is_read_only),
            mount(log, log_target.unwrap_or("/dev/termination-log"), false),
        ])
    }
}

/// Writes a file in place, so that containers which have it mounted see the change.
fn replace(path: &Path, content: &[u8]) -> Result<(), VolumeError> {
    // A container can write to the file, and give it any size or mode.
    let old = regular::open(path).and_then(|file| regular::read(file, content.len() as u64));
    if !old.is_ok_and(|old| old == content) {
        std::fs::write(path, content).map_err(VolumeError::file("write", path))?;
    }
    set_mode(path, 0o644)
}
