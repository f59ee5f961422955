//! The checks of `pintle status` that a stalled disk can block, each with a timeout.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::libc::{EOPNOTSUPP, O_TMPFILE};
use pintle_proto::admin::{Check, Health};
use pintle_upgrade::staged::protocol::AGENT_CHECK;
use pintle_util::slow::{Part, Slow};
use tokio::sync::Mutex;

const TIMEOUT: Duration = Duration::from_secs(4);
/// One sync says less than the median that a store keeps, so only a very slow one counts.
const SLOW_SYNC: Duration = Duration::from_secs(1);
const AGENT_TIMEOUT: Duration = Duration::from_secs(8);

pub(crate) struct DiskProbe {
    /// Locked during a write, so that a stalled disk blocks only one thread.
    file: Arc<Mutex<PathBuf>>,
    open: fn(&Path) -> io::Result<File>,
    /// Locked during the agent's checks, for the same reason as `file`.
    agent: Arc<Mutex<()>>,
}

impl DiskProbe {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self {
            file: Arc::new(Mutex::new(data_dir.join("disk-probe"))),
            open: |path| File::create(path).and_then(|it| std::fs::remove_file(path).map(|()| it)),
            agent: Arc::default(),
        }
    }

    /// Writes to a file without a name, so that even the directory's times stay as they are.
    pub(crate) fn traceless(dir: PathBuf) -> Self {
        Self {
            file: Arc::new(Mutex::new(dir)),
            open: |dir| {
                File::options()
                    .write(true)
                    .custom_flags(O_TMPFILE)
                    .open(dir)
            },
            agent: Arc::default(),
        }
    }

    /// Runs `checks`, which take locks that the agent holds during its writes. After a timeout, one failed check replaces them.
    pub(crate) async fn agent_checks(
        &self,
        checks: impl FnOnce() -> Vec<Check> + Send + 'static,
    ) -> Vec<Check> {
        let complete = async {
            let guard = self.agent.clone().lock_owned().await;
            let checks = tokio::task::spawn_blocking(move || {
                let _guard = guard;
                checks()
            });
            checks.await
        };
        let detail = match tokio::time::timeout(AGENT_TIMEOUT, complete).await {
            Ok(Ok(checks)) => return checks,
            Ok(Err(error)) => format!("failed to run its checks: {error}"),
            Err(_elapsed) => format!("blocked: its checks take more than {AGENT_TIMEOUT:?}"),
        };
        vec![Check {
            component: "node".to_owned(),
            name: AGENT_CHECK.to_owned(),
            health: Health::Failed.into(),
            detail,
            hint: "see the `disk` check and the log".to_owned(),
        }]
    }

    pub(crate) async fn check(&self) -> Check {
        let probe = async {
            let file = self.file.clone().lock_owned().await;
            let open = self.open;
            tokio::task::spawn_blocking(move || write(open(&file)?)).await?
        };
        let (health, detail, hint) = match tokio::time::timeout(TIMEOUT, probe).await {
            Ok(Ok(took)) => match Slow::of(Part::Disk, took).filter(|_| took >= SLOW_SYNC) {
                Some(slow) => (Health::Degraded, slow.to_string(), slow.part.advice()),
                None => (Health::Ok, "writable".to_owned(), ""),
            },
            Ok(Err(error)) if error.raw_os_error() == Some(EOPNOTSUPP) => (
                Health::Unspecified,
                "the file system does not support the test write".to_owned(),
                "",
            ),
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

/// Returns how long the sync took.
fn write(mut file: File) -> io::Result<Duration> {
    file.write_all(&[1; 4096])?;
    let began = Instant::now();
    file.sync_data()?;
    Ok(began.elapsed())
}
