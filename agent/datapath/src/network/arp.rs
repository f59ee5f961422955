//! Tells a link that an address has moved here (gratuitous ARP, RFC 5227 section 3).

use std::net::Ipv4Addr;

use crate::netlink::Mac;

const EVERYBODY: Mac = [0xff; 6];
const ETHERTYPE_ARP: [u8; 2] = [0x08, 0x06];
/// Ethernet, IPv4, addresses of 6 and 4 bytes, a request.
const HEAD: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];

/// The frame that announces `address` as that of `hardware`.
pub(super) fn frame(hardware: Mac, address: Ipv4Addr) -> Vec<u8> {
    request(hardware, address, address)
}

/// A broadcast request for `address`.
pub(super) fn request(hardware: Mac, sender: Ipv4Addr, address: Ipv4Addr) -> Vec<u8> {
    let address = address.octets();
    let parts: [&[u8]; 8] = [
        &EVERYBODY,
        &hardware,
        &ETHERTYPE_ARP,
        &HEAD,
        &hardware,
        &sender.octets(),
        // Unknown, as in any request; that it asks for its own address is the announcement.
        &[0; 6],
        &address,
    ];
    parts.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announcement_asks_for_its_own_address() {
        let frame = frame([2, 0, 0, 0, 0, 7], Ipv4Addr::new(192, 0, 2, 7));
        assert_eq!(frame.len(), 42);
        assert_eq!(frame[28..32], frame[38..42]);
    }
}
