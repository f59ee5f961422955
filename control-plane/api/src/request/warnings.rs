//! The warnings of admission. They are collected per HTTP request, so that a failure carries them too.

use std::cell::RefCell;
use std::collections::HashSet;

/// Beyond this many characters in all, each warning is truncated, and the last ones are dropped.
const MAX_TOTAL: usize = 4096;
const TRUNCATED_LENGTH: usize = 256;

tokio::task_local! {
    static WARNINGS: RefCell<Vec<String>>;
}

/// Adds warnings to the response. In-process requests have none.
pub fn add(warnings: Vec<String>) {
    if !warnings.is_empty() {
        let added = WARNINGS.try_with(|all| all.borrow_mut().extend(warnings));
        added.unwrap_or_default();
    }
}

/// Runs a request, and returns its warnings within Kubernetes' limits.
pub(crate) async fn collect<T>(request: impl Future<Output = T> + Unpin) -> (T, Vec<String>) {
    let collecting = async { (request.await, WARNINGS.with(RefCell::take)) };
    let (output, warnings) = WARNINGS.scope(RefCell::default(), collecting).await;
    (output, bounded(warnings))
}

fn bounded(mut warnings: Vec<String>) -> Vec<String> {
    let mut seen = HashSet::new();
    warnings.retain(|text| {
        !text.is_empty() && !text.contains(char::is_control) && seen.insert(text.clone())
    });
    let mut total: usize = warnings.iter().map(|text| text.chars().count()).sum();
    if total > MAX_TOTAL {
        total = 0;
        warnings.retain_mut(|text| {
            *text = text.chars().take(TRUNCATED_LENGTH).collect();
            total += text.chars().count();
            total <= MAX_TOTAL
        });
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_unique_printable_and_bounded() {
        let of = |list: &[&str]| bounded(list.iter().map(|text| (*text).to_owned()).collect());
        assert_eq!(
            of(&["a", "", "b\r\nX: y", "\u{9b}2J", "c", "a"]),
            ["a", "c"]
        );
        assert_eq!(of(&[&"é".repeat(4096)])[0].chars().count(), 4096);
        let many = bounded((0..20).map(|i| format!("{i}{}", "é".repeat(300))).collect());
        assert_eq!((many.len(), many[0].chars().count()), (16, 256));
    }
}
