//! Wording that the node's messages share.

/// `1 pod`, `2 pods`.
pub(crate) fn count(number: usize, noun: &str) -> String {
    match number {
        1 => format!("1 {noun}"),
        _ => format!("{number} {noun}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        let counts = [0, 1, 2].map(|it| count(it, "pod"));
        assert_eq!(counts, ["0 pods", "1 pod", "2 pods"]);
    }
}
