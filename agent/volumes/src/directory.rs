//! Creates the directories of volumes.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::VolumeError;

pub(crate) fn make_directory(path: &Path, mode: u32) -> Result<(), VolumeError> {
    if path.is_dir() {
        return Ok(());
    }
    std::fs::create_dir_all(path).map_err(VolumeError::file("create", path))?;
    set_mode(path, mode)
}

/// Makes the directory of an `emptyDir`, for all to write to. It has its name last: one that is there belongs to
/// the pod, which may have given it another mode since.
pub(crate) fn make_empty(directory: &Path, group: Option<u32>) -> Result<(), VolumeError> {
    if directory.is_dir() {
        return Ok(());
    }
    // Names of volumes have no dots.
    let unfinished = directory.with_extension("new");
    std::fs::create_dir_all(&unfinished).map_err(VolumeError::file("create", &unfinished))?;
    if group.is_some() {
        std::os::unix::fs::chown(&unfinished, None, group)
            .map_err(VolumeError::file("change the group of", &unfinished))?;
    }
    set_mode(&unfinished, empty_mode(group))?;
    std::fs::rename(&unfinished, directory).map_err(VolumeError::file("create", directory))
}

/// What is made in the directory belongs to the pod's group, too.
pub(crate) fn empty_mode(group: Option<u32>) -> u32 {
    if group.is_some() { 0o2777 } else { 0o777 }
}

pub(crate) fn set_mode(path: &Path, mode: u32) -> Result<(), VolumeError> {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))
        .map_err(VolumeError::file("set the mode of", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_dir_that_was_not_finished_is_made_again() {
        let volumes = tempfile::tempdir().unwrap();
        let directory = volumes.path().join("scratch");
        std::fs::create_dir(volumes.path().join("scratch.new")).unwrap();
        make_empty(&directory, None).unwrap();
        let mode = || std::fs::metadata(&directory).unwrap().permissions().mode() & 0o7777;
        assert_eq!(mode(), 0o777);
        assert_eq!(std::fs::read_dir(volumes.path()).unwrap().count(), 1);
        // What the pod does with it stays.
        set_mode(&directory, 0o700).unwrap();
        make_empty(&directory, None).unwrap();
        assert_eq!(mode(), 0o700);
    }
}
