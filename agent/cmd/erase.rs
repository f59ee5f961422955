//! How `pintle reset` deletes a data directory: when that is interrupted, nobody takes what is left
//! for an instance's.
//!
//! Each folder first gets a name that ends in `.gone`, in one step, and only then loses what is in
//! it. Nothing reads such a folder; the next `reset` deletes it, or the next instance that runs there
//! ([`finish`]). `instance.json` goes last: by it `reset` knows that all the rest is an instance's.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use pintle_agent::remove;
use pintle_util::sort::Order as _;

use crate::config::INSTANCE_FILE;

/// The ending of what is being deleted.
const GONE: &str = "gone";

/// Deletes all that is in a data directory.
pub(crate) fn everything(data_dir: &Path) -> Result<()> {
    let mut found =
        entries(data_dir).with_context(|| format!("failed to read {}", data_dir.display()))?;
    found.retain(|path| !path.ends_with(INSTANCE_FILE));
    parts(data_dir, found)?;
    remove(&data_dir.join(INSTANCE_FILE))
}

/// Deletes these entries of a data directory.
pub(crate) fn parts(data_dir: &Path, found: Vec<PathBuf>) -> Result<()> {
    // They have the names that the others are to get.
    let (gone, mut found): (Vec<_>, Vec<_>) = found.into_iter().partition(|path| is_gone(path));
    for path in &gone {
        remove(path)?;
    }
    // The state last: without it the next start begins another cluster, which must not find
    // anything of this one.
    found.order_by_key(|path| path.ends_with("control-plane"));
    let found: Vec<PathBuf> = found.into_iter().map(set_aside).collect::<Result<_>>()?;
    File::open(data_dir)
        .and_then(|directory| directory.sync_all())
        .with_context(|| format!("failed to sync {}", data_dir.display()))?;
    for path in &found {
        remove(path)?;
    }
    Ok(())
}

/// Deletes a file or a folder, if it is there. A part of the instance that has a disk of its own is
/// emptied. No other mount is entered: it may be a volume.
pub(crate) fn remove(path: &Path) -> Result<()> {
    let removed = remove::is_mount_point(path).and_then(|is_mounted| match part(path) {
        _ if !is_mounted => remove::tree(path),
        Some(name) if path.ends_with(name) => remove::contents(path),
        _ => {
            eprintln!("kept {}: it is a mount point", path.display());
            Ok(())
        }
    });
    removed.with_context(|| format!("failed to remove {}", path.display()))
}

/// Deletes what an interrupted `reset` left, beside the work of the instance that runs there now.
pub(crate) fn finish(data_dir: &Path) -> Result<()> {
    let mut left =
        entries(data_dir).with_context(|| format!("failed to read {}", data_dir.display()))?;
    left.retain(|path| is_gone(path));
    if left.is_empty() {
        return Ok(());
    }
    tracing::info!("deleting files left by an interrupted `pintle reset`");
    // The end of the instance does not wait for this thread: there may be much to delete.
    let deleting = std::thread::Builder::new().name("reset".to_owned());
    let started = deleting.spawn(move || {
        for path in &left {
            if let Err(error) = remove(path) {
                tracing::warn!("cleanup failed; retrying at the next start: {error:#}");
            }
        }
    });
    started.context("failed to start a thread")?;
    Ok(())
}

/// What is in a folder; nothing where there is none.
pub(crate) fn entries(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let paths = entries.map(|entry| entry.map(|entry| entry.path()));
    paths.collect()
}

/// Whether it was being deleted.
pub(crate) fn is_gone(path: &Path) -> bool {
    path.extension().is_some_and(|ending| ending == GONE) && part(path).is_some()
}

/// The part of an instance that has an entry of a data directory, by its name: beside
/// `control-plane` lies what is to become it, or was it.
pub(crate) fn part(path: &Path) -> Option<&str> {
    let name = path.file_prefix()?.to_str()?;
    ["agent", "control-plane", "volumes"]
        .contains(&name)
        .then_some(name)
}

/// Gives a part of an instance the name of one that is being deleted.
fn set_aside(path: PathBuf) -> Result<PathBuf> {
    if part(&path).is_none() {
        return Ok(path);
    }
    let gone = path.with_added_extension(GONE);
    match std::fs::rename(&path, &gone) {
        Ok(()) => Ok(gone),
        // Something is mounted there.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::ResourceBusy | ErrorKind::CrossesDevices
            ) =>
        {
            Ok(path)
        }
        Err(error) => Err(error).with_context(|| format!("failed to rename {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_that_was_interrupted_is_finished_by_the_next_one() {
        let dir = tempfile::tempdir().unwrap();
        for folder in ["agent.gone/images", "agent/images", "control-plane/wal"] {
            std::fs::create_dir_all(dir.path().join(folder)).unwrap();
        }
        for file in [INSTANCE_FILE, "pintle.log"] {
            std::fs::write(dir.path().join(file), "").unwrap();
        }
        everything(dir.path()).unwrap();
        assert!(entries(dir.path()).unwrap().is_empty());
    }

    #[test]
    fn a_part_is_out_of_the_way_before_it_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        for (name, aside) in [
            ("agent", "agent.gone"),
            ("control-plane.new", "control-plane.new.gone"),
            ("volumes", "volumes.gone"),
            ("other", "other"),
        ] {
            let path = dir.path().join(name);
            std::fs::create_dir(&path).unwrap();
            let path = set_aside(path).unwrap();
            assert_eq!(path, dir.path().join(aside));
            assert!(path.exists());
            assert_eq!(is_gone(&path), name != "other");
        }
    }
}
