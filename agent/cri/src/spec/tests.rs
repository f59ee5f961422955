//! Requests that are refused, and what the others become.

use std::path::Path;

use pintle_runtime::{ContainerSpec, NamespaceMode, Resources, SandboxSpec, Seccomp};
use serde_json::json;

use super::*;
use crate::record;

type Change<T> = (&'static str, fn(&mut T));

fn sandbox_config() -> v1::PodSandboxConfig {
    v1::PodSandboxConfig {
        metadata: Some(v1::PodSandboxMetadata {
            name: "web".into(),
            uid: "u".into(),
            namespace: "ns".into(),
            attempt: 1,
        }),
        log_directory: "/logs".into(),
        labels: [("a".into(), "b".into())].into(),
        ..Default::default()
    }
}

fn options(config: &mut v1::PodSandboxConfig) -> &mut v1::NamespaceOption {
    let linux = config.linux.get_or_insert_default();
    let security = linux.security_context.get_or_insert_default();
    security.namespace_options.get_or_insert_default()
}

fn sysctl(config: &mut v1::PodSandboxConfig, name: &str) {
    let sysctls = &mut config.linux.get_or_insert_default().sysctls;
    sysctls.insert(name.into(), "1".into());
}

fn userns(config: &mut v1::PodSandboxConfig, first: u32, length: u32) {
    let mappings = vec![mapping(IdRange { first, length })];
    options(config).userns_options = Some(v1::UserNamespace {
        mode: v1::NamespaceMode::Pod.into(),
        uids: mappings.clone(),
        gids: mappings,
    });
}

fn security(config: &mut v1::ContainerConfig) -> &mut v1::LinuxContainerSecurityContext {
    let linux = config.linux.get_or_insert_default();
    linux.security_context.get_or_insert_default()
}

fn only_mount(config: &mut v1::ContainerConfig) -> &mut v1::Mount {
    config.mounts = vec![v1::Mount {
        container_path: "/etc/hosts".into(),
        host_path: "/data".into(),
        ..Default::default()
    }];
    &mut config.mounts[0]
}

fn make(change: impl FnOnce(&mut v1::ContainerConfig)) -> Result<ContainerSpec> {
    let image = json!({
        "architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": []},
        "config": {"Entrypoint": ["/entry"], "Cmd": ["x"], "Env": ["A=image"], "User": "www"},
    });
    let mut config = v1::ContainerConfig {
        metadata: Some(v1::ContainerMetadata {
            name: "main".into(),
            attempt: 0,
        }),
        ..Default::default()
    };
    change(&mut config);
    let sandbox: SandboxSpec = sandbox("s", &sandbox_config(), "node").unwrap();
    let image = serde_json::from_value(image).unwrap();
    container("c", &config, &image, &sandbox, Path::new("/run/s")).map(|(spec, _)| spec)
}

fn assert_refused<T: std::fmt::Debug>(result: Result<T>, field: &str) {
    let message = result.unwrap_err().to_string();
    assert!(
        message.starts_with(&format!("invalid {field}:")),
        "{message}"
    );
}

#[test]
fn a_sandbox_keeps_its_request() {
    let mut config = sandbox_config();
    userns(&mut config, 1000, 100_000);
    sysctl(&mut config, "net.ipv4.conf.eth0/100.rp_filter");
    let spec = sandbox("s", &config, "node").unwrap();
    assert_eq!(record::sandbox_config(&spec), config);
    assert_eq!(spec.hostname, "node");
    assert!(spec.share_process_namespace);
    assert_eq!(spec.user_namespace.unwrap().length, 100_000);
}

#[test]
fn invalid_sandboxes_are_refused_by_field() {
    let changes: [Change<v1::PodSandboxConfig>; 12] = [
        ("metadata", |it| it.metadata = None),
        ("metadata.name", |it| {
            it.metadata.as_mut().unwrap().name = "a;IP=1".into();
        }),
        ("windows", |it| {
            it.windows = Some(v1::WindowsPodSandboxConfig {});
        }),
        ("hostname", |it| it.hostname = "h".repeat(65)),
        ("log_directory", |it| it.log_directory = "logs".into()),
        ("namespace_options.pid", |it| options(it).pid = 9),
        ("userns_options", |it| userns(it, 0, 10)),
        ("userns_options", |it| userns(it, 10, u32::MAX)),
        ("sysctls", |it| sysctl(it, "kernel.panic")),
        ("sysctls", |it| sysctl(it, "net.//.kernel.panic")),
        ("sysctls", |it| {
            options(it).network = v1::NamespaceMode::Node.into();
            sysctl(it, "net.ipv4.ip_forward");
        }),
        ("port_mappings", |it| {
            it.port_mappings.push(v1::PortMapping {
                host_port: 65536,
                container_port: 80,
                ..Default::default()
            });
        }),
    ];
    for (field, change) in changes {
        let mut config = sandbox_config();
        change(&mut config);
        assert_refused(sandbox("s", &config, "node"), field);
    }
}

