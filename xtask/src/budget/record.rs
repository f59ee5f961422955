//! The committed figures, and what counts as growth.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fmt, fs};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

pub(super) const FILE: &str = "xtask/budget.yaml";
const HEADER: &str = "\
# Written by `cargo xtask budget --record`; see \"Budget\" in xtask/README.md.
# code: KiB of each crate in the release binary. steps, tests: percent of the time of `cargo xtask test`.
";
const TOLERANCE: f64 = 0.05;

#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "lowercase")]
pub(super) enum Section {
    /// Each crate's code in the release binary
    Code,
    /// Each step's share of the last `cargo xtask test` that began without a build cache
    Steps,
    /// Each test binary's share of the tests' time in the last `cargo xtask test`
    Tests,
}

impl Section {
    /// The change that is always tolerated, and the unit. A few functions are 5 % of a tiny crate, and the time of a
    /// short step varies by more than that.
    fn slack(self) -> (f64, &'static str) {
        match self {
            Self::Code => (16.0, "KiB"),
            Self::Steps | Self::Tests => (2.0, "%"),
        }
    }

    fn has_grown(self, from: f64, to: f64) -> bool {
        to - from > (from * TOLERANCE).max(self.slack().0)
    }

    pub(super) fn how_to_measure(self) -> &'static str {
        match self {
            Self::Code => "use an x86-64 host",
            Self::Steps => "run `cargo xtask test` with an empty target directory",
            Self::Tests => "run `cargo xtask test`",
        }
    }
}

impl fmt::Display for Section {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Code => "code",
            Self::Steps => "steps",
            Self::Tests => "tests",
        })
    }
}

