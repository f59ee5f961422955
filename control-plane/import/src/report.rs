//! What an assessment finds and writes, and its text.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use pintle_kube_types::Object;
use pintle_util::sort::Order as _;
use pintle_util::terminal::{line, quote};
use serde::Serialize;
use serde_json::{Map, Value};

use crate::choices::Choices;

/// The most subjects in a line of text that does not block, and the most namespaces that get a line each.
const SHOWN: usize = 5;

/// Whether a cluster can move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// Everything was judged, and nothing blocks.
    Ready,
    /// Nothing is known to block, but something could not be judged.
    Unknown,
    /// The owner must change or waive something first.
    Blocked,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Outcome {
    Translated,
    Replaced,
    Note,
    NotJudged,
    Waived,
    Blocks,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Finding {
    pub(crate) outcome: Outcome,
    pub(crate) subject: String,
    pub(crate) detail: String,
    pub(crate) is_waivable: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Fate {
    Moves,
    Translated,
    Replaced,
    Left,
    /// It would move, once its finding is resolved.
    Blocked,
}

/// What becomes of one object of the source.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Account {
    pub(crate) subject: String,
    pub(crate) api_version: String,
    pub(crate) fate: Fate,
    /// For a replaced or translated object, the program that it belongs to.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(crate) reason: &'static str,
}

/// The result of a check.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The worst of the findings.
    pub verdict: Verdict,
    /// By namespace and kind, the number of objects that move as they are.
    pub(crate) moves: BTreeMap<String, BTreeMap<String, usize>>,
    pub(crate) findings: Vec<Finding>,
    /// Every object that was read.
    pub(crate) objects: Vec<Account>,
}

/// Collects the findings, settings and objects of all translations.
#[derive(Debug, Default)]
pub(crate) struct Sheet {
    pub(crate) choices: Choices,
    /// Whether the source has a network policy that Pintle would begin to enforce, if its own network does not.
    pub(crate) has_policies: bool,
    pub(crate) findings: Vec<Finding>,
    /// The spec of the ClusterConfig.
    pub(crate) cluster: Map<String, Value>,
    /// The other keys of a server's config file.
    pub(crate) server: Map<String, Value>,
    /// Those of them that only repeat a default of the source. A move does not insist on them.
    pub(crate) assumed: BTreeSet<&'static str>,
    pub(crate) objects: Vec<Object>,
}

/// Appends to the list at a path of settings, unless it has the item.
pub(crate) fn append(settings: &mut Map<String, Value>, path: &[&str], item: Value) {
    let mut object = Object(std::mem::take(settings));
    let mut list = match object.remove_path(path) {
        Some(Value::Array(list)) => list,
        _ => Vec::new(),
    };
    if !list.contains(&item) {
        list.push(item);
    }
    object.set_path(path, list.into());
    *settings = object.0;
}

impl Sheet {
    pub(crate) fn add(&mut self, outcome: Outcome, subject: &str, detail: impl Into<String>) {
        self.findings.push(Finding {
            outcome,
            subject: subject.to_owned(),
            detail: detail.into(),
            is_waivable: false,
        });
    }

    pub(crate) fn translated(&mut self, subject: &str, detail: impl Into<String>) {
        self.add(Outcome::Translated, subject, detail);
    }

    /// Translates `subject` into a cluster setting.
    pub(crate) fn set_cluster(&mut self, subject: &str, name: &str, value: Value) {
        self.cluster.insert(name.to_owned(), value);
        self.translated(subject, format!("into the setting `{name}`"));
    }

    /// Translates `subject` into a machine's setting.
    pub(crate) fn set_server(&mut self, subject: &str, name: &str, value: Value) {
        self.assumed.remove(name);
        self.server.insert(name.to_owned(), value);
        self.translated(subject, format!("into the setting `{name}`"));
    }

    pub(crate) fn assume(&mut self, name: &'static str, value: &str) {
        if !self.server.contains_key(name) {
            self.server.insert(name.to_owned(), value.into());
            self.assumed.insert(name);
        }
    }

    /// An obstacle that the owner may accept. The detail says what is then lost.
    pub(crate) fn block(&mut self, subject: &str, detail: impl Into<String>) {
        let is_waived = self.choices.waives(subject);
        self.findings.push(Finding {
            outcome: if is_waived {
                Outcome::Waived
            } else {
                Outcome::Blocks
            },
            subject: subject.to_owned(),
            detail: detail.into(),
            is_waivable: true,
        });
    }

    /// An obstacle that no waiver removes.
    pub(crate) fn refuse(&mut self, subject: &str, detail: impl Into<String>) {
        self.add(Outcome::Blocks, subject, detail);
    }

