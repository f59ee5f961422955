//! IP packets that no ordinary socket sends: stray TCP segments, and single fragments. Pure.

use std::net::{IpAddr, SocketAddr};

use anyhow::Result;

pub(super) const FIN: u8 = 0x01;
pub(super) const SYN: u8 = 0x02;
pub(super) const RST: u8 = 0x04;
pub(super) const ACK: u8 = 0x10;
const TCP: u8 = 6;
const UDP: u8 = 17;
const FRAGMENT_HEADER: u8 = 44;
const FRAGMENT_BYTES: usize = 1200;
const HOPS: u8 = 64;

/// The source and the destination.
pub(super) type Tuple = [SocketAddr; 2];

/// A segment with fixed sequence numbers. Those of a connection are random, so its window almost never has these.
pub(super) fn stray(tuple: Tuple, flags: u8) -> Result<Vec<u8>> {
    let header = [&[0x55; 8][..], &[0x50, flags, 1, 0, 0, 0, 0, 0]].concat();
    ip(tuple, TCP, [0; 4], &transport(tuple, TCP, &header, 16)?)
}

/// The fragments of a datagram, in order.
pub(super) fn fragments(tuple: Tuple, id: u16, data: &[u8]) -> Result<Vec<Vec<u8>>> {
    let length = u16::try_from(8 + data.len())?.to_be_bytes();
    let datagram = transport(tuple, UDP, &[&length, &[0, 0], data].concat(), 6)?;
    let id = id.to_be_bytes();
    let fragment = |(index, part): (usize, &[u8])| {
        let offset = u16::try_from(index * FRAGMENT_BYTES)?;
        let more = u16::from(usize::from(offset) + part.len() < datagram.len());
        if tuple[0].is_ipv4() {
            let [high, low] = ((more << 13) | (offset / 8)).to_be_bytes();
            return ip(tuple, UDP, [id[0], id[1], high, low], part);
        }
        let payload = [&[UDP, 0], &(offset | more).to_be_bytes(), &id, &id, part].concat();
        ip(tuple, FRAGMENT_HEADER, [0; 4], &payload)
    };
    datagram
        .chunks(FRAGMENT_BYTES)
        .enumerate()
        .map(fragment)
        .collect()
}

fn addresses(tuple: Tuple) -> Vec<u8> {
    let octets = |it: SocketAddr| match it.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    tuple.map(octets).concat()
}

/// The ports, followed by `rest`, with the checksum filled in.
fn transport(tuple: Tuple, protocol: u8, rest: &[u8], checksum_at: usize) -> Result<Vec<u8>> {
    let mut bytes = tuple.map(|it| it.port().to_be_bytes()).concat();
    bytes.extend(rest);
    let summed = addresses(tuple).into_iter().chain(bytes.iter().copied());
    let words = summed
        .zip([256, 1].into_iter().cycle())
        .map(|(byte, weight)| usize::from(byte) * weight);
    let sum = words.sum::<usize>() + usize::from(protocol) + bytes.len();
    let checksum = !u16::try_from(sum % 0xffff)?;
    bytes[checksum_at..][..2].copy_from_slice(&checksum.to_be_bytes());
    Ok(bytes)
}

/// `fragment` is the second word of an IPv4 header, whose length and checksum the kernel fills in.
fn ip(tuple: Tuple, protocol: u8, fragment: [u8; 4], payload: &[u8]) -> Result<Vec<u8>> {
    let [high, low] = u16::try_from(payload.len())?.to_be_bytes();
    let header = if tuple[0].is_ipv4() {
        [[0x45, 0, 0, 0], fragment, [HOPS, protocol, 0, 0]].concat()
    } else {
        vec![0x60, 0, 0, 0, high, low, protocol, HOPS]
    };
    Ok([&header, &addresses(tuple), payload].concat())
}
