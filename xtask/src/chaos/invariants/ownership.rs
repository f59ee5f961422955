//! The garbage collector deletes nothing with a living owner, and everything without one. A dependent follows its
//! owner at once and is of another kind, so the collector may see it first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::chaos::client::{Client, name};
use crate::chaos::lock;

const OWNERS: &str = "/api/v1/namespaces/owners/secrets";
const DEPENDENTS: &str = "/api/v1/namespaces/owners/configmaps";

#[derive(Debug, Default)]
pub(super) struct Observed {
    /// By dependent: the time of the last acknowledged step, and whether an owner lives.
    dependents: BTreeMap<String, (Duration, bool)>,
    last_list: Option<BTreeSet<String>>,
}

/// Creates a dependent of two owners, and deletes none, one or both of them.
pub(super) fn step(observed: &Mutex<Observed>, client: &mut Client) -> Result<()> {
    let name = format!("dependent-{}", client.site.number());
    let owners = ["a", "b"].map(|it| format!("{name}-{it}"));
    let mut references = Vec::new();
    for owner in &owners {
        let created = client.create(OWNERS, &json!({"metadata": {"name": owner}}))?;
        references.push(json!({"apiVersion": "v1", "kind": "Secret", "name": owner, "uid": created["metadata"]["uid"]}));
    }
    client.create(
        DEPENDENTS,
        &json!({"metadata": {"name": name, "ownerReferences": references}}),
    )?;
    let deleted = fastrand::usize(..=owners.len());
    for owner in &owners[..deleted] {
        client.delete(&format!("{OWNERS}/{owner}"))?;
    }
    lock(observed)
        .dependents
        .insert(name, (client.now(), deleted < owners.len()));
    Ok(())
}

/// Fails while the collector has work left.
pub(super) fn read_all(observed: &Mutex<Observed>, client: &mut Client) -> Result<()> {
    let names: BTreeSet<_> = client
        .list(DEPENDENTS)?
        .iter()
        .map(|it| name(it).to_owned())
        .collect();
    let mut observed = lock(observed);
    let is_done = observed
        .dependents
        .iter()
        .all(|(name, (_, is_owned))| *is_owned || !names.contains(name));
    observed.last_list = Some(names);
    ensure!(is_done, "dependents without an owner remain");
    Ok(())
}

pub(super) fn check(observed: &Observed) -> Result<String> {
    let names = observed
        .last_list
        .as_ref()
        .context("observed no final list")?;
    let mut kept = 0;
    for (name, (at, is_owned)) in &observed.dependents {
        let fate = if *is_owned {
            "was deleted although an owner lives"
        } else {
            "outlived its owners"
        };
        ensure!(
            names.contains(name) == *is_owned,
            "{name}, created at {at:.1?}, {fate}"
        );
        kept += usize::from(*is_owned);
    }
    ensure!(kept > 0, "observed no dependent with a living owner");
    Ok(format!(
        "{kept} dependents kept, {} collected",
        observed.dependents.len() - kept
    ))
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    #[test]
    fn collecting_too_much_or_too_little_fails() {
        let with = |last: &[&str]| {
            check(&Observed {
                dependents: [
                    ("owned".into(), (Duration::ZERO, true)),
                    ("orphan".into(), (Duration::ZERO, false)),
                ]
                .into(),
                last_list: Some(last.iter().map(ToString::to_string).collect()),
            })
        };
        with(&["owned"]).unwrap();
        assert_fails(with(&[]), "an owner lives");
        assert_fails(with(&["owned", "orphan"]), "outlived");
    }
}
