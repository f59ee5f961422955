//! Builds a container's mount namespace and makes it the process's root.
//!
//! Runs in the container's process. Every mount but the overlay is made
//! detached (fsmount, open_tree) and moved to a place that was resolved inside
//! the new root, so neither a symbolic link of the image nor a race can put it
//! elsewhere. Nothing is ever mounted in the host's namespace. What propagates
//! is decided by the clones taken before `/` is made private.

mod masks;
mod target;
mod volume;
mod volume_devices;

use std::ffi::OsString;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Component, Path, PathBuf};

use pintle_util::sort::Order as _;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::mount::{MountAttrFlags, MountFlags, MountPropagationFlags, UnmountFlags};

use crate::error::{SetupError, step};
use crate::mount_source::{attach, clone_tree, file_system};
use crate::spec::{ContainerSpec, Device, Mount, RootfsSpec, SeLinuxLabels};
use crate::userns::UserNamespace;
use crate::{device_nodes, devices, sys};
use masks::Masks;
use volume::Volume;

/// `f_type` of cgroup v2 (linux/magic.h).
const CGROUP2_MAGIC: i64 = 0x6367_7270;
const SET_READONLY: u64 = 0x1;
const NOSUID_NODEV_NOEXEC: MountAttrFlags = MountAttrFlags::MOUNT_ATTR_NOSUID
    .union(MountAttrFlags::MOUNT_ATTR_NODEV)
    .union(MountAttrFlags::MOUNT_ATTR_NOEXEC);

/// What is taken from the host's mount namespace before leaving it.
pub(crate) struct Sources {
    /// In the order of [`sorted`]; `None` for an image, which is mounted later.
    binds: Vec<Option<Volume>>,
    shm: Option<OwnedFd>,
    host_devices: Vec<Device>,
}

/// Clones every bind mount's source, with its propagation and mode.
pub(crate) fn collect(
    spec: &ContainerSpec,
    shm: Option<OwnedFd>,
    users: Option<&UserNamespace>,
) -> Result<Sources, SetupError> {
    let binds = sorted(&spec.mounts)
        .map(|mount| {
            mount
                .layers
                .is_empty()
                .then(|| Volume::detach(mount, users))
        })
        .map(Option::transpose)
        .collect::<Result<_, _>>()?;
    // The nodes would belong to the root of a user namespace, and give it the host's disks.
    let host_devices = if spec.privileged && spec.user_namespace.is_none() {
        device_nodes::of_host()
    } else {
        Vec::new()
    };
    Ok(Sources {
        binds,
        shm,
        host_devices,
    })
}

/// Parents before what is mounted below them.
fn sorted(mounts: &[Mount]) -> impl Iterator<Item = &Mount> {
    let mut order: Vec<&Mount> = mounts.iter().collect();
    order.order_by_key(|mount| mount.target.components().count());
    order.into_iter()
}

/// Builds the tree, for [`Root::enter`]. The mount namespace must be new.
pub(crate) fn build(
    spec: &ContainerSpec,
    sources: Sources,
    users: Option<&UserNamespace>,
) -> Result<Root, SetupError> {
    // Nothing of this namespace may reach the host's, or the other way round;
    // the clones in `sources` keep the propagation they were given.
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    rustix::mount::mount_change("/", private).map_err(step("make / private"))?;
    let merged = &spec.rootfs.merged;
    let binds = sorted(&spec.mounts)
        .zip(sources.binds)
        .map(|(mount, volume)| {
            let image = || detach_image(mount, spec).map(Volume::from);
            Ok((mount, volume.map_or_else(image, Ok)?))
        })
        .collect::<Result<Vec<_>, SetupError>>()?;
    let labels = spec.selinux.as_ref();
    let masks = Masks::new(spec)?;
    mount_overlay(&spec.rootfs.lowers, Some(&spec.rootfs), merged, labels)?;
    let directory = open_directory(merged).map_err(step("open the root file system"))?;
    let mut root = Root { directory, masks };
    for (index, target) in spec.image_volumes.iter().enumerate() {
        let directory = spec.rootfs.upper.with_file_name(format!("volume-{index}"));
        root.image_volume(target, &directory)?;
    }
    standard_mounts(&mut root, spec, sources.shm, &sources.host_devices)?;
    for (mount, volume) in binds {
        let tree = volume.attach(mount, root.directory.as_fd(), users)?;
        volume_devices::create(spec, mount, tree.as_fd())?;
    }
    Ok(root)
}

