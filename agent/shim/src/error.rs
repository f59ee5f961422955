//! Why the shim or a container failed to start.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;

use crate::caps;
use crate::protocol::CallError;
use crate::seccomp::SeccompError;
use crate::user::UserError;

/// Why a process could not be set up.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SetupError {
    #[error("{step}: {source}")]
    Step { step: String, source: io::Error },
    #[error("{what} is not usable")]
    Text { what: &'static str },
    #[error(transparent)]
    User(#[from] UserError),
    #[error(transparent)]
    Capability(#[from] caps::UnknownCapability),
    #[error(transparent)]
    Seccomp(#[from] SeccompError),
    #[error(transparent)]
    Refused(#[from] CallError),
}

pub(crate) fn step<E: Into<io::Error>>(what: impl Display) -> impl FnOnce(E) -> SetupError {
    move |source| SetupError::Step {
        step: what.to_string(),
        source: source.into(),
    }
}

/// Why a shim did not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error("this command is internal: only the agent starts shims")]
    Usage,
    #[error("failed to read {path}: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error("failed to parse {path}: {source}")]
    Parse {
        path: PathBuf,
        source: serde_json::Error,
    },
    #[error("{step}: {source}")]
    Step { step: String, source: io::Error },
}

pub(crate) fn start_step<E: Into<io::Error>>(what: &str) -> impl FnOnce(E) -> StartError {
    move |source| StartError::Step {
        step: what.to_owned(),
        source: source.into(),
    }
}
