//! Turns a mount of the spec into a detached mount with its flags and propagation.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, OpenTreeFlags};

use crate::error::{SetupError, step};
use crate::spec::{Mount, Propagation};
use crate::sys;

/// Options that set a flag, and those that clear it.
const FLAGS: [(&str, &str, u64); 6] = [
    ("ro", "rw", libc::MOUNT_ATTR_RDONLY),
    ("nosuid", "suid", libc::MOUNT_ATTR_NOSUID),
    ("nodev", "dev", libc::MOUNT_ATTR_NODEV),
    ("noexec", "exec", libc::MOUNT_ATTR_NOEXEC),
    ("nodiratime", "diratime", libc::MOUNT_ATTR_NODIRATIME),
    ("nosymfollow", "symfollow", libc::MOUNT_ATTR_NOSYMFOLLOW),
];

/// A mount's fields and options in the kernel's terms.
#[derive(Debug, Default, PartialEq, Eq)]
struct Options<'a> {
    /// `None` for a bind mount.
    fs_type: Option<&'a str>,
    /// `bind` rather than `rbind`.
    without_submounts: bool,
    /// Flags to set on the whole tree.
    set_recursively: u64,
    /// Flags to set on the top mount.
    set: u64,
    /// Flags to clear on the top mount.
    clear: u64,
    propagation: u64,
    /// Options of the file system; a flag has an empty value.
    data: Vec<(&'a str, &'a str)>,
}

impl<'a> Options<'a> {
    fn of(mount: &'a Mount) -> Self {
        let fs_type = mount.fs_type.as_deref();
        let mut options = Self {
            fs_type: fs_type.filter(|name| !matches!(*name, "" | "bind" | "none")),
            propagation: match mount.propagation {
                Propagation::Private => libc::MS_PRIVATE,
                Propagation::HostToContainer => libc::MS_SLAVE,
                Propagation::Bidirectional => libc::MS_SHARED,
            },
            ..Self::default()
        };
        if mount.readonly {
            options.add(if mount.writable_submounts {
                "ro"
            } else {
                "rro"
            });
        }
        for option in &mount.options {
            options.add(option);
        }
        options
    }

    fn add(&mut self, option: &'a str) {
        let mut atime = |mode: u64| {
            self.set = (self.set & !libc::MOUNT_ATTR__ATIME) | mode;
            self.clear |= libc::MOUNT_ATTR__ATIME;
        };
        match option {
            "noatime" => atime(libc::MOUNT_ATTR_NOATIME),
            "relatime" => atime(libc::MOUNT_ATTR_RELATIME),
            "strictatime" => atime(libc::MOUNT_ATTR_STRICTATIME),
            "defaults" => {}
            "bind" | "rbind" => (self.fs_type, self.without_submounts) = (None, option == "bind"),
            "private" | "rprivate" => self.propagation = libc::MS_PRIVATE,
            "slave" | "rslave" => self.propagation = libc::MS_SLAVE,
            "shared" | "rshared" => self.propagation = libc::MS_SHARED,
            _ => self.add_flag(option),
        }
    }

    fn add_flag(&mut self, option: &'a str) {
        for (on, off, flag) in FLAGS {
            if option == on {
                self.set |= flag;
                self.clear &= !flag;
            } else if option == off {
                self.set &= !flag;
                self.clear |= flag;
            } else if option.strip_prefix('r') == Some(on) {
                self.set_recursively |= flag;
                self.clear &= !flag;
            } else {
                continue;
            }
            return;
        }
        self.data
            .push(option.split_once('=').unwrap_or((option, "")));
    }
}

/// Whether the mount shows files of the host that an idmapped mount can translate.
pub(crate) fn is_idmapped(mount: &Mount) -> bool {
    !mount.unmapped && Options::of(mount).fs_type.is_none()
}

