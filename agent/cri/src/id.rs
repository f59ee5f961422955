//! IDs of sandboxes and containers, and their prefixes.

use crate::error::{Result, invalid};

/// 64 random hex digits.
pub(crate) fn new() -> String {
    hex::encode(rand::random::<[u8; 32]>())
}

/// The one item that `prefix` matches, if any.
pub(crate) fn only<T>(
    field: &'static str,
    prefix: &str,
    mut matching: impl Iterator<Item = T>,
) -> Result<Option<T>> {
    if prefix.is_empty() {
        return Err(invalid(field, "expected an ID"));
    }
    let first = matching.next();
    if matching.next().is_some() {
        return Err(invalid(field, format!("several IDs start with {prefix:?}")));
    }
    Ok(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_must_be_unique_and_not_empty() {
        let find = |ids: &[&'static str], prefix: &str| {
            let matching = ids.iter().copied().filter(|id| id.starts_with(prefix));
            only("id", prefix, matching).map_err(|error| error.to_string())
        };
        assert_eq!(find(&["abc", "abd"], "abc"), Ok(Some("abc")));
        assert_eq!(find(&["abc", "abd"], "b"), Ok(None));
        let ambiguous = r#"invalid id: several IDs start with "ab""#;
        assert_eq!(find(&["abc", "abd"], "ab").unwrap_err(), ambiguous);
        assert_eq!(
            find(&["abc"], "").unwrap_err(),
            "invalid id: expected an ID"
        );
    }
}
