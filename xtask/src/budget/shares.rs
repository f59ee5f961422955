//! The times that `cargo xtask test` leaves in `target/budget`, and their shares.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use super::record::{Measurement, Section};
use crate::{target_dir, tidy};

/// A dependency of the product that xtask does not have.
const PRODUCT_ONLY: &str = "libk8s_openapi-";

#[derive(Serialize, Deserialize)]
struct Times {
    cpus: usize,
    passed: bool,
    seconds: BTreeMap<String, f64>,
}

/// A whole default run.
pub(crate) struct Run<'a> {
    /// What [`is_cold`] said at its start.
    pub(crate) was_cold: bool,
    pub(crate) passed: bool,
    /// The steps that ran one after another.
    pub(crate) steps: Vec<(&'a str, f64)>,
    /// Each test as `BINARY NAME`.
    pub(crate) tests: &'a [(String, f64)],
}

/// Whether the product's dependencies are yet to be compiled.
pub(crate) fn is_cold(workspace: &Path) -> bool {
    let files = fs::read_dir(target_dir(workspace).join("debug/deps"));
    let mut names = (files.into_iter().flatten().flatten()).map(|file| file.file_name());
    !names.any(|name| name.to_string_lossy().starts_with(PRODUCT_ONLY))
}

fn directory(workspace: &Path) -> PathBuf {
    target_dir(workspace).join("budget")
}

impl Run<'_> {
    /// Saves the times, unless the run ended before its tests.
    pub(crate) fn save(&self, workspace: &Path) -> Result<()> {
        self.save_in(&directory(workspace))
            .context("failed to save the times of the run")
    }

    fn save_in(&self, directory: &Path) -> Result<()> {
        if self.tests.is_empty() {
            return Ok(());
        }
        let binaries = self.tests.iter().map(|(test, seconds)| {
            let binary = test.split(' ').next().unwrap_or_default();
            (binary, *seconds)
        });
        let mut sections = vec![(Section::Tests, binaries.collect())];
        // With a build cache, the time of a step says what was edited.
        if self.was_cold {
            sections.push((Section::Steps, self.steps.clone()));
        }
        fs::create_dir_all(directory)?;
        for (section, rows) in sections {
            let mut times = Times {
                cpus: std::thread::available_parallelism()?.get(),
                passed: self.passed,
                seconds: BTreeMap::new(),
            };
            for (name, seconds) in rows {
                *times.seconds.entry(name.to_owned()).or_default() += seconds;
            }
            fs::write(file(directory, section), serde_json::to_vec_pretty(&times)?)?;
        }
        Ok(())
    }
}

fn file(directory: &Path, section: Section) -> PathBuf {
    directory.join(format!("{section}.json"))
}

/// The shares of the last run. One that failed or is outdated proves nothing, but may be recorded.
pub(super) fn measure(workspace: &Path, section: Section, to_record: bool) -> Result<Measurement> {
    let sources = tidy::sources(workspace)?.into_iter();
    let sources: Vec<_> = sources.map(|source| workspace.join(source)).collect();
    let (measurement, doubt) = read(&directory(workspace), section, &sources)?;
    if let Some(doubt) = doubt {
        ensure!(to_record, "{doubt}; {}", section.how_to_measure());
        println!("budget: warning: {section}: {doubt}");
    }
    Ok(measurement)
}

/// The shares, and why they may not be those of the sources.
fn read(
    directory: &Path,
    section: Section,
    sources: &[PathBuf],
) -> Result<(Measurement, Option<String>)> {
    let path = file(directory, section);
    let how = section.how_to_measure();
    ensure!(path.exists(), "{} is missing; {how}", path.display());
    let failed = || format!("failed to read {}", path.display());
    let text = fs::read(&path).with_context(failed)?;
    let times: Times = serde_json::from_slice(&text).with_context(failed)?;
    let ended = path.metadata()?.modified()?;
    let mut doubt = (!times.passed).then(|| "the last run failed".to_owned());
    for source in sources {
        if source.metadata()?.modified()? > ended {
            doubt = Some(format!("{} has changed since the run", source.display()));
        }
    }
    let total: f64 = times.seconds.values().sum();
    ensure!(total > 0.0, "{} has no times; {how}", path.display());
    let mut figures = times.seconds;
    for figure in figures.values_mut() {
        *figure = *figure * 100.0 / total;
    }
    let cpus = Some(times.cpus);
    Ok((Measurement { cpus, figures }, doubt))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    fn save(directory: &Path, was_cold: bool, passed: bool, build: f64) {
        let tests = [("a x", 1.0), ("a y", 2.0), ("b::e2e z", 9.0)];
        let run = Run {
            was_cold,
            passed,
            steps: vec![("build", build), ("tests", 30.0)],
            tests: &tests.map(|(name, seconds)| (name.to_owned(), seconds)),
        };
        run.save_in(directory).unwrap();
    }

    fn shares(directory: &Path, section: Section) -> String {
        format!("{:?}", read(directory, section, &[]).unwrap().0.figures)
    }

    #[test]
    fn every_run_measures_the_tests_and_only_a_cold_one_the_steps() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        save(directory, false, true, 1.0);
        let tests = shares(directory, Section::Tests);
        assert_eq!(tests, r#"{"a": 25.0, "b::e2e": 75.0}"#);
        let error = read(directory, Section::Steps, &[]).unwrap_err();
        assert!(error.to_string().contains("empty target"), "{error}");

        save(directory, true, true, 20.0);
        save(directory, false, true, 1.0);
        let steps = shares(directory, Section::Steps);
        assert_eq!(steps, r#"{"build": 40.0, "tests": 60.0}"#);
    }

    #[test]
    fn a_failed_or_outdated_run_is_doubted() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let sources = [directory.join("lib.rs")];
        let source = fs::File::create(&sources[0]).unwrap();
        let doubt = || read(directory, Section::Tests, &sources).unwrap().1;
        save(directory, false, false, 1.0);
        assert_eq!(doubt().unwrap(), "the last run failed");
        save(directory, false, true, 1.0);
        assert_eq!(doubt(), None);
        let later = SystemTime::now() + Duration::from_secs(5);
        source.set_modified(later).unwrap();
        let outdated = doubt().unwrap();
        assert!(outdated.ends_with("lib.rs has changed since the run"));
    }

    /// Otherwise no run would be cold, or every one.
    #[test]
    fn only_the_product_has_the_dependency_that_marks_a_cache() {
        let lock = fs::read_to_string(crate::workspace().join("Cargo.lock")).unwrap();
        let needs = |name: &str| {
            let heading = format!("\nname = \"{name}\"\n");
            let package = lock.split("\n\n").find(|entry| entry.contains(&heading));
            let library = PRODUCT_ONLY.trim_start_matches("lib").trim_end_matches('-');
            package.unwrap().contains(&library.replace('_', "-"))
        };
        assert!(needs("pintle-kube-codec") && !needs("xtask") && !needs("pintle-lab"));
    }
}
