//! The XDP program on the link with the node's address. Without it, the TC programs do the same work.
//!
//! Most drivers reset their link when a program is attached or detached, and the host then loses addresses and routes. If
//! the attachment followed those, it would never settle. So the program stays on its first link until that link is
//! deleted, `xdp` is `off` or the node is taken down. While it must not forward, a map entry pauses it.

use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::{fmt, io};

use aya::Ebpf;
use aya::maps::{Array, MapData};
use aya::programs::links::FdLink;
use aya::programs::{ProgramError, Xdp};
use aya::sys::SyscallError;
use pintle_ebpf_abi::{map, program};
use pintle_proto::admin::{Check, Health};
use pintle_util::error::chain;
use pintle_view::health::check;

use super::ServiceConfig;
use super::driver::{Driver, describe};
use super::error::DataPathError;
use super::pins::{link_error, pin_error, pin_link, remove_pin, replace_program};
use crate::links::{HostLink, XdpMode};
use crate::sys::bpf;

/// The name of the BPF link's pin.
pub(super) const PIN: &str = "uplink-xdp";

/// The link on which the program could forward.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) link: &'a HostLink,
    /// Whether a Service has external clients and backends on other nodes.
    pub(super) is_needed: bool,
    /// XDP would bypass the egress program that redirects to WireGuard.
    pub(super) has_wireguard: bool,
}

/// What XDP does on the target.
pub(super) enum Outcome {
    Unneeded,
    Forwarding,
    /// TC forwards, for this reason.
    Hindered(String),
}

/// Owns the pinned BPF link.
pub(super) struct Attachment {
    mode: XdpMode,
    pin: PathBuf,
    paused: Array<MapData, u32>,
    /// The program that this process has put on the link. Some drivers restart their queues for a replacement too.
    running: Option<&'static str>,
    /// Why a driver rejected the program, by interface index and MTU. A failed attempt may also reset the link.
    rejections: BTreeMap<(u32, u32), String>,
}

impl fmt::Debug for Attachment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Attachment").finish_non_exhaustive()
    }
}

impl Attachment {
    pub(super) fn new(config: &ServiceConfig, paused: Array<MapData, u32>) -> Self {
        Self {
            mode: config.xdp,
            pin: config.bpffs_dir.join("links").join(PIN),
            paused,
            running: None,
            rejections: BTreeMap::new(),
        }
    }

    /// Attaches, adopts, pauses or resumes the program.
    pub(super) fn reconcile(
        &mut self,
        ebpf: &mut Ebpf,
        target: Option<Target<'_>>,
    ) -> Result<Outcome, DataPathError> {
        if let Some(index) = self.interface()?.filter(|_| self.mode != XdpMode::Off) {
            return self.update(ebpf, index, target);
        }
        remove_pin(&self.pin)?;
        let is_wanted =
            |it: &Target<'_>| self.mode == XdpMode::On || it.is_needed && !it.has_wireguard;
        let Some(Target { link, .. }) = target.filter(is_wanted) else {
            return Ok(Outcome::Unneeded);
        };
        match self.attach(ebpf, link)? {
            Some(reason) => Ok(Outcome::Hindered(reason)),
            None => self.update(ebpf, link.index, target),
        }
    }

