//! Finds the processes that have a device or a socket open. Only root sees those of other users.

use std::path::PathBuf;
use std::{fmt, fs};

/// A process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    /// Its ID.
    pub pid: i32,
    /// Its `comm`.
    pub name: String,
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (pid {})", self.name.escape_debug(), self.pid)
    }
}

/// The processes with a link in /proc/PID/fd to one of `targets`. No link is followed, because its file system may hang.
pub fn of(targets: &[PathBuf]) -> Vec<Process> {
    let holder = |entry: fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let mut files = fs::read_dir(entry.path().join("fd")).ok()?.flatten();
        files.find(|it| fs::read_link(it.path()).is_ok_and(|it| targets.contains(&it)))?;
        let name = fs::read(entry.path().join("comm")).ok()?;
        let name = String::from_utf8_lossy(&name).trim_end().to_owned();
        Some(Process { pid, name })
    };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter_map(holder).collect()
}
