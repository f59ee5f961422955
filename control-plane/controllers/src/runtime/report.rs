//! Events that say why an object waits. Each is recorded when it first applies, and again before it
//! expires for as long as it does.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use parking_lot::Mutex;
use pintle_client::{EventRecorder, View};
use tokio::time::Instant;

use crate::runtime::objects;
use crate::runtime::queue::WorkQueue;

/// Half the lifetime of an Event.
const REPEAT: Duration = Duration::from_mins(30);

/// An Event that is not yet recorded.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Notice {
    regarding: ObjectReference,
    type_: &'static str,
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

impl Notice {
    pub(crate) fn normal<K: View>(object: &K, reason: &'static str, message: String) -> Self {
        Self {
            regarding: objects::reference(object),
            type_: "Normal",
            reason,
            message,
        }
    }

    pub(crate) fn warning<K: View>(object: &K, reason: &'static str, message: String) -> Self {
        Self {
            type_: "Warning",
            ..Self::normal(object, reason, message)
        }
    }
}

/// The UID of an object, and a message about it.
type Recorded = BTreeSet<(Option<String>, String)>;

/// Records the notices of one controller.
pub(crate) struct Reporter {
    recorder: EventRecorder,
    queue: WorkQueue,
    standing: Mutex<HashMap<String, (Instant, Recorded)>>,
}

impl Reporter {
    pub(crate) fn new(recorder: EventRecorder, queue: &WorkQueue) -> Self {
        Self {
            recorder,
            queue: queue.clone(),
            standing: Mutex::default(),
        }
    }

    /// Records something that has happened.
    pub(crate) fn record(&self, it: Notice) {
        self.recorder
            .record(it.regarding, it.type_, it.reason, it.message);
    }

    /// Replaces the notices that apply to a key of the queue.
    pub(crate) fn set(&self, key: &str, notices: Vec<Notice>) {
        let previous = self.standing.lock().remove(key);
        if notices.is_empty() {
            return;
        }
        let (since, before) = previous
            .filter(|(since, _)| since.elapsed() < REPEAT)
            .unwrap_or_else(|| (Instant::now(), Recorded::new()));
        let mut now = Recorded::new();
        for notice in notices {
            let id = (notice.regarding.uid.clone(), notice.message.clone());
            if !before.contains(&id) {
                self.record(notice);
            }
            now.insert(id);
        }
        self.standing.lock().insert(key.to_owned(), (since, now));
        self.queue
            .add_after(key.to_owned(), REPEAT.saturating_sub(since.elapsed()));
    }
}
