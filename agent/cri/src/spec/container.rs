//! A container's spec, except for what the image store and the host add.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Component, Path, PathBuf};

use oci_spec::image::ImageConfiguration;
use pintle_image::process;
use pintle_runtime::{
    ContainerSpec, Device, Mount, NamespaceMode, Propagation, SandboxSpec, Seccomp, UserSpec,
    signal_number,
};

use super::{absolute, ensure, given, known, mapping, refuse_windows, required, resources, signal};
use crate::error::{Result, invalid};
use crate::host::{Confinement, Profile};
use crate::record;
use crate::v1::{self, LinuxContainerSecurityContext as Security, NamespaceMode as Mode};

/// Files of the sandbox's directory that appear in a container's `/etc`.
const SANDBOX_FILES: [&str; 3] = ["hostname", "hosts", "resolv.conf"];

/// The spec's first mounts are those of `config`, in their order.
pub(crate) fn container(
    id: &str,
    config: &v1::ContainerConfig,
    image: &ImageConfiguration,
    sandbox: &SandboxSpec,
    sandbox_dir: &Path,
) -> Result<(ContainerSpec, Confinement)> {
    refuse_windows(config.windows.is_some())?;
    let metadata = required("metadata", config.metadata.as_ref())?;
    required("metadata.name", given(&metadata.name))?;
    let image = image.config().as_ref();
    let linux = config.linux.clone().unwrap_or_default();
    let requested = linux.resources.unwrap_or_default();
    let security = linux.security_context.unwrap_or_default();
    let of_sandbox = record::decode::<v1::PodSandboxConfig>(&sandbox.metadata).linux;
    let of_sandbox = (of_sandbox.and_then(|it| it.security_context)).unwrap_or_default();
    let privileged = security.privileged;
    let reason = "no privileged container allowed in sandbox";
    ensure(!privileged || of_sandbox.privileged, "privileged", reason)?;

    let mounts = config.mounts.iter().map(|it| mount(it, sandbox));
    let mut mounts = mounts.collect::<Result<Vec<_>>>()?;
    for name in SANDBOX_FILES {
        let target = Path::new("/etc").join(name);
        if mounts.iter().all(|it| process::clean(&it.target) != target) {
            mounts.push(Mount {
                source: sandbox_dir.join(name),
                target,
                readonly: security.readonly_rootfs,
                unmapped: true,
                ..Mount::default()
            });
        }
    }
    let listed = |list: &[String]| (!list.is_empty()).then(|| list.to_vec());
    let args = process::arguments(image, listed(&config.command), listed(&config.args));
    ensure(!args.is_empty(), "command", "no command specified")?;
    let cwd = given(&config.working_dir).map(|path| absolute("working_dir", path));
    let image_cwd = || {
        image?
            .working_dir()
            .as_deref()
            .and_then(given)
            .map(PathBuf::from)
    };
    let stop_signal = signal::name(known("stop_signal", config.stop_signal)?)
        .or_else(|| image?.stop_signal().clone().filter(|it| !it.is_empty()));
    if let Some(name) = stop_signal
        .as_deref()
        .filter(|it| signal_number(it).is_none())
    {
        return Err(invalid("stop_signal", format!("unknown signal {name:?}")));
    }
    let score = i32::try_from(requested.oom_score_adj).ok();
    let score = score.filter(|score| (-1000..=1000).contains(score));
    let score = score.ok_or_else(|| invalid("oom_score_adj", "expected -1000 to 1000"))?;
    let limits = resources::limits(&requested)?;
    let capabilities = security.capabilities.clone().unwrap_or_default();
    let (pid_namespace, ipc_namespace) = namespaces(&security, sandbox)?;
    let restricted = |paths: &[String]| {
        if privileged {
            Vec::new()
        } else {
            paths.to_vec()
        }
    };
    let spec = ContainerSpec {
        id: id.to_owned(),
        name: metadata.name.clone(),
        attempt: metadata.attempt,
        image: (config.image.as_ref()).map_or_else(String::new, |it| it.image.clone()),
        args,
        env: environment(image, config, &sandbox.hostname)?,
        cwd: (cwd.transpose()?.or_else(image_cwd)).unwrap_or_else(|| "/".into()),
        user: user(&security, image.and_then(|it| it.user().as_deref()))?,
        image_volumes: process::volumes(image, &mounts),
        mounts,
        devices: config.devices.iter().map(device).collect::<Result<_>>()?,
        resources: limits.resources,
        huge_pages: limits.huge_pages,
        oom_score_adj: Some(score),
        capabilities_add: capabilities.add_capabilities,
        capabilities_drop: capabilities.drop_capabilities,
        capabilities_ambient: capabilities.add_ambient_capabilities,
        privileged,
        read_only_rootfs: security.readonly_rootfs,
        no_new_privs: security.no_new_privs,
        seccomp: seccomp(&security)?,
        masked_paths: restricted(&security.masked_paths),
        readonly_paths: restricted(&security.readonly_paths),
        pid_namespace,
        ipc_namespace,
        tty: config.tty,
        stdin: config.stdin,
        stdin_once: config.stdin_once,
        log_path: log_path(&sandbox.log_dir, &config.log_path),
        stop_signal,
        labels: config.labels.clone(),
        annotations: config.annotations.clone(),
        ..ContainerSpec::default()
    };
    let relabeled = config.mounts.iter().filter(|it| it.selinux_relabel);
    let relabeled = relabeled.filter_map(|it| given(&it.host_path));
    let confinement = Confinement {
        apparmor: profile(
            "apparmor",
            security.apparmor.as_ref(),
            &security.apparmor_profile,
        )?,
        selinux: security.selinux_options.or(of_sandbox.selinux_options),
        relabel: relabeled.map(PathBuf::from).collect(),
    };
    Ok((spec, confinement))
}

