//! The pods on which the scheduler has panicked, so that one of them cannot keep it in a crash loop.
//!
//! A panic restarts the scheduler, whose state may be half updated. From then on the pod is not placed. If it causes a
//! second panic, merely reading it is unsafe, and it is ignored.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// The number of panics by pod UID. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Quarantine(Arc<Mutex<HashMap<String, u32>>>);

impl Quarantine {
    pub(crate) fn is_placed(&self, uid: &str) -> bool {
        !self.0.lock().contains_key(uid)
    }

    pub(crate) fn is_read(&self, uid: &str) -> bool {
        self.0.lock().get(uid).is_none_or(|panics| *panics < 2)
    }

    /// Blames the pod for a panic until the result is dropped.
    pub(crate) fn suspect<'a>(&self, uid: &'a str) -> Suspect<'a> {
        Suspect(self.clone(), uid)
    }
}

pub(crate) struct Suspect<'a>(Quarantine, &'a str);

impl Drop for Suspect<'_> {
    fn drop(&mut self) {
        let Self(Quarantine(panics), uid) = self;
        if std::thread::panicking() {
            tracing::error!(uid, "quarantining the pod on which the scheduler panicked");
            *panics.lock().entry((*uid).to_owned()).or_default() += 1;
        }
    }
}
