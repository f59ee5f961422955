//! Pins maps and links on bpffs, and finds the maps that other versions left.
//!
//! ```text
//! <bpffs_dir>/v<ABI>/FRONTENDS BACKENDS PODS …          maps that change their layout together
//! <bpffs_dir>/lasting/PEERS-<version> FLOWS-<version> … maps that an upgrade goes on with
//! ```
//! Watches nothing. Changes pins below the instance's directory. Who reacts next: the kernel, which
//! frees a map when no pin, no program and no process has it any more.

use std::ffi::OsStr;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use aya::EbpfLoader;
use aya::programs::links::{FdLink, LinkError};
use pintle_ebpf_abi::{LASTING, LASTING_DIR, Pin, VERSION, map};
use pintle_view::Rollback;

use super::bpffs;
use super::error::DataPathError;
use crate::sys::bpf;
use crate::sys::bpf::entries::Layout;

/// Where a map is.
pub(crate) fn of(bpffs_dir: &Path, map: &str) -> PathBuf {
    bpffs_dir.join(Pin(map).to_string())
}

/// The pins of a map in this version and in others.
pub(super) fn of_every_version(bpffs_dir: &Path, map: &str) -> impl Iterator<Item = PathBuf> {
    let others = others(bpffs_dir).into_iter().map(move |dir| dir.join(map));
    others
        .chain([of(bpffs_dir, map)])
        .filter(|pin| pin.exists())
}

/// A loader that takes the maps that are pinned and pins those that it makes.
pub(super) fn loader(bpffs_dir: &Path) -> Result<EbpfLoader<'static>, DataPathError> {
    let versioned = bpffs_dir.join(current());
    for path in [&versioned, &bpffs_dir.join(LASTING_DIR)] {
        create_directory(path)?;
    }
    let mut loader = EbpfLoader::new();
    loader.default_map_pin_directory(versioned);
    let slots = map::GROWING.map(|(_, slot)| slot);
    for map in LASTING.map(|(map, _)| map).into_iter().chain(slots) {
        loader.map_pin_path(map, of(bpffs_dir, map));
    }
    Ok(loader)
}

pub(super) fn create_directory(path: &Path) -> Result<(), DataPathError> {
    std::fs::create_dir_all(path).map_err(|source| DataPathError::CreateDirectory {
        path: path.to_owned(),
        source,
    })
}

/// Pins all objects below one directory below another too, which may be on another bpffs.
pub(super) fn copy(from: &Path, to: &Path) -> Result<(), DataPathError> {
    create_directory(to)?;
    for entry in std::fs::read_dir(from).map_err(|source| pin_error(to, source))? {
        let entry = entry.map_err(|source| pin_error(to, source))?;
        let pin = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &pin)?;
        } else if !pin.exists() {
            bpf::obj_get(&entry.path())
                .and_then(|object| bpf::obj_pin(object.as_fd(), &pin))
                .map_err(|source| pin_error(&pin, source))?;
        }
    }
    Ok(())
}

/// The pins in a directory, by name.
pub(super) fn named(directory: &Path) -> impl Iterator<Item = (String, PathBuf)> + use<> {
    entries(directory).filter_map(|path| Some((path.file_name()?.to_str()?.to_owned(), path)))
}

/// The maps of this version that are there, by name; `None`: there are none.
pub(crate) fn present(bpffs_dir: &Path) -> Option<Vec<(String, PathBuf)>> {
    let versioned = bpffs_dir.join(current());
    if !versioned.is_dir() {
        return None;
    }
    let lasting = LASTING.iter().map(|(map, _)| (*map, of(bpffs_dir, map)));
    let lasting = lasting.filter(|(_, path)| path.exists());
    let lasting = lasting.map(|(map, path)| (map.to_owned(), path));
    Some(named(&versioned).chain(lasting).collect())
}

