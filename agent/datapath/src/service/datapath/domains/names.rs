//! The names for which cluster DNS has given a pod one address, as a value of a BPF map. Pure.
//!
//! Each has its expiry in four bytes, its length in one, and its text. The latest comes first, and those that do not fit
//! are left out.

use pintle_ebpf_abi::tiers::NAMES_BYTES;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Names(Vec<(String, u32)>);

impl Names {
    pub(super) fn from_bytes(mut bytes: &[u8]) -> Self {
        let mut names = Vec::new();
        while let Some((expires, [length @ 1..=u8::MAX, rest @ ..])) = bytes.split_first_chunk()
            && let Some((name, rest)) = rest.split_at_checked(usize::from(*length))
        {
            names.push((
                String::from_utf8_lossy(name).into_owned(),
                u32::from_ne_bytes(*expires),
            ));
            bytes = rest;
        }
        Self(names)
    }

    pub(super) fn to_bytes(&self) -> [u8; NAMES_BYTES] {
        let (mut bytes, mut used) = ([0; NAMES_BYTES], 0);
        for (name, expires) in &self.0 {
            let Ok(length) = u8::try_from(name.len()) else {
                continue;
            };
            let entry = [&expires.to_ne_bytes()[..], &[length], name.as_bytes()].concat();
            if let Some(place) = bytes.get_mut(used..used + entry.len()) {
                place.copy_from_slice(&entry);
                used += entry.len();
            }
        }
        bytes
    }

    /// Returns whether the name is new, or expires later than it did.
    pub(super) fn renew(&mut self, name: &str, expires: u32) -> bool {
        if self
            .0
            .iter()
            .any(|(own, until)| own == name && *until >= expires)
        {
            return false;
        }
        self.0.retain(|(own, _)| own != name);
        self.0.insert(0, (name.to_owned(), expires));
        true
    }

    pub(super) fn oldest_first(&self) -> impl Iterator<Item = (&str, u32)> {
        self.0
            .iter()
            .rev()
            .map(|(name, expires)| (name.as_str(), *expires))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_names_that_fit_are_kept() {
        let (long, mut names) = ("a".repeat(254), Names::default());
        assert!(names.renew(&long, 5) && !names.renew(&long, 5));
        assert_eq!(Names::from_bytes(&names.to_bytes()), names);
        for (name, expires) in [("b.test.", 6), ("c.test.", 7), ("b.test.", 8)] {
            assert!(names.renew(name, expires));
        }
        let stored = Names::from_bytes(&names.to_bytes());
        assert!(stored.oldest_first().eq([("c.test.", 7), ("b.test.", 8)]));
    }
}