fn is_directory(file: BorrowedFd<'_>) -> rustix::io::Result<bool> {
    rustix::fs::fstat(file).map(|stat| rustix::fs::FileType::from_raw_mode(stat.st_mode).is_dir())
}

fn open_directory(path: &Path) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    rustix::fs::open(path, flags, Mode::empty())
}

/// Makes a detached read-only mount of a path in an image. Only an attached mount can be cloned, so
/// the image borrows the mount point of the root file system.
fn detach_image(mount: &Mount, spec: &ContainerSpec) -> Result<OwnedFd, SetupError> {
    let what = format!("mount image at {}", mount.target.display());
    let place = &spec.rootfs.merged;
    let mut layers = mount.layers.clone();
    // Without an upper directory overlayfs needs two lower ones. The mount point is empty.
    if layers.len() == 1 {
        layers.push(place.clone());
    }
    mount_overlay(&layers, None, place, spec.selinux.as_ref())?;
    let source = open_directory(place)
        .and_then(|image| open_in(image.as_fd(), &mount.source, OFlags::PATH))
        .map_err(step(format_args!(
            "{what}: open {}",
            mount.source.display()
        )))?;
    let tree = clone_tree(source.as_fd(), Path::new(""), false)?;
    sys::mount_setattr(tree.as_fd(), SET_READONLY, 0, false).map_err(step(&what))?;
    rustix::mount::unmount(place, UnmountFlags::DETACH).map_err(step(&what))?;
    Ok(tree)
}

/// Mounted by relative names from the directory all layers share: mount data
/// is limited to one page, and this way more than a hundred layers fit.
fn mount_overlay(
    lowers: &[PathBuf],
    writable: Option<&RootfsSpec>,
    place: &Path,
    labels: Option<&SeLinuxLabels>,
) -> Result<(), SetupError> {
    let base = lowers.first().map_or_default(|first| {
        lowers.iter().fold(first.clone(), |common, path| {
            common
                .ancestors()
                .find(|base| path.starts_with(base))
                .unwrap_or(common.as_path())
                .to_owned()
        })
    });
    // With a single layer the layer itself would be the base.
    let base = if lowers.len() == 1 {
        base.parent().unwrap_or(&base)
    } else {
        &base
    };
    std::env::set_current_dir(base)
        .map_err(step(format_args!("open image layers {}", base.display())))?;
    let mut data = b"lowerdir=".to_vec();
    for (index, lower) in lowers.iter().enumerate() {
        if index > 0 {
            data.push(b':');
        }
        escape(
            &mut data,
            lower.strip_prefix(base).unwrap_or(lower),
            b"\\:,",
        );
    }
    if let Some(rootfs) = writable {
        for (key, path) in [(",upperdir=", &rootfs.upper), (",workdir=", &rootfs.work)] {
            data.extend_from_slice(key.as_bytes());
            escape(&mut data, path, b"\\,");
        }
        // The upper layer dies with the container, so it need never be synced
        // (kernel 5.10).
        data.extend_from_slice(b",volatile");
    }
    if let Some(labels) = labels {
        data.extend_from_slice(format!(",context=\"{}\"", labels.files).as_bytes());
    }
    let data = std::ffi::CString::new(data).map_err(|_nul| SetupError::Text {
        what: "path of an image layer",
    })?;
    let mounted = rustix::mount::mount(
        "overlay",
        place,
        "overlay",
        MountFlags::empty(),
        Some(data.as_c_str()),
    );
    mounted.map_err(step(format_args!(
        "mount overlay of {} layers",
        lowers.len()
    )))?;
    std::env::set_current_dir("/").map_err(step("leave the image layers"))
}

fn escape(out: &mut Vec<u8>, path: &Path, special: &[u8]) {
    for byte in path.as_os_str().as_encoded_bytes() {
        if special.contains(byte) {
            out.push(b'\\');
        }
        out.push(*byte);
    }
}

