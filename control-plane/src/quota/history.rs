//! Bounds the history by size, beside the store's own bound by age.

use std::collections::VecDeque;

use pintle_store::Revision;

const MAX_BYTES: u64 = 512 << 20;

/// The bytes of old versions that a store with this disk quota keeps.
pub(super) fn budget(disk_quota: u64) -> u64 {
    (disk_quota / 4).min(MAX_BYTES)
}

/// How many bytes had been superseded at some recent revisions.
#[derive(Debug, Default)]
pub(super) struct History {
    marks: VecDeque<(Revision, u64)>,
    /// The same at the compacted revision.
    freed: u64,
}

impl History {
    /// Adds a mark. Returns the revision to compact, if any, to get down to half of `budget`. That is always an
    /// earlier mark, so watchers have had time to pass it.
    pub(super) fn advance(
        &mut self,
        (revision, superseded): (Revision, u64),
        compacted: Revision,
        budget: u64,
    ) -> Option<Revision> {
        while let Some((_, freed)) = self.marks.pop_front_if(|it| it.0 <= compacted) {
            self.freed = freed;
        }
        let kept = |since: u64| superseded.saturating_sub(since);
        let enough = self.marks.iter().find(|it| kept(it.1) <= budget / 2);
        let target = enough.or(self.marks.back()).map(|it| it.0);
        if self.marks.back().is_none_or(|it| it.0 < revision) {
            self.marks.push_back((revision, superseded));
        }
        target.filter(|_| kept(self.freed) > budget)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_stays_between_half_of_its_budget_and_all_of_it() {
        let (mut history, mut compacted) = (History::default(), 0);
        for revision in 1..=100 {
            let target = history.advance((revision, revision * 10), compacted, 100);
            assert_eq!(target.is_some(), revision - compacted > 10);
            compacted = target.unwrap_or(compacted);
            assert!((revision.min(5)..=10).contains(&(revision - compacted)));
        }
        assert_eq!(history.advance((500, 9000), compacted, 100), Some(100));
        assert_eq!(history.advance((500, 9000), 100, 100), Some(500));
        assert_eq!(history.advance((500, 9000), 500, 100), None);
    }
}
