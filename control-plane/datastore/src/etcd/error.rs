//! What a failed call means to those who work with a store.
//!
//! Watches and changes nothing. etcd tells its refusals apart by their texts, which are part of
//! its API (`api/v3rpc/rpctypes/error.go`).

use std::error::Error as _;

use pintle_store::{LeaseId, Rejection, Revision, StoreError};
use tonic::Status;

use super::client::CallError;

/// etcd's default for the largest request (`--max-request-bytes`).
const LARGEST: usize = 3 << 19;
/// Explains etcd's NOSPACE alarm.
pub(super) const FULL: &str = "etcd's database is full and rejects writes: run `etcdctl compact`, \
                               `etcdctl defrag` and `etcdctl alarm disarm`, or raise \
                               --quota-backend-bytes";

/// What etcd said, or else why the connection failed.
pub(super) fn describe(status: &Status) -> String {
    match status.source() {
        Some(source) => pintle_util::error::root_cause(source).to_string(),
        None => status.message().to_owned(),
    }
}

/// Whether the member has refused a request before proposing it, for a reason that another member may not have.
pub(super) fn is_local_refusal(status: &Status) -> bool {
    let reasons = ["no leader", "too many requests", "supported for learner"];
    reasons.iter().any(|text| status.message().ends_with(text))
}

/// Each member has its own `--max-request-bytes`.
pub(super) fn is_too_large(status: &Status) -> bool {
    let reasons = ["request is too large", "message larger than max"];
    reasons.iter().any(|text| status.message().contains(text))
}

pub(super) fn is_full(status: &Status) -> bool {
    status.message().contains("database space exceeded")
}

pub(super) fn is_compacted(status: &Status) -> bool {
    status
        .message()
        .contains("required revision has been compacted")
}

pub(super) fn diverged(seen: Revision) -> String {
    format!(
        "etcd has other data at revision {seen} than it had: it was restored from a snapshot or replaced; restart pintle to continue with its current data"
    )
}

pub(super) fn went_back(seen: Revision, now: Revision) -> String {
    format!(
        "etcd is at revision {now} and was at {seen}: it was restored from a snapshot or replaced; restart pintle to continue with its current data"
    )
}

/// What the call was about, for the errors that name it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct About {
    /// Whether it could change anything.
    pub(super) writes: bool,
    /// The revision it read at.
    pub(super) revision: Option<Revision>,
    /// Its lease.
    pub(super) lease: LeaseId,
    /// Its size.
    pub(super) bytes: usize,
    /// The oldest revision that is known to be kept.
    pub(super) compacted: Revision,
    /// The newest revision that is known.
    pub(super) current: Revision,
}

impl About {
    pub(super) fn error(self, error: CallError) -> StoreError {
        let status = match error {
            CallError::Unanswered(cause) if self.writes => {
                return StoreError::OutcomeUnknown { cause };
            }
            CallError::Unreached(cause) | CallError::Unanswered(cause) => {
                return StoreError::Unavailable { cause };
            }
            CallError::Refused(status) => status,
        };
        let text = status.message();
        let says = |part: &str| text.contains(part);
        let requested = self.revision.unwrap_or_default();
        if is_compacted(&status) {
            StoreError::Compacted {
                requested,
                compacted: self.compacted.max(requested + 1),
            }
        } else if says("required revision is a future revision") {
            StoreError::FutureRevision {
                requested,
                current: self.current,
            }
        } else if says("requested lease not found") {
            StoreError::Rejected(Rejection::LeaseNotFound { id: self.lease })
        } else if says("lease already exists") {
            StoreError::Rejected(Rejection::LeaseExists { id: self.lease })
        } else if is_too_large(&status) {
            StoreError::Rejected(Rejection::TooLarge {
                bytes: self.bytes,
                limit: LARGEST,
            })
        } else if is_full(&status) {
            StoreError::Unavailable {
                cause: FULL.to_owned(),
            }
        // The leader may have had it when etcd gave up waiting.
        } else if self.writes && (says("timed out") || says("server stopped")) {
            StoreError::OutcomeUnknown {
                cause: text.to_owned(),
            }
        } else {
            StoreError::Unavailable {
                cause: format!("etcd rejected the request: {text}"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn of(about: About, code: Code, text: &str) -> StoreError {
        about.error(CallError::Refused(Status::new(code, text)))
    }

    #[test]
    fn a_write_without_an_answer_may_have_happened() {
        let (write, read) = (
            About {
                writes: true,
                ..About::default()
            },
            About::default(),
        );
        let lost = || CallError::Unanswered("lost".to_owned());
        assert!(matches!(
            write.error(lost()),
            StoreError::OutcomeUnknown { .. }
        ));
        assert!(matches!(read.error(lost()), StoreError::Unavailable { .. }));
        let unsent = CallError::Unreached("refused".to_owned());
        assert!(matches!(
            write.error(unsent),
            StoreError::Unavailable { .. }
        ));
        let text = "etcdserver: request timed out, possibly due to previous leader failure";
        assert!(matches!(
            of(write, Code::Unavailable, text),
            StoreError::OutcomeUnknown { .. }
        ));
        assert!(matches!(
            of(write, Code::Unavailable, "etcdserver: no leader"),
            StoreError::Unavailable { .. }
        ));
    }

    #[test]
    fn refusals_keep_their_meaning() {
        let about = About {
            revision: Some(7),
            compacted: 9,
            lease: 5,
            ..About::default()
        };
        assert!(matches!(
            of(
                about,
                Code::OutOfRange,
                "etcdserver: mvcc: required revision has been compacted"
            ),
            StoreError::Compacted {
                requested: 7,
                compacted: 9
            }
        ));
        assert!(matches!(
            of(
                about,
                Code::NotFound,
                "etcdserver: requested lease not found"
            ),
            StoreError::Rejected(Rejection::LeaseNotFound { id: 5 })
        ));
        let full = of(
            about,
            Code::ResourceExhausted,
            "etcdserver: mvcc: database space exceeded",
        );
        assert!(full.to_string().contains("alarm disarm"));
    }
}