fn standard_mounts(
    root: &mut Root,
    spec: &ContainerSpec,
    shm: Option<OwnedFd>,
    host_devices: &[Device],
) -> Result<(), SetupError> {
    let mount = |tree: OwnedFd, target: &str| {
        ensure(root.directory.as_fd(), Path::new(target), true)
            .and_then(|place| attach(tree.as_fd(), place.as_fd()))
            .map_err(step(format_args!("mount {target}")))
    };
    let mount_in_root = |tree: &OwnedFd, name: &str| {
        target::real_directory(root.directory.as_fd(), name)
            .and_then(|place| Ok(attach(tree.as_fd(), place.as_fd())?))
            .map_err(step(format_args!("mount /{name}")))
    };
    let readonly = if spec.privileged {
        MountAttrFlags::empty()
    } else {
        MountAttrFlags::MOUNT_ATTR_RDONLY
    };
    let procfs = file_system("proc", &[], NOSUID_NODEV_NOEXEC)?;
    mount_in_root(&procfs, "proc")?;
    let dev_attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_STRICTATIME;
    let label = spec
        .selinux
        .as_ref()
        .map(|labels| ("context", labels.files.as_str()));
    let dev = [&[("mode", "755"), ("size", "65536k")][..], label.as_slice()].concat();
    let dev = file_system("tmpfs", &dev, dev_attributes)?;
    fill_dev(dev.as_fd(), spec)?;
    mount_in_root(&dev, "dev")?;
    let first_id = spec.user_namespace.map_or(0, |ids| ids.first);
    // The host's copies of the standard nodes yield, but a requested device replaces any node.
    for (devices, replaces) in [(host_devices, false), (&spec.devices[..], true)] {
        for device in devices {
            root.device(device, first_id, replaces)
                .map_err(step(format_args!("create {}", device.target.display())))?;
        }
    }
    let tty_group = (first_id + 5).to_string();
    let pts = [
        ("newinstance", "1"),
        ("ptmxmode", "0666"),
        ("mode", "0620"),
        ("gid", tty_group.as_str()),
    ];
    let pts_attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NOEXEC;
    // `newinstance` is the only behaviour since 4.7 and is a flag there.
    mount(
        file_system(
            "devpts",
            &[&pts[1..], label.as_slice()].concat(),
            pts_attributes,
        )?,
        "/dev/pts",
    )?;
    if let Some(shm) = shm {
        mount(shm, "/dev/shm")?;
    }
    match file_system("mqueue", &[], NOSUID_NODEV_NOEXEC) {
        Ok(mqueue) => mount(mqueue, "/dev/mqueue")?,
        // A kernel without POSIX message queues.
        Err(SetupError::Step { source, .. }) if source.raw_os_error() == Some(libc::ENODEV) => {}
        Err(error) => return Err(error),
    }
    let sysfs = file_system("sysfs", &[], NOSUID_NODEV_NOEXEC | readonly)?;
    mount_in_root(&sysfs, "sys")?;
    let cgroups = if spec.privileged {
        host_cgroups()?
    } else {
        file_system("cgroup2", &[], NOSUID_NODEV_NOEXEC | readonly)?
    };
    mount(cgroups, "/sys/fs/cgroup")?;
    root.masks.protect("proc", procfs);
    root.masks.protect("sys", sysfs);
    Ok(())
}

/// Clones the host's cgroup v2 mount. A new mount from the host's cgroup namespace would reset the options of the
/// whole hierarchy, such as `nsdelegate` and `memory_recursiveprot`.
fn host_cgroups() -> Result<OwnedFd, SetupError> {
    const WHAT: &str = "find the host's cgroup v2 mount";
    let mounts = pintle_util::mountinfo::read().map_err(step(WHAT))?;
    // Another mount may cover it.
    let is_visible =
        |path: &Path| rustix::fs::statfs(path).is_ok_and(|it| it.f_type == CGROUP2_MAGIC);
    let found = mounts
        .iter()
        .find(|it| it.fs_type == "cgroup2" && is_visible(&it.point));
    let mount = found.ok_or(rustix::io::Errno::NOENT).map_err(step(WHAT))?;
    clone_tree(CWD, &mount.point, false)
}

fn fill_dev(dev: BorrowedFd<'_>, spec: &ContainerSpec) -> Result<(), SetupError> {
    const LINKS: [(&str, &str); 5] = [
        ("fd", "/proc/self/fd"),
        ("stdin", "/proc/self/fd/0"),
        ("stdout", "/proc/self/fd/1"),
        ("stderr", "/proc/self/fd/2"),
        ("ptmx", "pts/ptmx"),
    ];
    for name in ["pts", "shm", "mqueue"] {
        rustix::fs::mkdirat(dev, name, Mode::from_raw_mode(0o755))
            .map_err(step("populate /dev"))?;
    }
    for (name, major, minor) in devices::NODES {
        devices::make(dev, name, major, minor).map_err(step(format_args!("create /dev/{name}")))?;
    }
    let core = Some(("core", "/proc/kcore")).filter(|(_, target)| Path::new(target).exists());
    for (name, target) in LINKS.into_iter().chain(core) {
        rustix::fs::symlinkat(target, dev, name).map_err(step("populate /dev"))?;
    }
    if spec.tty {
        let mode = Mode::from_raw_mode(0o620);
        let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC;
        rustix::fs::openat(dev, "console", flags, mode).map_err(step("create /dev/console"))?;
    }
    Ok(())
}

