//! When this server cannot serve nodes: their agents go to another one.
//!
//! Watches the datastore. A server that hears of no leader, whose storage failed or that was removed
//! from the group neither takes heartbeats nor learns of new pods, while another one may. Changes
//! an [`Outage`], by which [`super::SessionServer`] ends its sessions and refuses new ones. What
//! reacts next are the agents: they try the servers they know in turn, and pause after the last.

use std::time::Duration;

use pintle_datastore::{Datastore, Trouble};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

/// As long as requests wait for a leader. Electing one takes a tenth of it.
const PATIENCE: Duration = Duration::from_secs(5);
/// Agents leave at any time within this: the next server has to tell each of them everything.
const SPREAD: Duration = Duration::from_secs(1);

/// Why nodes cannot be served here, while that is so.
#[derive(Clone, Debug)]
pub(crate) struct Outage(watch::Receiver<Option<String>>);

impl Outage {
    /// Follows the datastore until `shutdown`.
    pub(crate) fn follow(
        store: Datastore,
        shutdown: CancellationToken,
        tasks: &TaskTracker,
    ) -> Self {
        let (sender, outage) = watch::channel(None);
        tasks.spawn(async move {
            shutdown.run_until_cancelled(follow(store, sender)).await;
        });
        Self(outage)
    }

    /// What an agent is told that comes now, if it has to go elsewhere.
    pub(super) fn refusal(&self) -> Option<Status> {
        self.0.borrow().as_deref().map(refused)
    }

    /// Waits until the agent of a session has to go elsewhere, and gives what it is told.
    pub(super) async fn begins(mut self) -> Status {
        while self.0.wait_for(Option::is_some).await.is_ok() {
            tokio::time::sleep(rand::random_range(Duration::ZERO..SPREAD)).await;
            // It may have passed.
            if let Some(refusal) = self.refusal() {
                return refusal;
            }
        }
        // The server stops, and sessions end with that.
        std::future::pending().await
    }
}

fn refused(cause: &str) -> Status {
    Status::unavailable(format!("this server cannot serve nodes now: {cause}"))
}

async fn follow(store: Datastore, outage: watch::Sender<Option<String>>) {
    loop {
        store.fails(PATIENCE).await;
        let Some(Trouble::Passing(cause) | Trouble::Lasting(cause)) = store.trouble() else {
            // It has just passed.
            continue;
        };
        tracing::warn!(
            cause,
            "this server cannot serve nodes; agents fail over to other servers"
        );
        outage.send_replace(Some(cause));
        store.works().await;
        tracing::info!("this server serves nodes again");
        outage.send_replace(None);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn agents_are_told_why_they_have_to_go_elsewhere() {
        let (sender, outage) = watch::channel(None);
        let outage = Outage(outage);
        assert!(outage.refusal().is_none());
        let mut session = pin!(outage.clone().begins());
        let idle = timeout(Duration::from_hours(1), &mut session).await;
        assert!(idle.is_err(), "{idle:?}");

        sender.send_replace(Some("no leader".to_owned()));
        let told = timeout(SPREAD * 2, session).await.unwrap();
        assert_eq!(told.code(), tonic::Code::Unavailable);
        assert!(told.message().ends_with(": no leader"), "{told}");
        let refused = outage.refusal().unwrap();
        assert_eq!(refused.message(), told.message());

        sender.send_replace(None);
        assert!(outage.refusal().is_none(), "it serves again");
    }
}
