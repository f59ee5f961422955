//! The tables in `keys/`, which say what becomes of each configuration key that is not translated.
//!
//! A line `VERDICT: REASON` is followed by indented patterns, `KEY` or `KEY=VALUE`, in which `*` matches any text and
//! case is ignored. The first match counts, and a key without one blocks.

use crate::report::{Outcome, Sheet};

#[derive(Clone, Copy)]
pub(crate) struct Table(&'static str);

pub(crate) const K3S: Table = Table(include_str!("keys/k3s.txt"));
pub(crate) const CILIUM: Table = Table(include_str!("keys/cilium.txt"));
pub(crate) const CALICO: Table = Table(include_str!("keys/calico.txt"));
pub(crate) const COREDNS: Table = Table(include_str!("keys/coredns.txt"));

pub(crate) const UNKNOWN: &str = "the import does not know this key, so it is left out";

fn matches(pattern: &str, text: &str) -> bool {
    let (pattern, text) = (pattern.to_lowercase(), text.to_lowercase());
    let mut parts = pattern.split('*');
    let Some(rest) = text.strip_prefix(parts.next().unwrap_or_default()) else {
        return false;
    };
    let Some(end) = parts.next_back() else {
        return rest.is_empty();
    };
    let rest = parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1));
    rest.is_some_and(|rest| rest.ends_with(end))
}

impl Table {
    /// The verdict and the reason.
    fn row(self, key: &str, value: &str) -> Option<(&'static str, &'static str)> {
        let is_match = |pattern: &str| {
            let (name, wanted) = pattern.split_once('=').unwrap_or((pattern, "*"));
            matches(name, key) && matches(wanted, value)
        };
        let mut row = None;
        for line in self.0.lines().filter(|line| !line.starts_with('#')) {
            if !line.starts_with(' ') {
                row = line.split_once(": ");
            } else if line.split_whitespace().any(is_match) {
                return row;
            }
        }
        None
    }

    /// Reports a key. Its value is not shown, since it can be a secret.
    pub(crate) fn judge(self, subject: &str, key: &str, value: &str, sheet: &mut Sheet) {
        match self.row(key, value) {
            Some(("harmless", reason)) => sheet.add(Outcome::Replaced, subject, reason),
            Some(("note", reason)) => sheet.add(Outcome::Note, subject, reason),
            Some(("dormant", reason)) if !sheet.has_policies => {
                sheet.add(Outcome::Note, subject, reason);
            }
            Some((_, reason)) => sheet.block(subject, reason),
            None => sheet.block(subject, UNKNOWN),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_row_has_a_known_verdict_and_the_first_match_counts() {
        for table in [K3S, CILIUM, CALICO, COREDNS] {
            for line in table.0.lines().filter(|line| !line.starts_with(['#', ' '])) {
                let verdict = line.split(": ").next().unwrap();
                assert!(
                    ["harmless", "note", "dormant", "blocks"].contains(&verdict),
                    "{line}"
                );
            }
        }
        let verdict = |key, value| CILIUM.row(key, value).map(|row| row.0);
        assert_eq!(
            verdict("enable-k8s-networkpolicy", "false"),
            Some("dormant")
        );
        assert_eq!(verdict("enable-new-guard", "false"), Some("harmless"));
        assert_eq!(verdict("enable-new-guard", "true"), None);
        assert_eq!(verdict("enable-ipv4-masquerade", "true"), Some("harmless"));
        assert_eq!(verdict("enable-ipv4-masquerade", "false"), Some("blocks"));
    }
}
