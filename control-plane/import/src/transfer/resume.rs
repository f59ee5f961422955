//! Adds the flags of a repeated command to the journal, and refuses those that come too late to have an effect.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use pintle_util::sort::CollectTree as _;

use crate::choices::{Choices, K3S_FILES};
use crate::error::{ImportError, Result};
use crate::journal::{Journal, Phase};
use crate::manifests;

/// On failure, returns the flag that the import cannot follow any more.
pub(super) fn add_choices(journal: &mut Journal, new: Choices) -> Result<(), &'static str> {
    let own = &mut journal.choices;
    let has_objects = journal.phase >= Phase::Created;
    let is_late = |own: &BTreeMap<String, String>, new: &BTreeMap<String, String>| {
        has_objects && new.iter().any(|(old, it)| own.get(old) != Some(it))
    };
    // Claims and volumes cannot change once they exist.
    let replaces_class =
        (new.classes.iter()).any(|(old, it)| own.classes.get(old).is_some_and(|known| known != it));
    if journal.new.is_some() && replaces_class || is_late(&own.classes, &new.classes) {
        return Err("--storage-class");
    }
    if is_late(&own.nodes, &new.nodes) {
        return Err("--node");
    }
    own.classes.extend(new.classes);
    own.nodes.extend(new.nodes);
    own.waived.extend(new.waived);
    own.skipped.extend(new.skipped);
    Ok(())
}

/// Reads k3s's files in `given`, or else where the last run has. Once the old cluster's workloads are stopping, the plan
/// is fixed, and files with other settings are refused.
pub(super) fn follow_k3s(journal: &mut Journal, given: Option<&Path>) -> Result<()> {
    let has_begun = journal.has_begun();
    // k3s may have been uninstalled, or the state directory moved to another machine.
    let is_gone = |directory: &Path| matches!(directory.try_exists(), Ok(false));
    let recorded = journal.k3s_directory.as_deref().map(Path::new);
    let Some(directory) = given.or(recorded.filter(|it| !is_gone(it))) else {
        return Ok(());
    };
    if !has_begun {
        journal.k3s = Some(manifests::k3s(directory)?);
        let absolute = std::path::absolute(directory).map_err(ImportError::file(directory))?;
        journal.k3s_directory = absolute.to_str().map(str::to_owned);
        return Ok(());
    }
    // 0.5.0 has recorded no files to compare with.
    if !journal.is_vetted || journal.choices.waived.contains(K3S_FILES) || is_gone(directory) {
        return Ok(());
    }
    let (now, before) = (
        manifests::k3s(directory)?,
        journal.k3s.clone().unwrap_or_default(),
    );
    let keys = now.config.keys().chain(before.config.keys());
    let keys = keys.filter(|key| now.config.get(*key) != before.config.get(*key));
    let registries = (now.registries != before.registries).then_some("registries.yaml");
    let changed: BTreeSet<_> = keys.map(String::as_str).chain(registries).collect_tree();
    if changed.is_empty() {
        return Ok(());
    }
    Err(ImportError::K3sChanged {
        directory: directory.to_owned(),
        changed: Vec::from_iter(changed).join(", "),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn journal() -> Journal {
        Journal {
            is_vetted: true,
            ..Journal::default()
        }
    }

    #[test]
    fn changed_k3s_files_are_read_before_the_stop_and_refused_after_it() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        let mut journal = journal();
        write("config.yaml", "node-name: a\n");
        follow_k3s(&mut journal, Some(dir.path())).unwrap();
        write("config.yaml", "node-name: b\ntls-san: [c]\n");
        follow_k3s(&mut journal, None).unwrap();
        assert_eq!(journal.k3s.as_ref().unwrap().config["node-name"], "b");

        journal.phase = Phase::Stopped;
        write(
            "config.yaml",
            "# Saved\r\ntls-san:\r\n- c\r\nnode-name: 'b'",
        );
        follow_k3s(&mut journal, Some(dir.path())).unwrap();
        write("config.yaml", "node-name: b\ntoken: secret\n");
        write("registries.yaml", "mirrors: {docker.io: {}}\n");
        for given in [Some(dir.path()), None] {
            let error = follow_k3s(&mut journal, given).unwrap_err().to_string();
            assert!(
                error.contains("(registries.yaml, tls-san, token)"),
                "{error}"
            );
        }
        follow_k3s(&mut journal, Some(&dir.path().join("uninstalled"))).unwrap();
        journal.choices.waived.insert(K3S_FILES.to_owned());
        follow_k3s(&mut journal, Some(dir.path())).unwrap();
        assert!(journal.k3s.unwrap().config.contains_key("tls-san"));
    }

    #[test]
    fn flags_that_come_too_late_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("config.yaml"), "node-name: a\n").unwrap();
        let pair = |new: &str| [("old".to_owned(), new.to_owned())].into();
        let node = |new| Choices {
            nodes: pair(new),
            ..Choices::default()
        };
        let mut journal = journal();
        journal.phase = Phase::Filled;
        follow_k3s(&mut journal, Some(dir.path())).unwrap_err();
        add_choices(&mut journal, node("a")).unwrap();
        add_choices(&mut journal, node("b")).unwrap();
        journal.phase = Phase::Created;
        add_choices(&mut journal, node("b")).unwrap();
        assert_eq!(add_choices(&mut journal, node("c")), Err("--node"));
        let class = Choices {
            classes: pair("a"),
            ..Choices::default()
        };
        assert_eq!(add_choices(&mut journal, class), Err("--storage-class"));
    }
}
