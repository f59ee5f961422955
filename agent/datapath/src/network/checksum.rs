//! The Internet checksum (RFC 1071). Pure.

pub(crate) fn checksum(bytes: &[u8]) -> [u8; 2] {
    let word = |pair: &[u8]| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]);
    let sum = bytes.chunks(2).map(word).fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    });
    (!sum).to_be_bytes()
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
