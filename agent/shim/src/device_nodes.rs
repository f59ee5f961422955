//! The devices that a container asks for: their numbers, filter rules and nodes.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Uid, XattrFlags};
use rustix::io::Errno;

use crate::devices::{ACCESS_READ, ACCESS_WRITE, Rule};
use crate::error::{SetupError, step};
use crate::spec::{Device, DeviceKind, DeviceNode, IdRange};

const PERMISSION_BITS: u32 = 0o777;

/// Gives every device its `node` and its owner, and replaces a directory with the devices below it.
pub(crate) fn resolve(
    devices: &[Device],
    users: Option<IdRange>,
) -> Result<Vec<Device>, SetupError> {
    let mut resolved = Vec::new();
    for device in devices {
        let what = format!("device {}", device.source.display());
        let permissions = device.permissions.as_deref().unwrap_or_default();
        if !permissions.chars().all(|letter| "rwm".contains(letter)) {
            let message = format!("invalid permissions {permissions:?}: expected a subset of rwm");
            return Err(step(&what)(io::Error::other(message)));
        }
        if device.node.is_some() {
            let mut device = device.clone();
            if let Ok(host) = fs::metadata(&device.source) {
                take_owner(&mut device, &host, users);
            }
            resolved.push(device);
        } else if device.source.is_dir() {
            let before = resolved.len();
            walk(device, &mut resolved, 1, users);
            if resolved.len() == before {
                return Err(step(&what)(Errno::NODEV));
            }
        } else {
            let mut device = with_node(device.clone(), users).map_err(step(&what))?;
            // Without udev a block device is 0600 and root's, and only root could open its volume.
            if device
                .node
                .is_some_and(|node| node.kind == DeviceKind::Block)
                && (device.uid, device.gid, device.mode) == (Some(0), Some(0), Some(0o600))
            {
                device.mode = Some(0o660);
            }
            resolved.push(device);
        }
    }
    Ok(resolved)
}

/// The host's devices as a privileged container sees them: without pseudo terminals.
pub(crate) fn of_host() -> Vec<Device> {
    let dev = Device {
        source: "/dev".into(),
        target: "/dev".into(),
        ..Device::default()
    };
    let mut found = Vec::new();
    walk(&dev, &mut found, 0, None);
    found
}

fn walk(dir: &Device, found: &mut Vec<Device>, depth: u32, users: Option<IdRange>) {
    const SKIPPED: [&str; 6] = ["pts", "shm", "mqueue", "fd", "console", "ptmx"];
    let Ok(entries) = fs::read_dir(&dir.source) else {
        return;
    };
    for entry in entries.flatten() {
        if depth == 0 && SKIPPED.iter().any(|name| entry.file_name() == *name) {
            continue;
        }
        let device = Device {
            source: entry.path(),
            target: dir.target.join(entry.file_name()),
            ..dir.clone()
        };
        match entry.file_type() {
            Ok(kind) if kind.is_dir() && depth < 4 => walk(&device, found, depth + 1, users),
            Ok(kind) if kind.is_char_device() || kind.is_block_device() => {
                found.extend(with_node(device, users));
            }
            _ => {}
        }
    }
}

fn with_node(mut device: Device, users: Option<IdRange>) -> io::Result<Device> {
    let metadata = fs::metadata(&device.source)?;
    let kind = match FileType::from_raw_mode(metadata.mode()) {
        FileType::BlockDevice => DeviceKind::Block,
        FileType::CharacterDevice => DeviceKind::Char,
        _ => return Err(Errno::NODEV.into()),
    };
    device.node = Some(DeviceNode {
        kind,
        major: rustix::fs::major(metadata.rdev()),
        minor: rustix::fs::minor(metadata.rdev()),
    });
    device.mode.get_or_insert(metadata.mode() & PERMISSION_BITS);
    take_owner(&mut device, &metadata, users);
    Ok(device)
}

/// The host's owner and group, as with containerd. In a user namespace they keep their numbers; one beyond its range, which
/// would be another pod's, becomes root.
fn take_owner(device: &mut Device, host: &fs::Metadata, users: Option<IdRange>) {
    let mapped = |id: u32| Some(id).filter(|id| users.is_none_or(|range| *id < range.length));
    device.uid = device.uid.or(mapped(host.uid()));
    device.gid = device.gid.or(mapped(host.gid()));
}

