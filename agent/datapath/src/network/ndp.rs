//! Tells a link that an IPv6 address has moved here (unsolicited neighbour advertisement, RFC 4861
//! section 7.2.6).

use std::io;
use std::net::Ipv6Addr;

use etherparse::icmpv6::NeighborAdvertisementHeader;
use etherparse::{Icmpv6Type, PacketBuilder};

use crate::netlink::Mac;

/// The multicast group of all nodes on the link, and its hardware address.
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_NODES_HARDWARE: Mac = [0x33, 0x33, 0, 0, 0, 1];
/// Receivers drop an advertisement with a lower limit, because it came from another link.
const HOP_LIMIT: u8 = 255;
/// The option that has the sender's hardware address, and its length in units of 8 bytes.
const TARGET_ADDRESS: [u8; 2] = [2, 1];

/// The frame that announces `address` as that of `hardware`.
pub(super) fn frame(hardware: Mac, address: Ipv6Addr) -> io::Result<Vec<u8>> {
    let flags = NeighborAdvertisementHeader {
        router: false,
        solicited: false,
        r#override: true,
    };
    let payload = [&address.octets()[..], &TARGET_ADDRESS, &hardware].concat();
    let mut frame = Vec::new();
    PacketBuilder::ethernet2(hardware, ALL_NODES_HARDWARE)
        .ipv6(address.octets(), ALL_NODES.octets(), HOP_LIMIT)
        .icmpv6(Icmpv6Type::NeighborAdvertisement(flags))
        .write_to_vec(&mut frame, &payload)
        .map_err(io::Error::other)?;
    Ok(frame)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::checksum::checksum;

    #[test]
    fn an_advertisement_is_well_formed() {
        let address = "2001:db8::7".parse().unwrap();
        let frame = frame([2, 0, 0, 0, 0, 7], address).unwrap();
        assert_eq!(frame.len(), 14 + 40 + 32);
        assert_eq!(frame[58], 0x20, "only the flag Override");
        assert_eq!(frame[62..78], address.octets(), "what it is about");
        let [addresses, message] = [&frame[22..54], &frame[54..]];
        let pseudo = [0, 0, 0, 32, 0, 0, 0, 58];
        assert_eq!(
            checksum(&[addresses, &pseudo, message].concat()),
            [0, 0],
            "with its sum it adds up to nothing"
        );
    }
}
