//! The second pass of the mutating phase, which follows if a webhook or policy changed the object.

use std::collections::HashSet;

/// Tracks the webhooks and policies with `reinvocationPolicy: IfNeeded`, by an id that is unique among both.
#[derive(Debug, Default)]
pub struct Reinvocation {
    pub(super) second_pass: bool,
    pub(super) needed: bool,
    invoked: Vec<String>,
    due: HashSet<String>,
}

impl Reinvocation {
    /// Whether this is the second pass.
    pub fn is_second_pass(&self) -> bool {
        self.second_pass
    }

    /// Whether a webhook or policy is left out of this pass.
    pub fn skips(&self, id: &str) -> bool {
        self.second_pass && !self.due.contains(id)
    }

    /// Records a change of the object: built-in plugins and all invoked so far run again.
    pub fn changed(&mut self) {
        self.needed = true;
        self.due.extend(self.invoked.drain(..));
    }

    /// Records the invocation of a webhook or policy with `IfNeeded`, after its own change.
    pub fn invoked(&mut self, id: &str) {
        self.invoked.push(id.to_owned());
    }

    /// Whether a change by a built-in plugin would make another invocation due.
    pub(super) fn is_watching(&self) -> bool {
        !self.invoked.is_empty()
    }
}
