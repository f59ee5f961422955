//! Splits and joins DER values (X.690), to rewrite a certificate without decoding its fields.

/// The tag of a SEQUENCE.
pub const SEQUENCE: u8 = 0x30;

/// A value with this tag and these contents.
pub fn encode(tag: u8, contents: &[u8]) -> Vec<u8> {
    let mut der = vec![tag, 0x80];
    if let Ok(short @ ..0x80) = u8::try_from(contents.len()) {
        der[1] = short;
    } else {
        let length = contents.len().to_be_bytes();
        for byte in length.into_iter().skip_while(|byte| *byte == 0) {
            der[1] += 1;
            der.push(byte);
        }
    }
    der.extend(contents);
    der
}

/// A SEQUENCE of encoded members.
pub fn sequence(members: &[&[u8]]) -> Vec<u8> {
    encode(SEQUENCE, &members.concat())
}

/// The encoded members of the constructed value that `der` starts with. `None` if it is malformed.
pub fn members(der: &[u8]) -> Option<Vec<&[u8]>> {
    let (mut rest, _) = split(der)?;
    let mut members = Vec::new();
    while !rest.is_empty() {
        let (_, after) = split(rest)?;
        members.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    Some(members)
}

/// The contents of the first value, and the bytes after it.
fn split(der: &[u8]) -> Option<(&[u8], &[u8])> {
    match der {
        // X.509 has no tag of several bytes.
        [tag, ..] if tag & 0x1f == 0x1f => None,
        [_, short @ ..=0x7f, rest @ ..] => rest.split_at_checked(usize::from(*short)),
        [_, long @ 0x81..=0x84, rest @ ..] => {
            let (length, rest) = rest.split_at_checked(usize::from(long & 0x7f))?;
            let append = |length: usize, byte: &u8| (length << 8) | usize::from(*byte);
            rest.split_at_checked(length.iter().fold(0, append))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_of_every_length_round_trip() {
        assert_eq!(encode(4, &[7; 256])[..5], [4, 0x82, 1, 0, 7]);
        let values = [0, 127, 128, 255, 256, 70_000].map(|length| encode(4, &vec![7; length]));
        let values: Vec<_> = values.iter().map(Vec::as_slice).collect();
        assert_eq!(members(&sequence(&values)).unwrap(), values);
    }

    #[test]
    fn malformed_values_are_refused() {
        let whole = sequence(&[&encode(4, &[7; 200])]);
        for cut in 0..whole.len() {
            assert_eq!(members(&whole[..cut]), None);
        }
        for member in [&[4, 2, 7][..], &[4, 0x80, 0, 0], &[0x1f, 1, 0]] {
            assert_eq!(members(&sequence(&[member])), None);
        }
    }
}
