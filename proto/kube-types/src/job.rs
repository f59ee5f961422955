//! What the API and the controllers both read from a Job: conditions and sets of completion indexes.

use std::fmt;
use std::ops::Range;

use k8s_openapi::api::batch::v1::{JobCondition, JobSpec, JobStatus};
use pintle_util::sort::Order as _;

use crate::access::prelude::*;

/// The `Complete` or `Failed` condition of a finished Job.
pub fn finished(status: &JobStatus) -> Option<&JobCondition> {
    status
        .true_condition("Complete")
        .or_else(|| status.true_condition("Failed"))
}

/// Whether the Job's pods have completion indexes.
pub fn is_indexed(spec: &JobSpec) -> bool {
    spec.completion_mode.as_deref() == Some("Indexed")
}

/// Why a list of indexes is invalid, in Kubernetes' words.
#[derive(Debug, thiserror::Error)]
pub enum IndexError {
    /// An entry has several hyphens.
    #[error(
        "the fragment {0:?} violates the requirement that an index interval can have at most two parts separated by '-'"
    )]
    Interval(String),
    /// An index is not a number.
    #[error("cannot convert string to integer for index: {0:?}")]
    Number(String),
    /// An index is not below `completions`.
    #[error("too large index: {0:?}")]
    TooLarge(String),
    /// An index does not exceed the one before it.
    #[error("non-increasing order, previous: {0}, current: {1}")]
    Order(i32, i32),
}

/// Completion indexes, written like `1,3-5`. Held as sorted ranges that do not touch, so that the cost
/// is independent of `completions`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IndexSet(Vec<Range<i32>>);

impl IndexSet {
    /// Parses increasing indexes below `completions`.
    pub fn parse(text: &str, completions: i32) -> Result<Self, IndexError> {
        let mut ranges = Vec::new();
        let mut previous = -1;
        let mut next = |word: &str| {
            let Ok(index) = word.parse::<i64>() else {
                return Err(IndexError::Number(word.to_owned()));
            };
            let index = i32::try_from(index).unwrap_or(i32::MAX);
            if index >= completions {
                return Err(IndexError::TooLarge(word.to_owned()));
            }
            if index <= previous {
                return Err(IndexError::Order(previous, index));
            }
            previous = index;
            Ok(index)
        };
        for entry in text.split(',').filter(|_| !text.is_empty()) {
            let (first, last) = match entry.split_once('-') {
                Some((_, last)) if last.contains('-') => {
                    return Err(IndexError::Interval(entry.to_owned()));
                }
                Some((first, last)) => (next(first)?, next(last)?),
                None => next(entry).map(|index| (index, index))?,
            };
            ranges.push(first..last.saturating_add(1));
        }
        Ok(Self::merge(ranges))
    }

    /// The indexes of a validated field that are still below `completions`, which can shrink.
    pub fn stored(text: Option<&str>, completions: i32) -> Self {
        let all = Self::parse(text.unwrap_or_default(), i32::MAX).unwrap_or_default();
        Self::merge(
            all.0
                .into_iter()
                .map(|range| range.start..range.end.min(completions))
                .collect(),
        )
    }

    fn merge(mut ranges: Vec<Range<i32>>) -> Self {
        ranges.retain(|range| range.start < range.end);
        ranges.order_by_key(|range| range.start);
        ranges.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
        Self(ranges)
    }

    /// The indexes in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        Self::merge(self.0.iter().chain(&other.0).cloned().collect())
    }

    /// The indexes below `completions` that are not in the set.
    #[must_use]
    pub fn complement(&self, completions: i32) -> Self {
        let starts = std::iter::once(0).chain(self.0.iter().map(|range| range.end));
        let ends = self
            .0
            .iter()
            .map(|range| range.start.min(completions))
            .chain([completions]);
        Self::merge(starts.zip(ends).map(|(start, end)| start..end).collect())
    }

    /// The indexes in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        self.complement(i32::MAX)
            .union(&other.complement(i32::MAX))
            .complement(i32::MAX)
    }

    /// Whether an index is in the set.
    pub fn contains(&self, index: i32) -> bool {
        let position = self.0.partition_point(|range| range.end <= index);
        self.0
            .get(position)
            .is_some_and(|range| range.start <= index)
    }

    /// The number of indexes.
    pub fn count(&self) -> i32 {
        self.0.iter().map(|range| range.end - range.start).sum()
    }

    /// The indexes in increasing order.
    pub fn indexes(&self) -> impl Iterator<Item = i32> {
        self.0.iter().flat_map(Range::clone)
    }
}

impl FromIterator<i32> for IndexSet {
    fn from_iter<I: IntoIterator<Item = i32>>(indexes: I) -> Self {
        Self::merge(
            indexes
                .into_iter()
                .map(|index| index..index.saturating_add(1))
                .collect(),
        )
    }
}

impl fmt::Display for IndexSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for range in &self.0 {
            let (first, last) = (range.start, range.end - 1);
            match last - first {
                0 => write!(f, "{separator}{first}")?,
                1 => write!(f, "{separator}{first},{last}")?,
                _ => write!(f, "{separator}{first}-{last}")?,
            }
            separator = ",";
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