#[derive(Debug)]
pub(super) struct Measurement {
    /// Of a test run. More CPUs shorten the build and the tests that compute, but not those that wait.
    pub(super) cpus: Option<usize>,
    pub(super) figures: BTreeMap<String, f64>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Recorded {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cpus: Option<usize>,
    figures: BTreeMap<String, f64>,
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

    /// Fails if the section has not been recorded.
    pub(super) fn require(&self, section: Section) -> Result<()> {
        ensure!(
            self.0.contains_key(&section),
            "{FILE} has no section `{section}`; {}, and record it with `cargo xtask budget {section} --record`",
            section.how_to_measure()
        );
        Ok(())
    }

    /// The new and the grown rows, each with its change in words.
    fn growth(&self, section: Section, measured: &Measurement) -> Result<Vec<(String, String)>> {
        let Some(recorded) = self.0.get(&section) else {
            return Ok(Vec::new());
        };
        if let (Some(then), Some(now)) = (recorded.cpus, measured.cpus)
            && then != now
        {
            bail!(
                "the record is of {then} CPUs, and the run had {now}; repeat it under `taskset -c 0-{}`",
                then.saturating_sub(1)
            );
        }
        let unit = section.slack().1;
        let rows = measured.figures.iter().filter_map(|(name, &now)| {
            let change = match recorded.figures.get(name) {
                None => format!("new, with {now:.1} {unit}"),
                Some(&then) if section.has_grown(then, now) => {
                    format!("from {then:.1} to {now:.1} {unit}")
                }
                Some(_) => return None,
            };
            Some((name.clone(), change))
        });
        Ok(rows.collect())
    }

    pub(super) fn check(&self, section: Section, measured: &Measurement) -> Result<()> {
        self.require(section)?;
        let growth = self.growth(section, measured)?;
        let rows = (growth.iter()).map(|(name, change)| format!("  {name}: {change}\n"));
        ensure!(
            growth.is_empty(),
            "growth that {FILE} does not explain:\n{}Remove it, or accept it with `cargo xtask budget {section} --record --reason TEXT`",
            rows.collect::<Vec<_>>().concat()
        );
        Ok(())
    }

    /// A figure within the tolerance stays as it is, so that small steps add up.
    pub(super) fn update(
        &mut self,
        section: Section,
        measured: &Measurement,
        reason: Option<&str>,
    ) -> Result<()> {
        let reason = reason.map(str::trim).filter(|text| !text.is_empty());
        if reason.is_none() && self.0.contains_key(&section) {
            self.check(section, measured)?;
        }
        let growth = self.growth(section, measured)?;
        let recorded = self.0.entry(section).or_default();
        recorded.cpus = measured.cpus;
        let is_measured = |name: &String| measured.figures.contains_key(name);
        recorded.figures.retain(|name, _| is_measured(name));
        recorded.reasons.retain(|name, _| is_measured(name));
        for (name, &now) in &measured.figures {
            let has_changed = |&then| section.has_grown(then, now) || section.has_grown(now, then);
            if recorded.figures.get(name).is_none_or(has_changed) {
                let rounded = (now * 10.0).round() / 10.0;
                recorded.figures.insert(name.clone(), rounded);
                recorded.reasons.remove(name);
            }
        }
        for (name, change) in growth {
            let reason = format!("{change}: {}", reason.unwrap_or_default());
            recorded.reasons.insert(name, reason);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured(rows: &[(&str, f64)]) -> Measurement {
        let rows = (rows.iter()).map(|(name, figure)| ((*name).to_owned(), *figure));
        Measurement {
            cpus: Some(2),
            figures: rows.collect(),
        }
    }

    fn recorded(section: Section, rows: &[(&str, f64)]) -> Record {
        let mut record = Record::default();
        record.update(section, &measured(rows), None).unwrap();
        record
    }

    #[test]
    fn growth_is_over_five_percent_and_over_the_slack() {
        for (section, then, within, beyond) in [
            (Section::Code, 1000.0, 1050.0, 1050.1),
            (Section::Code, 10.0, 26.0, 26.1),
            (Section::Steps, 60.0, 63.0, 63.1),
            (Section::Tests, 0.5, 2.5, 2.6),
        ] {
            let record = recorded(section, &[("a", then), ("removed", 1.0)]);
            record.check(section, &measured(&[("a", within)])).unwrap();
            record.check(section, &measured(&[("a", 0.0)])).unwrap();
            let error = record.check(section, &measured(&[("a", beyond)]));
            let error = error.unwrap_err().to_string();
            let row = format!("a: from {then:.1} to {beyond:.1} ");
            assert!(error.contains(&row), "{error}");
            let error = record.check(section, &measured(&[("b", 0.1)])).unwrap_err();
            assert!(error.to_string().contains("b: new, with 0.1"), "{error}");
        }
    }

    #[test]
    fn a_missing_section_or_another_number_of_cpus_is_not_judged() {
        let record = recorded(Section::Tests, &[("a", 1.0)]);
        let mut run = measured(&[("a", 1.0)]);
        let error = record.check(Section::Code, &run).unwrap_err().to_string();
        assert!(error.contains("`cargo xtask budget code --record`"));
        run.cpus = Some(16);
        let error = record.check(Section::Tests, &run).unwrap_err().to_string();
        assert!(error.contains("taskset -c 0-1"), "{error}");
    }

    #[test]
    fn growth_is_recorded_only_with_a_reason_and_small_steps_add_up() {
        let mut record = recorded(Section::Code, &[("a", 1e3), ("b", 1e3), ("c", 1.0)]);
        let mut update = |a, reason| {
            let now = measured(&[("a", a), ("b", 500.04)]);
            record.update(Section::Code, &now, reason)
        };
        update(1040.0, None).unwrap();
        update(1080.0, None).unwrap_err();
        update(1080.0, Some(" ")).unwrap_err();
        update(1080.0, Some("watches")).unwrap();
        update(1081.0, None).unwrap();
        let expected = "code: {cpus: 2, figures: {a: 1080, b: 500}, \
            reasons: {a: 'from 1000.0 to 1080.0 KiB: watches'}}";
        assert_eq!(record, pintle_yaml::from_str::<Record>(expected).unwrap());

        let workspace = tempfile::tempdir().unwrap();
        fs::create_dir(workspace.path().join("xtask")).unwrap();
        record.write(workspace.path()).unwrap();
        assert_eq!(Record::read(workspace.path()).unwrap(), record);
    }

    #[test]
    fn the_committed_record_is_valid() {
        let record = Record::read(&crate::workspace()).unwrap();
        for (section, recorded) in record.0 {
            assert_eq!(recorded.cpus.is_none(), section == Section::Code);
            assert!(!recorded.figures.is_empty(), "{section}");
        }
    }
}
