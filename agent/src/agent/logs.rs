//! Container logs after a restart or an upgrade of the agent.

use pintle_volumes::logs;

use crate::config::AgentConfig;
use crate::runtime::SandboxState;

/// Runs before the pod workers start.
pub(super) fn recover(config: &AgentConfig, adopted: &[SandboxState]) {
    let records = config.logs_dir();
    if let Err(error) = config.log_dir.recover(&records, &config.pods_dir()) {
        tracing::warn!(%error, "failed to recover container logs");
    }
    for container in adopted.iter().flat_map(|sandbox| &sandbox.containers) {
        logs::link(&records, &container.log_path, &container.id);
    }
}
