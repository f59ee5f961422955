//! Container logs after a restart or an upgrade of the agent.

use super::Agent;
use crate::pod::logs;
use crate::runtime::SandboxState;

impl Agent {
    /// Runs before the pod workers start.
    pub(super) fn recover_logs(&self, adopted: &[SandboxState]) {
        let config = &self.inner.config;
        let records = config.logs_dir();
        if let Err(error) = config.log_dir.recover(&records, &config.pods_dir()) {
            tracing::warn!(%error, "failed to recover container logs");
        }
        for container in adopted.iter().flat_map(|sandbox| &sandbox.containers) {
            logs::link(&records, &container.log_path, &container.id);
        }
    }
}
