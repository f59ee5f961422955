//! Writes the files of a volume so that a reader sees all of the old or all of the new.
//!
//! The layout is Kubernetes' (volume/util/atomic_writer.go): the files are in a directory with
//! a new name each time, `..data` is a symlink to it that is replaced by a rename, and the
//! names a program opens are symlinks through `..data`.

use std::collections::BTreeSet;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use std::{fs, io};

use pintle_util::sort::CollectTree as _;

use super::payload::Payload;
use crate::VolumeError;
use crate::directory::set_mode;

pub(super) const DATA: &str = "..data";
const DATA_NEW: &str = "..data_tmp";

/// Brings `directory` to what `payload` says; true when anything changed. `stamp` names the
/// new version and must not have been used before.
pub(super) fn write(
    directory: &Path,
    payload: &Payload,
    group: Option<u32>,
    stamp: &str,
) -> Result<bool, VolumeError> {
    let data = directory.join(DATA);
    let old = fs::read_link(&data).ok();
    if old.is_some() && is_current(&data, payload, group) {
        link_names(directory, payload)?;
        return Ok(false);
    }
    if group.is_some() {
        // With the set-group-ID bit, new directories and links get the group.
        std::os::unix::fs::chown(directory, None, group)
            .map_err(VolumeError::file("change the group of", directory))?;
        set_mode(directory, 0o2777)?;
    }
    let version = format!("..{stamp}");
    let target = directory.join(&version);
    if let Err(error) = write_version(&target, payload, group) {
        // Otherwise every retry would leave another part of a copy.
        pintle_host::remove::tree(&target).map_err(VolumeError::file("remove", &target))?;
        return Err(error);
    }
    let new_link = directory.join(DATA_NEW);
    remove_if_there(&new_link)?;
    symlink(&version, &new_link).map_err(VolumeError::file("link", &new_link))?;
    fs::rename(&new_link, &data).map_err(VolumeError::file("rename", &data))?;
    link_names(directory, payload)?;
    clean(directory, payload, &version)?;
    Ok(true)
}

/// The memory that a file takes: whole pages, and one for each part of its path.
fn footprint(path: &str, length: u64) -> u64 {
    const PAGE: u64 = 4096;
    (length.div_ceil(PAGE) + path.split('/').count() as u64) * PAGE
}

/// The memory that these files would take.
pub(super) fn size_of(payload: &Payload) -> u64 {
    let files = payload.iter();
    files
        .map(|(path, file)| footprint(path, file.content.len() as u64))
        .sum()
}

/// The same for the files that are in `directory`. A ramfs does not count blocks.
pub(super) fn size(directory: &Path) -> u64 {
    let (data, mut paths) = (directory.join(DATA), BTreeSet::new());
    let _no_version_yet = list(&data, Path::new(""), &mut paths);
    let length = |path: &str| fs::metadata(data.join(path)).map_or(0, |it| it.len());
    paths.iter().map(|path| footprint(path, length(path))).sum()
}

fn write_version(target: &Path, payload: &Payload, group: Option<u32>) -> Result<(), VolumeError> {
    fs::create_dir(target).map_err(VolumeError::file("create", target))?;
    let mode = if group.is_some() { 0o2755 } else { 0o755 };
    set_mode(target, mode)?;
    for (path, file) in payload {
        let full = target.join(path);
        if let Some(parent) = full.parent() {
            crate::directory::make_directory(parent, mode)?;
        }
        fs::write(&full, &file.content).map_err(VolumeError::file("write", &full))?;
        set_mode(&full, effective_mode(file.mode, group))?;
        if file.owner.is_some() || group.is_some() {
            std::os::unix::fs::chown(&full, file.owner, group)
                .map_err(VolumeError::file("change the owner of", &full))?;
        }
    }
    Ok(())
}

/// With a group of the pod, the group may read.
fn effective_mode(mode: u32, group: Option<u32>) -> u32 {
    if group.is_some() { mode | 0o440 } else { mode }
}

fn is_current(data: &Path, payload: &Payload, group: Option<u32>) -> bool {
    let mut known = BTreeSet::new();
    if list(data, Path::new(""), &mut known).is_err() {
        return false;
    }
    known.len() == payload.len()
        && payload.iter().all(|(path, file)| {
            let full = data.join(path);
            known.contains(path)
                && fs::metadata(&full)
                    .is_ok_and(|meta| meta.mode() & 0o777 == effective_mode(file.mode, group))
                && fs::read(&full).is_ok_and(|content| content == file.content)
        })
}

fn list(root: &Path, below: &Path, into: &mut BTreeSet<String>) -> io::Result<()> {
    for entry in fs::read_dir(root.join(below))? {
        let entry = entry?;
        let path = below.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            list(root, &path, into)?;
        } else {
            into.insert(path.to_string_lossy().into_owned());
        }
    }
    Ok(())
}

