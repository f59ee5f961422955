//! A member that goes on alone: after its group lost its quorum for good, and after a restore.
//!
//! Watches nothing. Builds the data of a new member in a directory of its own, beside that of the
//! old one, which is only read and stays as it is: the state, with everything applied that the old
//! log holds, at a revision nobody has seen yet, and a log with one entry, in a new term, that
//! makes the new member the only one of the group. Applying that entry records the members of
//! before as removed: what they still send is refused, as from any that was removed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::{BasicNode, EntryPayload, Membership};
use pintle_util::sort::Tree as _;

use crate::config::StoreConfig;
use crate::data_dir::{DataDir, Identity};
use crate::disk::{Disk, RealDisk};
use crate::error::{REPLACE, REPLACE_OR_SALVAGE, StoreError};
use crate::key_value::Revision;
use crate::mvcc::{Machine, RECENT_BYTES};
use crate::raft::machine::commands;
use crate::raft::snapshot::raise_revision;
use crate::raft::types::{RaftEntry, decode_entry, decode_membership, encode_entry, log_id};
use crate::wal::frame::{Position, Vote};
use crate::wal::{Salvage, Wal, sync_directory};
use crate::watch::hub::{Hub, HubLimits};

/// The state in the directory, until that is a member's.
pub(crate) const BUILT: &str = "built.redb";
/// A copy of the old member's log in the directory, until the state has what it holds.
const OLD_LOG: &str = "old-wal";
/// Bytes of the log that are applied at once.
const APPLY_BYTES: usize = 4 << 20;

/// The directory of the old member, which nobody else can open while this lives.
#[derive(Debug)]
pub struct OldDirectory {
    _locked: DataDir,
}

/// What [`recover_member`] did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovered {
    /// The cluster.
    pub cluster_id: String,
    /// The member that the old data is of.
    pub was: u64,
    /// The member that the new data is of.
    pub member_id: u64,
    /// The other members of before, with their addresses; they are refused from now on.
    pub removed: Vec<(u64, String)>,
    /// The newest revision the old member had.
    pub last_revision: Revision,
    /// The revision the new one begins with.
    pub revision: Revision,
}

/// Makes the data of a new member, the only one of its group, from those in `old`, whose member
/// is not running: for when more than half of the members are gone for good. The old data are only
/// read, and the member could be started with them as before. `data_dir` exists and is empty;
/// after an error it holds a part and is to be removed. What the log of the old member holds and
/// no quorum has acknowledged is kept, too. The revision is raised by `raise`, see
/// [`restore_snapshot`](crate::restore_snapshot).
pub fn recover_member(
    old: &Path,
    data_dir: &Path,
    raise: u64,
) -> Result<(Recovered, OldDirectory), StoreError> {
    let path = old.join("identity.json");
    // Opening would make a new one.
    fs::metadata(&path).map_err(|source| StoreError::io("open", path, source))?;
    let old = StoreConfig {
        data_dir: old.to_path_buf(),
        ..StoreConfig::default()
    };
    let old = DataDir::open(disk(), &old)?;
    copy(&old, data_dir)?;
    let held = catch_up(&old, data_dir).map_err(|error| of_original(error, &old, data_dir))?;
    let log = data_dir.join(OLD_LOG);
    fs::remove_dir_all(&log).map_err(|source| StoreError::io("remove", log, source))?;
    let (cluster_id, was) = (old.identity().cluster_id.clone(), old.identity().node_id);
    let alone = stand_alone(data_dir, &cluster_id, held.term, raise)?;
    let recovered = Recovered {
        cluster_id,
        was,
        member_id: alone.member_id,
        removed: held.others,
        last_revision: held.revision,
        revision: alone.revision,
    };
    Ok((recovered, OldDirectory { _locked: old }))
}

/// Copies the old member's state and log. Opening them changes them: a log that is to be salvaged
/// ends where it is damaged, and one of several that is started after all would not notice what it
/// has lost.
fn copy(old: &DataDir, data_dir: &Path) -> Result<(), StoreError> {
    let copy_file = |from: &Path, to: &Path| match fs::copy(from, to) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(StoreError::io("copy", from, error))
        }
        // What it means that there is none is found when it is opened.
        _ => Ok(()),
    };
    copy_file(&old.state(), &data_dir.join(BUILT))?;
    let (from, to) = (old.wal(), data_dir.join(OLD_LOG));
    fs::create_dir(&to).map_err(|source| StoreError::io("create directory", &to, source))?;
    let listed = RealDisk.list(&from);
    for path in listed.map_err(|source| StoreError::io("list log directory", &from, source))? {
        // The others hold nothing, or what an earlier salvage left out.
        if path.extension().is_some_and(|extension| extension == "wal")
            && let Some(name) = path.file_name()
        {
            copy_file(&path, &to.join(name))?;
        }
    }
    Ok(())
}

