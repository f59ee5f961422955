//! The handles of the node's view that most of the agent's tasks use together.

use pintle_view::{ClusterState, EventSink, Health};

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct View {
    pub(super) state: ClusterState,
    pub(super) events: EventSink,
    pub(super) health: Health,
}

impl View {
    /// Records a warning about this Node.
    pub(super) fn warn(&self, reason: &str, message: String) {
        let node = self.state.node();
        self.events.node(node.as_deref(), true, reason, message);
    }
}
