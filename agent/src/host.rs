//! Facts of the machine, read from the kernel.

pub(crate) mod anonymous;
pub(crate) mod controllers;
pub mod holders;

use std::net::IpAddr;
use std::path::Path;

use pintle_util::procfs::meminfo;

/// What the machine is; read once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostInfo {
    /// Number of CPUs.
    pub cpus: u64,
    /// Memory in bytes.
    pub memory: u64,
    /// Swap space in bytes.
    pub swap: u64,
    /// Size of the file system of the data directory, in bytes.
    pub disk: u64,
    /// `uname -r`.
    pub kernel: String,
    /// Whether pods can have user namespaces, for which their tmpfs volumes must be idmapped.
    pub has_user_namespaces: bool,
    /// Whether the agent itself runs in a user namespace.
    pub is_in_user_namespace: bool,
    /// `PRETTY_NAME` of os-release.
    pub os_image: String,
    /// Go's name of the architecture.
    pub architecture: String,
    /// /etc/machine-id.
    pub machine_id: String,
    /// UUID of the board.
    pub system_uuid: String,
    /// Id of this boot.
    pub boot_id: String,
    /// Addresses, the primary one first.
    pub addresses: Vec<IpAddr>,
    /// Host name.
    pub hostname: String,
}

/// Whether a `uid_map` is not that of the initial user namespace. A kernel without user namespaces has none.
fn is_remapped(uid_map: &str) -> bool {
    !uid_map.is_empty() && !uid_map.split_whitespace().eq(["0", "0", "4294967295"])
}

impl HostInfo {
    /// Looks at the machine.
    pub fn read(data_dir: &Path, address: IpAddr) -> Self {
        let uname = rustix::system::uname();
        let file = |path: &str| {
            std::fs::read_to_string(path)
                .unwrap_or_default()
                .trim()
                .to_owned()
        };
        let text = |value: &std::ffi::CStr| value.to_string_lossy().into_owned();
        let machine = text(uname.machine());
        Self {
            cpus: cpus(&file("/proc/cpuinfo")),
            memory: memory(),
            swap: meminfo().map_or(0, |memory| memory.swap_total),
            disk: disk(data_dir).map_or(0, |(total, _)| total),
            kernel: text(uname.release()),
            has_user_namespaces: crate::sys::idmap::probe("tmpfs").is_ok(),
            is_in_user_namespace: is_remapped(&file("/proc/self/uid_map")),
            os_image: os_name(&file("/etc/os-release")),
            architecture: match machine.as_str() {
                "x86_64" => "amd64".to_owned(),
                "aarch64" => "arm64".to_owned(),
                _ => machine,
            },
            machine_id: file("/etc/machine-id"),
            // As in cAdvisor, a board without DMI, such as a Raspberry Pi, reports its machine ID.
            system_uuid: ["/sys/class/dmi/id/product_uuid", "/etc/machine-id"]
                .into_iter()
                .map(file)
                .find(|it| !it.is_empty())
                .unwrap_or_default(),
            boot_id: file("/proc/sys/kernel/random/boot_id"),
            addresses: vec![address],
            hostname: text(uname.nodename()),
        }
    }
}

/// Bytes of memory that the machine has.
pub fn memory() -> u64 {
    meminfo().map_or(0, |memory| memory.mem_total)
}

/// How many processes and threads the machine can have.
pub(crate) fn task_limit() -> Option<u64> {
    let read = |name| {
        let text = std::fs::read_to_string(Path::new("/proc/sys/kernel").join(name)).ok()?;
        text.trim().parse().ok()
    };
    ["pid_max", "threads-max"]
        .into_iter()
        .filter_map(read)
        .min()
}

fn cpus(cpuinfo: &str) -> u64 {
    let listed = cpuinfo
        .lines()
        .filter(|line| line.starts_with("processor"))
        .count();
    u64::try_from(listed.max(1)).unwrap_or(1)
}

/// Size and free bytes of the file system of a path.
pub(super) fn disk(path: &Path) -> Option<(u64, u64)> {
    let info = rustix::fs::statvfs(path).ok()?;
    Some((info.f_blocks * info.f_frsize, info.f_bavail * info.f_frsize))
}

fn os_name(release: &str) -> String {
    release
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="))
        .map_or_else(
            || "Linux".to_owned(),
            |name| name.trim_matches('"').to_owned(),
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_initial_user_namespace_maps_every_id() {
        assert!(!is_remapped("0          0 4294967295") && !is_remapped(""));
        assert!(is_remapped("0 1000 1\n1 100000 65536"));
    }

    #[test]
    fn texts() {
        assert_eq!(cpus("processor\t: 0\nmodel: x\nprocessor\t: 1\n"), 2);
        assert_eq!(cpus(""), 1);
        assert_eq!(os_name("NAME=x\nPRETTY_NAME=\"Debian 12\"\n"), "Debian 12");
    }
}
