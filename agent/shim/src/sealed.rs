//! A descriptor of the shim's program through which nothing can write to it (CVE-2019-5736).
//!
//! A container's process is a fork of the shim until it executes, so the command `/proc/self/exe` gives the container
//! the file that the shim was started from. The agent therefore starts the shims' spawner from this descriptor.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, MemfdFlags, SealFlags};
use rustix::io::Errno;
use rustix::mount::OpenTreeFlags;

use crate::sys;

/// A program that cannot be modified through [`Self::path`]. It stays the same when its file is replaced.
#[derive(Debug)]
pub struct SealedProgram(File);

impl SealedProgram {
    /// Uses a read-only mount of the file, which shares its page cache, or failing that one sealed copy in memory.
    pub fn open(path: &Path) -> io::Result<Self> {
        let mut program = File::open(path)?;
        // Only a mount of this namespace can be cloned, and the process may have been started in another.
        read_only_mount(&program, path)
            .or_else(|_| read_only_mount(&program, &fs::read_link(path_of(&program))?))
            .or_else(|_| sealed_copy(&mut program))
            .map(Self)
    }

    /// The path by which this process and its forks execute the program.
    pub fn path(&self) -> PathBuf {
        path_of(&self.0)
    }
}

fn path_of(fd: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", fd.as_raw_fd()).into()
}

/// Once `tree` is closed the mount belongs to no namespace, so not even `CAP_SYS_ADMIN` can remount or clone it.
fn read_only_mount(program: &File, path: &Path) -> io::Result<File> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let tree: OwnedFd = rustix::mount::open_tree(CWD, path, flags)?;
    sys::mount_setattr(tree.as_fd(), libc::MOUNT_ATTR_RDONLY, 0, false)?;
    let file = File::open(path_of(&tree))?;
    let inode = |file: &File| file.metadata().map(|it| (it.dev(), it.ino()));
    if inode(&file)? != inode(program)? {
        return Err(Errno::STALE.into());
    }
    Ok(file)
}

fn sealed_copy(program: &mut File) -> io::Result<File> {
    let create = |more| {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING | more;
        rustix::fs::memfd_create("pintle", flags)
    };
    let mut copy = File::from(match create(MemfdFlags::EXEC) {
        // Before Linux 6.3 every memfd is executable.
        Err(Errno::INVAL) => create(MemfdFlags::empty())?,
        other => other?,
    });
    io::copy(program, &mut copy)?;
    let seals = SealFlags::SEAL | SealFlags::SHRINK | SealFlags::GROW | SealFlags::WRITE;
    // All shims share the copy, so its mode is sealed too where the kernel can do that.
    rustix::fs::fcntl_add_seals(&copy, seals | SealFlags::EXEC)
        .or_else(|_| rustix::fs::fcntl_add_seals(&copy, seals))?;
    File::open(path_of(&copy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sealed_program_runs_and_cannot_be_changed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("program");
        fs::copy("/bin/sh", &path).unwrap();
        let copy = SealedProgram(sealed_copy(&mut File::open(&path).unwrap()).unwrap());
        let programs = [SealedProgram::open(&path).unwrap(), copy];
        // As a package upgrade does.
        fs::remove_file(&path).unwrap();
        for program in programs {
            fs::write(program.path(), "marker").unwrap_err();
            let mut command = std::process::Command::new(program.path());
            let status = command.args(["-c", "exit 7"]).status().unwrap();
            assert_eq!(status.code(), Some(7));
        }
    }
}
