//! The check of `pintle status` that the data directory's disk completes a write.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use pintle_proto::admin::{Check, Health};
use tokio::sync::Mutex;

const TIMEOUT: Duration = Duration::from_secs(4);

pub(crate) struct DiskProbe {
    /// Locked during a write, so that a stalled disk blocks only one thread.
    file: Arc<Mutex<PathBuf>>,
}

impl DiskProbe {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self {
            file: Arc::new(Mutex::new(data_dir.join("disk-probe"))),
        }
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
