//! Tells a link that an IPv6 address has moved here (unsolicited neighbour advertisement, RFC 4861
//! section 7.2.6).

use std::net::Ipv6Addr;

use crate::netlink::Mac;

/// All machines of the link: the group ff02::1, and its hardware address.
const EVERYBODY: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const EVERYBODY_HARDWARE: Mac = [0x33, 0x33, 0, 0, 0, 1];
const ETHERTYPE_IPV6: [u8; 2] = [0x86, 0xdd];
const ICMPV6: u8 = 58;
/// What comes from another link is known by having less.
const HOP_LIMIT: u8 = 255;
/// Replaces what a machine knows of the address.
const OVERRIDE: u8 = 0x20;
/// The option that has the sender's hardware address, and its length in units of 8 bytes.
const TARGET_ADDRESS: [u8; 2] = [2, 1];

/// The frame that announces `address` as that of `hardware`.
pub(super) fn frame(hardware: Mac, address: Ipv6Addr) -> Vec<u8> {
    let (own, everybody) = (address.octets(), EVERYBODY.octets());
    let advertisement = |sum: [u8; 2]| {
        let head = [136, 0, sum[0], sum[1], OVERRIDE, 0, 0, 0];
        [&head[..], &own, &TARGET_ADDRESS, &hardware].concat()
    };
    let length = 32;
    let pseudo = [0, 0, 0, length, 0, 0, 0, ICMPV6];
    let sum = checksum(&[&own[..], &everybody, &pseudo, &advertisement([0; 2])].concat());
    let head = [0x60, 0, 0, 0, 0, length, ICMPV6, HOP_LIMIT];
    let parts: [&[u8]; 7] = [
        &EVERYBODY_HARDWARE,
        &hardware,
        &ETHERTYPE_IPV6,
        &head,
        &own,
        &everybody,
        &advertisement(sum),
    ];
    parts.concat()
}

/// The Internet checksum (RFC 1071) of an even number of bytes.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let (words, _) = bytes.as_chunks();
    let mut sum: u32 = (words.iter())
        .map(|word| u32::from(u16::from_be_bytes(*word)))
        .sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    let [_, _, high, low] = (!sum).to_be_bytes();
    [high, low]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_advertisement_is_well_formed() {
        let address = "2001:db8::7".parse().unwrap();
        let frame = frame([2, 0, 0, 0, 0, 7], address);
        assert_eq!(frame.len(), 14 + 40 + 32);
        assert_eq!(frame[62..78], address.octets(), "what it is about");
        let [addresses, message] = [&frame[22..54], &frame[54..]];
        let pseudo = [0, 0, 0, 32, 0, 0, 0, ICMPV6];
        assert_eq!(
            checksum(&[addresses, &pseudo, message].concat()),
            [0, 0],
            "with its sum it adds up to nothing"
        );
    }
}
