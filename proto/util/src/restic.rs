//! Why a node's request to restic failed. The node determines the cause, and the server acts on it.

use serde::{Deserialize, Serialize};

/// How S3 services say that a bucket or their disk is full, in lower case.
const S3_FULL: [&str; 3] = ["quota", "minimum free", "insufficient storage"];
/// How restic begins the report of a failed request to its backend.
const REQUESTS: [&str; 4] = ["Load(<", "Save(<", "Stat(<", "List("];
/// How `restic check` reports what the backend's own listing proves.
const PACK_FAULTS: [&str; 2] = [": does not exist", ": unexpected file size"];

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
    /// The destination refused a request, and restic did not repeat it.
    Refused,
    /// Requests to the destination kept failing.
    Unavailable,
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
        let is_request = |line: &&str| REQUESTS.iter().any(|it| line.starts_with(it));
        let request = match stderr.lines().rfind(is_request) {
            Some(line) if line.contains(") operation successful") => None,
            Some(_) if stderr.contains(") returned error, retrying") => Some(Self::Unavailable),
            Some(_) => Some(Self::Refused),
            None => None,
        };
        // restic counts a file that it was not allowed to read among the repository's errors.
        let mut packs = stderr.lines().filter(|it| it.starts_with("pack "));
        let is_proven =
            request.is_none() || packs.any(|line| PACK_FAULTS.iter().any(|it| line.contains(it)));
        match command {
            _ if is_full => Self::Full,
            _ if is_stalled => Self::Stalled,
            "check" if is_proven && stderr.contains("repository contains errors") => {
                Self::CheckFailed
            }
            "unlock" | "cat" if stderr.contains("config or key") => Self::InvalidKey,
            "unlock" | "cat" => Self::OpenFailed,
            _ => request.unwrap_or(Self::Other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_that_could_not_read_has_found_no_damage() {
        let retry = "Load(<data/1a>, 9, 0) returned error, retrying after 1s: 503";
        let refusal = "Load(<data/1a>, 9, 0) failed: the download cap is exceeded";
        for (first, second, expected) in [
            (refusal, "error for tree 2b", Cause::Refused),
            (
                retry,
                "Load(<data/1a>, 9, 0) failed: 503",
                Cause::Unavailable,
            ),
            (
                retry,
                "Load(<data/1a>, 9, 0) operation successful after 1 retries",
                Cause::CheckFailed,
            ),
            ("pack 1a: does not exist", refusal, Cause::CheckFailed),
        ] {
            let stderr = format!("{first}\n{second}\nFatal: repository contains errors");
            assert_eq!(Cause::of("check", false, &stderr), expected, "{stderr}");
        }
    }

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