/// Clones the source of a bind mount, or creates a file system.
pub(crate) fn detach(mount: &Mount) -> Result<OwnedFd, SetupError> {
    let options = Options::of(mount);
    let what = format!("mount {}", mount.target.display());
    let tree = if let Some(fs_type) = options.fs_type {
        let source = mount.source.to_str().filter(|source| !source.is_empty());
        let mut data = vec![("source", source.unwrap_or(fs_type))];
        data.extend(&options.data);
        file_system(fs_type, &data, MountAttrFlags::empty())?
    } else if let Some((name, _)) = options.data.first() {
        let message = format!("unsupported option {name:?} for a bind mount");
        return Err(step(&what)(io::Error::other(message)));
    } else {
        let tree = clone_tree(CWD, &mount.source, !options.without_submounts)?;
        if options.propagation == libc::MS_SHARED {
            require_shared(&mount.source).map_err(step(&what))?;
        }
        tree
    };
    sys::mount_setattr(
        tree.as_fd(),
        options.set_recursively,
        options.propagation,
        true,
    )
    .map_err(step(&what))?;
    if options.set | options.clear != 0 {
        sys::mount_change_flags(tree.as_fd(), options.set, options.clear).map_err(step(&what))?;
    }
    Ok(tree)
}

/// Whether mounts of the host propagate into the mount.
pub(crate) fn receives_mounts(mount: &Mount) -> bool {
    let options = Options::of(mount);
    options.fs_type.is_none() && options.propagation != libc::MS_PRIVATE
}

/// Whether the file is on a shared mount.
pub(crate) fn is_shared(dir: BorrowedFd<'_>, path: &Path) -> io::Result<bool> {
    let id = rustix::fs::statx(dir, path, AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)?.stx_mnt_id;
    let mounts = pintle_util::mountinfo::read()?;
    Ok(mounts.iter().any(|it| it.id == id && it.is_shared))
}

/// The clone of a mount that is not shared would propagate nothing to the host.
fn require_shared(source: &Path) -> io::Result<()> {
    if is_shared(CWD, source)? {
        return Ok(());
    }
    let message = format!("{} is not on a shared mount", source.display());
    Err(io::Error::other(message))
}

/// Creates a detached file system. An option with an empty value is a flag.
pub(crate) fn file_system(
    kind: &str,
    options: &[(&str, &str)],
    attributes: MountAttrFlags,
) -> Result<OwnedFd, SetupError> {
    let make = || -> rustix::io::Result<OwnedFd> {
        let context = rustix::mount::fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
        for (key, value) in options {
            if value.is_empty() {
                rustix::mount::fsconfig_set_flag(context.as_fd(), *key)?;
            } else {
                rustix::mount::fsconfig_set_string(context.as_fd(), *key, *value)?;
            }
        }
        rustix::mount::fsconfig_create(context.as_fd())?;
        rustix::mount::fsmount(context.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, attributes)
    };
    make().map_err(step(format_args!("create {kind} file system")))
}

/// Makes a detached copy of the mount at `path`.
pub(crate) fn clone_tree(
    dir: BorrowedFd<'_>,
    path: &Path,
    recursive: bool,
) -> Result<OwnedFd, SetupError> {
    let mut flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    if recursive {
        flags |= OpenTreeFlags::AT_RECURSIVE;
    }
    if path.as_os_str().is_empty() {
        flags |= OpenTreeFlags::AT_EMPTY_PATH;
    }
    rustix::mount::open_tree(dir, path, flags)
        .map_err(step(format_args!("mount source {}", path.display())))
}

/// Mounts a detached tree on `place`.
pub(crate) fn attach(tree: BorrowedFd<'_>, place: BorrowedFd<'_>) -> rustix::io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    rustix::mount::move_mount(tree, "", place, "", flags)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_options_win_and_the_rest_is_data() {
        let mount = Mount {
            fs_type: Some("tmpfs".to_owned()),
            options: "ro nosuid rw noatime strictatime rnodev rslave size=1m noswap"
                .split(' ')
                .map(str::to_owned)
                .collect(),
            ..Mount::default()
        };
        let expected = Options {
            fs_type: Some("tmpfs"),
            without_submounts: false,
            set_recursively: libc::MOUNT_ATTR_NODEV,
            set: libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_STRICTATIME,
            clear: libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR__ATIME,
            propagation: libc::MS_SLAVE,
            data: vec![("size", "1m"), ("noswap", "")],
        };
        assert_eq!(Options::of(&mount), expected);
    }
}