/// Without both parts the output is discarded. As in containerd, `path` is relative even with a leading slash.
fn log_path(directory: &Path, path: &str) -> PathBuf {
    if directory.as_os_str().is_empty() || path.is_empty() {
        return PathBuf::new();
    }
    directory.join(path.trim_start_matches('/'))
}

fn environment(
    image: Option<&oci_spec::image::Config>,
    config: &v1::ContainerConfig,
    hostname: &str,
) -> Result<Vec<OsString>> {
    let own = config.envs.iter().map(|v1::KeyValue { key, value }| {
        if key.is_empty() || key.contains(['=', '\0']) || value.contains(&0) {
            let reason = format!("{key:?} is empty, or contains `=` or NUL");
            return Err(invalid("envs", reason));
        }
        Ok((key.clone(), OsString::from_vec(value.to_vec())))
    });
    let own = own.collect::<Result<_>>()?;
    let inherited = image.and_then(|it| it.env().as_ref());
    Ok(process::environment(inherited, own, hostname))
}

fn user(security: &Security, image_user: Option<&str>) -> Result<UserSpec> {
    let id = |field, value: i64| {
        let id = u32::try_from(value).ok().filter(|id| *id != u32::MAX);
        id.ok_or_else(|| invalid(field, format!("{value} is out of range")))
    };
    let name = given(&security.run_as_username);
    let uid = (security.run_as_user).map(|it| id("run_as_user", it.value));
    let gid = (security.run_as_group).map(|it| id("run_as_group", it.value));
    let reason = "expected either this or run_as_user";
    ensure(name.is_none() || uid.is_none(), "run_as_username", reason)?;
    let has_user = gid.is_none() || name.is_some() || uid.is_some();
    ensure(
        has_user,
        "run_as_group",
        "requires run_as_user or run_as_username",
    )?;
    let groups = security.supplemental_groups.iter();
    let groups = groups.map(|group| id("supplemental_groups", *group));
    let policy: v1::SupplementalGroupsPolicy = known(
        "supplemental_groups_policy",
        security.supplemental_groups_policy,
    )?;
    Ok(UserSpec {
        user: name.or(image_user.and_then(given)).map(str::to_owned),
        uid: uid.transpose()?,
        gid: gid.transpose()?,
        supplementary_groups: groups.collect::<Result<_>>()?,
        strict_groups: policy == v1::SupplementalGroupsPolicy::Strict,
        non_root: false,
    })
}

/// The PID and IPC namespaces, where they differ from what the sandbox says.
fn namespaces(
    security: &Security,
    sandbox: &SandboxSpec,
) -> Result<(Option<NamespaceMode>, Option<NamespaceMode>)> {
    let Some(options) = &security.namespace_options else {
        return Ok((None, None));
    };
    let reason = "expected the same value as the sandbox";
    let network: Mode = known("namespace_options.network", options.network)?;
    let is_shared = network == Mode::Pod || (network == Mode::Node && sandbox.host_network);
    ensure(is_shared, "namespace_options.network", reason)?;
    if let Some(user) = &options.userns_options {
        let is_shared = super::user_namespace(user)? == sandbox.user_namespace;
        ensure(is_shared, "userns_options", reason)?;
    }
    let mode = |field, value| -> Result<_> {
        Ok(match known(field, value)? {
            Mode::Pod => NamespaceMode::Pod,
            Mode::Container => NamespaceMode::Container,
            Mode::Node => NamespaceMode::Node,
            Mode::Target => NamespaceMode::Target(options.target_id.clone()),
        })
    };
    let ipc = mode("namespace_options.ipc", options.ipc)?;
    let has_target = matches!(ipc, NamespaceMode::Target(_));
    ensure(
        !has_target,
        "namespace_options.ipc",
        "only a PID namespace has a target",
    )?;
    Ok((Some(mode("namespace_options.pid", options.pid)?), Some(ipc)))
}

