//! Acknowledged writes survive: in the end every server has each created object, and none that was deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use super::{DATA, watches};
use crate::chaos::client::{Client, NAMES, SERVERS, name};
use crate::chaos::lock;

#[derive(Debug, Default)]
pub(super) struct Observed {
    /// By object: when its last write was acknowledged, and whether it exists since.
    acknowledged: BTreeMap<String, (Duration, bool)>,
    /// By server.
    last_lists: BTreeMap<usize, BTreeSet<String>>,
}

pub(super) fn step(
    observed: &Mutex<Observed>,
    watches: &Mutex<watches::Observed>,
    client: &mut Client,
) -> Result<()> {
    let name = format!("write-{}", client.site.number());
    watches::expect(
        watches,
        &client.create(DATA, &json!({"metadata": {"name": name}}))?,
    )?;
    let stays = fastrand::bool();
    if !stays {
        client.delete(&format!("{DATA}/{name}"))?;
    }
    lock(observed)
        .acknowledged
        .insert(name, (client.now(), stays));
    Ok(())
}

pub(super) fn read_all(observed: &Mutex<Observed>, client: &mut Client) -> Result<()> {
    let names = client
        .list(DATA)?
        .iter()
        .map(|it| name(it).to_owned())
        .collect();
    lock(observed).last_lists.insert(client.server, names);
    Ok(())
}

pub(super) fn check(observed: &Observed) -> Result<String> {
    ensure!(
        !observed.acknowledged.is_empty(),
        "observed no acknowledged write"
    );
    for (server, names) in &observed.last_lists {
        for (name, (at, exists)) in &observed.acknowledged {
            let write = if *exists { "creation" } else { "deletion" };
            ensure!(
                names.contains(name) == *exists,
                "{} lost the {write} of {name}, acknowledged at {at:.1?}",
                NAMES[*server]
            );
        }
    }
    ensure!(
        observed.last_lists.len() == SERVERS,
        "observed no final list of a server"
    );
    Ok(format!(
        "{} acknowledged writes",
        observed.acknowledged.len()
    ))
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    #[test]
    fn a_write_that_one_server_lost_fails() {
        let with = |last: &[&str]| {
            let lists =
                [&["kept"], &["kept"], last].map(|it| it.iter().map(ToString::to_string).collect());
            check(&Observed {
                acknowledged: [
                    ("kept".into(), (Duration::ZERO, true)),
                    ("gone".into(), (Duration::ZERO, false)),
                ]
                .into(),
                last_lists: lists.into_iter().enumerate().collect(),
            })
        };
        with(&["kept", "unacknowledged"]).unwrap();
        assert_fails(with(&[]), "server3 lost the creation");
        assert_fails(with(&["kept", "gone"]), "server3 lost the deletion");
    }
}