/// What the old member had.
struct Held {
    others: Vec<(u64, String)>,
    revision: Revision,
    /// The last one it has voted in.
    term: u64,
}

/// Applies what the copied log holds to the copied state.
fn catch_up(old: &DataDir, data_dir: &Path) -> Result<Held, StoreError> {
    let machine = open(&data_dir.join(BUILT))?;
    let applied = machine.applied_state()?.0;
    let salvage = old.salvage().then_some(Salvage { applied });
    let may_start = salvage.is_none() || check_alone(&machine, old.identity()).is_ok();
    let segment_bytes = StoreConfig::default().segment_bytes;
    let wal = Wal::open(disk(), &data_dir.join(OLD_LOG), segment_bytes, salvage)?;
    check_agreement(old, &wal, &machine, salvage.is_some())?;
    apply_all(&wal, &machine)?;
    let held = Held {
        others: others(&machine, old.identity().node_id, may_start)?,
        revision: machine.revision(),
        term: wal.vote().map_or(0, |vote| vote.term),
    };
    machine.close();
    Ok(held)
}

/// What is wrong with a copy is so with what it was made of, and only that stays.
fn of_original(error: StoreError, old: &DataDir, data_dir: &Path) -> StoreError {
    let original = |path: PathBuf| match path.strip_prefix(data_dir.join(OLD_LOG)) {
        Ok(segment) => old.wal().join(segment),
        Err(_) if path == data_dir.join(BUILT) => old.state(),
        Err(_) => path,
    };
    match error {
        StoreError::Corrupt {
            path,
            offset,
            detail,
            way_out,
        } => StoreError::Corrupt {
            path: original(path),
            offset,
            detail,
            way_out,
        },
        StoreError::FormatTooNew {
            path,
            found,
            supported,
        } => StoreError::FormatTooNew {
            path: original(path),
            found,
            supported,
        },
        other => other,
    }
}

/// The members besides this one, which must be one of them, and need them to go on or not be allowed to start.
fn others(machine: &Machine, was: u64, may_start: bool) -> Result<Vec<(u64, String)>, StoreError> {
    let refused = |cause: String| Err(StoreError::Members { cause });
    let Some(stored) = machine.applied_state()?.1 else {
        return refused(
            "this member never received the cluster state, so it cannot be recovered: use another \
             member or a snapshot"
                .to_owned(),
        );
    };
    let membership = decode_membership(&stored.body)?;
    if membership.get_node(&was).is_none() {
        return refused(format!(
            "member {was} was removed from the cluster: use a current member or a snapshot"
        ));
    }
    if may_start && membership.voter_ids().eq([was]) {
        return refused(format!(
            "member {was} is the only voter, so no recovery is needed: start it"
        ));
    }
    let others = membership.nodes().filter(|(id, _node)| **id != was);
    Ok(others.map(|(id, node)| (*id, node.addr.clone())).collect())
}

/// What an operator's commands work on.
fn disk() -> Arc<dyn Disk> {
    Arc::new(RealDisk)
}

fn open(state: &Path) -> Result<Machine, StoreError> {
    let hub = Arc::new(Hub::new(HubLimits {
        ring_events: 1,
        ring_bytes: 1,
        buffer: 1,
    }));
    Machine::open(state, StoreConfig::default().cache_bytes, hub)
}

/// Applies what the log holds after the state.
fn apply_all(wal: &Wal, machine: &Machine) -> Result<(), StoreError> {
    loop {
        let entries = wal.read(machine.applied_next(), u64::MAX, APPLY_BYTES)?;
        if entries.is_empty() {
            return machine.checkpoint();
        }
        let entries = entries.into_iter().map(decode_entry);
        let entries = entries.collect::<Result<Vec<_>, StoreError>>()?;
        machine.apply(commands(machine, entries)?)?;
        if machine.wants_flush(RECENT_BYTES) {
            machine.flush()?;
        }
    }
}

pub(crate) struct Alone {
    pub(crate) member_id: u64,
    pub(crate) revision: Revision,
}

