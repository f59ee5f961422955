//! The committed figures, and what counts as growth.

use std::collections::BTreeMap;
use std::path::Path;
use std::str::FromStr;
use std::{fmt, fs};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

pub(super) const FILE: &str = "xtask/budget.yaml";
const HEADER: &str = "\
# Written by `cargo xtask budget --record`; see \"Budget\" in xtask/README.md.
# lines: lines of Rust in each crate. code: KiB of each crate in the release binary.
";
const TOLERANCE: f64 = 0.05;
/// The row of the sum, which catches growth that is spread over many small crates.
pub(super) const TOTAL: &str = "(total)";

/// A section's rows by name.
pub(super) type Figures = BTreeMap<String, f64>;

#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "lowercase")]
pub(super) enum Section {
    /// Each crate's lines of Rust
    Lines,
    /// Each crate's code in the release binary
    Code,
}

impl Section {
    /// The change that is always tolerated, and the unit. A few functions are 5 % of a tiny crate.
    fn slack(self) -> (f64, &'static str) {
        match self {
            Self::Lines => (100.0, "lines"),
            Self::Code => (16.0, "KiB"),
        }
    }

    fn has_grown(self, from: f64, to: f64) -> bool {
        to - from > (from * TOLERANCE).max(self.slack().0)
    }
}

impl fmt::Display for Section {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Lines => "lines",
            Self::Code => "code",
        })
    }
}

/// Why one row is new or has grown.
#[derive(Clone)]
pub(super) struct Reason {
    row: String,
    text: String,
}

impl FromStr for Reason {
    type Err = anyhow::Error;