    /// The findings alone.
    pub(crate) fn report(&self) -> Report {
        let mut findings = self.findings.clone();
        findings.order();
        findings.dedup();
        let has = |outcome| findings.iter().any(|it| it.outcome == outcome);
        let verdict = match (has(Outcome::Blocks), has(Outcome::NotJudged)) {
            (true, _) => Verdict::Blocked,
            (false, true) => Verdict::Unknown,
            (false, false) => Verdict::Ready,
        };
        Report {
            verdict,
            moves: BTreeMap::new(),
            findings,
            objects: Vec::new(),
        }
    }
}

/// The first few, and the number of the others.
fn some(all: &[&str], most: usize) -> String {
    match all.split_at_checked(most) {
        Some((first, rest @ [_, _, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => all.join(", "),
    }
}

fn counts<K: fmt::Display>(kinds: &BTreeMap<K, usize>) -> Vec<String> {
    kinds
        .iter()
        .map(|(kind, count)| format!("{count} {kind}"))
        .collect()
}

impl Report {
    fn write_objects(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.moves.is_empty() {
            writeln!(f, "Moves as it is")?;
        }
        if self.moves.len() > SHOWN {
            let mut total = BTreeMap::<&str, usize>::new();
            for (kind, count) in self.moves.values().flatten() {
                *total.entry(kind).or_default() += count;
            }
            let namespaces = self.moves.keys().filter(|name| !name.is_empty()).count();
            writeln!(
                f,
                "  {namespaces} namespaces: {}",
                line(&counts(&total).join(", "))
            )?;
        } else {
            for (namespace, kinds) in &self.moves {
                let place = if namespace.is_empty() {
                    "(no namespace)"
                } else {
                    namespace
                };
                writeln!(f, "  {}: {}", line(place), line(&counts(kinds).join(", ")))?;
            }
        }
        let mut left = BTreeMap::<&str, BTreeMap<&str, usize>>::new();
        for object in self
            .objects
            .iter()
            .filter(|object| object.fate == Fate::Left)
        {
            let kind = object.subject.split('/').next().unwrap_or_default();
            *left
                .entry(object.reason)
                .or_default()
                .entry(kind)
                .or_default() += 1;
        }
        if !left.is_empty() {
            writeln!(f, "\nLeft behind")?;
        }
        for (reason, kinds) in left {
            let counts = counts(&kinds);
            let counts: Vec<_> = counts.iter().map(String::as_str).collect();
            writeln!(f, "  {}: {reason}", line(&some(&counts, SHOWN)))?;
        }
        Ok(())
    }

    /// Subjects with the same detail share a line.
    fn write_findings(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for section in self
            .findings
            .chunk_by(|one, next| one.outcome == next.outcome)
        {
            let (title, most) = match section[0].outcome {
                Outcome::Translated => ("Translated", 3),
                Outcome::Replaced => ("Replaced by Pintle", 2),
                Outcome::Note => ("Notes", SHOWN),
                Outcome::NotJudged => ("Not judged", SHOWN),
                Outcome::Waived => ("Waived", usize::MAX),
                Outcome::Blocks => ("Blocks", usize::MAX),
            };
            writeln!(f, "\n{title}")?;
            let mut groups = BTreeMap::<&str, Vec<&str>>::new();
            for finding in section {
                groups
                    .entry(&finding.detail)
                    .or_default()
                    .push(&finding.subject);
            }
            let mut lines: Vec<_> = (groups.iter())
                .map(|(detail, subjects)| format!("{}: {detail}", some(subjects, most)))
                .collect();
            lines.order();
            lines
                .iter()
                .try_for_each(|text| writeln!(f, "  {}", line(text)))?;
        }
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_objects(f)?;
        self.write_findings(f)?;
        let with = |outcome| self.findings.iter().filter(move |it| it.outcome == outcome);
        let (blocks, open) = (
            with(Outcome::Blocks).count(),
            with(Outcome::NotJudged).count(),
        );
        match self.verdict {
            Verdict::Ready => writeln!(f, "\nready: nothing blocks")?,
            Verdict::Unknown => {
                writeln!(f, "\nunknown: nothing is known to block; {open} not judged")?;
            }
            Verdict::Blocked => writeln!(f, "\nblocked: {blocks} to resolve; {open} not judged")?,
        }
        let waivable = with(Outcome::Blocks).find(|it| it.is_waivable);
        if let Some(word) = waivable.and_then(|it| quote(&it.subject)) {
            writeln!(
                f,
                "hint: to accept a loss, name its subject, as in --waive {word}"
            )?;
        }
        Ok(())
    }
}