/// Opens `path` inside `root`, following the image's links inside it only.
fn open_in(root: BorrowedFd<'_>, path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    let relative = path.strip_prefix("/").unwrap_or(path);
    let relative = if relative.as_os_str().is_empty() {
        Path::new(".")
    } else {
        relative
    };
    crate::resolve::open(root, relative, flags, ResolveFlags::IN_ROOT)
}

/// Opens a directory or file inside `root`, making what is missing.
fn ensure(root: BorrowedFd<'_>, path: &Path, directory: bool) -> rustix::io::Result<OwnedFd> {
    const MOST_LINKS: u32 = 40;
    let mut path = normal(Path::new(""), path);
    for _ in 0..MOST_LINKS {
        match ensure_once(root, &path, directory)? {
            Made::Opened(fd) => return Ok(fd),
            Made::DanglingLink(target) => path = target,
        }
    }
    Err(rustix::io::Errno::LOOP)
}

enum Made {
    Opened(OwnedFd),
    /// A link led to something that does not exist; this is where to go on.
    DanglingLink(PathBuf),
}

/// `path` as seen from `base`, without `.` and `..`, relative to the root.
fn normal(base: &Path, path: &Path) -> PathBuf {
    let mut result = if path.is_absolute() {
        PathBuf::new()
    } else {
        base.to_owned()
    };
    for component in path.components() {
        match component {
            Component::Normal(name) => result.push(name),
            Component::ParentDir => {
                result.pop();
            }
            _ => {}
        }
    }
    result
}

fn ensure_once(root: BorrowedFd<'_>, path: &Path, directory: bool) -> rustix::io::Result<Made> {
    match open_in(root, path, OFlags::PATH) {
        Err(rustix::io::Errno::NOENT) => {}
        other => return other.map(Made::Opened),
    }
    let mut done = PathBuf::new();
    let mut parent = open_in(root, &done, OFlags::PATH | OFlags::DIRECTORY)?;
    let mut components = path.components();
    while let Some(name) = components.next() {
        let rest = components.as_path();
        let before = done.clone();
        done.push(name);
        match open_in(root, &done, OFlags::PATH) {
            Ok(fd) => {
                parent = fd;
                continue;
            }
            Err(rustix::io::Errno::NOENT) => {}
            Err(error) => return Err(error),
        }
        let name = Path::new(&name);
        if let Ok(target) = rustix::fs::readlinkat(&parent, name, Vec::new()) {
            let target = PathBuf::from(OsString::from_vec(target.into_bytes()));
            return Ok(Made::DanglingLink(normal(&before, &target).join(rest)));
        }
        let created = if rest.as_os_str().is_empty() && !directory {
            let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
            rustix::fs::openat(&parent, name, flags, Mode::from_raw_mode(0o644)).map(drop)
        } else {
            rustix::fs::mkdirat(&parent, name, Mode::from_raw_mode(0o755))
        };
        // In a volume, another container may have been faster.
        if created != Err(rustix::io::Errno::EXIST) {
            created?;
        }
        parent = open_in(root, &done, OFlags::PATH)?;
    }
    Ok(Made::Opened(parent))
}

/// A container's root directory.
pub(crate) struct Root {
    directory: OwnedFd,
    masks: Masks,
}

impl Root {
    /// Applies the masks and the read-only flag, and pivots into the tree.
    pub(crate) fn enter(self, spec: &ContainerSpec) -> Result<(), SetupError> {
        if !spec.privileged {
            self.masks.apply(self.directory.as_fd(), spec)?;
        }
        if !spec.cwd.as_os_str().is_empty() {
            ensure(self.directory.as_fd(), &spec.cwd, true)
                .map_err(step("create working directory"))?;
        }
        if spec.read_only_rootfs {
            sys::mount_setattr(self.directory.as_fd(), SET_READONLY, 0, false)
                .map_err(step("make the root file system read-only"))?;
        }
        pivot(&self.directory)
    }

