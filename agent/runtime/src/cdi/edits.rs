//! Checks a spec's edits, completes device nodes from the host, and applies the result to a container.

use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use pintle_shim::spec::{
    ContainerSpec, Device, DeviceKind, DeviceNode, Hook, HookStage, Mount, variable_name,
};

use super::spec::{self, ContainerEdits};

/// Valid edits, in the order in which they apply.
#[derive(Debug, Default)]
pub(super) struct Edits {
    env: Vec<String>,
    devices: Vec<Device>,
    mounts: Vec<Mount>,
    hooks: Vec<Hook>,
    groups: Vec<u32>,
}

impl Edits {
    pub(super) fn add(&mut self, edits: &ContainerEdits) -> Result<(), String> {
        if !edits.net_devices.is_empty() {
            return Err("netDevices are not supported".to_owned());
        }
        if edits.intel_rdt.is_some() {
            return Err("intelRdt is not supported".to_owned());
        }
        self.env.extend(environment(&edits.env)?);
        for node in &edits.device_nodes {
            self.devices.push(device(node)?);
        }
        for it in &edits.mounts {
            self.mounts.push(mount(it)?);
        }
        for it in &edits.hooks {
            self.hooks.push(hook(it)?);
        }
        // The specification says that 0 is ignored.
        self.groups
            .extend(edits.additional_gids.iter().filter(|gid| **gid != 0));
        Ok(())
    }

    /// A variable, device or mount replaces the container's of the same name or path.
    pub(super) fn apply(self, spec: &mut ContainerSpec) {
        for variable in self.env {
            let name = variable_name(variable.as_ref());
            spec.env.retain(|it| variable_name(it) != name);
            spec.env.push(variable.into());
        }
        // A device without an owner belongs to the container's user, if that is given by number and is not root. Otherwise
        // the shim takes the host's.
        let mut ids = spec.user.user.as_deref().unwrap_or_default().split(':');
        let [uid, gid] = [spec.user.uid, spec.user.gid].map(|given| {
            let of_image = ids.next().and_then(|it| it.parse().ok());
            given.or(of_image).filter(|id| *id != 0)
        });
        for mut device in self.devices {
            (device.uid, device.gid) = (device.uid.or(uid), device.gid.or(gid));
            spec.devices.retain(|it| it.target != device.target);
            spec.devices.push(device);
        }
        for mount in self.mounts {
            spec.mounts.retain(|it| it.target != mount.target);
            spec.image_volumes.retain(|it| *it != mount.target);
            spec.mounts.push(mount);
        }
        spec.hooks.extend(self.hooks);
        for group in self.groups {
            if !spec.user.supplementary_groups.contains(&group) {
                spec.user.supplementary_groups.push(group);
            }
        }
    }
}

fn environment(variables: &[String]) -> Result<Vec<String>, String> {
    match variables
        .iter()
        .find(|it| it.find('=').is_none_or(|at| at == 0))
    {
        Some(it) => Err(format!(
            "invalid environment variable {it:?}: expected NAME=value"
        )),
        None => Ok(variables.to_vec()),
    }
}

fn absolute(field: &str, path: &Path) -> Result<PathBuf, String> {
    if path.is_relative() {
        return Err(format!(
            "invalid {field} `{}`: expected an absolute path",
            path.display()
        ));
    }
    Ok(path.to_owned())
}

fn device(node: &spec::DeviceNode) -> Result<Device, String> {
    let target = absolute("device path", &node.path)?;
    let source = if node.host_path.as_os_str().is_empty() {
        &node.path
    } else {
        &node.host_path
    };
    let kind = match node.r#type.as_str() {
        "" => None,
        "c" | "u" => Some(DeviceKind::Char),
        "b" => Some(DeviceKind::Block),
        "p" => Some(DeviceKind::Fifo),
        other => {
            return Err(format!(
                "invalid device type {other:?}: expected b, c, u or p"
            ));
        }
    };
    let permissions = match node.permissions.as_str() {
        "" => None,
        "none" => Some(String::new()),
        letters if letters.chars().all(|it| "rwm".contains(it)) => Some(letters.to_owned()),
        other => {
            return Err(format!(
                "invalid device permissions {other:?}: expected letters of rwm, or none"
            ));
        }
    };
    let host = host_device(source);
    let mode = node.file_mode.or(host.as_ref().ok().map(|it| it.1));
    let (major, minor) = (node.major, node.minor);
    let numbers = match kind {
        // A fully specified device needs no node on the host.
        Some(kind) if major != 0 || kind == DeviceKind::Fifo => DeviceNode { kind, major, minor },
        _ => {
            let failed =
                |why: String| format!("failed to use host device {}: {why}", source.display());
            let (found, _) = host.map_err(failed)?;
            if kind.is_some_and(|kind| kind != found.kind) {
                return Err(failed(format!("its type is not {}", node.r#type)));
            }
            // A dynamic major, such as nvidia-uvm's, may be another driver's since the spec was written.
            found
        }
    };
    Ok(Device {
        source: source.clone(),
        target,
        readonly: false,
        node: Some(numbers),
        // Generators leave the bits of the file's type in it.
        mode: mode.map(|mode| mode & 0o777),
        uid: node.uid,
        gid: node.gid,
        permissions,
    })
}

/// The device at a path, and its mode.
fn host_device(path: &Path) -> Result<(DeviceNode, u32), String> {
    let metadata = std::fs::metadata(path).map_err(|it| it.to_string())?;
    let kind = match metadata.file_type() {
        it if it.is_char_device() => DeviceKind::Char,
        it if it.is_block_device() => DeviceKind::Block,
        it if it.is_fifo() => DeviceKind::Fifo,
        _ => return Err("not a device node".to_owned()),
    };
    let (major, minor) = (
        rustix::fs::major(metadata.rdev()),
        rustix::fs::minor(metadata.rdev()),
    );
    Ok((DeviceNode { kind, major, minor }, metadata.mode()))
}

fn mount(mount: &spec::Mount) -> Result<Mount, String> {
    let is_bind = matches!(mount.r#type.as_str(), "" | "bind")
        || mount.options.iter().any(|it| it == "bind" || it == "rbind");
    Ok(Mount {
        source: if is_bind {
            absolute("hostPath", &mount.host_path)?
        } else {
            mount.host_path.clone()
        },
        target: absolute("containerPath", &mount.container_path)?,
        fs_type: (!is_bind).then(|| mount.r#type.clone()),
        options: mount.options.clone(),
        ..Mount::default()
    })
}

fn hook(hook: &spec::Hook) -> Result<Hook, String> {
    let stage = match hook.name.as_str() {
        "prestart" | "createRuntime" => HookStage::CreateRuntime,
        "createContainer" => HookStage::CreateContainer,
        "startContainer" => HookStage::StartContainer,
        "poststart" => HookStage::Poststart,
        "poststop" => HookStage::Poststop,
        other => {
            return Err(format!(
                "invalid hookName {other:?}: expected the name of an OCI hook"
            ));
        }
    };
    if hook.timeout == Some(0) {
        return Err("invalid hook timeout 0: expected at least 1 second".to_owned());
    }
    Ok(Hook {
        stage,
        path: absolute("hook path", &hook.path)?,
        args: hook.args.clone(),
        env: environment(&hook.env)?,
        timeout_seconds: hook.timeout,
    })
}