    fn from_str(argument: &str) -> Result<Self> {
        let (row, text) = argument.split_once('=').context("expected ROW=TEXT")?;
        ensure!(!text.trim().is_empty(), "expected a reason after `=`");
        Ok(Self {
            row: row.to_owned(),
            text: text.trim().to_owned(),
        })
    }
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Recorded {
    figures: Figures,
    /// Why a figure last grew.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    reasons: BTreeMap<String, String>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Record(BTreeMap<Section, Recorded>);

impl Record {
    pub(super) fn read(workspace: &Path) -> Result<Self> {
        let failed = || format!("failed to read {FILE}");
        let text = fs::read_to_string(workspace.join(FILE)).with_context(failed)?;
        pintle_yaml::from_str(&text).with_context(failed)
    }

    pub(super) fn write(&self, workspace: &Path) -> Result<()> {
        let text = pintle_yaml::to_string(&serde_json::to_value(self)?)?;
        fs::write(workspace.join(FILE), format!("{HEADER}{text}"))
            .with_context(|| format!("failed to write {FILE}"))
    }

    /// The new and the grown rows, each with its change in words.
    fn growth(&self, section: Section, measured: &Figures) -> BTreeMap<String, String> {
        let Some(recorded) = self.0.get(&section) else {
            return BTreeMap::new();
        };
        let unit = section.slack().1;
        let rows = measured.iter().filter_map(|(name, &now)| {
            let change = match recorded.figures.get(name) {
                None => format!("new, with {} {unit}", rounded(now)),
                Some(&then) if section.has_grown(then, now) => {
                    format!("from {then} to {} {unit}", rounded(now))
                }
                Some(_) => return None,
            };
            Some((name.clone(), change))
        });
        rows.collect()
    }

    pub(super) fn check(&self, section: Section, measured: &Figures) -> Result<()> {
        ensure!(
            self.0.contains_key(&section),
            "{FILE} has no section `{section}`; record it with `cargo xtask budget {section} --record`"
        );
        refuse_unexplained(section, &self.growth(section, measured))
    }

    /// Each new or grown row needs a reason. A figure within the tolerance stays as it is, so that small steps add up.
    pub(super) fn update(
        &mut self,
        section: Section,
        measured: &Figures,
        reasons: &[Reason],
    ) -> Result<()> {
        let mut unexplained = self.growth(section, measured);
        let mut explained = BTreeMap::new();
        for Reason { row, text } in reasons {
            let change = unexplained.remove(row).with_context(|| {
                format!("invalid --reason for `{row}`: expected one for each row that is new or has grown")
            })?;
            explained.insert(row.clone(), format!("{change}: {text}"));
        }
        refuse_unexplained(section, &unexplained)?;

        let recorded = self.0.entry(section).or_default();
        recorded
            .figures
            .retain(|name, _| measured.contains_key(name));
        recorded
            .reasons
            .retain(|name, _| measured.contains_key(name));
        for (name, &now) in measured {
            let has_changed = |&then| section.has_grown(then, now) || section.has_grown(now, then);
            if recorded.figures.get(name).is_none_or(has_changed) {
                recorded.figures.insert(name.clone(), rounded(now));
                recorded.reasons.remove(name);
            }
        }
        recorded.reasons.extend(explained);
        Ok(())
    }
}

fn rounded(figure: f64) -> f64 {
    (figure * 10.0).round() / 10.0
}

fn refuse_unexplained(section: Section, growth: &BTreeMap<String, String>) -> Result<()> {
    let rows = (growth.iter()).map(|(name, change)| format!("  {name}: {change}\n"));
    ensure!(
        growth.is_empty(),
        "growth that {FILE} does not explain:\n{}Remove it, or accept it with `cargo xtask budget {section} --record` and a `--reason ROW=TEXT` for each row",
        rows.collect::<Vec<_>>().concat()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured(rows: &[(&str, f64)]) -> Figures {
        let rows = (rows.iter()).map(|(name, figure)| ((*name).to_owned(), *figure));
        rows.collect()
    }

    fn recorded(section: Section, rows: &[(&str, f64)]) -> Record {
        let mut record = Record::default();
        record.update(section, &measured(rows), &[]).unwrap();
        record
    }

    #[test]
    fn growth_is_over_five_percent_and_over_the_slack() {
        for (section, then, within, beyond) in [
            (Section::Code, 1000.0, 1050.0, 1050.1),
            (Section::Code, 10.0, 26.0, 26.1),
            (Section::Lines, 4000.0, 4200.0, 4201.0),
            (Section::Lines, 50.0, 150.0, 151.0),
        ] {
            let record = recorded(section, &[("a", then), ("removed", 1.0)]);
            record.check(section, &measured(&[("a", within)])).unwrap();
            record.check(section, &measured(&[("a", 0.0)])).unwrap();
            let error = record.check(section, &measured(&[("a", beyond)]));
            let error = error.unwrap_err().to_string();
            let row = format!("a: from {then} to {beyond} ");
            assert!(error.contains(&row), "{error}");
            let error = record.check(section, &measured(&[("b", 0.1)])).unwrap_err();
            assert!(error.to_string().contains("b: new, with 0.1"), "{error}");
        }
    }

    #[test]
    fn a_missing_section_fails() {
        let error = Record::default().check(Section::Code, &Figures::new());
        let error = error.unwrap_err().to_string();
        assert!(error.contains("`cargo xtask budget code --record`"));
    }

    #[test]
    fn each_grown_row_needs_its_own_reason_and_small_steps_add_up() {
        let mut record = recorded(Section::Code, &[("a", 1e3), ("b", 1e3), ("c", 1.0)]);
        let mut update = |rows: &[(&str, f64)], reasons: &[&str]| {
            let reasons = reasons.iter().map(|reason| reason.parse());
            let reasons = reasons.collect::<Result<Vec<_>>>()?;
            record.update(Section::Code, &measured(rows), &reasons)
        };
        update(&[("a", 1040.0), ("b", 500.04)], &[]).unwrap();
        let grown = [("a", 1080.0), ("b", 500.0), ("d", 2.0)];
        for refused in [
            &["watches"][..],
            &["a=watches"],
            &["a=watches", "d= "],
            &["a=watches", "d=a parser", "b=it has not grown"],
        ] {
            update(&grown, refused).unwrap_err();
        }
        update(&grown, &["a=watches", "d=a parser"]).unwrap();
        update(&grown, &[]).unwrap();
        let expected = "code: {figures: {a: 1080, b: 500, d: 2}, \
            reasons: {a: 'from 1000 to 1080 KiB: watches', d: 'new, with 2 KiB: a parser'}}";
        assert_eq!(record, pintle_yaml::from_str::<Record>(expected).unwrap());

        let workspace = tempfile::tempdir().unwrap();
        fs::create_dir(workspace.path().join("xtask")).unwrap();
        record.write(workspace.path()).unwrap();
        assert_eq!(Record::read(workspace.path()).unwrap(), record);
    }

    #[test]
    fn the_committed_record_has_both_sections() {
        let record = Record::read(&crate::workspace()).unwrap();
        for section in [Section::Lines, Section::Code] {
            assert!(record.0[&section].figures.contains_key(TOTAL), "{section}");
        }
    }
}