#[test]
fn resolv_conf_has_a_line_per_server_and_no_injected_one() {
    let mut dns = v1::DnsConfig {
        servers: vec!["192.0.2.1".into(), "192.0.2.2".into()],
        searches: vec!["a".into(), "b".into()],
        options: vec!["ndots:8".into()],
    };
    let expected = "search a b\nnameserver 192.0.2.1\nnameserver 192.0.2.2\noptions ndots:8\n";
    assert_eq!(resolv_conf(&dns).unwrap(), expected);
    dns.searches.push("c\nnameserver".into());
    assert_refused(resolv_conf(&dns), "dns_config");
}

#[test]
fn a_container_overrides_its_image_and_the_sandbox_files() {
    let spec = make(|it| {
        it.args = vec!["$(A)".into()];
        it.envs = vec![v1::KeyValue {
            key: "A".into(),
            value: b"own\xff".to_vec().into(),
        }];
        it.log_path = "main/0.log".into();
        only_mount(it).readonly = true;
        security(it).seccomp_profile_path = "localhost//p.json".into();
        security(it).namespace_options = Some(v1::NamespaceOption {
            pid: v1::NamespaceMode::Container.into(),
            ..Default::default()
        });
    });
    let spec = spec.unwrap();
    assert_eq!(spec.args, ["/entry", "$(A)"]);
    let own: Vec<_> = spec.env[1..]
        .iter()
        .map(|it| it.as_encoded_bytes())
        .collect();
    assert_eq!(own, [&b"HOSTNAME=node"[..], b"A=own\xff"]);
    assert_eq!(spec.user.user.as_deref(), Some("www"));
    assert_eq!(spec.log_path, Path::new("/logs/main/0.log"));
    assert_eq!(spec.seccomp, Seccomp::Localhost("/p.json".into()));
    assert_eq!(spec.pid_namespace, Some(NamespaceMode::Container));
    let sources: Vec<_> = spec.mounts.iter().map(|it| it.source.as_path()).collect();
    let expected = ["/data", "/run/s/hostname", "/run/s/resolv.conf"];
    assert_eq!(sources, expected.map(Path::new));
    assert!(spec.mounts[0].writable_submounts);
}

#[test]
fn invalid_containers_are_refused_by_field() {
    let changes: [Change<v1::ContainerConfig>; 10] = [
        ("privileged", |it| security(it).privileged = true),
        ("run_as_group", |it| {
            security(it).run_as_group = Some(v1::Int64Value { value: 1 });
        }),
        ("run_as_user", |it| {
            security(it).run_as_user = Some(v1::Int64Value { value: 1 << 32 });
        }),
        ("seccomp", |it| {
            security(it).seccomp_profile_path = "other".into();
        }),
        ("stop_signal", |it| it.stop_signal = 99),
        ("envs", |it| it.envs.push(v1::KeyValue::default())),
        ("mounts.host_path", |it| {
            only_mount(it).host_path = "data".into();
        }),
        ("mounts.recursive_read_only", |it| {
            only_mount(it).recursive_read_only = true;
        }),
        ("mounts.uidMappings", |it| {
            only_mount(it).uid_mappings.push(v1::IdMapping::default());
        }),
        ("mounts.image_sub_path", |it| {
            let mount = only_mount(it);
            mount.host_path.clear();
            mount.image.get_or_insert_default().image = "tools".into();
            mount.image_sub_path = "a/../..".into();
        }),
    ];
    for (field, change) in changes {
        assert_refused(make(change), field);
    }
}

#[test]
fn an_update_changes_only_the_limits_that_it_sets() {
    let created = v1::LinuxContainerResources {
        cpu_quota: 5000,
        cpu_shares: 2,
        memory_limit_in_bytes: 100,
        memory_swap_limit_in_bytes: 130,
        oom_score_adj: 7,
        ..Default::default()
    };
    let current = updated(Resources::default(), &created, &created).unwrap();
    assert_eq!(current.swap_max, Some(30));
    assert_eq!(reported(&current, created.clone()), created);
    let mut update = v1::LinuxContainerResources {
        cpu_quota: -1,
        memory_limit_in_bytes: 200,
        ..Default::default()
    };
    let after = updated(current.clone(), &created, &update).unwrap();
    let found = (after.cpu_quota, after.cpu_shares, after.memory_max);
    assert_eq!(found, (None, Some(2), Some(200)));
    update.memory_swap_limit_in_bytes = 199;
    assert_refused(
        updated(current.clone(), &created, &update),
        "memory_swap_limit_in_bytes",
    );
    update.oom_score_adj = 8;
    assert_refused(updated(current, &created, &update), "oom_score_adj");
}