    /// Makes a device node. No volume is mounted yet, so it lands in /dev or the writable layer; see [`volume_devices`].
    fn device(&self, device: &Device, first_id: u32, replaces: bool) -> rustix::io::Result<()> {
        let target = &device.target;
        let (Some(parent), Some(name)) = (target.parent(), target.file_name()) else {
            return Err(rustix::io::Errno::ISDIR);
        };
        let parent = ensure(self.directory.as_fd(), parent, true)?;
        let make = || device_nodes::create(parent.as_fd(), name, device, first_id);
        match make() {
            Err(rustix::io::Errno::EXIST) if replaces => {
                rustix::fs::unlinkat(&parent, name, rustix::fs::AtFlags::empty())?;
                make()
            }
            Err(rustix::io::Errno::EXIST) => Ok(()),
            other => other,
        }
    }

    /// Copies what the image has at `target` to the new `directory`, and mounts that there.
    fn image_volume(&self, target: &Path, directory: &Path) -> Result<(), SetupError> {
        let what = format!("mount image volume {}", target.display());
        let place = ensure(self.directory.as_fd(), target, true).map_err(step(&what))?;
        let source = format!("/proc/self/fd/{}", place.as_raw_fd());
        crate::image_volume::copy_tree(Path::new(&source), directory).map_err(step(&what))?;
        let tree = clone_tree(CWD, directory, false)?;
        let place =
            target::of_volume(self.directory.as_fd(), target, tree.as_fd()).map_err(step(&what))?;
        attach(tree.as_fd(), place.as_fd()).map_err(step(&what))
    }
}

/// Makes `root` this namespace's root and lets go of the old one.
///
/// `pivot_root(".", ".")` stacks the old root on the new one (pivot_root(2)),
/// so no directory is needed for it.
fn pivot(root: &OwnedFd) -> Result<(), SetupError> {
    let old = rustix::fs::open(
        "/",
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )
    .map_err(step("open the old root"))?;
    rustix::process::fchdir(root).map_err(step("enter the root file system"))?;
    match rustix::process::pivot_root(".", ".") {
        // The initial ramfs cannot be pivoted away from; cover it instead.
        Err(rustix::io::Errno::INVAL) => return cover_root(root),
        other => other.map_err(step("pivot_root"))?,
    }
    rustix::process::fchdir(&old).map_err(step("enter the old root"))?;
    rustix::mount::unmount(".", UnmountFlags::DETACH).map_err(step("unmount the old root"))?;
    std::env::set_current_dir("/").map_err(step("enter the root file system"))
}

/// The root of a host that runs from its initramfs stays below the new one.
fn cover_root(root: &OwnedFd) -> Result<(), SetupError> {
    rustix::mount::mount_move(".", "/").map_err(step("move the root file system"))?;
    // While the namespace has an unmasked procfs or sysfs, the kernel lets a user namespace mount another.
    for path in ["/proc", "/sys"] {
        while rustix::mount::unmount(path, UnmountFlags::DETACH).is_ok() {}
    }
    rustix::process::fchdir(root).map_err(step("enter the root file system"))?;
    rustix::process::chroot(".").map_err(step("chroot"))?;
    std::env::set_current_dir("/").map_err(step("enter the root file system"))
}

/// Replaces all mounts of a new namespace with an empty, read-only root.
pub(crate) fn pivot_to_empty() -> Result<(), SetupError> {
    let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    rustix::mount::mount_change("/", private).map_err(step("make / private"))?;
    let empty = file_system("tmpfs", &[("ro", "")], NOSUID_NODEV_NOEXEC)?;
    let place = rustix::fs::open("/proc", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
        .map_err(step("open /proc"))?;
    attach(empty.as_fd(), place.as_fd()).map_err(step("mount an empty root"))?;
    pivot(&empty)
}

/// Mounts a pod's /dev/shm over such a root. It is then the root of each process that joins the namespace.
pub(crate) fn shm_over_root(size: u64) -> Result<(), SetupError> {
    let shm = new_shm(size)?;
    open_directory(Path::new("/"))
        .and_then(|root| attach(shm.as_fd(), root.as_fd()))
        .map_err(step("mount /dev/shm"))
}

/// Creates a detached file system for /dev/shm.
pub(crate) fn new_shm(size: u64) -> Result<OwnedFd, SetupError> {
    let size = size.to_string();
    let options = [("mode", "1777"), ("size", size.as_str())];
    file_system("tmpfs", &options, NOSUID_NODEV_NOEXEC)
}
