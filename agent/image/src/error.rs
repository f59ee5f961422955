//! The errors of the image store.

use std::io;
use std::path::{Path, PathBuf};

/// Characters of an error message.
const MAX_MESSAGE: usize = 1500;

/// Why an image operation failed. Displayed as a pod's status shows it.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The reference cannot be parsed.
    #[error("invalid reference format: {reference:?}: {reason}")]
    InvalidReference {
        /// As given.
        reference: String,
        /// What is wrong.
        reason: String,
    },
    /// Not in the store.
    #[error("image {reference:?} is not present")]
    NotFound {
        /// As given.
        reference: String,
    },
    /// The registry has no such image.
    #[error("failed to pull {reference:?}: {message}")]
    RegistryNotFound {
        /// Normalised reference.
        reference: String,
        /// The registry's words.
        message: String,
    },
    /// The registry wants (other) credentials.
    #[error("failed to pull {reference:?}: {message}")]
    Unauthorized {
        /// Normalised reference.
        reference: String,
        /// The registry's words.
        message: String,
    },
    /// The registry withholds the image by a policy.
    #[error("failed to pull {reference:?}: {message}")]
    Refused {
        /// Normalised reference.
        reference: String,
        /// The registry's message.
        message: String,
    },
    /// The registry could not be reached or failed.
    #[error("failed to pull {reference:?}: {message}")]
    Registry {
        /// Normalised reference.
        reference: String,
        /// What it said, or why it could not be asked.
        message: String,
    },
    /// Another task's pull of the same image failed.
    #[error("{message}")]
    SharedPull {
        /// That failure's words.
        message: String,
    },
    /// Other nodes did not supply the image.
    #[error("{message}")]
    Peers {
        /// Why, after the registry's error if there is one.
        message: String,
    },
    /// No manifest of an index fits this machine.
    #[error("no match for platform {platform} in the manifest of {reference:?}")]
    NoPlatform {
        /// Reference or archive.
        reference: String,
        /// This machine's.
        platform: String,
    },
    /// Content is not what its digest says.
    #[error("digest mismatch of {what}: expected {expected}, got {actual}")]
    DigestMismatch {
        /// Blob or layer.
        what: String,
        /// Promised.
        expected: String,
        /// Computed.
        actual: String,
    },
    /// A digest that is not `sha256:` and 64 hex digits.
    #[error("unsupported digest {digest:?}")]
    BadDigest {
        /// As found.
        digest: String,
    },
    /// An archive or layout that is neither.
    #[error("invalid image archive: {reason}")]
    BadArchive {
        /// Which.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// A manifest, index or config that cannot be understood.
    #[error("malformed {what}")]
    Malformed {
        /// Which document.
        what: String,
        /// Where parsing stopped.
        source: serde_json::Error,
    },
    /// A layer that cannot be unpacked.
    #[error("failed to unpack layer {layer}: {entry}")]
    Unpack {
        /// Digest.
        layer: String,
        /// Which entry, or what was being done.
        entry: String,
        /// The system's answer.
        source: io::Error,
    },
    /// A manifest or config over the size limit.
    #[error("{what} is larger than {limit} bytes")]
    TooLarge {
        /// Which document.
        what: String,
        /// In bytes.
        limit: u64,
    },
    /// An image with too many parts.
    #[error("{what} has more than {limit} {parts}")]
    TooMany {
        /// The image or one of its documents.
        what: String,
        /// What is counted.
        parts: &'static str,
        /// How many are allowed.
        limit: usize,
    },
    /// A document that another client, such as a scanner, could read as a different image.
    #[error("invalid manifest: it has fields of both an index and an image manifest")]
    Ambiguous,
    /// A manifest of the format that Docker 1.10 replaced.
    #[error("unsupported manifest: Docker schema 1; push the image again with a current client")]
    Schema1,
    /// A media type we do not know.
    #[error("unsupported layer media type {media_type:?}")]
    UnsupportedMediaType {
        /// As given.
        media_type: String,
    },
    /// The program is shutting down, or the work panicked.
    #[error("interrupted")]
    Interrupted {
        /// Which of the two.
        source: tokio::task::JoinError,
    },
    /// The store's own files.
    #[error("image store: failed to {operation} {path}")]
    Store {
        /// `write`, ….
        operation: &'static str,
        /// Where.
        path: PathBuf,
        /// The system's answer.
        source: io::Error,
    },
}

impl ImageError {
    /// The error with its causes, bounded and safe in a terminal: registries and archives supply
    /// part of the text.
    pub fn message(&self) -> String {
        printable(&pintle_util::error::chain(self), MAX_MESSAGE)
    }

    /// Whether a later pull could continue this one. Bad content and a full disk would only fail it again.
    pub(super) fn is_interruption(&self) -> bool {
        matches!(
            self,
            Self::Registry { .. } | Self::Unauthorized { .. } | Self::Interrupted { .. }
        )
    }

    /// Whether another source would fail in the same way.
    pub(super) fn is_local(&self) -> bool {
        matches!(
            self,
            Self::Store { .. } | Self::Unpack { .. } | Self::Interrupted { .. }
        )
    }
}

/// Untrusted text as one line of at most about `limit` characters, without terminal controls.
pub(super) fn printable(text: &str, limit: usize) -> String {
    let words = text.split_whitespace().flat_map(|word| [" ", word]).skip(1);
    let mut characters = words.flat_map(str::chars);
    let mut line = String::new();
    while line.len() < limit {
        match characters.next() {
            Some(plain @ ' '..='~') => line.push(plain),
            Some(other) => line.extend(other.escape_debug()),
            None => return line,
        }
    }
    if characters.next().is_some() {
        line.push_str("...");
    }
    line
}

pub(super) fn failed(
    operation: &'static str,
    path: &Path,
) -> impl FnOnce(io::Error) -> ImageError + use<> {
    let path = path.to_owned();
    move |source| ImageError::Store {
        operation,
        path,
        source,
    }
}
