//! When this server cannot serve nodes: their agents go to another one.
//!
//! The control plane derives an [`Outage`] from its serving state. During one, sessions end and new ones are
//! refused; the agents try the servers they know in turn, and pause after the last.

use std::time::Duration;

use tokio::sync::watch;
use tonic::Status;

/// Agents leave at any time within this: the next server has to tell each of them everything.
const SPREAD: Duration = Duration::from_secs(1);

/// Why nodes cannot be served here, while that is so.
#[derive(Clone, Debug)]
pub(crate) struct Outage(pub(crate) watch::Receiver<Option<String>>);

impl Outage {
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
