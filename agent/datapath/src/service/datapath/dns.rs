//! Attaches the `sk_lookup` program that steers cluster DNS to the agent's sockets.

use std::fs::{self, File};
use std::os::fd::BorrowedFd;

use aya::maps::SockMap;
use aya::programs::SkLookup;

use super::{DataPath, DataPathError, map_error, pin_error, pin_link, remove_pin};

pub(super) const MAP: &str = "DNS_SOCKETS";
const PROGRAM: &str = "steer_dns";

impl DataPath {
    /// Delivers port 53 of these sockets' address to them, in the caller's network namespace, until they are closed.
    pub(crate) fn steer_dns(
        &self,
        udp: BorrowedFd<'_>,
        tcp: BorrowedFd<'_>,
    ) -> Result<(), DataPathError> {
        let ebpf = &mut self.inner.loaded.lock().ebpf;
        let name = MAP;
        let sockets = ebpf.map_mut(name).ok_or(DataPathError::Missing(name))?;
        SockMap::try_from(sockets)
            .and_then(|mut sockets| {
                sockets.set(0, &udp, 0)?;
                sockets.set(1, &tcp, 0)
            })
            .map_err(|source| map_error(name, source))?;

        let name = PROGRAM;
        let program: &mut SkLookup = ebpf
            .program_mut(name)
            .and_then(|program| program.try_into().ok())
            .ok_or(DataPathError::Missing(name))?;
        if program.fd().is_err() {
            program
                .load()
                .map_err(|source| DataPathError::LoadProgram {
                    name,
                    source: Box::new(source),
                })?;
        }
        let netns = File::open("/proc/thread-self/ns/net").map_err(DataPathError::Namespace)?;
        let link = program
            .attach(netns)
            .and_then(|id| program.take_link(id))
            .map_err(|source| DataPathError::Attach {
                name,
                target: "the network namespace".to_owned(),
                source: Box::new(source),
            })?;
        // The previous agent's link serves until the rename.
        let (next, pin) = (self.link_pin("dns-next"), self.link_pin("dns"));
        remove_pin(&next)?;
        pin_link(link.into(), &next)?;
        fs::rename(next, &pin).map_err(|source| pin_error(&pin, source))
    }
}
