//! The checks of `pintle status` that a stalled disk can block, each with a timeout.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pintle_proto::admin::{Check, Health, StatusResponse};
use tokio::sync::Mutex;

use crate::instance::Running;

const TIMEOUT: Duration = Duration::from_secs(4);
const AGENT_TIMEOUT: Duration = Duration::from_secs(8);

pub(crate) struct DiskProbe {
    /// Locked during a write, so that a stalled disk blocks only one thread.
    file: Arc<Mutex<PathBuf>>,
    /// Likewise for the agent's checks.
    agent: Arc<Mutex<()>>,
}

impl DiskProbe {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self {
            file: Arc::new(Mutex::new(data_dir.join("disk-probe"))),
            agent: Arc::default(),
        }
    }

    /// The instance's status. If the agent is blocked, one failed check replaces the agent's.
    pub(crate) async fn status(&self, running: &Running) -> StatusResponse {
        let complete = async {
            let (guard, running) = (self.agent.clone().lock_owned().await, running.clone());
            let checks = tokio::task::spawn_blocking(move || {
                let _guard = guard;
                running.status()
            });
            checks.await
        };
        let detail = match tokio::time::timeout(AGENT_TIMEOUT, complete).await {
            Ok(Ok(status)) => return status,
            Ok(Err(error)) => format!("failed to run its checks: {error}"),
            Err(_elapsed) => format!("blocked: its checks take more than {AGENT_TIMEOUT:?}"),
        };
        running.status_with(vec![Check {
            component: "node".to_owned(),
            name: "agent".to_owned(),
            health: Health::Failed.into(),
            detail,
            hint: "see the `disk` check and the log".to_owned(),
        }])
    }

    pub(crate) async fn check(&self) -> Check {
        let probe = async {
            let file = self.file.clone().lock_owned().await;
            tokio::task::spawn_blocking(move || write(&file)).await?
        };
        let (health, detail, hint) = match tokio::time::timeout(TIMEOUT, probe).await {
            Ok(Ok(())) => (Health::Ok, "writable".to_owned(), ""),
            Ok(Err(error)) => (
                Health::Failed,
                format!("failed to write to the data directory: {error}"),
                "check `df` and `dmesg`",
            ),
            Err(_elapsed) => (
                Health::Failed,
                format!("stalled: a write to the data directory takes more than {TIMEOUT:?}"),
                "check `dmesg` and the disk's load; pods cannot start or stop meanwhile",
            ),
        };
        Check {
            component: "node".to_owned(),
            name: "disk".to_owned(),
            health: health.into(),
            detail,
            hint: hint.to_owned(),
        }
    }
}

fn write(path: &Path) -> io::Result<()> {
    let mut file = File::create(path)?;
    std::fs::remove_file(path)?;
    file.write_all(&[1; 4096])?;
    file.sync_data()
}
