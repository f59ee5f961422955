//! Whether the previous release may still take over this node.

use std::path::PathBuf;

/// A directory that exists while a rollback is possible. The default is a node without an upgrade.
#[derive(Clone, Debug, Default)]
pub struct Rollback(pub Option<PathBuf>);

impl Rollback {
    /// Whether the upgrade is not finalized. Until then the node writes nothing that the previous release misreads, and keeps
    /// the defaults that could stop a pod. A directory that cannot be examined counts as present.
    pub fn is_possible(&self) -> bool {
        (self.0.as_ref()).is_some_and(|dir| dir.try_exists().unwrap_or(true))
    }
}