/// A profile from its field, or else from the deprecated string.
fn profile(
    field: &'static str,
    profile: Option<&v1::SecurityProfile>,
    deprecated: &str,
) -> Result<Option<Profile>> {
    use v1::security_profile::ProfileType as Type;
    let (kind, name) = match (profile, deprecated, deprecated.strip_prefix("localhost/")) {
        (Some(profile), ..) => (
            known(field, profile.profile_type)?,
            profile.localhost_ref.as_str(),
        ),
        (None, _, Some(name)) => (Type::Localhost, name),
        (None, "", _) => return Ok(None),
        (None, "runtime/default" | "docker/default", _) => (Type::RuntimeDefault, ""),
        (None, "unconfined", _) => (Type::Unconfined, ""),
        (None, other, _) => return Err(invalid(field, format!("unknown profile {other:?}"))),
    };
    let reason = "expected localhost_ref with the type Localhost, and only with it";
    ensure((kind == Type::Localhost) != name.is_empty(), field, reason)?;
    Ok(Some(match kind {
        Type::RuntimeDefault => Profile::RuntimeDefault,
        Type::Unconfined => Profile::Unconfined,
        Type::Localhost => Profile::Localhost(name.trim_start_matches("localhost/").to_owned()),
    }))
}

fn seccomp(security: &Security) -> Result<Seccomp> {
    let profile = profile(
        "seccomp",
        security.seccomp.as_ref(),
        &security.seccomp_profile_path,
    )?;
    Ok(match profile.filter(|_| !security.privileged) {
        None | Some(Profile::Unconfined) => Seccomp::Unconfined,
        Some(Profile::RuntimeDefault) => Seccomp::RuntimeDefault,
        Some(Profile::Localhost(path)) => Seccomp::Localhost(absolute("seccomp", &path)?),
    })
}

fn mount(mount: &v1::Mount, sandbox: &SandboxSpec) -> Result<Mount> {
    let propagation = match known("mounts.propagation", mount.propagation)? {
        v1::MountPropagation::PropagationPrivate => Propagation::Private,
        v1::MountPropagation::PropagationHostToContainer => Propagation::HostToContainer,
        v1::MountPropagation::PropagationBidirectional => Propagation::Bidirectional,
    };
    let can_recurse = mount.readonly && propagation == Propagation::Private;
    let reason = "requires readonly and private propagation";
    ensure(
        !mount.recursive_read_only || can_recurse,
        "mounts.recursive_read_only",
        reason,
    )?;
    let unmapped = mount.uid_mappings.is_empty() && mount.gid_mappings.is_empty();
    let own = Vec::from_iter(sandbox.user_namespace.map(mapping));
    let is_own = mount.uid_mappings == own && mount.gid_mappings == own;
    ensure(
        unmapped || is_own,
        "mounts.uidMappings",
        "expected the sandbox's mappings",
    )?;
    let is_image = record::mounted_image(mount).is_some();
    let sub_path = Path::new(&mount.image_sub_path);
    let source = if is_image {
        ensure(
            mount.host_path.is_empty(),
            "mounts.image",
            "expected either this or host_path",
        )?;
        let is_below = |part| matches!(part, Component::Normal(_) | Component::CurDir);
        let reason = "expected a relative path without `..`";
        ensure(
            sub_path.components().all(is_below),
            "mounts.image_sub_path",
            reason,
        )?;
        sub_path.to_owned()
    } else {
        ensure(
            mount.image_sub_path.is_empty(),
            "mounts.image_sub_path",
            "requires an image",
        )?;
        absolute("mounts.host_path", &mount.host_path)?
    };
    Ok(Mount {
        source,
        target: Path::new("/").join(required(
            "mounts.container_path",
            given(&mount.container_path),
        )?),
        readonly: mount.readonly || is_image,
        writable_submounts: mount.readonly && !mount.recursive_read_only && !is_image,
        propagation,
        unmapped,
        ..Mount::default()
    })
}

fn device(device: &v1::Device) -> Result<Device> {
    let is_valid = device.permissions.chars().all(|c| "rwm".contains(c));
    ensure(
        is_valid,
        "devices.permissions",
        "expected some of r, w and m",
    )?;
    Ok(Device {
        source: absolute("devices.host_path", &device.host_path)?,
        target: absolute("devices.container_path", &device.container_path)?,
        permissions: given(&device.permissions).map(str::to_owned),
        ..Device::default()
    })
}
