//! The first storage failure, kept so that every later caller learns the cause.
//!
//! Watches the log, the state machine and their syncs, which report here; the proposer and
//! [`StoreHealth`](crate::StoreHealth) read it. After a failure the Raft engine is stopped for
//! good: what is on disk is known only after a restart.

use std::path::PathBuf;
use std::sync::OnceLock;

use pintle_util::error::chain;

use crate::error::StoreError;

/// Holds the first failure.
#[derive(Debug, Default)]
pub(crate) struct Failure {
    first: OnceLock<Cause>,
}

#[derive(Debug)]
struct Cause {
    text: String,
    full: Option<PathBuf>,
}

impl Failure {
    /// Reports one; only the first counts.
    pub(crate) fn report(&self, error: &StoreError) {
        let first = self.first.set(Cause {
            text: chain(error),
            full: match error {
                StoreError::DiskFull { path } => Some(path.clone()),
                _ => None,
            },
        });
        if first.is_ok() {
            tracing::error!(error = chain(error), "storage failed; stopping the store");
        }
    }

    /// Text of the first failure.
    pub(crate) fn text(&self) -> Option<String> {
        self.first.get().map(|cause| cause.text.clone())
    }

    /// What a caller is told when the engine does not answer.
    pub(crate) fn error(&self) -> StoreError {
        match self.first.get() {
            None => StoreError::Closed,
            Some(Cause {
                full: Some(path), ..
            }) => StoreError::DiskFull { path: path.clone() },
            Some(Cause { text, .. }) => StoreError::Failed {
                cause: text.clone(),
            },
        }
    }
}
