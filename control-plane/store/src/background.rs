//! Where work goes that waits for a disk: off the thread that serves writes and heartbeats.
//!
//! Watches and changes nothing by itself. [`crate::raft`] hands checkpoints and pieces of
//! snapshots to it; a simulation puts its own in the place of threads, on which time would pass
//! that is not its own.

use crate::error::StoreError;

/// Runs work that waits.
#[derive(Debug, Clone, Default)]
pub(crate) enum Background {
    /// On threads of its own.
    #[default]
    Threads,
    /// Tests with a clock of their own: on the thread that would wait.
    #[cfg(test)]
    Here,
    /// A simulation: as if on the thread of a disk that takes its time.
    #[cfg(test)]
    Simulated(crate::simulation::queue::Queue),
}

impl Background {
    /// Runs `work` and answers what it comes to; `doing` says in an error what it was.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        doing: &'static str,
        work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        match self {
            Self::Threads => {}
            #[cfg(test)]
            Self::Here => return work(),
            #[cfg(test)]
            Self::Simulated(queue) => return queue.run(work).await,
        }
        tokio::task::spawn_blocking(work)
            .await
            .unwrap_or_else(|error| {
                Err(StoreError::Failed {
                    cause: format!("{doing}: {error}"),
                })
            })
    }
}
