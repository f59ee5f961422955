//! Bounds the work that claims cause. A unit is one of CEL's cost, a byte compiled or a step of the search.
//!
//! Each node gets an allowance that ordinary claims stay within. Work beyond it draws on a budget of the namespace, so
//! neither many nodes nor many pods multiply it.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use foldhash::HashMap;

pub(super) const PERIOD: Duration = Duration::from_secs(5);
const ALLOWANCE: u64 = 2_000;
pub(super) const PER_NODE: u64 = 200_000;
const PER_NAMESPACE: u64 = 2_000_000;

#[derive(Debug, thiserror::Error)]
#[error(
    "cannot allocate claims: the work limit was reached; simplify their selectors or constraints"
)]
pub(super) struct Exhausted;

/// The units that are left.
pub(super) struct Meter(pub(super) u64);

impl Meter {
    pub(super) fn charge(&mut self, units: usize) -> Result<(), Exhausted> {
        self.0 = self.0.saturating_sub(units as u64);
        if self.0 == 0 { Err(Exhausted) } else { Ok(()) }
    }
}

#[derive(Default)]
pub(super) struct Budgets {
    /// In this period, by namespace.
    spent: RefCell<HashMap<String, u64>>,
    any_exhausted: Cell<bool>,
}

impl Budgets {
    pub(super) fn spend<T>(&self, namespace: &str, work: impl FnOnce(&mut Meter) -> T) -> T {
        let spent = self.spent.borrow().get(namespace).copied().unwrap_or(0);
        let limit = PER_NODE.min(ALLOWANCE + PER_NAMESPACE - spent);
        let mut meter = Meter(limit);
        let result = work(&mut meter);
        let excess = (limit - meter.0).saturating_sub(ALLOWANCE);
        if excess > 0 {
            self.spent
                .borrow_mut()
                .insert(namespace.to_owned(), spent + excess);
        }
        if meter.0 == 0 {
            self.any_exhausted.set(true);
        }
        result
    }

    pub(super) fn need_refill(&self) -> bool {
        !self.spent.borrow().is_empty()
    }

    /// Begins a period. Returns whether work was cut short, which a retry resumes from the cached results.
    pub(super) fn refill(&mut self) -> bool {
        std::mem::take(self).any_exhausted.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_uses_up_only_its_own_budget() {
        let mut budgets = Budgets::default();
        let burn =
            |it: &Budgets, namespace| it.spend(namespace, |meter| std::mem::take(&mut meter.0));
        let total: u64 = (0..100).map(|_| burn(&budgets, "a")).sum();
        assert_eq!(total, PER_NAMESPACE + 100 * ALLOWANCE);
        assert_eq!(burn(&budgets, "b"), PER_NODE);
        assert!(budgets.need_refill() && budgets.refill() && !budgets.need_refill());
        assert_eq!(burn(&budgets, "a"), PER_NODE);
    }
}