/// Makes the state that was built in `root` that of a new member, alone in its group, whose log
/// goes on in a term after `term` and every term of the state.
pub(crate) fn stand_alone(
    root: &Path,
    cluster_id: &str,
    term: u64,
    raise: u64,
) -> Result<Alone, StoreError> {
    let built = root.join(BUILT);
    let revision = raise_revision(&built, raise)?;
    let machine = open(&built)?;
    let (applied, membership) = machine.applied_state()?;
    let before: Vec<u64> = match membership {
        Some(stored) => {
            let membership = decode_membership(&stored.body)?;
            membership.nodes().map(|(id, _node)| *id).collect()
        }
        None => Vec::new(),
    };
    let member_id = loop {
        // At random, as for one that is added.
        let id = u64::from(rand::random_range(2..=u32::MAX));
        if !before.contains(&id) && !machine.is_removed(id) {
            break id;
        }
    };
    machine.close();

    let config = StoreConfig {
        data_dir: root.to_path_buf(),
        cluster_id: Some(cluster_id.to_owned()),
        node_id: member_id,
        ..StoreConfig::default()
    };
    let directory = DataDir::open(disk(), &config)?;
    let state = directory.state();
    fs::rename(&built, &state).map_err(|source| StoreError::io("write", state, source))?;
    sync_directory(&RealDisk, root)?;
    let mut wal = Wal::open(disk(), &directory.wal(), config.segment_bytes, None)?;
    if let Some(applied) = applied {
        wal.purge(applied)?;
    }
    let term = applied.map_or(0, |applied| applied.term).max(term) + 1;
    let position = Position {
        term,
        index: applied.map_or(0, |applied| applied.index + 1),
    };
    let members = Membership::new(
        vec![BTreeSet::from_items([member_id])],
        BTreeMap::from_items([(member_id, BasicNode::default())]),
    );
    let entry = RaftEntry {
        log_id: log_id(position),
        payload: EntryPayload::Membership(members),
    };
    wal.append(vec![encode_entry(&entry)?])?;
    wal.sync_target().sync()?;
    // Not committed: the member is elected when it starts, in the next term.
    wal.save_vote(Vote {
        term,
        node: member_id,
        committed: false,
    })?;
    Ok(Alone {
        member_id,
        revision,
    })
}

/// The log and the state must belong together: the state on disk never runs ahead of the log,
/// and the log never starts after it.
pub(crate) fn check_agreement(
    data_dir: &DataDir,
    wal: &Wal,
    machine: &Machine,
    salvage: bool,
) -> Result<(), StoreError> {
    let applied = machine.applied_next();
    let log_next = wal.last().map_or(0, |last| last.index + 1);
    let purged_next = wal.purged().map_or(0, |purged| purged.index + 1);
    if applied < purged_next {
        return Err(StoreError::Corrupt {
            path: machine.path().to_path_buf(),
            offset: None,
            detail: format!("it has entries up to {applied}, but the log starts at {purged_next}"),
            way_out: REPLACE,
        });
    }
    if salvage {
        return Ok(());
    }
    let lost = |detail| {
        Err(StoreError::Corrupt {
            path: data_dir.wal(),
            offset: None,
            detail,
            way_out: REPLACE_OR_SALVAGE,
        })
    };
    // Until the log is purged after a snapshot was installed it ends before the state.
    if log_next < applied && log_next >= machine.installed_next() {
        return lost(format!(
            "the log ends before entry {log_next}, but the state has entries up to {applied}"
        ));
    }
    // The vote for a leader is saved before anything that it sends, a snapshot too. Without its votes a member
    // could give another in the same term.
    let voted = wal.vote().map_or(0, |vote| vote.term);
    let term = machine.applied_state()?.0.map_or(0, |last| last.term);
    if voted < term {
        return lost(format!(
            "the log has no vote after term {voted}, but the state has entries of term {term}"
        ));
    }
    Ok(())
}

/// Only a member that is alone may go on without a part of its log: it may have acknowledged to others what is
/// lost, or promised them its vote. Also one that only follows may have applied that, and would keep it.
pub(crate) fn check_alone(machine: &Machine, identity: &Identity) -> Result<(), StoreError> {
    let id = identity.node_id;
    let (votes_alone, is_followed) = match machine.applied_state()?.1 {
        Some(stored) => {
            let membership = decode_membership(&stored.body)?;
            (
                membership.voter_ids().all(|voter| voter == id),
                membership.learner_ids().next().is_some(),
            )
        }
        None => (!identity.joined, false),
    };
    let cause = match (votes_alone, is_followed) {
        (true, false) => return Ok(()),
        (true, true) => format!(
            "member {id} is the only voter, but its learners may have entries that `salvage` \
             would discard: keep the file and run `pintle member recover` to continue without \
             them; then run `pintle member rejoin` on them"
        ),
        (false, _) => format!(
            "member {id} is one of several, and the others may depend on entries that `salvage` \
             would discard: {REPLACE}"
        ),
    };
    Err(StoreError::Members { cause })
}
