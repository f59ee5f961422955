//! The kernel, the operating system and the running instance, as `/proc` shows them.

use std::path::{Path, PathBuf};

use crate::node;

/// The kernel's command line is not among them: it can hold credentials.
const FILES: [&str; 8] = [
    "/proc/version",
    "/etc/os-release",
    "/sys/fs/cgroup/cgroup.controllers",
    "/proc/loadavg",
    "/proc/pressure/cpu",
    "/proc/pressure/io",
    "/proc/pressure/memory",
    "/proc/meminfo",
];

pub(super) fn describe() -> String {
    let cpus = std::thread::available_parallelism().map_or(0, usize::from);
    let mut sections = vec![format!("{}, {cpus} CPUs\n", std::env::consts::ARCH)];
    for file in FILES {
        let text = std::fs::read_to_string(file).unwrap_or_else(|error| format!("{error}\n"));
        sections.push(format!("# {file}\n{text}"));
    }
    sections.join("\n")
}

/// The running instance. It need not respond.
#[derive(Default)]
pub(crate) struct Process {
    pub(crate) data_dir: PathBuf,
    /// Its `--config`.
    pub(crate) config: Option<PathBuf>,
    /// Its standard error, if that is a file.
    pub(super) log: Option<PathBuf>,
    /// Each as `NAME=VALUE`.
    pub(super) environment: Vec<String>,
}

impl Process {
    pub(crate) fn find(run_dir: &Path) -> Option<Self> {
        let holder = node::holder(run_dir)?;
        let dir = PathBuf::from(format!("/proc/{}", holder.pid));
        let list = |name: &str| -> Vec<String> {
            let bytes = std::fs::read(dir.join(name)).unwrap_or_default();
            let text = String::from_utf8_lossy(&bytes);
            text.split('\0').map(str::to_owned).collect()
        };
        let args = list("cmdline");
        let config = args.windows(2).find_map(|pair| match pair[0].as_str() {
            "--config" => Some(pair[1].as_str()),
            other => other.strip_prefix("--config="),
        });
        Some(Self {
            data_dir: holder.data_dir,
            config: config.map(|file| dir.join("cwd").join(file)),
            log: Some(dir.join("fd/2")).filter(|it| it.is_file()),
            environment: list("environ"),
        })
    }
}
