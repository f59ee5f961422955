//! A sandbox's spec and its `resolv.conf`.
//!
//! The security context's user, groups, seccomp and AppArmor profiles and `readonly_rootfs` describe a pause
//! container. A sandbox has none: it runs no code from an image.

use std::net::IpAddr;

use pintle_runtime::{CgroupSpec, Owner, SandboxSpec};
use pintle_util::sort::Tree;

use super::{absolute, ensure, given, known, refuse_windows, required, sandbox_limits};
use crate::error::{Result, invalid};
use crate::record;
use crate::v1::{self, NamespaceMode as Mode};

/// `HOST_NAME_MAX`.
const MAX_HOSTNAME: usize = 64;

/// `node_name` is the host's name, which a sandbox without one inherits.
pub(crate) fn sandbox(
    id: &str,
    config: &v1::PodSandboxConfig,
    node_name: &str,
) -> Result<SandboxSpec> {
    refuse_windows(config.windows.is_some())?;
    let metadata = required("metadata", config.metadata.as_ref())?;
    for (field, value) in [
        ("metadata.name", &metadata.name),
        ("metadata.namespace", &metadata.namespace),
        ("metadata.uid", &metadata.uid),
    ] {
        // Clients reject a status that lacks one. CNI plugins get them as `KEY=VALUE;...`.
        let is_plain = !value.contains(|c: char| c.is_control() || c == ';');
        let reason = "expected a value without `;` or control characters";
        ensure(is_plain && !value.is_empty(), field, reason)?;
    }
    let linux = config.linux.clone().unwrap_or_default();
    let security = linux.security_context.unwrap_or_default();
    let has_user = security.run_as_group.is_none() || security.run_as_user.is_some();
    ensure(has_user, "run_as_group", "requires run_as_user")?;
    let options = security.namespace_options.unwrap_or_default();
    let host_network = is_node("namespace_options.network", options.network)?;
    let pid: Mode = known("namespace_options.pid", options.pid)?;
    let reason = "a sandbox has no target";
    ensure(pid != Mode::Target, "namespace_options.pid", reason)?;
    let hostname = given(&config.hostname).unwrap_or(node_name);
    let is_name = hostname.len() <= MAX_HOSTNAME && !hostname.contains(char::is_control);
    ensure(is_name, "hostname", "expected at most 64 printable bytes")?;
    let reason = "a host-network sandbox uses the node's host name";
    ensure(!host_network || hostname == node_name, "hostname", reason)?;
    for port in &config.port_mappings {
        check_port(port, host_network)?;
    }
    let limits = sandbox_limits(linux.resources.as_ref(), linux.overhead.as_ref())?;
    let parent = given(&linux.cgroup_parent).map(|path| absolute("cgroup_parent", path));
    let log_dir = given(&config.log_directory).map(|path| absolute("log_directory", path));
    let user_namespace = options.userns_options.as_ref().map(super::user_namespace);
    let spec = SandboxSpec {
        id: id.to_owned(),
        owner: Owner::Cri,
        pod_uid: metadata.uid.clone(),
        namespace: metadata.namespace.clone(),
        name: metadata.name.clone(),
        attempt: metadata.attempt,
        hostname: hostname.to_owned(),
        host_network,
        host_pid: pid == Mode::Node,
        host_ipc: is_node("namespace_options.ipc", options.ipc)?,
        share_process_namespace: pid == Mode::Pod,
        user_namespace: user_namespace.transpose()?.flatten(),
        sysctls: linux.sysctls,
        cgroup: CgroupSpec {
            resources: limits.resources,
            parent: parent.transpose()?,
            ..CgroupSpec::default()
        },
        huge_pages: limits.huge_pages,
        log_dir: log_dir.transpose()?.unwrap_or_default(),
        labels: config.labels.clone(),
        annotations: config.annotations.clone(),
        metadata: record::encode(&v1::PodSandboxConfig {
            labels: Tree::from_items([]),
            annotations: Tree::from_items([]),
            ..config.clone()
        }),
        ..SandboxSpec::default()
    };
    (spec.sysctls.keys()).try_for_each(|name| check_sysctl(name, &spec))?;
    Ok(spec)
}

fn is_node(field: &'static str, mode: i32) -> Result<bool> {
    match known(field, mode)? {
        Mode::Pod => Ok(false),
        Mode::Node => Ok(true),
        Mode::Container | Mode::Target => Err(invalid(field, "expected POD or NODE")),
    }
}

fn check_port(port: &v1::PortMapping, host_network: bool) -> Result<()> {
    const FIELD: &str = "port_mappings";
    known::<v1::Protocol>(FIELD, port.protocol)?;
    if port.host_port == 0 {
        return Ok(());
    }
    let ports = [port.host_port, port.container_port];
    let are_ports = ports.iter().all(|port| (1..=65535).contains(port));
    ensure(are_ports, FIELD, "expected ports from 1 to 65535")?;
    let is_address = given(&port.host_ip).is_none_or(|ip| ip.parse::<IpAddr>().is_ok());
    ensure(is_address, FIELD, "expected an IP address as host_ip")?;
    let reason = "on the node's network, host_port must equal container_port";
    ensure(!host_network || ports[0] == ports[1], FIELD, reason)
}

/// Refuses a sysctl that would change the host.
fn check_sysctl(name: &str, spec: &SandboxSpec) -> Result<()> {
    const IPC: [&str; 4] = ["fs.mqueue.", "kernel.msg", "kernel.sem", "kernel.shm"];
    // A slash stands for a literal dot, so a part without a letter or digit could be `..`.
    let is_part = |part: &str| part.starts_with(|c: char| c.is_ascii_alphanumeric());
    let is_isolated = if IPC.iter().any(|stem| name.starts_with(stem)) {
        !spec.host_ipc
    } else {
        !spec.host_network && (name.starts_with("net.") || name == "kernel.domainname")
    };
    if is_isolated && name.split('.').all(is_part) {
        return Ok(());
    }
    let reason = format!("{name:?} is not in a namespace of the sandbox");
    Err(invalid("sysctls", reason))
}

pub(crate) fn resolv_conf(dns: &v1::DnsConfig) -> Result<String> {
    let mut words = [&dns.servers, &dns.searches, &dns.options]
        .into_iter()
        .flatten();
    let are_words = words.all(|word| !word.is_empty() && !word.contains(char::is_whitespace));
    ensure(
        are_words,
        "dns_config",
        "expected values without white space",
    )?;
    let list = |key: &str, values: &[String]| {
        (!values.is_empty()).then(|| format!("{key} {}\n", values.join(" ")))
    };
    let servers = dns.servers.chunks(1).map(|one| list("nameserver", one));
    let lines = [list("search", &dns.searches)].into_iter().chain(servers);
    Ok((lines.chain([list("options", &dns.options)]).flatten()).collect())
}
