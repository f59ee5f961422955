//! The namespaces and revisions of the events that have left a resource's history.
//!
//! A watcher of another namespace skips them. Any other learns where to read the store: its own position may be
//! compacted merely because the resource was quiet.

use std::collections::VecDeque;

use bytes::Bytes;

use super::Entry;

const MAX_RUNS: usize = 1024;
/// A run shares its scope with one of this many before it.
const SHARED_RUNS: usize = 8;

/// Events of consecutive revisions in one namespace.
#[derive(Debug)]
struct Run {
    /// The prefix of their keys.
    scope: Bytes,
    first: u64,
    last: u64,
}

#[derive(Debug)]
pub(super) struct Trimmed {
    /// Every trimmed event after this revision is in `runs`.
    floor: u64,
    runs: VecDeque<Run>,
}

impl Trimmed {
    pub(super) fn after(floor: u64) -> Self {
        Self {
            floor,
            runs: VecDeque::new(),
        }
    }

    pub(super) fn push(&mut self, entry: &Entry) {
        let length = entry.prefix + entry.object_key().find('/').map_or(0, |it| it + 1);
        if let Some(run) = self.runs.back_mut()
            && entry.revision <= run.last + 1
            && run.scope[..] == entry.key[..length]
        {
            run.last = entry.revision;
            return;
        }
        if self.runs.len() == MAX_RUNS
            && let Some(oldest) = self.runs.pop_front()
        {
            self.floor = oldest.last;
        }
        // A slice would keep the key of each deleted object.
        let scope = &entry.key[..length];
        let mut recent = self.runs.iter().rev().take(SHARED_RUNS);
        let shared = recent.find(|run| run.scope == scope);
        let scope = shared.map_or_else(|| Bytes::copy_from_slice(scope), |run| run.scope.clone());
        self.runs.push_back(Run {
            scope,
            first: entry.revision,
            last: entry.revision,
        });
    }

    /// The revision to which a watcher of the keys under `scope` can move from `position` without missing an event.
    pub(super) fn skip(&self, position: u64, scope: &[u8]) -> u64 {
        if position < self.floor {
            return position;
        }
        let mut reached = position;
        for run in self.runs.iter().filter(|it| it.last > position) {
            if run.scope.starts_with(scope) || scope.starts_with(&run.scope) {
                return position.max(run.first - 1);
            }
            reached = run.last;
        }
        reached
    }
}
