//! Keeps the verified programs pinned, so that a restart needs no verifier.
//!
//! ```text
//! <bpffs_dir>/programs/<digest>/pod_egress connect4 …
//! <bpffs_dir>/programs/<digest>/maps/SAMPLES PER_CPU …    maps that belong to these programs alone
//! ```
//!
//! The digest covers the build and all that is compiled in. A program also holds the maps that it was loaded with, which a
//! resize or another release may have replaced since. So the programs are used only if all are there, and if the kernel
//! says that each of their maps is the pinned one. That also rejects what a crash left half pinned or half removed.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use aya::Ebpf;
use aya::maps::MapInfo;
use aya::programs::{
    CgroupSock, CgroupSockAddr, CgroupSockAddrAttachType, CgroupSockAttachType, Program,
    ProgramError, ProgramInfo, SchedClassifier,
};
use pintle_ebpf_abi::map;
use sha2::{Digest as _, Sha256};

use super::{DataPathError, bpffs, dns, pin_error, pins};

/// Releases take a directory that starts with `v` for the maps of another version.
pub(super) const DIRECTORY: &str = "programs";
const MAPS: &str = "maps";
/// Each process creates its own. No pinned program uses them, except in a build with logging, which is never reused.
const PER_PROCESS: [&str; 5] = [dns::MAP, map::XDP_PAUSED, "WAYS", "UPDATE", "AYA_LOGS"];
/// They take effect when a program is loaded.
const JIT_SETTINGS: [&str; 2] = [
    "/proc/sys/net/core/bpf_jit_enable",
    "/proc/sys/net/core/bpf_jit_harden",
];

/// Where this build pins its programs for these settings.
pub(super) struct PinnedPrograms<'a> {
    bpffs_dir: &'a Path,
    directory: PathBuf,
    names: &'a [&'static str],
}

impl<'a> PinnedPrograms<'a> {
    pub(super) fn new(
        bpffs_dir: &'a Path,
        names: &'a [&'static str],
        object: &[u8],
        globals: &[(&str, Vec<u8>)],
    ) -> Self {
        // The binary has the loader, which edits the object.
        let binary = fs::metadata("/proc/self/exe").ok();
        let binary = binary.map(|file| (file.len(), file.mtime(), file.mtime_nsec()));
        let version = env!("CARGO_PKG_VERSION");
        let jit = JIT_SETTINGS.map(|path| fs::read(path).ok());
        let digest = Sha256::new()
            .chain_update(format!("{version} {binary:?} {jit:?} {globals:?}"))
            .chain_update(object)
            .finalize();
        Self {
            bpffs_dir,
            directory: bpffs_dir.join(DIRECTORY).join(hex::encode(digest)),
            names,
        }
    }

    /// The maps that the loader must take from here, by name.
    pub(super) fn own_maps(&self) -> Vec<(String, PathBuf)> {
        pins::named(&self.directory.join(MAPS)).collect()
    }

    /// Whether all programs are pinned, and use only the maps that the loader has opened.
    pub(super) fn are_usable(&self, ebpf: &Ebpf) -> bool {
        if !self.directory.exists() {
            return false;
        }
        let id = |name: &str| {
            let own = || MapInfo::from_pin(self.directory.join(MAPS).join(name));
            let map = MapInfo::from_pin(pins::of(self.bpffs_dir, name)).or_else(|_| own());
            Some(map.ok()?.id())
        };
        let opened: HashSet<u32> = ebpf.maps().filter_map(|(name, _)| id(name)).collect();
        // The constants are frozen, and part of the digest.
        let is_constant = |id| MapInfo::from_id(id).is_ok_and(|map| map.name() == b".rodata");
        self.names.iter().all(|name| {
            let maps = ProgramInfo::from_pin(self.directory.join(name));
            let Ok(Some(maps)) = maps.and_then(|program| program.map_ids()) else {
                return false;
            };
            maps.into_iter()
                .all(|id| opened.contains(&id) || is_constant(id))
        })
    }

    /// Pins the programs that were just loaded, in place of all others. Links keep the programs that they run.
    pub(super) fn replace(&self, ebpf: &mut Ebpf) -> Result<(), DataPathError> {
        bpffs::remove(&self.bpffs_dir.join(DIRECTORY))?;
        let maps = self.directory.join(MAPS);
        pins::create_directory(&maps)?;
        for (name, map) in ebpf.maps() {
            let is_section = name.starts_with('.');
            if is_section || PER_PROCESS.contains(&name) || pins::of(self.bpffs_dir, name).exists()
            {
                continue;
            }
            let pin = maps.join(name);
            map.pin(&pin).map_err(|source| pin_error(&pin, source))?;
        }
        self.add(ebpf)
    }

    /// Pins the programs that were just loaded, beside others that use the same maps.
    pub(super) fn add(&self, ebpf: &mut Ebpf) -> Result<(), DataPathError> {
        for &name in self.names {
            let program = ebpf.program_mut(name).ok_or(DataPathError::Missing(name))?;
            let pin = self.directory.join(name);
            program
                .pin(&pin)
                .map_err(|source| pin_error(&pin, source))?;
        }
        Ok(())
    }

    /// Puts handles to the pinned programs in place of aya's own, which keep up to 150 KiB of instructions each.
    pub(super) fn open(&self, ebpf: &mut Ebpf) -> Result<(), DataPathError> {
        for &name in self.names {
            let program = ebpf.program_mut(name).ok_or(DataPathError::Missing(name))?;
            let pinned = from_pin(name, &self.directory.join(name));
            *program = pinned.map_err(|source| DataPathError::LoadProgram {
                name,
                source: Box::new(source),
            })?;
        }
        Ok(())
    }
}

/// The kernel does not report the hook that a program was loaded for. It refuses a link to any other.
fn from_pin(name: &str, pin: &Path) -> Result<Program, ProgramError> {
    use CgroupSockAddrAttachType as Hook;
    let socket = |hook| CgroupSock::from_pin(pin, hook).map(Program::CgroupSock);
    let address = |hook| CgroupSockAddr::from_pin(pin, hook).map(Program::CgroupSockAddr);
    match name {
        "sock_create" => socket(CgroupSockAttachType::SockCreate),
        "sock_release" => socket(CgroupSockAttachType::SockRelease),
        "connect4" => address(Hook::Connect4),
        "connect6" => address(Hook::Connect6),
        "sendmsg4" => address(Hook::UDPSendMsg4),
        "sendmsg6" => address(Hook::UDPSendMsg6),
        "recvmsg4" => address(Hook::UDPRecvMsg4),
        "recvmsg6" => address(Hook::UDPRecvMsg6),
        "getpeername4" => address(Hook::GetPeerName4),
        "getpeername6" => address(Hook::GetPeerName6),
        _ => SchedClassifier::from_pin(pin).map(Program::SchedClassifier),
    }
}
