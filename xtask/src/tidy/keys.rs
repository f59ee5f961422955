//! Every `pintle.io/` key of the product is listed, because objects carry it from one release to the next.
//!
//! A key whose value is a record belongs in the list of stored formats, which gives it a version and samples. Any other is
//! in [`LIST`].

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::exceptions::entries;

/// Lines of `KEY DESCRIPTION`.
pub(super) const LIST: &str = "xtask/src/tidy/keys.txt";

/// Each key with a file that mentions it.
pub(super) type Keys = BTreeMap<String, PathBuf>;

/// The keys in a text. API versions and bare prefixes are not keys.
pub(super) fn within(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|it: char| !it.is_ascii_alphanumeric() && !"./-_{".contains(it));
    words.map(|it| it.trim_end_matches('.')).filter(|word| {
        let name = word.split_once("pintle.io/").map(|it| it.1.as_bytes());
        !matches!(name, None | Some([] | [b'v', b'0'..=b'9', ..]))
    })
}

pub(super) fn check(mut keys: Keys, list: &str, faults: &mut Vec<String>) {
    for key in pintle_util::formats::ALL
        .iter()
        .flat_map(|it| within(it.place))
    {
        keys.remove(key);
    }
    for line in entries(list) {
        if line
            .split_once(' ')
            .and_then(|it| keys.remove(it.0))
            .is_none()
        {
            faults.push(format!("{LIST}: invalid line `{line}`: expected a key in use that is not a stored format, and its description"));
        }
    }
    for (key, file) in keys {
        let file = file.display();
        faults.push(format!("{file}: {key} is not listed; add it to proto/util/src/formats.rs if its value is a record, or else to {LIST}"));
    }
}

#[cfg(test)]
mod tests {
    use super::super::layers::Found;
    use super::*;

    #[test]
    fn a_key_is_refused_unless_listed_and_so_is_a_stale_line() {
        for (text, list, expected) in [
            ("pintle.io/new", "", 1),
            ("pintle.io/{name}", "", 1),
            ("set a.pintle.io/new.", "a.pintle.io/new a flag", 0),
            ("a.pintle.io/new", "pintle.io/new a flag", 2),
            ("pintle.io/new", "pintle.io/new", 2),
            ("pintle.io/fencing", "", 0),
            ("pintle.io/fencing-more", "", 1),
            ("/apis/config.pintle.io/v1alpha1/x", "", 0),
            ("", "pintle.io/gone a flag", 1),
        ] {
            let mut faults = Vec::new();
            let found = Found::of(&format!("const KEY: &str = {text:?};"));
            check(found.keys, list, &mut faults);
            assert_eq!(faults.len(), expected, "{text}: {faults:?}");
        }
    }
}
