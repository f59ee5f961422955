//! The uplink's program in the interface's driver (XDP), where that runs any.
//!
//! Watches nothing. Changes one pinned link; another's program on the interface is left alone. Without
//! it the uplink's other programs do the same at a higher price, so that it is missing is told, and no
//! error. Who reacts next: the driver, which runs the program.

use std::os::fd::AsFd;
use std::path::Path;

use aya::Ebpf;
use aya::programs::links::FdLink;
use aya::programs::{ProgramError, Xdp, XdpMode};
use aya::sys::SyscallError;
use pintle_ebpf_abi::program;
use pintle_util::error;

use super::driver::Driver;
use super::error::DataPathError;
use super::pins::{link_error, pin_link, remove_pin, replace_program, tcx_ifindex};

/// Puts the program in place, or says why the interface has to do without.
pub(super) fn attach(
    ebpf: &mut Ebpf,
    ifindex: u32,
    pin: &Path,
) -> Result<Option<String>, DataPathError> {
    let name = match Driver::of(ifindex) {
        Ok(Driver::Card) => program::UPLINK_XDP,
        Ok(Driver::Veth) => program::UPLINK_XDP_VETH,
        Err(hindrance) => {
            remove_pin(pin)?;
            return Ok(Some(error::chain(&hindrance)));
        }
    };
    let program: &mut Xdp = ebpf
        .program_mut(name)
        .and_then(|program| program.try_into().ok())
        .ok_or(DataPathError::Missing(name))?;
    let load_error = |source| DataPathError::LoadProgram {
        name,
        source: Box::new(source),
    };
    // Not before it is needed: on most nodes that is never.
    if program.fd().is_err() {
        program.load().map_err(load_error)?;
    }
    if pin.exists() {
        let fd = program.fd().map_err(load_error)?;
        if tcx_ifindex(pin) == Some(ifindex) && replace_program(pin, fd.as_fd())? {
            return Ok(None);
        }
        remove_pin(pin)?;
    }
    let id = program.attach_to_if_index(ifindex, XdpMode::Driver);
    let link = match id.and_then(|id| program.take_link(id)) {
        Ok(link) => link,
        Err(error) => return Ok(Some(refusal(&error))),
    };
    let link: FdLink = link.try_into().map_err(|source| link_error(pin, source))?;
    pin_link(link, pin)?;
    Ok(None)
}

/// Why the kernel does not take the program.
fn refusal(error: &ProgramError) -> String {
    let code = match error {
        ProgramError::SyscallError(SyscallError { io_error, .. }) => io_error.raw_os_error(),
        _ => None,
    };
    match code {
        Some(libc::EBUSY) => "another XDP program is attached to it".to_owned(),
        Some(libc::EOPNOTSUPP) => "its driver does not support XDP".to_owned(),
        _ => format!(
            "its driver rejected the XDP program: {}",
            error::chain(error)
        ),
    }
}
