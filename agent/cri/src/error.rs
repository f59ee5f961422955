//! Why a call fails, and its gRPC status.

use std::io;
use std::path::PathBuf;

use pintle_image::ImageError;
use pintle_runtime::{CallError, RuntimeError};
use pintle_util::error::chain;
use tonic::{Code, Status};

use crate::host::HostError;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("invalid {field}: {reason}")]
    Invalid { field: &'static str, reason: String },
    #[error("{kind} {id:?} not found")]
    NotFound { kind: &'static str, id: String },
    #[error("{kind} name {name:?} is reserved for {id:?}")]
    NameReserved {
        kind: &'static str,
        name: String,
        id: String,
    },
    #[error("sandbox {0:?} is not ready")]
    NotReady(String),
    #[error("container {0:?} is not running")]
    NotRunning(String),
    #[error("{0:?} belongs to a pod of the cluster; change the pod through the Kubernetes API")]
    Managed(String),
    #[error("command timed out after {0}s")]
    Timeout(i64),
    #[error("the runtime is shutting down")]
    ShuttingDown,
    #[error("failed to {operation} {path}")]
    File {
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("failed to {operation}")]
    Host {
        operation: &'static str,
        source: HostError,
    },
    #[error("failed to complete the call")]
    Panicked(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Image(#[from] ImageError),
}

/// An error about a field of the request.
pub(crate) fn invalid(field: &'static str, reason: impl Into<String>) -> Error {
    let reason = reason.into();
    Error::Invalid { field, reason }
}

impl Error {
    fn code(&self) -> Code {
        match self {
            Self::Invalid { .. } | Self::Runtime(RuntimeError::Invalid { .. }) => {
                Code::InvalidArgument
            }
            Self::NotFound { .. }
            | Self::Image(ImageError::NotFound { .. })
            | Self::Runtime(
                RuntimeError::SandboxNotFound { .. }
                | RuntimeError::Refused(CallError::NotFound { .. }),
            ) => Code::NotFound,
            Self::NameReserved { .. } => Code::AlreadyExists,
            Self::NotReady(_)
            | Self::NotRunning(_)
            | Self::Managed(_)
            | Self::Runtime(
                RuntimeError::ShimTooOld { .. }
                | RuntimeError::Refused(CallError::WrongState { .. }),
            ) => Code::FailedPrecondition,
            Self::Timeout(_) => Code::DeadlineExceeded,
            Self::ShuttingDown => Code::Unavailable,
            Self::Panicked(_) => Code::Internal,
            Self::File { .. } | Self::Host { .. } | Self::Runtime(_) | Self::Image(_) => {
                Code::Unknown
            }
        }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        Self::new(error.code(), chain(&error))
    }
}

/// `None` for what does not exist: stopping and removing it succeeds.
pub(crate) fn existing<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.code() == Code::NotFound => Ok(None),
        result => result.map(Some),
    }
}