/// The capacity of each map that is [`present`]. One that cannot be read is left to the loader, which reports it.
pub(super) fn capacities(bpffs_dir: &Path) -> Vec<(String, u32)> {
    let capacity = |(map, pin): (String, PathBuf)| {
        let layout = bpf::obj_get(&pin).and_then(|fd| Layout::of(fd.as_fd()));
        Some((map, layout.ok()?.capacity))
    };
    let maps = present(bpffs_dir).unwrap_or_default();
    maps.into_iter().filter_map(capacity).collect()
}

/// Whether maps of another version are there, with which programs of before still serve.
pub(super) fn has_others(bpffs_dir: &Path) -> bool {
    !others(bpffs_dir).is_empty()
}

/// Removes the maps of other versions; programs that use them keep them alive. The lasting maps of the previous release
/// stay until the upgrade is finalized, because the installed `pintle` is that release's, and its commands read them.
pub(super) fn remove_others(bpffs_dir: &Path, rollback: &Rollback) -> Result<(), DataPathError> {
    let kept: Vec<PathBuf> = LASTING.iter().map(|(map, _)| of(bpffs_dir, map)).collect();
    let lasting = entries(&bpffs_dir.join(LASTING_DIR));
    let stale = lasting.filter(|path| !kept.contains(path) && !rollback.is_possible());
    others(bpffs_dir)
        .into_iter()
        .chain(stale)
        .try_for_each(|path| bpffs::remove(&path))
}

fn current() -> String {
    format!("v{VERSION}")
}

fn others(bpffs_dir: &Path) -> Vec<PathBuf> {
    let current = current();
    let is_other = |name: &str| name.starts_with('v') && name != current;
    entries(bpffs_dir)
        .filter(|path| {
            path.file_name()
                .and_then(OsStr::to_str)
                .is_some_and(is_other)
        })
        .collect()
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = std::fs::read_dir(directory);
    entries
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

pub(super) fn link_error(pin: &Path, source: LinkError) -> DataPathError {
    pin_error(pin, source)
}

pub(super) fn pin_error(
    pin: &Path,
    source: impl std::error::Error + Send + Sync + 'static,
) -> DataPathError {
    DataPathError::Pin {
        path: pin.to_owned(),
        source: Box::new(source),
    }
}

pub(super) fn pin_link(link: FdLink, pin: &Path) -> Result<(), DataPathError> {
    link.pin(pin)
        .map(drop)
        .map_err(|source| DataPathError::Pin {
            path: pin.to_owned(),
            source: Box::new(source),
        })
}

pub(super) fn remove_pin(pin: &Path) -> Result<(), DataPathError> {
    match std::fs::remove_file(pin) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(DataPathError::RemovePin {
            path: pin.to_owned(),
            source,
        }),
        _ => Ok(()),
    }
}

/// Removes a link whose interface may get the same program again. The kernel releases an unpinned link only later, and
/// refuses the program until then.
pub(super) fn detach_pin(pin: &Path) -> Result<(), DataPathError> {
    if let Err(error) = bpf::obj_get(pin).and_then(|link| bpf::link_detach(link.as_fd())) {
        tracing::debug!(pin = %pin.display(), %error, "failed to detach the link");
    }
    remove_pin(pin)
}

/// The interface a pinned TCX link is on; `None` when it is on none any more.
pub(super) fn tcx_ifindex(pin: &Path) -> Option<u32> {
    let fd = bpf::obj_get(pin).ok()?;
    bpf::link_ifindex(fd.as_fd())
        .ok()
        .filter(|index| *index != 0)
}

/// Gives the pinned link another program; false, with the pin removed, when what the link was
/// attached to is gone.
pub(super) fn replace_program(
    pin: &Path,
    program: std::os::fd::BorrowedFd<'_>,
) -> Result<bool, DataPathError> {
    let update = || {
        let link = bpf::obj_get(pin)?;
        bpf::link_update(link.as_fd(), program)
    };
    match update() {
        Ok(()) => Ok(true),
        Err(error) if error.raw_os_error() == Some(libc::ENOLINK) => {
            remove_pin(pin)?;
            Ok(false)
        }
        Err(source) => Err(DataPathError::ReplaceLink {
            path: pin.to_owned(),
            source,
        }),
    }
}
