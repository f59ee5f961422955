//! What the start of an ephemeral container needs besides: its target, and volumes that no other container uses.

use std::time::Duration;

use super::start::{self, Start};
use super::{Answer, Worker};
use crate::pod::machine::{Event, Role, StartFailure};

/// How long a start waits for its persistent volumes. It then fails, and is retried.
const VOLUME_TIMEOUT: Duration = Duration::from_secs(30);

impl Worker {
    /// Starts a container of any role.
    pub(super) fn start(&mut self, mut start: Start) {
        let container = start.container.name.clone();
        let mut all = self.machine.facts().containers.iter();
        let is_ephemeral = all.any(|it| it.name == container && it.role == Role::Ephemeral);
        let target = self.machine.target_run(&container);
        let (handles, ending) = (self.handles.clone(), self.ending.clone());
        let id = start.id.clone();
        let failed = |reason, message| Event::ContainerFailed {
            container,
            id,
            reason,
            message,
        };
        start.target = match target {
            Ok(target) => target,
            Err(message) => {
                self.task(std::future::ready(failed(StartFailure::Config, message)));
                return;
            }
        };
        let step = async move {
            let own = &start.container;
            if is_ephemeral && (own.volume_mounts.is_some() || own.volume_devices.is_some()) {
                let published = handles.backends.volumes.acquire(&start.pod);
                let published = tokio::time::timeout(VOLUME_TIMEOUT, published);
                ending.run_until_cancelled(published).await;
            }
            Answer::Event(Box::pin(start::start(handles, start)).await)
        };
        self.start_step(step, |message| failed(StartFailure::Create, message));
    }
}
