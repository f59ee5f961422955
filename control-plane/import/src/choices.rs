//! What the owner has decided about an import.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The subject of `--waive` that keeps the recorded copy of k3s's files.
pub(crate) const K3S_FILES: &str = "k3s-files";

/// The flags that shape the plan.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Choices {
    /// The namespaces that move; empty for the whole cluster.
    pub namespaces: BTreeSet<String>,
    /// By old StorageClass, the class that receives its claims as files.
    pub classes: BTreeMap<String, String>,
    /// By old node, the node that takes its place in selectors and volumes.
    pub nodes: BTreeMap<String, String>,
    /// The subjects whose obstacles the owner accepts. A final `*` matches any rest.
    pub waived: BTreeSet<String>,
    /// The objects that are left behind, in the same form.
    pub skipped: BTreeSet<String>,
}

pub(crate) fn matches(pattern: &str, subject: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => subject.starts_with(prefix),
        None => pattern == subject,
    }
}

fn lists(patterns: &BTreeSet<String>, subject: &str) -> bool {
    patterns.iter().any(|it| matches(it, subject))
}

impl Choices {
    pub(crate) fn is_whole(&self) -> bool {
        self.namespaces.is_empty()
    }

    pub(crate) fn includes(&self, namespace: &str) -> bool {
        self.is_whole() || self.namespaces.contains(namespace)
    }

    pub(crate) fn waives(&self, subject: &str) -> bool {
        lists(&self.waived, subject)
    }

    pub(crate) fn skips(&self, subject: &str) -> bool {
        lists(&self.skipped, subject)
    }
}
