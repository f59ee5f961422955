//! Counts passed, failed and skipped tests from nextest's JUnit reports.
//!
//! Rust's test harness cannot skip a test at run time. A test that the machine cannot run prints
//! `skipped: REASON` through `pintle-needs` and returns; here it is taken out of the passed ones.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context, Result, ensure};

use super::steps;

/// How many tests [`Report::slowest`] lists.
const SLOWEST: usize = 15;

/// The skips that CI tolerates: a part of the test's name, and the start of the reason.
const DECLARED: [(&str, &str); 3] = [
    // Debian 12 has Linux 6.1.
    ("without_btf::", "needs Linux 6.8"),
    // Debian has no kube-apiserver, so a machine without micromamba cannot get one.
    (
        "kube_apiserver::a_kube_apiserver_runs_on_the_store",
        "no kube-apiserver",
    ),
    // kube-proxy comes in the same package.
    ("judge::a_few_histories", "no kube-proxy"),
];

#[derive(Default)]
pub(super) struct Report {
    passed: usize,
    failed: usize,
    skips: Vec<Skip>,
    seconds: Vec<(String, f64)>,
}

struct Skip {
    test: String,
    reasons: Vec<String>,
}

impl Skip {
    fn is_declared(&self) -> bool {
        self.reasons.iter().all(|reason| {
            DECLARED
                .iter()
                .any(|(test, start)| self.test.contains(test) && reason.starts_with(start))
        })
    }
}

impl Report {
    pub(super) fn add(&mut self, junit: &str) -> Result<()> {
        let document = roxmltree::Document::parse(junit).context("invalid JUnit report")?;
        for case in document
            .descendants()
            .filter(|it| it.has_tag_name("testcase"))
        {
            let has = |tag: &str| case.children().any(|it| it.has_tag_name(tag));
            let output = case.children().filter_map(|it| it.text());
            let reasons: Vec<String> = output
                .flat_map(str::lines)
                // On one thread the harness prints `test NAME ... ` without a newline.
                .map(|line| line.split_once(" ... ").map_or(line, |(_, rest)| rest))
                .filter_map(|line| Some(line.strip_prefix("skipped: ")?.to_owned()))
                .collect();
            let test = ["classname", "name"].map(|it| case.attribute(it).unwrap_or_default());
            if let Some(seconds) = case.attribute("time").and_then(|it| it.parse().ok()) {
                self.seconds.push((test.join(" "), seconds));
            }
            if has("failure") || has("error") {
                self.failed += 1;
            } else if !reasons.is_empty() {
                self.skips.push(Skip {
                    test: test.join(" "),
                    reasons,
                });
            } else if !has("skipped") {
                self.passed += 1;
            }
        }
        Ok(())
    }

    /// The slowest tests, as a table.
    pub(super) fn slowest(&self) -> String {
        let mut rows: Vec<_> = self.seconds.iter().map(|it| (&*it.0, it.1)).collect();
        rows.sort_by(|a, b| b.1.total_cmp(&a.1));
        steps::table("SLOWEST TESTS", rows.into_iter().take(SLOWEST))
    }

    /// Fails if a test skipped that is not in [`DECLARED`].
    pub(super) fn check_skips(&self) -> Result<()> {
        let undeclared = self.skips.iter().filter(|skip| !skip.is_declared());
        let tests: Vec<&str> = undeclared.map(|skip| skip.test.as_str()).collect();
        ensure!(
            tests.is_empty(),
            "these tests may not skip in CI (see {}):\n  {}",
            file!(),
            tests.join("\n  ")
        );
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for skip in &self.skips {
            writeln!(f, "SKIP {}: {}", skip.test, skip.reasons.join("; "))?;
        }
        // After hundreds of such lines, the last ones say what to install.
        let mut counts = BTreeMap::<&str, usize>::new();
        for reason in self.skips.iter().filter_map(|skip| skip.reasons.first()) {
            *counts.entry(reason).or_default() += 1;
        }
        for (reason, count) in counts {
            writeln!(f, "{count:5} skipped: {reason}")?;
        }
        let skipped = self.skips.len();
        write!(
            f,
            "tests: {} passed, {} failed, {skipped} skipped",
            self.passed, self.failed
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(cases: &[(&str, &str)]) -> Report {
        let mut report = Report::default();
        for (name, body) in cases {
            let case = format!(r#"<testcase classname="bin" name="{name}">{body}</testcase>"#);
            report
                .add(&format!("<testsuite>{case}</testsuite>"))
                .unwrap();
        }
        report
    }

    #[test]
    fn a_skip_is_not_counted_as_passed() {
        let report = report(&[
            ("a", "<system-out>entries skipped: 3</system-out>"),
            (
                "b",
                "<system-out>running\ntest b ... skipped: not root</system-out>",
            ),
            ("c", "<system-err>skipped: no etcd</system-err>"),
            ("d", "<failure/><system-out>skipped: a part</system-out>"),
        ]);
        assert_eq!(
            report.to_string(),
            "SKIP bin b: not root\nSKIP bin c: no etcd\n    1 skipped: no etcd\n    1 skipped: not root\n\
            tests: 1 passed, 1 failed, 2 skipped"
        );
    }

    #[test]
    fn the_slowest_test_comes_first() {
        let mut report = Report::default();
        let case =
            |name, time| format!(r#"<testcase classname="bin" name="{name}" time="{time}"/>"#);
        let suite = format!(
            "<testsuite>{}{}</testsuite>",
            case("a", 9.2),
            case("b", 61.0)
        );
        report.add(&suite).unwrap();
        assert_eq!(
            report.slowest(),
            "SECONDS  SLOWEST TESTS\n     61  bin b\n      9  bin a\n"
        );
    }

    #[test]
    fn only_a_declared_test_may_skip_and_only_for_its_reason() {
        let is_allowed = |test: &str, reason: &str| {
            let body = format!("<system-out>skipped: {reason}</system-out>");
            report(&[(test, &body)]).check_skips().is_ok()
        };
        assert!(is_allowed(DECLARED[1].0, "no kube-apiserver"));
        assert!(!is_allowed(DECLARED[1].0, "needs root"));
        assert!(!is_allowed("journey::runs", "no kube-apiserver"));
    }
}
