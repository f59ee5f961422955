//! The cost of a running evaluation.

use crate::{EvalError, PER_CALL_LIMIT};

/// Bytes of work that count as one unit of cost.
const WORK_PER_COST: u64 = 64;
/// The work of visiting or allocating one value.
pub(crate) const ITEM: usize = 32;

/// Counts cel-go's cost units and, separately, the bytes really read or allocated. The higher one is the cost.
///
/// cel-go charges one unit for some steps of any size, such as comparing nested objects or joining lists, and charges
/// for a result after building it. The second count bounds time and memory, and is lower for ordinary expressions.
pub(crate) struct Meter {
    units: u64,
    work: u64,
    limit: u64,
}

impl Default for Meter {
    fn default() -> Self {
        Self::within(PER_CALL_LIMIT)
    }
}

impl Meter {
    /// A meter that stops at the limit of one evaluation, or earlier if the budget is lower.
    pub(crate) fn within(budget: u64) -> Self {
        Self {
            units: 0,
            work: 0,
            limit: budget.min(PER_CALL_LIMIT),
        }
    }

    pub(crate) fn cost(&self) -> u64 {
        self.units.max(self.work / WORK_PER_COST)
    }

    pub(crate) fn charge(&mut self, units: u64) -> Result<(), EvalError> {
        self.units = self.units.saturating_add(units);
        if self.units > self.limit {
            Err(EvalError::CostLimit)
        } else {
            Ok(())
        }
    }

    /// Call this before doing the work.
    pub(crate) fn work(&mut self, bytes: usize) -> Result<(), EvalError> {
        self.work = self.work.saturating_add(bytes as u64);
        if self.work / WORK_PER_COST <= self.limit {
            return Ok(());
        }
        self.work = (self.limit + 1) * WORK_PER_COST;
        Err(EvalError::CostLimit)
    }
}
