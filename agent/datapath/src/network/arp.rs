//! Tells a link that an address has moved here (gratuitous ARP, RFC 5227 section 3).

use std::net::Ipv4Addr;

use etherparse::{ArpEthIpv4Packet, ArpOperation, EtherType, Ethernet2Header};

use crate::netlink::Mac;

const BROADCAST: Mac = [0xff; 6];

/// The frame that announces `address` as that of `hardware`.
pub(super) fn frame(hardware: Mac, address: Ipv4Addr) -> Vec<u8> {
    request(hardware, address, address)
}

/// A broadcast request for `address`.
pub(super) fn request(hardware: Mac, sender: Ipv4Addr, address: Ipv4Addr) -> Vec<u8> {
    let link = Ethernet2Header {
        source: hardware,
        destination: BROADCAST,
        ether_type: EtherType::ARP,
    };
    let request = ArpEthIpv4Packet {
        operation: ArpOperation::REQUEST,
        sender_mac: hardware,
        sender_ipv4: sender.octets(),
        target_mac: [0; 6],
        target_ipv4: address.octets(),
    };
    [&link.to_bytes()[..], &request.to_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announcement_asks_for_its_own_address() {
        let frame = frame([2, 0, 0, 0, 0, 7], Ipv4Addr::new(192, 0, 2, 7));
        assert_eq!(frame.len(), 42);
        assert_eq!(frame[12..22], [8, 6, 0, 1, 8, 0, 6, 4, 0, 1]);
        assert_eq!(frame[28..32], frame[38..42]);
    }
}
