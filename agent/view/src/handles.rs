//! The handles of the node's view that most of the agent's tasks use together.

use crate::desired::ClusterState;
use crate::events::EventSink;
use crate::health::Health;

/// Cheap to clone.
#[derive(Clone)]
pub struct View {
    /// The copy of the cluster.
    pub state: ClusterState,
    /// Where Events go.
    pub events: EventSink,
    /// The node's health.
    pub health: Health,
}

impl View {
    /// Records a warning about this Node.
    pub fn warn(&self, reason: &str, message: String) {
        let node = self.state.node();
        self.events.node(node.as_deref(), true, reason, message);
    }
}
