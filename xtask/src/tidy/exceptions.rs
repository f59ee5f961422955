//! A rule whose exceptions are listed, each with its reason. An exception that no longer applies is a fault too.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The number of places that break a rule, by file.
pub(super) type Counts = BTreeMap<PathBuf, usize>;

pub(super) struct Rule {
    /// The file of the exceptions, with lines of `FILE COUNT REASON`.
    pub(super) list: &'static str,
    /// The directories and files to which the rule does not apply.
    pub(super) exempt: &'static [&'static str],
    /// What a file does that breaks the rule.
    pub(super) action: &'static str,
    /// What to do instead. The name of the list follows it.
    pub(super) advice: &'static str,
}

/// The lines of a list that are neither empty nor comments.
pub(super) fn entries(list: &str) -> impl Iterator<Item = &str> {
    let lines = list.lines().map(str::trim);
    lines.filter(|it| !it.is_empty() && !it.starts_with('#'))
}

impl Rule {
    pub(super) fn check(&self, mut counts: Counts, exceptions: &str, faults: &mut Vec<String>) {
        let (list, action, advice) = (self.list, self.action, self.advice);
        counts
            .retain(|file, count| *count > 0 && !self.exempt.iter().any(|it| file.starts_with(it)));
        for line in entries(exceptions) {
            let [file, count, _reason] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else {
                faults.push(format!(
                    "{list}: invalid line `{line}`: expected FILE COUNT REASON"
                ));
                continue;
            };
            let found = counts.remove(Path::new(file)).unwrap_or_default();
            if found == 0 || count != found.to_string() {
                faults.push(format!(
                    "{file}: {action} in {found} places, but {list} accounts for {count}"
                ));
            }
        }
        for (file, count) in counts {
            let file = file.display();
            faults.push(format!(
                "{file}: {action} in {count} places; {advice} {list}"
            ));
        }
    }
}
