//! What the serving state means for this server's nodes.
//!
//! Watches the serving state and, while the server is read-only, the other servers' registrations. Node sessions, the
//! node controllers and `pintle status` react.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pintle_api::serving::State;
use pintle_datastore::Datastore;
use pintle_proto::admin::Check;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::api_servers;
use crate::health::check;

/// How often a read-only server looks for a writable one.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long agents take to try again after an outage, and to send a heartbeat.
const RECONNECT: Duration = Duration::from_secs(10);

/// See the module. Clones share it.
#[derive(Clone)]
pub(crate) struct Failover {
    /// Why agents must use another server.
    pub(crate) outage: watch::Sender<Option<String>>,
    /// Whether this server leads and can record heartbeats.
    pub(crate) can_commit: watch::Sender<bool>,
    /// When this server last became ready again.
    recovered: Arc<Mutex<Option<Instant>>>,
}

impl Default for Failover {
    fn default() -> Self {
        Self {
            outage: watch::Sender::new(None),
            can_commit: watch::Sender::new(true),
            recovered: Arc::default(),
        }
    }
}

impl Failover {
    /// Follows the states of the server with the ID `own`.
    pub(crate) async fn run(self, states: watch::Receiver<State>, store: Datastore, own: String) {
        tokio::join!(
            self.follow_commits(states.clone(), store.leadership()),
            self.follow_outage(states, store, own),
        );
    }

    /// Whether agents may still be on their way back after an outage. If that time counted, a series of short outages
    /// would use up their grace periods.
    pub(crate) fn is_recovering(&self) -> bool {
        let recovered = *self.recovered.lock();
        recovered.is_some_and(|at| at.elapsed() < RECONNECT)
    }

    /// The controllers outlast a short lapse of leadership, which the serving state does not show.
    async fn follow_commits(
        &self,
        mut states: watch::Receiver<State>,
        mut leads: watch::Receiver<bool>,
    ) {
        let mut was_ready = true;
        loop {
            let is_ready = *states.borrow_and_update() == State::Ready;
            if !std::mem::replace(&mut was_ready, is_ready) && is_ready {
                *self.recovered.lock() = Some(Instant::now());
            }
            self.can_commit
                .send_replace(*leads.borrow_and_update() && is_ready);
            tokio::select! {
                Ok(()) = states.changed() => {}
                Ok(()) = leads.changed() => {}
                else => return,
            }
        }
    }

    async fn follow_outage(
        &self,
        mut states: watch::Receiver<State>,
        store: Datastore,
        own: String,
    ) {
        loop {
            let state = states.borrow_and_update().clone();
            let outage = outage(&state, &store, &own).await;
            if *self.outage.borrow() != outage {
                match (self.outage.send_replace(outage.clone()), outage) {
                    (None, Some(cause)) => tracing::warn!(
                        cause,
                        "this server cannot serve nodes; agents fail over to other servers"
                    ),
                    (_, None) => tracing::info!("this server serves nodes again"),
                    (Some(_), Some(_)) => {}
                }
            }
            tokio::select! {
                Ok(()) = states.changed() => {}
                () = tokio::time::sleep(POLL_INTERVAL), if matches!(state, State::ReadOnly(_)) => {}
                else => return,
            }
        }
    }

    /// The `node sessions` line. Having none is healthy: agents stay with the server that they failed over to.
    pub(crate) fn status(&self, nodes: &[String]) -> Check {
        let is_accepting = self.outage.borrow().is_none();
        let detail = match nodes {
            _ if !is_accepting => "refused while this server is not ready".to_owned(),
            [] => "no node is connected to this server".to_owned(),
            _ => nodes.join(", "),
        };
        let hint = "agents fail over to other servers; see the `api` check";
        check("control plane", "node sessions", is_accepting, detail, hint)
    }
}

/// The `api` line of a server that listens as `detail` says.
pub(crate) fn api_status(state: &State, is_listening: bool, detail: String) -> Check {
    let (detail, hint) = match state {
        State::Ready => (detail, "see the log of `pintle up` for why it stopped"),
        State::ReadOnly(cause) => (
            format!("read-only: {cause}"),
            "check the datastore's disk; writes resume automatically",
        ),
        State::Unavailable(cause) => (
            format!("unavailable: {cause}"),
            "check this server's disk, and its links to the other servers or to etcd in both directions",
        ),
    };
    let is_healthy = is_listening && *state == State::Ready;
    check("control plane", "api", is_healthy, detail, hint)
}

/// A read-only server keeps its nodes unless another can commit, so that they can still finish deletions.
async fn outage(state: &State, store: &Datastore, own: &str) -> Option<String> {
    match state {
        State::Ready => None,
        State::Unavailable(cause) => Some(cause.clone()),
        // An external etcd is full for all servers.
        State::ReadOnly(_) if store.own().is_none() => None,
        State::ReadOnly(cause) => {
            let others = api_servers::others(store, own).await.ok()?;
            let has_alternative = others.iter().any(|(_, other)| !other.is_full);
            has_alternative.then(|| cause.clone())
        }
    }
}

#[cfg(test)]
mod tests {
    use pintle_proto::admin::Health;
    use pintle_store::{Op, Txn};

    use super::*;
    use crate::api_servers::Announced;
    use crate::testing::TestApi;

    #[tokio::test]
    async fn a_full_server_keeps_its_nodes_unless_another_has_space() {
        let api = TestApi::start().await;
        let store = Datastore::from(api.store().clone());
        let full = State::ReadOnly("full".to_owned());
        for (id, expected) in [("1", None), ("2", Some("full"))] {
            let announced = Announced {
                node: format!("server{id}"),
                ..Announced::by(id.to_owned())
            };
            let address = format!("192.0.2.{id}:6443").parse().unwrap();
            api_servers::register(&store, address, &announced)
                .await
                .unwrap();
            assert_eq!(outage(&full, &store, "1").await.as_deref(), expected);
        }
        let fill = Txn {
            success: vec![Op::delete("/pintle/servers/192.0.2.2:6443/space")],
            ..Txn::default()
        };
        store.txn(fill).await.unwrap();
        assert_eq!(outage(&full, &store, "1").await, None);
        let isolated = State::Unavailable("no leader".to_owned());
        assert!(outage(&isolated, &store, "1").await.is_some());
    }

    #[test]
    fn a_server_without_sessions_is_healthy_unless_it_refuses_them() {
        let failover = Failover::default();
        assert_eq!(failover.status(&[]).health(), Health::Ok);
        failover.outage.send_replace(Some("no leader".to_owned()));
        assert_eq!(failover.status(&[]).health(), Health::Failed);
    }

    #[tokio::test(start_paused = true)]
    async fn time_counts_against_nodes_only_on_a_ready_leader() {
        let failover = Failover::default();
        let (state, leads) = (watch::Sender::new(State::Ready), watch::Sender::new(true));
        let mut following =
            std::pin::pin!(failover.follow_commits(state.subscribe(), leads.subscribe()));
        let mut can_commit = || {
            assert!(futures_util::FutureExt::now_or_never(&mut following).is_none());
            *failover.can_commit.borrow()
        };
        assert!(can_commit());
        leads.send_replace(false);
        assert!(!can_commit());
        leads.send_replace(true);
        assert!(can_commit());
        state.send_replace(State::ReadOnly("the disk is full".to_owned()));
        assert!(!can_commit() && !failover.is_recovering());
        state.send_replace(State::Ready);
        assert!(can_commit() && failover.is_recovering());
        tokio::time::advance(RECONNECT).await;
        assert!(!failover.is_recovering());
    }
}
