//! Generic netlink, whose families have names and get their numbers at run time.

use std::ffi::CStr;
use std::io;

use rtnetlink::packet_core::NLM_F_ACK;
use rtnetlink::sys::Socket;

use super::raw;

/// Bytes of `struct genlmsghdr`.
pub(super) const HEADER: usize = 4;
/// The controller's family, command and attributes.
const CONTROL: u16 = 0x10;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

/// The number of a family; `ENOENT` if the kernel lacks it.
pub(crate) fn family(socket: &Socket, name: &CStr) -> io::Result<u16> {
    let name = (FAMILY_NAME, name.to_bytes_with_nul());
    query(socket, (CONTROL, GET_FAMILY), name, FAMILY_ID).map(u16::from_ne_bytes)
}

/// The payloads of the responses to a command with these encoded attributes.
pub(super) fn request(
    socket: &Socket,
    (family, command): (u16, u8),
    flags: u16,
    attributes: &[u8],
) -> io::Result<Vec<Vec<u8>>> {
    let header: [u8; HEADER] = [command, 1, 0, 0];
    raw::request(socket, family, flags, &[&header[..], attributes].concat())
}

/// Sends a command with one attribute, and returns one of the response.
pub(crate) fn query<const LENGTH: usize>(
    socket: &Socket,
    command: (u16, u8),
    (name, value): (u16, &[u8]),
    wanted: u16,
) -> io::Result<[u8; LENGTH]> {
    let responses = request(
        socket,
        command,
        NLM_F_ACK,
        &raw::encode_attribute(name, value)?,
    )?;
    let value = responses
        .first()
        .and_then(|it| raw::attribute(it, HEADER, wanted)?.try_into().ok());
    value.ok_or_else(|| io::ErrorKind::InvalidData.into())
}
