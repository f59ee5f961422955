//! Records which keys of a map have changed, so that each reader's work follows the changes and not the map's size. Pure.

use std::collections::{BTreeMap, VecDeque};

/// The keys that a journal keeps. A reader that is further behind receives the whole map.
const CAPACITY: usize = 1_024;

/// The most recently changed keys.
#[derive(Debug)]
pub struct Journal<K> {
    keys: VecDeque<K>,
    /// The number of keys ever recorded.
    end: u64,
}

impl<K> Default for Journal<K> {
    fn default() -> Self {
        Self {
            keys: VecDeque::new(),
            end: 0,
        }
    }
}

/// A reader's position in one journal. The default has read nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor(Option<u64>);

/// Entries of a map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changes<K, V> {
    /// `None`: removed.
    pub entries: BTreeMap<K, Option<V>>,
    /// Whether these are all entries, so that any other key is removed too.
    pub is_complete: bool,
}

impl<K: Clone + Ord, V> Changes<K, V> {
    /// A whole map.
    pub fn complete(entries: impl IntoIterator<Item = (K, V)>) -> Self {
        let entries = entries.into_iter().map(|(key, value)| (key, Some(value)));
        Self {
            entries: entries.collect(),
            is_complete: true,
        }
    }

    /// Some keys of a map.
    pub fn partial(entries: impl IntoIterator<Item = (K, Option<V>)>) -> Self {
        Self {
            entries: entries.into_iter().collect(),
            is_complete: false,
        }
    }

    /// The entries for a reader that has the keys `known`, with every removal spelled out.
    pub fn against<'a>(mut self, known: impl Iterator<Item = &'a K>) -> BTreeMap<K, Option<V>>
    where
        K: 'a,
    {
        if self.is_complete {
            for key in known {
                self.entries.entry(key.clone()).or_insert(None);
            }
        }
        self.entries
    }
}

impl<K: Clone + Ord> Journal<K> {
    /// Records that a key was added, changed or removed.
    pub fn record(&mut self, key: K) {
        if self.keys.len() == CAPACITY {
            self.keys.pop_front();
        }
        self.keys.push_back(key);
        self.end += 1;
    }

    /// The position after the last change.
    pub fn end(&self) -> Cursor {
        Cursor(Some(self.end))
    }

    /// What has changed in `map` after `cursor`, which moves to the end. An entry without a `value` counts as removed.
    pub fn read<T, V>(
        &self,
        cursor: &mut Cursor,
        map: &BTreeMap<K, T>,
        value: impl Fn(&T) -> Option<V>,
    ) -> Changes<K, V> {
        let first = std::mem::replace(cursor, self.end()).0.and_then(|read| {
            let unread = usize::try_from(self.end.checked_sub(read)?).ok()?;
            self.keys.len().checked_sub(unread)
        });
        let Some(first) = first else {
            let all = map.iter();
            return Changes::complete(all.filter_map(|(key, it)| Some((key.clone(), value(it)?))));
        };
        let keys = self.keys.range(first..);
        Changes::partial(keys.map(|key| (key.clone(), map.get(key).and_then(&value))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_receives_only_changes_unless_it_is_too_far_behind() {
        let (mut map, mut journal) = (BTreeMap::new(), Journal::default());
        let (mut copy, mut cursor) = (BTreeMap::new(), Cursor::default());
        let mut step = 0_usize;
        for (count, is_complete) in [
            (5, true),
            (0, false),
            (1, false),
            (CAPACITY, false),
            (CAPACITY + 1, true),
            (2, false),
        ] {
            for _ in 0..count {
                step += 1;
                let key = step * 7 % 1_500;
                if map.remove(&key).is_none() {
                    map.insert(key, step);
                }
                journal.record(key);
            }
            let changes = journal.read(&mut cursor, &map, |it| Some(*it));
            assert_eq!(changes.is_complete, is_complete);
            assert!(is_complete || changes.entries.len() == count);
            for (key, value) in changes.against(copy.keys()) {
                copy.remove(&key);
                copy.extend(value.map(|it| (key, it)));
            }
            assert_eq!(copy, map);
        }
    }
}
