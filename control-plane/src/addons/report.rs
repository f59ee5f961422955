//! The outcome of a pass, and the line of `pintle status` that it makes together with the inventory.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;

use pintle_proto::admin::{Check, Health};

use super::inventory::{Id, Shared};

const MAX_ITEMS: usize = 3;
const MAX_CHARACTERS: usize = 400;

#[derive(Clone, Debug, Default)]
pub(super) struct Report {
    pub(super) exists: bool,
    pub(super) problems: Vec<String>,
    /// Whether a problem may end without a change of the files.
    pub(super) needs_retry: bool,
    /// Files that were applied earlier, and whose removal this process has not observed.
    pub(super) missing: Vec<String>,
    pub(super) to_prune: Vec<Id>,
    pub(super) kept: Vec<String>,
    pub(super) ignored: BTreeSet<String>,
    pub(super) misnamed: BTreeSet<String>,
}

impl Report {
    pub(super) fn problem(problem: String) -> Self {
        Self {
            problems: vec![problem],
            ..Self::default()
        }
    }

    pub(super) fn retry(&mut self, problem: String) {
        self.problems.push(problem);
        self.needs_retry = true;
    }

    pub(super) fn check(mut self, path: &Path, shared: &Shared) -> Check {
        let (inventory, _) = shared.read().unwrap_or_else(|error| {
            self.problems.push(error.to_string());
            Default::default()
        });
        let [mut differing, mut elsewhere, mut yielded] = [const { BTreeSet::new() }; 3];
        let mut applied = 0;
        for (id, entry) in &inventory {
            let own = entry.claims.get(&shared.server.id);
            for claim in entry.claims.values() {
                let file = || format!("{} on {}", claim.file, claim.node);
                if !claim.pending && entry.applied.as_ref() != Some(&claim.digest) {
                    differing.insert(file());
                } else if own.is_none() {
                    elsewhere.insert(file());
                }
            }
            match (own, &entry.manager) {
                (Some(_), Some(manager)) => {
                    yielded.insert(format!("{id} ({manager})"));
                }
                (Some(own), None) if entry.applied.as_ref() == Some(&own.digest) => applied += 1,
                _ => {}
            }
        }
        let mut parts = vec![if !self.problems.is_empty() {
            self.to_prune.clear();
            summary(&self.problems, "; ")
        } else if self.exists {
            format!("objects applied: {applied}")
        } else {
            "no such directory".to_owned()
        }];
        for (title, items) in [
            ("missing", summary(&self.missing, ", ")),
            ("refused for its name", summary(&self.misnamed, ", ")),
            (
                "differs from the applied version",
                summary(&differing, ", "),
            ),
            ("about to prune", summary(&self.to_prune, ", ")),
            ("not pruned", summary(&self.kept, ", ")),
            ("left to another tool", summary(yielded, ", ")),
            ("only on other servers", summary(elsewhere, ", ")),
            ("ignored", summary(&self.ignored, ", ")),
        ] {
            parts.extend((!items.is_empty()).then(|| format!("{title}: {items}")));
        }
        let hint = if !self.problems.is_empty() {
            "nothing is pruned until every file is applied; the server logs each error and retries by itself"
        } else if !self.missing.is_empty() {
            "restore the missing file or mount; to prune its objects, create the file with only a comment in it"
        } else if !self.misnamed.is_empty() {
            "rename the file to NAME.yaml to apply it, or to NAME.yaml.off to set it aside"
        } else if !differing.is_empty() {
            "copy the right version to every server that has the file; `touch` applies a file again"
        } else {
            ""
        };
        Check {
            component: "control plane".to_owned(),
            name: "add-ons".to_owned(),
            health: if hint.is_empty() {
                Health::Ok
            } else {
                Health::Degraded
            }
            .into(),
            detail: format!("{}: {}", path.display(), parts.join("; ")),
            hint: hint.to_owned(),
        }
    }
}

/// The first items on one bounded line that is safe for a terminal.
pub(super) fn summary(items: impl IntoIterator<Item = impl Display>, separator: &str) -> String {
    let mut items = items.into_iter();
    let first = items.by_ref().take(MAX_ITEMS);
    let mut shown: Vec<String> = first
        .map(|it| it.to_string().chars().take(MAX_CHARACTERS).collect())
        .collect();
    let rest = items.count();
    shown.extend((rest > 0).then(|| format!("and {rest} more")));
    shown.join(separator).replace(char::is_control, " ")
}
