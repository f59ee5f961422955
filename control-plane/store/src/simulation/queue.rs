//! Work on a simulated disk: in order, and it takes the disk's time.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::sleep;

use super::disk::Drive;

type Job = Box<dyn FnOnce() + Send>;

/// Clones share the order.
#[derive(Debug, Clone)]
pub(crate) struct Queue {
    jobs: mpsc::UnboundedSender<Job>,
    drive: Drive,
}

impl Queue {
    /// For the process that runs.
    pub(super) fn start(drive: Drive) -> Self {
        let (jobs, mut waiting) = mpsc::unbounded_channel::<Job>();
        let slow = drive.clone();
        drop(crate::raft::runtime::spawn(async move {
            while let Some(job) = waiting.recv().await {
                wait(slow.takes() + slow.time_of(1)).await;
                job();
                // Its time has passed already.
                slow.take_sync_time();
            }
        }));
        Self { jobs, drive }
    }

    /// Does it after what came before.
    pub(crate) fn push(&self, job: impl FnOnce() + Send + 'static) {
        // Without a process nobody waits for it.
        drop(self.jobs.send(Box::new(job)));
    }

    /// Runs `work` as if on another thread: only the caller waits for its syncs.
    pub(crate) async fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        wait(self.drive.takes()).await;
        let done = work();
        wait(self.drive.take_sync_time()).await;
        done
    }
}

async fn wait(time: Duration) {
    if !time.is_zero() {
        sleep(time).await;
    }
}
