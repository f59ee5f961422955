//! Keeps the holes of restored files.
//!
//! restic leaves a hole only for a long run of zeros and writes shorter ones out. So zero blocks are punched afterwards.
//! If the files may not fit the disk until then, they are first written with their holes from `restic dump`; `restic
//! restore` then finds their contents in place, and adds only the metadata and the other kinds of files.

use std::fs::{self, DirBuilder, File, FileTimes};
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Component, Path};
use std::thread;
use std::time::Duration;

use rustix::fs::{FallocateFlags, SeekFrom, XattrFlags};
use rustix::io::Errno;
use serde::Deserialize;

use super::{Restic, ResticError};

const BLOCK: usize = 4096;
const BUFFER: usize = 256 * BLOCK;
/// The kernel removes it when a file changes.
const CAPABILITY: &str = "security.capability";

impl Restic {
    /// Writes the snapshot's files with their holes, if without those they would take over half of the free space.
    pub(super) fn write_sparse(&self, snapshot: &str, target: &Path) -> Result<(), ResticError> {
        #[derive(Deserialize)]
        struct Stats {
            total_size: u64,
        }
        let mut command = self.command(&["stats", "--no-lock", "--json", "--", snapshot]);
        let stats: Stats = serde_json::from_str(&self.run(&mut command, Duration::MAX)?)?;
        let disk = rustix::fs::statvfs(target).map_err(io::Error::from)?;
        if stats.total_size <= disk.f_bavail.saturating_mul(disk.f_frsize) / 2 {
            return Ok(());
        }
        let (reader, writer) = io::pipe()?;
        thread::scope(|scope| {
            let unpacking =
                thread::Builder::new().spawn_scoped(scope, || unpack(reader, target))?;
            let mut command = self.command(&["dump", "--no-lock", "--", snapshot, "/"]);
            let dumped = self.run(command.stdout(writer), Duration::MAX);
            drop(command);
            let unpacked = unpacking.join();
            let unpacked = unpacked.unwrap_or_else(|_| Err(io::Error::other("a thread panicked")));
            match unpacked {
                // A full disk ends restic with a broken pipe, and a failure of restic truncates the archive.
                Err(error) if dumped.is_ok() || error.raw_os_error().is_some() => Err(error.into()),
                _ => dumped.map(drop),
            }
        })
    }
}

/// Creates only directories and regular files, so no path of the archive leads out of `target`.
fn unpack(input: impl Read, target: &Path) -> io::Result<()> {
    let (mut archive, mut buffer) = (tar::Archive::new(input), Vec::with_capacity(BUFFER));
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        let is_below = name
            .components()
            .all(|it| matches!(it, Component::Normal(_)));
        if !is_below || !entry.header().entry_type().is_file() || entry.size() < 2 * BLOCK as u64 {
            continue;
        }
        let path = target.join(name);
        (DirBuilder::new().recursive(true).mode(0o700)).create(path.parent().unwrap_or(target))?;
        let file = (File::options().write(true).create_new(true).mode(0o600)).open(&path)?;
        let mut offset = 0;
        while entry
            .by_ref()
            .take(BUFFER as u64)
            .read_to_end(&mut buffer)?
            > 0
        {
            for run in runs(&buffer, false) {
                file.write_all_at(&buffer[run.clone()], offset + run.start as u64)?;
            }
            offset += buffer.len() as u64;
            buffer.clear();
        }
        file.set_len(offset)?;
    }
    io::copy(&mut archive.into_inner(), &mut io::sink()).map(drop)
}

/// The runs of blocks that are all zeros, or those that are not.
fn runs(bytes: &[u8], of_zeros: bool) -> Vec<Range<usize>> {
    static ZEROS: [u8; BLOCK] = [0; BLOCK];
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (index, block) in bytes.chunks(BLOCK).enumerate() {
        if (block == &ZEROS[..block.len()]) == of_zeros {
            let start = index * BLOCK;
            match runs.last_mut() {
                Some(last) if last.end == start => last.end += block.len(),
                _ => runs.push(start..start + block.len()),
            }
        }
    }
    runs
}