/// First parts of the paths: what is visible in the volume.
fn names(payload: &Payload) -> BTreeSet<&str> {
    payload
        .keys()
        .filter_map(|path| path.split('/').next())
        .collect_tree()
}

fn link_names(directory: &Path, payload: &Payload) -> Result<(), VolumeError> {
    for name in names(payload) {
        let link = directory.join(name);
        if link.symlink_metadata().is_err() {
            symlink(Path::new(DATA).join(name), &link).map_err(VolumeError::file("link", &link))?;
        }
    }
    Ok(())
}

/// Removes names that are no more, and every version but the current one.
fn clean(directory: &Path, payload: &Payload, version: &str) -> Result<(), VolumeError> {
    let names = names(payload);
    let entries = fs::read_dir(directory).map_err(VolumeError::file("list", directory))?;
    for entry in entries {
        let entry = entry.map_err(VolumeError::file("list", directory))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = entry.path();
        if name == DATA || name == version || names.contains(name.as_str()) {
            continue;
        }
        if name.starts_with("..") && path.is_dir() && !path.is_symlink() {
            pintle_host::remove::tree(&path).map_err(VolumeError::file("remove", &path))?;
        } else if path.is_symlink() {
            remove_if_there(&path)?;
        }
    }
    Ok(())
}

fn remove_if_there(path: &Path) -> Result<(), VolumeError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(VolumeError::file("remove", path)(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::payload::File;
    use super::*;

    fn payload(files: &[(&str, &str)]) -> Payload {
        files
            .iter()
            .map(|(path, content)| {
                let file = File {
                    content: content.as_bytes().to_vec(),
                    mode: 0o640,
                    owner: None,
                };
                ((*path).to_owned(), file)
            })
            .collect()
    }

    #[test]
    fn writes_updates_and_cleans() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        assert!(write(root, &payload(&[("a", "1"), ("d/b", "2")]), None, "1").unwrap());
        assert_eq!(fs::read_to_string(root.join("a")).unwrap(), "1");
        assert_eq!(fs::read_to_string(root.join("d/b")).unwrap(), "2");
        assert_eq!(fs::metadata(root.join("a")).unwrap().mode() & 0o777, 0o640);
        assert!(!write(root, &payload(&[("a", "1"), ("d/b", "2")]), None, "2").unwrap());
        assert_eq!(
            fs::read_link(root.join("..data")).unwrap(),
            Path::new("..1")
        );
        assert!(write(root, &payload(&[("a", "3"), ("c", "4")]), None, "3").unwrap());
        assert_eq!(fs::read_to_string(root.join("a")).unwrap(), "3");
        assert_eq!(fs::read_to_string(root.join("c")).unwrap(), "4");
        assert!(root.join("d").symlink_metadata().is_err());
        assert!(!root.join("..1").exists());
    }

    #[test]
    fn directories_and_links_belong_to_the_pods_group() {
        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().metadata().unwrap();
        let group = if own.uid() == 0 { 2000 } else { own.gid() };
        write(dir.path(), &payload(&[("d/b", "1")]), Some(group), "1").unwrap();
        for (path, mode) in [
            ("", 0o2777),
            ("d", 0o777),
            ("..1", 0o2755),
            ("..1/d", 0o2755),
        ] {
            let found = dir.path().join(path).symlink_metadata().unwrap();
            assert_eq!(
                (found.gid(), found.mode() & 0o7777),
                (group, mode),
                "{path}"
            );
        }
    }

    #[test]
    fn interrupted_write_is_made_good() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        write(root, &payload(&[("a", "1")]), None, "1").unwrap();
        fs::create_dir(root.join("..2")).unwrap();
        symlink("..2", root.join("..data_tmp")).unwrap();
        assert!(write(root, &payload(&[("a", "2")]), None, "3").unwrap());
        assert_eq!(fs::read_to_string(root.join("a")).unwrap(), "2");
        assert!(!root.join("..2").exists());
    }

    #[test]
    fn a_failed_write_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let files = payload(&[("a", "1"), ("a/b", "2")]);
        assert!(write(dir.path(), &files, None, "1").is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn an_update_deletes_nothing_through_a_symlink() {
        let [volume, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (root, marker) = (volume.path(), outside.path().join("marker"));
        fs::write(&marker, "kept").unwrap();
        fs::create_dir(root.join("..1")).unwrap();
        for name in [DATA, DATA_NEW, "..0", "..1/link", "stale"] {
            symlink(&outside, root.join(name)).unwrap();
        }
        write(root, &payload(&[("marker", "new")]), None, "2").unwrap();
        assert_eq!(fs::read_dir(root).unwrap().count(), 3);
        assert_eq!(fs::read_to_string(marker).unwrap(), "kept");
    }
}
