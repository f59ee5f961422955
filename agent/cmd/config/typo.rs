//! Words the errors of the config file, with the closest setting in place of a list of all settings.

/// The most settings that a message lists.
const MAX_LISTED: usize = 10;
/// The most edits between a typo and its setting.
const MAX_EDITS: usize = 2;

pub(super) fn unknown_field(field: &str, expected: &[&str]) -> Option<String> {
    if expected.len() <= MAX_LISTED {
        return None;
    }
    let closest = expected.iter().map(|name| (edits(field, name), name)).min();
    let advice = match closest {
        Some((0..=MAX_EDITS, name)) => format!("did you mean `{name}`?"),
        _ => "see the settings in docs/configuration.md".to_owned(),
    };
    Some(format!("unknown field `{field}`; {advice}"))
}

/// The Levenshtein distance, ignoring case.
fn edits(given: &str, name: &str) -> usize {
    let mut row: Vec<usize> = (0..=name.len()).collect();
    for typed in given.bytes() {
        let mut diagonal = row[0];
        row[0] += 1;
        for (at, letter) in name.bytes().enumerate() {
            let replaced = diagonal + usize::from(!typed.eq_ignore_ascii_case(&letter));
            diagonal = row[at + 1];
            row[at + 1] = replaced.min(diagonal + 1).min(row[at] + 1);
        }
    }
    row[name.len()]
}

#[cfg(test)]
mod tests {
    use crate::config::read_file;

    #[test]
    fn an_unknown_setting_gets_the_closest_name_or_a_short_list() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, expected) in [
            ("nodeNmae: a", "`nodeNmae`; did you mean `nodeName`?"),
            ("pod-CIDR: a", "`pod-CIDR`; did you mean `podCidr`?"),
            ("größe: a", "`größe`; see the settings in"),
            ("dns: {x: 1}", "`x`, expected one of upstreams"),
        ] {
            std::fs::write(&file, text).unwrap();
            let error = read_file(file.path()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
            assert!(!error.contains("kubeletPort"), "{error}");
        }
    }
}
