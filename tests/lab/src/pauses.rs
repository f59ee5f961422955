//! Repeated pauses of all processes of a cgroup, as a VM has on an oversubscribed host.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::Result;

use crate::cgroup;

/// A thread that freezes and thaws a machine. Dropping leaves the machine thawed.
#[must_use]
pub struct Pauses(Option<(Sender<()>, JoinHandle<Result<()>>)>);

impl Pauses {
    /// `name` fixes the times between the pauses, so machines differ and runs do not.
    pub(crate) fn start(cgroup: &Path, name: &str, length: Duration) -> Result<Self> {
        cgroup::freeze(cgroup, false)?;
        let (file, (stop, stopped)) = (cgroup.join("cgroup.freeze"), mpsc::channel::<()>());
        let mut random = DefaultHasher::new();
        name.hash(&mut random);
        let thread = thread::spawn(move || {
            let sleep = |time| stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
            while sleep(length * (100 + u32::try_from(random.finish() % 200)?) / 100) {
                random.write_u8(0);
                cgroup::write(&file, "1")?;
                sleep(length);
                cgroup::write(&file, "0")?;
            }
            Ok(())
        });
        Ok(Self(Some((stop, thread))))
    }
}

impl Drop for Pauses {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            if let Ok(Err(error)) = thread.join() {
                eprintln!("failed to pause a machine: {error:#}");
            }
        }
    }
}
