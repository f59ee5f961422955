//! Lets a pod end although a step of its start hangs.
//!
//! The machine tears a pod down only when no step is in flight. A step may be blocked in the kernel, on a dead NFS
//! server for one, where dropping its future would not stop it. So it is reported as failed and left to run: the
//! teardown kills the sandbox, which ends most steps, and is repeated for whatever a step still creates.

use std::time::Duration;

use super::actions::{remove_data, tear_down};
use super::{Answer, Worker};
use crate::pod::machine::Event;

/// How long a step may still take once the pod must end. A container that starts by then is stopped gracefully.
const TIMEOUT: Duration = Duration::from_secs(5);

impl Worker {
    /// Runs a step of the start. `failed` makes its answer if it is cancelled.
    pub(super) fn start_step(
        &mut self,
        step: impl Future<Output = Answer> + Send + 'static,
        failed: impl FnOnce(String) -> Event + Send + 'static,
    ) {
        let (handles, pod) = (self.handles.clone(), self.machine.pod().clone());
        let (uid, answers, ending) = (self.uid.clone(), self.answer.clone(), self.ending.clone());
        let mut step = Box::pin(step);
        self.tasks.spawn(async move {
            let overdue = async {
                ending.cancelled().await;
                pintle_progress::sleep(TIMEOUT).await;
            };
            tokio::select! {
                biased;
                answer = &mut step => {
                    let _worker_ended = answers.send(answer);
                    return;
                }
                () = overdue => {}
            }
            let message = "cancelled because the pod is terminating".to_owned();
            let _worker_ended = answers.send(Answer::Event(failed(message)));
            // Not one of the worker's tasks, which end with it.
            tokio::spawn(async move {
                let runs = match step.await {
                    Answer::Event(Event::ContainerFailed { id, .. }) => vec![id],
                    _ => Vec::new(),
                };
                answers.closed().await;
                // The agent is stopping, or a static pod is back under the same UID.
                if handles.table.get(&uid).is_some() {
                    return;
                }
                if let Err(error) = Box::pin(tear_down(&handles.backends, &pod, &uid, runs)).await {
                    tracing::warn!(uid, error, "failed to clean up after a cancelled start");
                    return;
                }
                remove_data(handles.dirs.pod(&uid), handles.dirs.logs(&pod)).await;
            });
        });
    }
}
