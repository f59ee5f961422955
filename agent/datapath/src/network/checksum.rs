//! The Internet checksum (RFC 1071). Pure.

use etherparse::checksum::Sum16BitWords;

pub(crate) fn checksum(bytes: &[u8]) -> [u8; 2] {
    // The words are added in the machine's byte order, so the sum's bytes are in the packet's.
    Sum16BitWords::new()
        .add_slice(bytes)
        .ones_complement()
        .to_ne_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn carries_wrap_around_and_an_odd_byte_is_padded() {
        assert_eq!(checksum(&[0xff, 0xff, 0x00, 0x02]), [0xff, 0xfd]);
        assert_eq!(checksum(&[0x00, 0x01, 0x02]), [0xfd, 0xfe]);
    }
}
