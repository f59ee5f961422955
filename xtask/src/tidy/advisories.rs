//! Checks the lists in `tests/advisories`: each advisory has tests that exist, or a reason.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

const DIRECTORY: &str = "tests/advisories";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Advisory {
    id: String,
    summary: String,
    /// Each is `FILE::FUNCTION`.
    #[serde(default)]
    tests: Vec<String>,
    /// A release of Pintle had the fault or a variant of it.
    #[serde(default)]
    affected: bool,
    not_applicable: Option<String>,
    accepted: Option<String>,
}

/// Advisories by ID, so one that several projects published counts once.
#[derive(Default)]
pub(super) struct Counts {
    read: BTreeSet<String>,
    tested: BTreeSet<String>,
    affected: BTreeSet<String>,
}

impl fmt::Display for Counts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [read, tested, affected] =
            [&self.read, &self.tested, &self.affected].map(BTreeSet::len);
        write!(
            formatter,
            "{read} read, {tested} tested, {affected} affected"
        )
    }
}

/// Checks every list.
pub(super) fn check(workspace: &Path, faults: &mut Vec<String>) -> Result<Counts> {
    let mut counts = Counts::default();
    let files = fs::read_dir(workspace.join(DIRECTORY));
    for file in files.with_context(|| format!("failed to list {DIRECTORY}"))? {
        let file = Path::new(DIRECTORY).join(file?.file_name());
        if file == Path::new(super::inputs::LIST) {
            continue;
        }
        let name = file.display();
        let list = read(&workspace.join(&file)).unwrap_or_else(|error| {
            faults.push(format!("{name}: {error}"));
            Vec::new()
        });
        let mut ids = BTreeSet::new();
        for advisory in &list {
            let id = &advisory.id;
            if !ids.insert(id) {
                faults.push(format!("{name}: {id}: duplicate id"));
            }
            let tests = advisory.tests.iter().map(|test| find_test(workspace, test));
            let errors = tests.chain([advisory.validate()]).filter_map(Result::err);
            faults.extend(errors.map(|error| format!("{name}: {id}: {error:#}")));
            counts.read.insert(id.clone());
            if !advisory.tests.is_empty() {
                counts.tested.insert(id.clone());
            }
            if advisory.affected {
                counts.affected.insert(id.clone());
            }
        }
    }
    Ok(counts)
}

fn read(file: &Path) -> Result<Vec<Advisory>> {
    let list: Vec<Advisory> = pintle_yaml::from_str(&fs::read_to_string(file)?)?;
    ensure!(!list.is_empty(), "the list is empty");
    Ok(list)
}

impl Advisory {
    fn validate(&self) -> Result<()> {
        let is_number = |part: &&str| part.len() >= 4 && part.bytes().all(|it| it.is_ascii_digit());
        let is_id = match self.id.split('-').collect::<Vec<_>>().as_slice() {
            ["CVE", parts @ ..] => parts.len() == 2 && parts.iter().all(is_number),
            ["GHSA", parts @ ..] => parts.len() == 3 && parts.iter().all(|part| part.len() == 4),
            _ => false,
        };
        ensure!(is_id, "invalid id: expected a CVE or GHSA id");
        let reasons = self.not_applicable.iter().chain(&self.accepted);
        let is_blank = reasons
            .chain([&self.summary])
            .any(|it| it.trim().is_empty());
        ensure!(!is_blank, "the summary or the reason is empty");
        let is_tested = !self.tests.is_empty();
        ensure!(
            (is_tested || self.accepted.is_some()) != self.not_applicable.is_some(),
            "expected `tests` or `accepted`, or else `not_applicable`"
        );
        ensure!(is_tested || !self.affected, "`affected` requires `tests`");
        Ok(())
    }
}

/// Works on the text, because macros such as `proptest!` hide their tests from a parser.
pub(super) fn find_test(workspace: &Path, test: &str) -> Result<()> {
    let (file, name) = test
        .split_once("::")
        .with_context(|| format!("invalid test {test:?}: expected FILE::FUNCTION"))?;
    let path = workspace.join(file);
    let text = fs::read_to_string(&path).with_context(|| format!("failed to read {file}"))?;
    let signature = format!("fn {name}(");
    let mut has_attribute = false;
    for line in text
        .lines()
        .map(str::trim)
        .filter(|it| !it.starts_with("//"))
    {
        if line.contains(&signature) && (has_attribute || is_case(&path, name)) {
            return Ok(());
        }
        has_attribute |= line == "#[test]" || line.starts_with("#[tokio::test");
        has_attribute &= !line.contains("fn ");
    }
    anyhow::bail!("{file} has no test `{name}`")
}

/// Whether a test binary with its own harness lists the function in `cases![…]`.
fn is_case(file: &Path, name: &str) -> bool {
    let main = fs::read_to_string(file.with_file_name("main.rs")).unwrap_or_default();
    let lists = main.split("cases![").skip(1);
    let lists = lists.filter_map(|rest| rest.split(']').next());
    let mut lines = lists.flat_map(str::lines);
    lines.any(|line| line.trim().trim_end_matches(',').rsplit("::").next() == Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "
        #[tokio::test(start_paused = true)]
        #[ignore = \"full: slow\"]
        async fn guard() {}
        fn helper() {}
        // #[test]
        // fn removed() {}
        pub(crate) async fn case() {}";

    fn run(list: &str) -> (String, Vec<String>) {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join(DIRECTORY)).unwrap();
        for (name, text) in [
            ("tests/advisories/a.yaml", list),
            ("a.rs", SOURCE),
            ("main.rs", "cases![]; cases![\n    case\n];"),
        ] {
            fs::write(dir.path().join(name), text).unwrap();
        }
        let mut faults = Vec::new();
        (check(dir.path(), &mut faults).unwrap().to_string(), faults)
    }

    #[test]
    fn a_valid_list_is_counted() {
        let list = "
            - {id: CVE-2020-0001, summary: s, tests: [a.rs::guard], affected: true}
            - {id: CVE-2020-0002, summary: s, tests: [a.rs::case], accepted: r}
            - {id: GHSA-aaaa-bbbb-cccc, summary: s, not_applicable: r}";
        assert_eq!(run(list), ("3 read, 2 tested, 1 affected".into(), vec![]));
    }

    #[test]
    fn each_fault_is_reported() {
        let entry = |rest: &str| format!("- {{id: CVE-2020-0001, summary: s, {rest}}}\n");
        for (list, expected) in [
            ("[]".to_owned(), "the list is empty"),
            (entry("accepted: r").repeat(2), "duplicate id"),
            (entry("accepted: r").replace("0001", "x"), "invalid id"),
            (entry("test: [a.rs::guard]"), "unknown field"),
            (entry("tests: []"), "expected `tests`"),
            (entry("accepted: r, not_applicable: r"), "expected `tests`"),
            (entry("not_applicable: ' '"), "reason is empty"),
            (entry("accepted: r, affected: true"), "requires `tests`"),
            (entry("tests: [guard]"), "expected FILE::FUNCTION"),
            (entry("tests: [b.rs::guard]"), "failed to read b.rs"),
            (entry("tests: [a.rs::guar]"), "has no test"),
            (entry("tests: [a.rs::helper]"), "has no test"),
            (entry("tests: [a.rs::removed]"), "has no test"),
        ] {
            let (_, faults) = run(&list);
            let is_reported = matches!(&faults[..], [fault] if fault.contains(expected));
            assert!(is_reported, "{list}: {faults:?}");
        }
    }
}
