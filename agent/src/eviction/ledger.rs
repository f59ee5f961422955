//! The disk signals, corrected for the built-in volumes. Pure.
//!
//! The volumes' reserve counts as available. What volumes hold beyond their sizes is missing through no fault of the other
//! pods, so it sets no condition while those can still start.

use std::collections::BTreeMap;

use super::monitor::{Breach, Observations};
use super::threshold::Signal;

/// One signal, as it was when the volumes were last examined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Account {
    /// What the reserve holds.
    pub reserve: u64,
    /// What was available, with the reserve. A later loss counts only once the volumes have been examined for it.
    pub left: u64,
    /// What volumes hold beyond their sizes.
    pub excess: u64,
    /// Whether a threshold is met or near.
    pub is_short: bool,
    /// Whether too little is left to start a pod.
    pub is_exhausted: bool,
    /// While a volume is held: when the last hold began, in Unix seconds.
    pub last_hold: Option<i64>,
}

impl Account {
    /// The volumes have not been examined yet.
    pub const PENDING: Self = Self {
        reserve: 0,
        left: u64::MAX,
        excess: 0,
        is_short: false,
        is_exhausted: false,
        last_hold: None,
    };
}

/// The signals of the file system that has the volumes; none on a node without volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ledger(pub BTreeMap<Signal, Account>);

impl Ledger {
    /// What is available, and what would be if every volume were within its size.
    pub fn apply(&self, mut actual: Observations) -> [Observations; 2] {
        let mut excused = actual.clone();
        for (signal, account) in &self.0 {
            if let (Some(actual), Some(excused)) = (actual.get_mut(signal), excused.get_mut(signal))
            {
                actual.available =
                    (actual.available.saturating_add(account.reserve)).max(account.left);
                let excess = if account.is_exhausted {
                    0
                } else {
                    account.excess
                };
                excused.available = actual.available.saturating_add(excess);
            }
        }
        [actual, excused]
    }

    /// See [`Account::last_hold`].
    pub fn last_hold(&self) -> Option<i64> {
        self.0.values().next()?.last_hold
    }

    /// Whether the threshold would not be met if every volume were within its size.
    pub fn explains(&self, breach: &Breach) -> bool {
        let account = self.0.get(&breach.signal);
        account.is_some_and(|it| {
            it.excess > 0 && it.left.saturating_add(it.excess) >= breach.threshold
        })
    }
}
