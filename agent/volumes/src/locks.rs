//! Locks by name, for threads.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

/// Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Locks(Arc<(Mutex<HashSet<String>>, Condvar)>);

/// Releases its names when dropped.
#[derive(Debug)]
pub(crate) struct Held(Locks, Vec<String>);

impl Locks {
    /// Blocks until all names are free, and takes them at once.
    pub(crate) fn lock(&self, names: Vec<String>) -> Held {
        let (taken, released) = &*self.0;
        let mut taken = taken.lock();
        released.wait_while(&mut taken, |all| names.iter().any(|it| all.contains(it)));
        taken.extend(names.iter().cloned());
        Held(self.clone(), names)
    }

    pub(crate) fn try_lock(&self, names: Vec<String>) -> Option<Held> {
        let mut taken = self.0.0.lock();
        if names.iter().any(|name| taken.contains(name)) {
            return None;
        }
        taken.extend(names.iter().cloned());
        Some(Held(self.clone(), names))
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        let (taken, released) = &*self.0.0;
        taken.lock().retain(|name| !self.1.contains(name));
        released.notify_all();
    }
}