    /// The index of the interface that has the program.
    fn interface(&self) -> Result<Option<u32>, DataPathError> {
        match bpf::obj_get(&self.pin).and_then(|link| bpf::link_ifindex(link.as_fd())) {
            Ok(index) => Ok((index != 0).then_some(index)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(pin_error(&self.pin, error)),
        }
    }

    /// Attaches the program in its paused state, or returns why it cannot.
    fn attach(
        &mut self,
        ebpf: &mut Ebpf,
        link: &HostLink,
    ) -> Result<Option<String>, DataPathError> {
        let name = match Driver::permitted(self.mode, link) {
            Ok(driver) => program_for(driver),
            Err(hindrance) => return Ok(Some(chain(&hindrance))),
        };
        let key = (link.index, link.mtu);
        if let Some(reason) = self.rejections.get(&key) {
            return Ok(Some(reason.clone()));
        }
        self.set_paused(true)?;
        let program = load(ebpf, name)?;
        let id = program.attach(link.index, aya::programs::XdpMode::Driver);
        let reason = match id.and_then(|id| program.take_link(id)) {
            Ok(attached) => {
                let attached = FdLink::try_from(attached).map_err(|it| link_error(&self.pin, it));
                let Err(error) = attached.and_then(|it| pin_link(it, &self.pin)) else {
                    self.running = Some(name);
                    return Ok(None);
                };
                chain(&error)
            }
            Err(error) => match os_error(&error) {
                // The driver was not called, so a later attempt is harmless.
                Some(libc::EBUSY | libc::EEXIST) => {
                    return Ok(Some("another XDP program is attached to it".to_owned()));
                }
                Some(libc::EOPNOTSUPP) => "its driver does not support XDP".to_owned(),
                _ => format!("its driver rejected the XDP program: {}", chain(&error)),
            },
        };
        self.rejections.insert(key, reason.clone());
        Ok(Some(reason))
    }

    /// Pauses or resumes the program on this interface, and replaces that of an earlier process in place.
    fn update(
        &mut self,
        ebpf: &mut Ebpf,
        index: u32,
        target: Option<Target<'_>>,
    ) -> Result<Outcome, DataPathError> {
        let driver = Driver::of(index);
        let outcome = match (target, &driver) {
            (None, _) => Outcome::Unneeded,
            (Some(it), _) if it.link.index != index => Outcome::Hindered(
                "the XDP program stays on the node's previous interface".to_owned(),
            ),
            (Some(it), _) if it.has_wireguard => Outcome::Hindered("WireGuard is on".to_owned()),
            (_, Err(hindrance)) => Outcome::Hindered(chain(hindrance)),
            (_, Ok(_)) => Outcome::Forwarding,
        };
        self.set_paused(!matches!(outcome, Outcome::Forwarding))?;
        let name = driver.map_or(self.running.unwrap_or(program::UPLINK_XDP), program_for);
        if self.running != Some(name) {
            let fd = load(ebpf, name)?.fd().map_err(|it| load_error(name, it))?;
            if !replace_program(&self.pin, fd.as_fd())? {
                return Ok(Outcome::Unneeded);
            }
            self.running = Some(name);
        }
        Ok(outcome)
    }

    fn set_paused(&mut self, is_paused: bool) -> Result<(), DataPathError> {
        let written = self.paused.set(0, &u32::from(is_paused), 0);
        written.map_err(|source| DataPathError::Map {
            map: map::XDP_PAUSED,
            source: Box::new(source),
        })
    }
}

fn program_for(driver: Driver) -> &'static str {
    match driver {
        Driver::Card => program::UPLINK_XDP,
        Driver::Veth => program::UPLINK_XDP_VETH,
    }
}

/// Loads a program at its first use, which most nodes never reach.
fn load<'a>(ebpf: &'a mut Ebpf, name: &'static str) -> Result<&'a mut Xdp, DataPathError> {
    let program: &mut Xdp = ebpf
        .program_mut(name)
        .and_then(|program| program.try_into().ok())
        .ok_or(DataPathError::Missing(name))?;
    if program.fd().is_err() {
        program.load().map_err(|it| load_error(name, it))?;
    }
    Ok(program)
}

fn load_error(name: &'static str, source: ProgramError) -> DataPathError {
    DataPathError::LoadProgram {
        name,
        source: Box::new(source),
    }
}

fn os_error(error: &ProgramError) -> Option<i32> {
    match error {
        ProgramError::SyscallError(SyscallError { io_error, .. }) => io_error.raw_os_error(),
        _ => None,
    }
}

/// What a first start would do on the link with the node's address. Changes nothing.
pub fn xdp_check(mode: XdpMode, link: &HostLink) -> Check {
    let (name, mut health, mut hint) = (&link.name, Health::Ok, "");
    let detail = match Driver::permitted(mode, link) {
        Ok(Driver::Veth) => format!("{name} can use XDP, which is harmless with the driver veth"),
        Ok(Driver::Card) => format!(
            "{name} gets the XDP program at startup, which may reset the link once with {}",
            describe(link)
        ),
        Err(hindrance) => {
            if mode == XdpMode::On {
                (health, hint) = (
                    Health::Degraded,
                    "remove the cause, or the setting `xdp: on`",
                );
            }
            format!("{name} uses TC: {}", chain(&hindrance))
        }
    };
    check("data path", "XDP", health, detail, hint)
}
