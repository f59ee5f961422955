//! Why a request to the API failed.

use serde::Deserialize;

/// How much is kept of an error response that is not a Status, in characters.
const FOREIGN_MESSAGE_CHARS: usize = 200;

/// A failed request. It is displayed with its causes.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ApiError {
    /// No response arrived, or not all of it.
    #[error("failed to reach the API server at {server}: {reason}")]
    Unreachable {
        /// The server's URL.
        server: String,
        /// What failed: the connection, TLS, a timeout or a credential plugin.
        reason: String,
    },
    /// The server answered 401.
    #[error("the API server rejected the kubeconfig's credentials: {message}")]
    Unauthorized {
        /// The server's message.
        message: String,
    },
    /// The server answered with another error.
    #[error("{message}")]
    Status {
        /// The HTTP status.
        code: u16,
        /// The server's message.
        message: String,
    },
    /// The response is not what its path promises.
    #[error("failed to decode {what}: {reason}")]
    Decode {
        /// The path or the object.
        what: String,
        /// The decoder's message.
        reason: String,
    },
    /// A name would have changed the meaning of the path, so the request was not sent.
    #[error("invalid name {name:?}: expected one that is not empty, `.` or `..`, without `/`")]
    InvalidName {
        /// The name.
        name: String,
    },
}

impl ApiError {
    /// The HTTP status, if the server answered.
    pub fn code(&self) -> Option<u16> {
        match self {
            Self::Unauthorized { .. } => Some(401),
            Self::Status { code, .. } => Some(*code),
            Self::Unreachable { .. } | Self::Decode { .. } | Self::InvalidName { .. } => None,
        }
    }

    /// Whether the server answered 404.
    pub fn is_not_found(&self) -> bool {
        self.code() == Some(404)
    }

    /// Whether the server answered 403.
    pub fn is_forbidden(&self) -> bool {
        self.code() == Some(403)
    }

    /// The error of a response that is not the JSON that `what` should be.
    pub fn decode(what: &str, error: &serde_json::Error) -> Self {
        Self::Decode {
            what: what.to_owned(),
            reason: error.to_string(),
        }
    }

    /// The error of a response, whose body is a Status or whatever a proxy wrote.
    pub fn from_response(code: u16, body: &[u8]) -> Self {
        #[derive(Deserialize)]
        struct Status {
            message: String,
        }
        let message = match serde_json::from_slice(body) {
            Ok(Status { message }) if !message.is_empty() => message,
            _ => {
                let body = String::from_utf8_lossy(body);
                let start: String = body.trim().chars().take(FOREIGN_MESSAGE_CHARS).collect();
                let separator = if start.is_empty() { "" } else { ": " };
                format!("the server responded with status {code}{separator}{start}")
            }
        };
        let message = message.replace('\n', " ");
        match code {
            401 => Self::Unauthorized { message },
            _ => Self::Status { code, message },
        }
    }
}
