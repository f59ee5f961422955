//! The errors of the BPF data path.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use aya::EbpfError;
use aya::maps::MapError;
use aya::programs::ProgramError;
use aya::sys::SyscallError;

/// Why there is no data path, or why a change did not get into it.
#[derive(Debug, thiserror::Error)]
pub enum DataPathError {
    /// bpffs is not mounted and cannot be.
    #[error("failed to mount bpffs at {path}; hint: `pintle` needs to run as root")]
    Mount {
        /// The mount point.
        path: PathBuf,
        /// What the kernel said.
        source: io::Error,
    },
    /// A directory for pins cannot be made.
    #[error("failed to create {path} for pinned BPF objects")]
    CreateDirectory {
        /// The directory.
        path: PathBuf,
        /// What the kernel said.
        source: io::Error,
    },
    /// A pin cannot be removed.
    #[error("failed to remove {path}")]
    RemovePin {
        /// The pin.
        path: PathBuf,
        /// What the kernel said.
        source: io::Error,
    },
    /// The kernel does not take the object.
    #[error("failed to load the BPF programs; hint: Linux 6.1 or newer is required")]
    Load(#[source] Box<EbpfError>),
    /// The thread that loads it has panicked.
    #[error("failed to wait for the BPF programs")]
    Loader(#[source] tokio::task::JoinError),
    /// The object lacks a program or map that this program knows.
    #[error(
        "the BPF object embedded in `pintle` is out of date: `{0}` is missing; hint: rebuild with `cargo xtask build`"
    )]
    Missing(&'static str),
    /// The kernel does not take one program.
    #[error("failed to load the BPF program `{name}`")]
    LoadProgram {
        /// Its name.
        name: &'static str,
        /// What the kernel said.
        source: Box<ProgramError>,
    },
    /// The cgroup to attach to cannot be opened.
    #[error("failed to open the cgroup {path}; hint: cgroup v2 must be mounted")]
    OpenCgroup {
        /// Its directory.
        path: PathBuf,
        /// What the kernel said.
        source: io::Error,
    },
    /// A program cannot be attached.
    #[error("failed to attach the BPF program `{name}` to {target}")]
    Attach {
        /// Its name.
        name: &'static str,
        /// The cgroup or interface.
        target: String,
        /// What the kernel said.
        source: Box<ProgramError>,
    },
    /// A link or map cannot be pinned.
    #[error("failed to pin a BPF object at {path}")]
    Pin {
        /// The pin.
        path: PathBuf,
        /// What the kernel said.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A pinned link cannot be opened or given another program.
    #[error("failed to replace the program of the BPF link {path}")]
    ReplaceLink {
        /// The pin.
        path: PathBuf,
        /// What the kernel said.
        source: io::Error,
    },
    /// The network namespace cannot be identified.
    #[error("failed to identify the network namespace")]
    Namespace(#[source] io::Error),
    /// The monotonic clock cannot be read.
    #[error("failed to read the monotonic clock")]
    Clock(#[source] io::Error),
    /// The kernel refuses the table of `hostFirewall`.
    #[error(
        "failed to update the nftables table of `hostFirewall`; hint: it needs the kernel's nft_nat, nft_ct, nft_numgen and conntrack zones"
    )]
    FirewallTable(#[source] io::Error),
    /// Two backends have the same hash there.
    #[error(
        "new external connections to {backend} are dropped: it has the same key as {holder} in the nftables table of `hostFirewall`; hint: recreate either pod"
    )]
    FirewallKey {
        /// The one that is not in the table.
        backend: SocketAddr,
        /// The one that is.
        holder: SocketAddr,
    },
    /// A map has no room for another entry.
    #[error(
        "the BPF map {map} is full: existing entries keep working, and new entries are refused; hint: raise `dataPathMemory` and restart the agent"
    )]
    MapFull {
        /// Its name.
        map: &'static str,
    },
    /// A map cannot be read or written.
    #[error("failed to access the BPF map {map}")]
    Map {
        /// Its name.
        map: &'static str,
        /// What the kernel said.
        source: Box<MapError>,
    },
}

pub(super) fn os_error(error: &MapError) -> Option<i32> {
    match error {
        MapError::SyscallError(SyscallError { io_error, .. }) | MapError::IoError(io_error) => {
            io_error.raw_os_error()
        }
        _ => None,
    }
}

pub(super) fn is_not_found(error: &MapError) -> bool {
    matches!(error, MapError::KeyNotFound) || os_error(error) == Some(libc::ENOENT)
}
