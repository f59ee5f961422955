//! What must hold in every round, as pure functions of what was observed.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde::Deserialize;

/// The machine's place in the cluster, as it reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Identity {
    pub(super) cluster_uid: String,
    pub(super) node_uid: String,
    pub(super) members: Vec<Member>,
}

/// An entry of `pintle member list`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Member {
    id: serde_json::Value,
    address: String,
    pub(super) voter: bool,
    #[serde(rename = "self")]
    is_self: bool,
}

pub(super) fn same_member(before: &Identity, after: &Identity) -> Result<()> {
    ensure!(
        before == after,
        "the machine was {before:?}, and returned as {after:?}"
    );
    Ok(())
}

/// `carrier_ups` is the kernel's count for this boot, in which the cable was plugged in at most once.
pub(super) fn link_never_reset(carrier_ups: u32) -> Result<()> {
    ensure!(
        carrier_ups <= 1,
        "the link was reset: it came up {carrier_ups} times in one boot"
    );
    Ok(())
}

/// Where a client's write is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Medium {
    Store,
    /// A claim of the built-in class, on the data disk.
    Local,
    Iscsi,
}

impl Medium {
    pub(super) const ALL: [Self; 3] = [Self::Store, Self::Local, Self::Iscsi];
    pub(super) const VOLUMES: [Self; 2] = [Self::Local, Self::Iscsi];

    /// The mount point in the writer's pod.
    pub(super) fn directory(self) -> Option<&'static str> {
        match self {
            Self::Store => None,
            Self::Local => Some("/local"),
            Self::Iscsi => Some("/iscsi"),
        }
    }
}

/// A write that was acknowledged.
#[derive(Debug)]
pub(super) struct Record {
    pub(super) medium: Medium,
    pub(super) name: String,
    /// It was synced, or a clean shutdown followed it.
    pub(super) must_survive: bool,
}

/// Removes the records that were allowed to be lost and were, and returns their number.
pub(super) fn writes_survive(
    records: &mut Vec<Record>,
    found: &BTreeSet<(Medium, String)>,
) -> Result<usize> {
    let lost = records.extract_if(.., |it| !found.contains(&(it.medium, it.name.clone())));
    let (forbidden, allowed): (Vec<_>, Vec<_>) = lost.partition(|it| it.must_survive);
    ensure!(
        forbidden.is_empty(),
        "acknowledged writes were lost: {forbidden:?}"
    );
    Ok(allowed.len())
}

/// `pintle status` is ok only if a client is served, apart from the time that a change takes to reach both.
#[derive(Default)]
pub(super) struct HonestStatus {
    wrong_since: Option<Duration>,
}

impl HonestStatus {
    /// How long the two may disagree on an idle host.
    pub(super) const GRACE: Duration = Duration::from_secs(20);

    pub(super) fn observe(
        &mut self,
        at: Duration,
        is_ok: bool,
        is_served: bool,
        grace: Duration,
    ) -> Result<()> {
        self.wrong_since = (is_ok && !is_served).then(|| self.wrong_since.unwrap_or(at));
        let length = at.saturating_sub(self.wrong_since.unwrap_or(at));
        ensure!(
            length <= grace,
            "status was ok for {length:.0?} while no client was served"
        );
        Ok(())
    }

    /// While this holds, ending a fault could hide a violation.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.wrong_since.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_that_rejoined_or_bootstrapped_is_another_member() {
        let identity = |cluster: &str, id: u64| Identity {
            cluster_uid: cluster.to_owned(),
            members: vec![Member {
                id: id.into(),
                address: String::new(),
                voter: true,
                is_self: true,
            }],
            ..Identity::default()
        };
        same_member(&identity("a", 1), &identity("a", 1)).unwrap();
        same_member(&identity("a", 1), &identity("a", 2)).unwrap_err();
        same_member(&identity("a", 1), &identity("b", 1)).unwrap_err();
    }

    #[test]
    fn a_link_comes_up_at_most_once() {
        assert_eq!(
            [0, 1, 2].map(|it| link_never_reset(it).is_ok()),
            [true, true, false]
        );
    }

    #[test]
    fn only_unsynced_writes_may_be_lost() {
        let record = |medium, must_survive| Record {
            medium,
            name: "a".to_owned(),
            must_survive,
        };
        let found = BTreeSet::from([(Medium::Local, "a".to_owned())]);
        let mut records = vec![record(Medium::Local, true), record(Medium::Iscsi, false)];
        assert_eq!(writes_survive(&mut records, &found).unwrap(), 1);
        assert_eq!(writes_survive(&mut records, &found).unwrap(), 0);
        records.push(record(Medium::Iscsi, true));
        writes_survive(&mut records, &found).unwrap_err();
    }

    #[test]
    fn status_may_be_wrongly_ok_only_within_the_grace() {
        let mut status = HonestStatus::default();
        let mut observe = |at, is_ok, is_served| {
            let result = status.observe(
                Duration::from_secs(at),
                is_ok,
                is_served,
                HonestStatus::GRACE,
            );
            result.ok().map(|()| status.is_in_doubt())
        };
        assert_eq!(observe(0, false, false), Some(false));
        assert_eq!(observe(60, true, false), Some(true));
        assert_eq!(observe(90, true, true), Some(false));
        assert_eq!(observe(100, true, false), Some(true));
        assert_eq!(observe(120, true, false), Some(true));
        assert_eq!(observe(121, true, false), None);
    }
}
