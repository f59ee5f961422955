//! The accepted differences, `tests/oracle/differences.yaml`.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result};
use serde::Deserialize;

use super::facts::{Facts, matches};

/// The value of a fact that one side lacks.
const ABSENT: &str = "(absent)";

/// Each list has patterns, of which one must match. An empty one matches anything.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    reason: String,
    facts: Vec<String>,
    #[serde(default)]
    pods: Vec<String>,
    #[serde(default)]
    pintle: Vec<String>,
    #[serde(default)]
    stock: Vec<String>,
}

#[derive(Deserialize)]
#[serde(transparent)]
pub(super) struct Accepted(Vec<Entry>);

/// The outcome for one pod.
#[derive(Default)]
pub(super) struct Verdict {
    pub(super) compared: usize,
    /// The entries that explain its differences.
    pub(super) used: BTreeSet<usize>,
    pub(super) faults: Vec<String>,
    /// Whether one of the faults is about an Event.
    pub(super) events_differ: bool,
}

impl Verdict {
    pub(super) fn failed(fault: String) -> Self {
        Self {
            faults: vec![fault],
            ..Self::default()
        }
    }
}

impl Accepted {
    pub(super) fn read(dir: &Path) -> Result<Self> {
        let text = std::fs::read_to_string(dir.join("differences.yaml"))?;
        pintle_yaml::from_str(&text).context("invalid differences.yaml")
    }

    pub(super) fn judge(&self, pod: &str, own: &Facts, stock: &Facts) -> Verdict {
        let keys: BTreeSet<_> = own.0.keys().chain(stock.0.keys()).collect();
        let mut verdict = Verdict {
            compared: keys.len(),
            ..Verdict::default()
        };
        for key in keys {
            let [own, stock] = [own, stock].map(|it| it.0.get(key).map_or(ABSENT, String::as_str));
            if own == stock {
                continue;
            }
            let explains = |entry: &Entry| {
                let tests = [
                    (&entry.facts, key.as_str()),
                    (&entry.pods, pod),
                    (&entry.pintle, own),
                    (&entry.stock, stock),
                ];
                tests.iter().all(|(patterns, text)| {
                    patterns.is_empty() || patterns.iter().any(|it| matches(it, text))
                })
            };
            if let Some(index) = self.0.iter().position(explains) {
                verdict.used.insert(index);
            } else {
                verdict.events_differ |= key.starts_with("events.");
                let fault = format!("{pod}: {key}: Pintle {own:?}, stock {stock:?}");
                verdict.faults.push(fault);
            }
        }
        verdict
    }

    /// The reasons of the other entries.
    pub(super) fn unused(&self, used: &BTreeSet<usize>) -> impl Iterator<Item = &str> {
        let entries = self.0.iter().enumerate();
        entries
            .filter(|(index, _)| !used.contains(index))
            .map(|(_, entry)| entry.reason.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_accepts_only_what_it_describes() {
        let entries = "[{reason: r, facts: ['l.a*'], pods: [p], stock: [(absent)]}, {reason: stale, facts: [l.same]}]";
        let accepted: Accepted = pintle_yaml::from_str(entries).unwrap();
        let [own, stock] = ["same: 1\na1: 1\na2: 1", "same: 1\na2: 2"].map(|text| {
            let mut facts = Facts::default();
            facts.add_lines("l", text);
            facts
        });
        let verdict = accepted.judge("p", &own, &stock);
        assert_eq!(verdict.faults, [r#"p: l.a2: Pintle "1", stock "2""#]);
        assert_eq!(
            accepted.unused(&verdict.used).collect::<Vec<_>>(),
            ["stale"]
        );
        assert_eq!(accepted.judge("other", &own, &stock).faults.len(), 2);

        let mut later = own.clone();
        later.add_lines("events", "c.Started: ok");
        assert!(!verdict.events_differ && accepted.judge("p", &own, &later).events_differ);
    }
}
