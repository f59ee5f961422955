//! What the start of an ephemeral container needs besides: its target, and volumes that no other container uses.

use std::time::Duration;

use super::Worker;
use super::start::{self, Start};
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
        let (rooms, ending) = (self.rooms.clone(), self.ending.clone());
        self.task(async move {
            start.target = match target {
                Ok(target) => target,
                Err(message) => {
                    return Event::ContainerFailed {
                        container,
                        id: start.id,
                        reason: StartFailure::Config,
                        message,
                    };
                }
            };
            let own = &start.container;
            if is_ephemeral && (own.volume_mounts.is_some() || own.volume_devices.is_some()) {
                let published = rooms.volumes.acquire(&start.pod);
                let published = tokio::time::timeout(VOLUME_TIMEOUT, published);
                ending.run_until_cancelled(published).await;
            }
            Box::pin(start::start(rooms, start)).await
        });
    }
}
