//! What an assessment finds and writes, and its text.

use std::collections::BTreeMap;
use std::fmt;

use pintle_explain::text::{line, quote};
use pintle_kube_types::Object;
use pintle_util::sort::Order as _;
use serde::Serialize;
use serde_json::{Map, Value};

use crate::choices::Choices;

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

/// The result of a check.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The worst of the findings.
    pub verdict: Verdict,
    /// By namespace and kind, the number of objects that move as they are.
    pub(crate) moves: BTreeMap<String, BTreeMap<String, usize>>,
    pub(crate) findings: Vec<Finding>,
}

/// Collects the findings, settings and objects of all translations.
#[derive(Debug, Default)]
pub(crate) struct Sheet {
    pub(crate) choices: Choices,
    pub(crate) findings: Vec<Finding>,
    /// The spec of the ClusterConfig.
    pub(crate) cluster: Map<String, Value>,
    /// The other keys of a server's config file.
    pub(crate) server: Map<String, Value>,
    pub(crate) objects: Vec<Object>,
}

/// Appends to the list at a path of settings, unless it has the item.
pub(crate) fn append(settings: &mut Map<String, Value>, path: &[&str], item: Value) {
    let mut object = Object(std::mem::take(settings));
    let list = object.get_path(path).and_then(Value::as_array);
    let mut list = list.cloned().unwrap_or_default();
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

    pub(crate) fn report<'a>(&self, moving: impl Iterator<Item = &'a Object>) -> Report {
        let mut findings = self.findings.clone();
        findings.order();
        findings.dedup();
        let mut moves = BTreeMap::<String, BTreeMap<String, usize>>::new();
        for object in moving {
            let kinds = moves.entry(object.namespace().unwrap_or_default().to_owned());
            *kinds
                .or_default()
                .entry(object.kind().to_owned())
                .or_default() += 1;
        }
        let has = |outcome| findings.iter().any(|it| it.outcome == outcome);
        let verdict = match (has(Outcome::Blocks), has(Outcome::NotJudged)) {
            (true, _) => Verdict::Blocked,
            (false, true) => Verdict::Unknown,
            (false, false) => Verdict::Ready,
        };
        Report {
            verdict,
            moves,
            findings,
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.moves.is_empty() {
            writeln!(f, "Moves as it is")?;
        }
        for (namespace, kinds) in &self.moves {
            let counts = kinds.iter().map(|(kind, count)| format!("{count} {kind}"));
            let counts = counts.collect::<Vec<_>>().join(", ");
            let place = if namespace.is_empty() {
                "(no namespace)"
            } else {
                namespace
            };
            writeln!(f, "  {}: {}", line(place), line(&counts))?;
        }
        let mut section = None;
        for finding in &self.findings {
            if section.replace(finding.outcome) != Some(finding.outcome) {
                let title = match finding.outcome {
                    Outcome::Translated => "Translated",
                    Outcome::Replaced => "Replaced by Pintle",
                    Outcome::Note => "Notes",
                    Outcome::NotJudged => "Not judged",
                    Outcome::Waived => "Waived",
                    Outcome::Blocks => "Blocks",
                };
                writeln!(f, "\n{title}")?;
            }
            writeln!(f, "  {}: {}", line(&finding.subject), line(&finding.detail))?;
        }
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
