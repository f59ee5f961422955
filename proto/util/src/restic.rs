//! Why a node's request to restic failed. The node determines the cause, and the server acts on it.

use serde::{Deserialize, Serialize};

/// How S3 services say that a bucket or their disk is full, in lower case.
const S3_FULL: [&str; 3] = ["quota", "minimum free", "insufficient storage"];

/// The cause of a failure. Nodes send the variant's name, so it must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The destination has no space.
    Full,
    /// restic was killed because it made no progress. The next backup can continue its upload.
    Stalled,
    /// `restic check` found errors in the repository.
    CheckFailed,
    /// restic could not decrypt the repository's `config` or key file.
    InvalidKey,
    /// restic could not open the repository for another reason.
    OpenFailed,
    /// Any other cause, including those of later releases.
    #[serde(other)]
    Other,
}

impl Cause {
    /// Classifies what a failed command printed. restic's exit codes do not tell these causes apart.
    pub fn of(command: &str, is_stalled: bool, stderr: &str) -> Self {
        // Only the response to an upload counts: restic also quotes file names, which tenants choose.
        let mut responses = stderr
            .lines()
            .filter_map(|it| it.split_once("client.PutObject: "));
        let is_full =
            responses.any(|(_, text)| S3_FULL.iter().any(|it| text.to_lowercase().contains(it)));
        match command {
            _ if is_full => Self::Full,
            _ if is_stalled => Self::Stalled,
            "check" if stderr.contains("repository contains errors") => Self::CheckFailed,
            "unlock" | "cat" if stderr.contains("config or key") => Self::InvalidKey,
            "unlock" | "cat" => Self::OpenFailed,
            _ => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_name_is_not_taken_for_a_cause() {
        for (command, is_stalled, stderr, sent) in [
            ("backup", true, "client.PutObject: Quota exceeded", "Full"),
            ("backup", true, "", "Stalled"),
            ("check", false, "repository contains errors", "CheckFailed"),
            ("unlock", false, "config or key 1 is damaged", "InvalidKey"),
            ("cat", false, "panic", "OpenFailed"),
            ("backup", false, "open /quota.db: I/O error", "Other"),
            ("backup", false, "open /without progress", "Other"),
            ("backup", false, "open /config or key", "Other"),
        ] {
            let cause = Cause::of(command, is_stalled, stderr);
            assert_eq!(serde_json::json!(cause), sent, "{stderr}");
        }
    }
}
