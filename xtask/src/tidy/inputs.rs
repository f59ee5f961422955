//! Checks the list of what tenants and nodes can write: each row has a guard and tests that exist.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde::Deserialize;

use super::advisories::find_test;

pub(super) const LIST: &str = "tests/advisories/inputs.yaml";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    input: String,
    writer: String,
    used_for: String,
    guard: String,
    accepted: Option<String>,
    /// A release had no such guard.
    #[serde(default)]
    affected: bool,
    /// Each is `FILE::FUNCTION`.
    tests: Vec<String>,
}

/// Returns the counts.
pub(super) fn check(workspace: &Path, faults: &mut Vec<String>) -> Result<String> {
    let failed = || format!("failed to read {LIST}");
    let text = fs::read_to_string(workspace.join(LIST)).with_context(failed)?;
    let rows: Vec<Row> = pintle_yaml::from_str(&text).with_context(failed)?;
    let mut inputs = BTreeSet::new();
    for row in &rows {
        let mut texts = [&row.input, &row.used_for, &row.guard]
            .into_iter()
            .chain(&row.accepted);
        let checks = [
            (!inputs.insert(&row.input), "duplicate input"),
            (
                !matches!(&*row.writer, "tenant" | "node"),
                "invalid writer: expected tenant or node",
            ),
            (texts.any(|it| it.trim().is_empty()), "a field is empty"),
            (row.tests.is_empty(), "expected a test"),
        ];
        let broken = checks.into_iter().filter(|(is_broken, _)| *is_broken);
        let missing = row
            .tests
            .iter()
            .filter_map(|it| find_test(workspace, it).err());
        let all =
            (broken.map(|(_, why)| why.to_owned())).chain(missing.map(|it| format!("{it:#}")));
        faults.extend(all.map(|why| format!("{LIST}: {}: {why}", row.input)));
    }
    let affected = rows.iter().filter(|it| it.affected).count();
    let accepted = rows.iter().filter(|it| it.accepted.is_some()).count();
    Ok(format!(
        "{} listed, {affected} affected, {accepted} with an accepted risk",
        rows.len()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_needs_a_writer_a_guard_and_a_test_that_exists() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("tests/advisories")).unwrap();
        fs::write(dir.path().join("a.rs"), "#[test]\nfn t() {}").unwrap();
        let row = "- {input: i, writer: node, used_for: u, guard: g, tests: [a.rs::t]}\n";
        for (list, expected) in [
            (row.to_owned(), None),
            (row.repeat(2), Some("duplicate input")),
            (row.replace("node", "admin"), Some("invalid writer")),
            (row.replace(": g", ": ' '"), Some("a field is empty")),
            (row.replace("a.rs::t", ""), Some("expected a test")),
            (row.replace("::t", "::x"), Some("has no test")),
        ] {
            fs::write(dir.path().join(LIST), &list).unwrap();
            let mut faults = Vec::new();
            check(dir.path(), &mut faults).unwrap();
            assert_eq!(faults.len(), expected.iter().count(), "{list}: {faults:?}");
            assert!(
                expected.is_none_or(|it| faults[0].contains(it)),
                "{faults:?}"
            );
        }
    }
}