/// Turns the zero blocks of all files below `root` into holes. No other process may use them.
pub(super) fn punch_holes(root: &Path) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER];
    for entry in walkdir::WalkDir::new(root) {
        let entry = entry?;
        if entry.file_type().is_file() {
            match punch_file(entry.path(), &mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::Unsupported => break,
                punched => punched?,
            }
        }
    }
    Ok(())
}

fn punch_file(path: &Path, buffer: &mut [u8]) -> io::Result<()> {
    let before = fs::symlink_metadata(path)?;
    if before.len() < BLOCK as u64 || before.blocks() == 0 {
        return Ok(());
    }
    let file = File::options().read(true).write(true).open(path)?;
    let mut capability = [0; 64];
    let length = match rustix::fs::fgetxattr(&file, CAPABILITY, &mut capability[..]) {
        Err(Errno::NODATA | Errno::NOTSUP) => None,
        found => Some(found?),
    };
    let (mut offset, mut is_changed) = (0, false);
    while offset < before.len() {
        offset = match rustix::fs::seek(&file, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => break,
            data => data? / BLOCK as u64 * BLOCK as u64,
        };
        let left = usize::try_from(before.len() - offset).unwrap_or(BUFFER);
        let chunk = &mut buffer[..left.min(BUFFER)];
        file.read_exact_at(chunk, offset)?;
        for run in runs(chunk, true) {
            let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            rustix::fs::fallocate(&file, mode, offset + run.start as u64, run.len() as u64)?;
            is_changed = true;
        }
        offset += chunk.len() as u64;
    }
    if is_changed {
        file.set_permissions(before.permissions())?;
        if let Some(length) = length {
            rustix::fs::fsetxattr(
                &file,
                CAPABILITY,
                &capability[..length],
                XattrFlags::empty(),
            )?;
        }
    }
    let times = FileTimes::new().set_accessed(before.accessed()?);
    file.set_times(times.set_modified(before.modified()?))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::time::SystemTime;

    use super::*;

    /// 12 blocks of data in 3 MiB, which ends within a block.
    fn contents() -> Vec<u8> {
        let mut bytes = vec![0; 3 * BUFFER - 100];
        for index in 0..12 {
            bytes[(index << 18) + 4095] = 1;
        }
        bytes
    }

    fn assert_sparse(path: &Path) {
        assert!(fs::read(path).unwrap() == contents());
        let bytes = path.metadata().unwrap().blocks() * 512;
        assert!(bytes <= 16 * BLOCK as u64, "{bytes}");
    }

    #[test]
    fn zero_blocks_become_holes_and_the_metadata_stays() {
        let (dir, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (path, foreign) = (dir.path().join("disk"), outside.path().join("disk"));
        fs::write(&path, contents()).unwrap();
        fs::write(&foreign, contents()).unwrap();
        std::os::unix::fs::symlink(outside.path(), dir.path().join("link")).unwrap();
        let file = File::open(&path).unwrap();
        file.set_permissions(fs::Permissions::from_mode(0o4750))
            .unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        punch_holes(dir.path()).unwrap();
        assert_sparse(&path);
        let after = path.metadata().unwrap();
        assert_eq!((after.mode() & 0o7777, after.mtime()), (0o4750, 0));
        assert!(foreign.metadata().unwrap().blocks() * 512 >= after.len());
    }

    #[test]
    fn an_archive_is_unpacked_with_holes_and_only_below_the_target() {
        let dir = tempfile::tempdir().unwrap();
        let mut archive = tar::Builder::new(Vec::new());
        for name in ["capture/a/disk", "../outside"] {
            let mut header = tar::Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_size(contents().len() as u64);
            header.set_cksum();
            archive.append(&header, &contents()[..]).unwrap();
        }
        unpack(
            &archive.into_inner().unwrap()[..],
            &dir.path().join("target"),
        )
        .unwrap();
        assert_sparse(&dir.path().join("target/capture/a/disk"));
        assert!(!dir.path().join("outside").exists());
    }
}
