//! Creates the device nodes whose paths are inside a volume, as runc does.
//!
//! KubeVirt's handler reads the numbers of a hot-plugged disk from such a node, on the host.

use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use crate::error::{SetupError, step};
use crate::spec::{ContainerSpec, Device, Mount};
use crate::{device_nodes, resolve};

/// `tree` is the root of `mount`. A volume at or below /dev is the host's own, and gets no nodes.
pub(super) fn create(
    spec: &ContainerSpec,
    mount: &Mount,
    tree: BorrowedFd<'_>,
) -> Result<(), SetupError> {
    if mount.target.starts_with("/dev") {
        return Ok(());
    }
    let first_id = spec.user_namespace.map_or(0, |ids| ids.first);
    for device in &spec.devices {
        let above = (spec.mounts.iter()).filter(|it| device.target.starts_with(&it.target));
        let innermost = above.max_by_key(|it| it.target.components().count());
        if let Ok(inner) = device.target.strip_prefix(&mount.target)
            && innermost.is_some_and(|it| it.target == mount.target)
        {
            make(tree, inner, device, first_id)
                .map_err(step(format_args!("create {}", device.target.display())))?;
        }
    }
    Ok(())
}

/// The pod controls the volume's contents, so no symlink is followed. An existing file stays: it may be the pod's data.
fn make(tree: BorrowedFd<'_>, inner: &Path, device: &Device, first_id: u32) -> Result<(), Errno> {
    let (Some(parents), Some(name)) = (inner.parent(), inner.file_name()) else {
        return Ok(());
    };
    let open = |parent: BorrowedFd<'_>, name: &Path| {
        let scope = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        resolve::open(parent, name, OFlags::PATH | OFlags::DIRECTORY, scope)
    };
    let unless_present = |made| match made {
        Err(Errno::EXIST) => Ok(()),
        other => other,
    };
    let mut parent = open(tree, Path::new("."))?;
    for part in parents {
        unless_present(rustix::fs::mkdirat(
            &parent,
            part,
            Mode::from_raw_mode(0o755),
        ))?;
        parent = open(parent.as_fd(), Path::new(part))?;
    }
    unless_present(device_nodes::create(parent.as_fd(), name, device, first_id))
}