/// Device filter rules for resolved devices.
pub(crate) fn rules(devices: &[Device]) -> Vec<Rule> {
    let rule = |device: &Device| {
        let node = device.node.filter(|node| node.kind != DeviceKind::Fifo)?;
        let permissions = device.permissions.as_deref().unwrap_or("rwm");
        let mut denied = 0;
        if !permissions.contains('r') {
            denied |= ACCESS_READ;
        }
        if device.readonly || !permissions.contains('w') {
            denied |= ACCESS_WRITE;
        }
        Some(Rule {
            block: node.kind == DeviceKind::Block,
            major: node.major,
            minor: Some(node.minor),
            denied,
        })
    };
    devices.iter().filter_map(rule).collect()
}

/// Creates the node of a resolved device. `first_id` is the host ID of the container's root.
pub(crate) fn create(
    dir: BorrowedFd<'_>,
    name: &OsStr,
    device: &Device,
    first_id: u32,
) -> rustix::io::Result<()> {
    let node = device.node.ok_or(Errno::NODEV)?;
    let kind = match node.kind {
        DeviceKind::Char => FileType::CharacterDevice,
        DeviceKind::Block => FileType::BlockDevice,
        DeviceKind::Fifo => FileType::Fifo,
    };
    let mode = Mode::from_raw_mode(device.mode.unwrap_or(0o666) & PERMISSION_BITS);
    let number = rustix::fs::makedev(node.major, node.minor);
    rustix::fs::mknodat(dir, name, kind, mode, number)?;
    if device.uid.or(device.gid).is_none() {
        return Ok(());
    }
    let on_host = |id: Option<u32>| {
        let id = id.unwrap_or(0).checked_add(first_id);
        id.filter(|id| *id != u32::MAX).ok_or(Errno::INVAL)
    };
    let uid = Uid::from_raw(on_host(device.uid)?);
    let gid = Gid::from_raw(on_host(device.gid)?);
    rustix::fs::chownat(dir, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
    if device.gid.is_some_and(|gid| gid != 0) {
        admit_group(dir, name, mode, first_id)?;
    }
    Ok(())
}

/// Gives a further group the access of a node's own. This is for group 0, that of a user without `runAsGroup`: such pods
/// could open their devices while all were root's, and must not stop working.
fn admit_group(dir: BorrowedFd<'_>, name: &OsStr, mode: Mode, gid: u32) -> rustix::io::Result<()> {
    // The format of linux/posix_acl_xattr.h.
    const VERSION: u32 = 2;
    const USER_OBJ: u16 = 0x01;
    const GROUP_OBJ: u16 = 0x04;
    const GROUP: u16 = 0x08;
    const MASK: u16 = 0x10;
    const OTHER: u16 = 0x20;
    let mut acl = VERSION.to_le_bytes().to_vec();
    for (tag, shift) in [
        (USER_OBJ, 6),
        (GROUP_OBJ, 3),
        (GROUP, 3),
        (MASK, 3),
        (OTHER, 0),
    ] {
        let access = u16::try_from((mode.bits() >> shift) & 0o7).unwrap_or_default();
        acl.extend(tag.to_le_bytes());
        acl.extend(access.to_le_bytes());
        acl.extend(if tag == GROUP { gid } else { u32::MAX }.to_le_bytes());
    }
    // In a volume, the pod may have replaced the node.
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let node = rustix::fs::openat(dir, name, flags, Mode::empty())?;
    let kind = FileType::from_raw_mode(rustix::fs::fstat(&node)?.st_mode);
    if !kind.is_char_device() && !kind.is_block_device() {
        return Ok(());
    }
    let path = format!("/proc/self/fd/{}", node.as_raw_fd());
    match rustix::fs::setxattr(path, "system.posix_acl_access", &acl, XattrFlags::empty()) {
        Err(Errno::OPNOTSUPP) => Ok(()),
        other => other,
    }
}
