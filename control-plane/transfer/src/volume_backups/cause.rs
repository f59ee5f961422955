//! Reads the cause of a failure from a node's Status.

use pintle_reason::{BACKUP_DESTINATION_FULL, RESTIC_FAILED, RESTIC_STALLED};
use pintle_util::restic::Cause;
use serde::Deserialize as _;
use serde_json::Value;

pub(super) fn of(status: &Value) -> Cause {
    Cause::deserialize(&status["details"]["causes"][0]["reason"])
        .unwrap_or_else(|_| of_0_4(status["message"].as_str().unwrap_or_default()))
}

/// A node of 0.4.0 sends only a message.
fn of_0_4(message: &str) -> Cause {
    match RESTIC_FAILED.parse(message) {
        Some([command, outcome, output]) => {
            Cause::of(command, RESTIC_STALLED.is_in(outcome), output)
        }
        None if BACKUP_DESTINATION_FULL.parse(message).is_some() => Cause::Full,
        None => Cause::Other,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_message_counts_only_without_a_cause() {
        let full = "the backup destination is full: 1 MiB";
        let stalled = "restic backup failed (timed out after 90s without progress): ";
        for (sent, message, expected) in [
            (Some("Full"), "reworded", Cause::Full),
            (Some("OfALaterRelease"), full, Cause::Other),
            (None, full, Cause::Full),
            (None, stalled, Cause::Stalled),
            (None, "failed to copy quota.db", Cause::Other),
        ] {
            let status = json!({"message": message, "details": {"causes": [{"reason": sent}]}});
            assert_eq!(of(&status), expected, "{status}");
        }
    }
}
