//! Programs on the packets of an interface: TCX links, clsact filters before Linux 6.6, and what netkit has of its
//! own.
//!
//! Watches nothing. Changes what runs on an interface, and the pins by which a later agent finds it.
//! Who reacts next: the kernel, which runs the programs.

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use aya::Ebpf;
use aya::programs::links::FdLink;
use aya::programs::tc::{
    NlOptions, SchedClassifierLink, TcAttach, TcAttachType, TcError, TcHandle, qdisc_add_clsact,
};
use aya::programs::{LinkOrder, ProgramError, SchedClassifier};

use super::error::DataPathError;
use super::pins::{link_error, pin_error, pin_link, remove_pin, replace_program, tcx_ifindex};
use crate::sys::bpf;

/// Beginning of the names of what is pinned for an uplink with clsact filters.
const CLSACT: &str = "clsact-";

/// A program on the way of an interface's packets.
pub(super) struct Hook<'a> {
    pub(super) program: &'static str,
    pub(super) interface: &'a str,
    pub(super) direction: TcAttachType,
}

/// Of the one clsact filter per direction.
const PRIORITY: u16 = 1;
const HANDLE: TcHandle = TcHandle::new(0, 1);

/// Whether the kernel has TCX (Linux 6.6, `CONFIG_NET_XGRESS`): only then it says what is on an interface by it.
pub fn has_tcx() -> bool {
    SchedClassifier::query_tcx(c"lo", TcAttachType::Ingress).is_ok()
}

impl Hook<'_> {
    fn error(&self, source: ProgramError) -> DataPathError {
        DataPathError::Attach {
            name: self.program,
            target: self.interface.to_owned(),
            source: Box::new(source),
        }
    }

    fn index(&self) -> Result<u32, DataPathError> {
        let index = nix::net::if_::if_nametoindex(self.interface);
        index.map_err(|errno| self.error(TcError::IoError(errno.into()).into()))
    }

    /// A pinned link, which goes on without an agent and gets the new program in one step.
    pub(super) fn attach_tcx(
        &self,
        ebpf: &mut Ebpf,
        ifindex: u32,
        pin: &Path,
    ) -> Result<(), DataPathError> {
        let program = classifier(ebpf, self.program)?;
        if pin.exists() {
            let fd = program.fd().map_err(|source| self.error(source))?;
            if tcx_ifindex(pin) == Some(ifindex) && replace_program(pin, fd.as_fd())? {
                return Ok(());
            }
            // The interface it was for is gone, or another one has its name now.
            remove_pin(pin)?;
        }
        let tcx = TcAttach::Tcx {
            attach_type: self.direction,
            order: LinkOrder::default(),
        };
        let id = program.attach(self.index()?, tcx);
        let link = id.and_then(|id| program.take_link(id));
        let link = link.map_err(|source| self.error(source))?;
        let link: FdLink = link.try_into().map_err(|source| link_error(pin, source))?;
        pin_link(link, pin)
    }

    /// The same for what comes in by netkit from the other end, where the program runs before that is queued.
    /// A pair that is made anew has nothing of the one before, so a link that is still on one is on this one.
    pub(super) fn attach_netkit(
        &self,
        ebpf: &mut Ebpf,
        ifindex: u32,
        pin: &Path,
    ) -> Result<(), DataPathError> {
        let program = classifier(ebpf, self.program)?;
        let fd = program.fd().map_err(|source| self.error(source))?;
        if pin.exists() && replace_program(pin, fd.as_fd())? {
            return Ok(());
        }
        let link = bpf::link_netkit(fd.as_fd(), ifindex);
        let link = link.map_err(|source| self.error(source.into()))?;
        bpf::obj_pin(link.as_fd(), pin).map_err(|source| pin_error(pin, source))
    }

    /// clsact (before Linux 6.6): one filter of fixed priority and handle, replaced in place. It
    /// goes with the interface.
    pub(super) fn attach_clsact(&self, ebpf: &mut Ebpf) -> Result<(), DataPathError> {
        let program = classifier(ebpf, self.program)?;
        let index = self.index()?;
        // Fails when the qdisc is there already; if it is not, attaching says so.
        if let Err(error) = qdisc_add_clsact(index) {
            tracing::debug!(interface = self.interface, %error, "failed to add the clsact qdisc");
        }
        let id = match self.attached() {
            Some(existing) => program.attach_to_link(existing).ok(),
            None => None,
        };
        let id = match id {
            Some(id) => Ok(id),
            None => program.attach(
                index,
                TcAttach::Netlink {
                    parent: self.direction.into(),
                    options: NlOptions {
                        priority: PRIORITY,
                        handle: HANDLE,
                        classid: None,
                    },
                },
            ),
        };
        let link = id.and_then(|id| program.take_link(id));
        // Dropping the link would remove the filter.
        std::mem::forget(link.map_err(|source| self.error(source))?);
        Ok(())
    }

    /// Takes the filter off, if there is one.
    pub(super) fn detach_clsact(&self) {
        // Dropped, it is removed.
        drop(self.attached());
    }

    /// The filter that is there.
    fn attached(&self) -> Option<SchedClassifierLink> {
        let (index, parent) = (self.index().ok()?, self.direction.into());
        SchedClassifierLink::attached(index, parent, PRIORITY, HANDLE, None).ok()
    }
}

/// Removes the filters of uplinks other than `keep`, by index, which are known by their pins.
pub(super) fn remove_clsact(links: &Path, keep: impl Fn(u32) -> bool) -> Result<(), DataPathError> {
    for entry in std::fs::read_dir(links).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let ifindex = name.to_str().and_then(|name| name.strip_prefix(CLSACT));
        let Some(ifindex) = ifindex.and_then(|index| index.parse().ok()) else {
            continue;
        };
        if keep(ifindex) {
            continue;
        }
        let interface = nix::net::if_::if_indextoname(ifindex).ok();
        let interface = interface.and_then(|name| name.into_string().ok());
        for direction in [TcAttachType::Ingress, TcAttachType::Egress] {
            let hook = interface.as_deref().map(|interface| Hook {
                program: "",
                interface,
                direction,
            });
            if let Some(hook) = hook {
                hook.detach_clsact();
            }
        }
        remove_pin(&entry.path())?;
    }
    Ok(())
}

/// Where the filters of an uplink are noted, for [`remove_clsact`].
pub(super) fn clsact_mark(links: &Path, ifindex: u32) -> PathBuf {
    links.join(format!("{CLSACT}{ifindex}"))
}

/// Loads the program at its first use.
pub(super) fn classifier<'a>(
    ebpf: &'a mut Ebpf,
    name: &'static str,
) -> Result<&'a mut SchedClassifier, DataPathError> {
    let program = ebpf
        .program_mut(name)
        .and_then(|program| program.try_into().ok());
    let program: &mut SchedClassifier = program.ok_or(DataPathError::Missing(name))?;
    if program.fd().is_err() {
        program
            .load()
            .map_err(|source| DataPathError::LoadProgram {
                name,
                source: Box::new(source),
            })?;
    }
    Ok(program)
}
