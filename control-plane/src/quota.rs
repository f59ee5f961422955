//! The store's quota: what the smallest server can hold.
//!
//! Each server derives limits from its machine and publishes them in its registration. Each takes the lowest of
//! those that it knows, hands them to the API, which refuses growth past them, and compacts the history once that
//! outgrows its part of the disk.

mod capacity;
mod history;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;
use pintle_api::storage::hub::ROW_BYTES;
use pintle_api::storage::quota::{Limits, Quota, Report, Stage};
use pintle_apiserver::ApiServer;
use pintle_datastore::Datastore;
use pintle_proto::admin::{Check, Health};
use pintle_store::Store;
use pintle_supervisor::work;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::api_servers;
use crate::config::{ControlPlaneConfig, QuotaSetting};
use capacity::{Backstop, Memory};
use history::History;

/// The shortest time between two updates, and the longest.
const INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// What the store may have applied without writing it to its file.
const UNFLUSHED: u64 = 64 << 20;

#[derive(Default)]
struct State {
    memory: Memory,
    backstop: Backstop,
    /// The node and the limits of each server, by its ID. A member that is down stays, since it has to start again.
    servers: BTreeMap<String, (String, Limits)>,
    /// The size of the etcd API's keys at their last scan.
    etcd_api: u64,
    stage: Stage,
    /// Whether another server has readers of the history.
    has_remote_readers: bool,
}

/// See the module.
pub(crate) struct StoreQuota {
    store: Datastore,
    api: ApiServer,
    server: String,
    node: String,
    state_dir: PathBuf,
    setting: Option<QuotaSetting>,
    state: Mutex<State>,
    /// This server's limits.
    pub(crate) own: watch::Sender<Option<Limits>>,
    pub(crate) is_exceeded: watch::Sender<bool>,
}

impl StoreQuota {
    /// The quota applies from here on.
    pub(crate) async fn open(
        config: &ControlPlaneConfig,
        store: &Datastore,
        api: &ApiServer,
        server: String,
    ) -> Self {
        let this = Self {
            store: store.clone(),
            api: api.clone(),
            server,
            node: config.node_name.clone(),
            state_dir: config.state_dir(),
            setting: config.store_quota,
            state: Mutex::default(),
            own: watch::Sender::new(None),
            is_exceeded: watch::Sender::new(false),
        };
        this.update().await;
        this
    }

    fn quota(&self) -> &Quota {
        self.api.quota()
    }

    /// Never returns.
    pub(crate) async fn run(&self) {
        let limits = async {
            loop {
                let seen = self.store.revision();
                work(self.update()).await;
                self.pause(seen).await;
            }
        };
        match self.store.own() {
            Some(store) => tokio::select! {
                () = limits => {}
                () = self.bound_history(store) => {}
                () = self.measure_etcd_api(store) => {}
            },
            None => limits.await,
        }
    }

    /// Waits for a write after revision `seen`.
    async fn pause(&self, seen: u64) {
        sleep(INTERVAL).await;
        self.quota().hub().reached(seen + 1, IDLE_INTERVAL).await;
    }

    fn own_limits(&self, state: &mut State) -> Limits {
        let has_disk = self.store.own().is_some();
        if let Some(QuotaSetting(bytes)) = self.setting {
            return Limits {
                memory: bytes,
                disk: has_disk.then_some(bytes),
            };
        }
        let (memory, used) = (state.memory.limit(), self.quota().memory());
        Limits {
            memory: state.backstop.quota(memory, capacity::resident(), used),
            disk: has_disk.then(|| capacity::disk_quota(&self.state_dir)),
        }
    }

    async fn update(&self) {
        let registered = api_servers::others(&self.store, &self.server).await;
        let members = self.store.own().map_or_default(Store::members);
        let mut state = self.state.lock();
        match registered {
            Ok(registered) => {
                let is_member = |id: &str| members.iter().any(|it| it.id.to_string() == id);
                state.servers.retain(|id, _| is_member(id));
                state.has_remote_readers = registered.iter().any(|it| it.1.has_history_readers);
                for (_, other) in registered {
                    match other.quota {
                        Some(limits) => state.servers.insert(other.server, (other.node, limits)),
                        None => state.servers.remove(&other.server),
                    };
                }
            }
            Err(error) => tracing::debug!(%error, "failed to read the other servers' quotas"),
        }
        let own = self.own_limits(&mut state);
        self.own.send_replace(Some(own));
        state
            .servers
            .insert(self.server.clone(), (self.node.clone(), own));
        let lowest = state
            .servers
            .values()
            .fold(own, |lowest, (_, other)| Limits {
                memory: lowest.memory.min(other.memory),
                disk: lowest.disk.into_iter().chain(other.disk).min(),
            });
        self.quota().set(lowest, state.etcd_api);

        let Some(report) = self.quota().report() else {
            return;
        };
        let stage = report.stage();
        self.is_exceeded.send_replace(stage == Stage::Exceeded);
        if std::mem::replace(&mut state.stage, stage) != stage {
            let detail = self.describe(&state, &report);
            match stage {
                Stage::Normal => tracing::info!(detail, "the store is well within its quota again"),
                Stage::NearlyFull => tracing::warn!(detail, "the store is near its quota"),
                Stage::Exceeded => tracing::error!(detail, "the store has reached its quota"),
            }
        }
    }

    /// Whether a client of any server is reading the history.
    fn has_history_readers(&self) -> bool {
        self.quota().hub().has_history_readers() || self.state.lock().has_remote_readers
    }

    /// Compacts the history once it outgrows its budget. Any server may do so.
    async fn bound_history(&self, store: &Store) {
        let mut history = History::default();
        loop {
            let (usage, seen) = (self.quota().usage(), self.quota().hub().revision());
            let mark = (seen, usage.superseded + usage.other_writes);
            let disk = self.quota().report().and_then(|it| it.limits.disk);
            let mut budget = history::budget(disk.unwrap_or(u64::MAX));
            if self.has_history_readers() {
                budget = budget.max(2 * history::budget(capacity::disk_quota(&self.state_dir)));
            }
            if let Some(revision) = history.advance(mark, store.compacted_revision(), budget) {
                match work(store.compact(revision)).await {
                    Ok(()) => {
                        tracing::info!(revision, "compacted the history early to bound its size");
                    }
                    Err(error) => tracing::debug!(%error, "failed to compact the history"),
                }
            }
            self.pause(seen).await;
        }
    }

    /// The watch cache does not hold the etcd API's keys. They are scanned once the writes since the last scan may
    /// matter, for at most a tenth of the time.
    async fn measure_etcd_api(&self, store: &Store) {
        let mut unknown = store
            .state_bytes()
            .unwrap_or(u64::MAX)
            .saturating_add(UNFLUSHED);
        let mut counted = 0;
        loop {
            let (seen, written) = (
                self.quota().hub().revision(),
                self.quota().usage().other_writes,
            );
            unknown = unknown.saturating_add(written - std::mem::replace(&mut counted, written));
            let matters = self.quota().report().is_some_and(|it| {
                let limit = it.limits.disk.unwrap_or(u64::MAX);
                unknown > limit / 16
                    || unknown > 0 && it.is_disk_bound() && it.stage() > Stage::Normal
            });
            if matters {
                let (started, store) = (Instant::now(), store.clone());
                match tokio::task::spawn_blocking(move || pintle_etcd::stored_size(&store)).await {
                    Ok(Ok((keys, bytes))) => {
                        self.state.lock().etcd_api = bytes + keys * ROW_BYTES;
                        unknown = 0;
                        work(self.update()).await;
                    }
                    Ok(Err(error)) => {
                        tracing::warn!(%error, "failed to measure the etcd API's keys");
                    }
                    Err(error) => tracing::warn!(%error, "failed to measure the etcd API's keys"),
                }
                sleep(started.elapsed() * 9).await;
            }
            self.pause(seen).await;
        }
    }

    fn describe(&self, state: &State, report: &Report) -> String {
        let mut parts = vec![report.to_string()];
        if report.stage() == Stage::Exceeded {
            parts.insert(0, "growth is refused".to_owned());
        }
        let is_lowest = |limits: &Limits| {
            if report.is_disk_bound() {
                limits.disk == report.limits.disk
            } else {
                limits.memory == report.limits.memory
            }
        };
        if report.stage() > Stage::Normal {
            parts.push(self.quota().largest(report));
            let smallest = state.servers.values().find(|(_, limits)| is_lowest(limits));
            parts.extend(smallest.map(|(node, _)| format!("the limit is that of server {node}")));
        }
        parts.join("; ")
    }

    /// What `pintle status` shows. It is never worse than degraded, so that a full store can still be upgraded.
    pub(crate) fn status(&self) -> Option<Check> {
        let report = self.quota().report()?;
        let (health, hint) = match report.stage() {
            Stage::Normal => (Health::Ok, ""),
            Stage::NearlyFull | Stage::Exceeded => (
                Health::Degraded,
                "delete objects, or restart that server with a larger storeQuota; without that setting, its memory and disk decide",
            ),
        };
        Some(Check {
            component: "control plane".to_owned(),
            name: "store quota".to_owned(),
            health: health.into(),
            detail: self.describe(&self.state.lock(), &report),
            hint: hint.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use pintle_store::{Op, Txn};

    use super::*;
    use crate::api_servers::Announced;
    use crate::testing::TestApi;

    #[tokio::test]
    async fn another_servers_readers_count_for_the_history() {
        let api = TestApi::start().await;
        let store = Datastore::from(api.store().clone());
        let config = ControlPlaneConfig::default();
        let quota = StoreQuota::open(&config, &store, api.server(), "1".to_owned()).await;
        for has_history_readers in [true, false] {
            let other = Announced {
                has_history_readers,
                ..Announced::by("2".to_owned())
            };
            let key = format!("{}192.0.2.2:6443", pintle_api::storage::key::SERVERS);
            let txn = Txn {
                success: vec![Op::put(key, serde_json::to_vec(&other).unwrap())],
                ..Txn::default()
            };
            store.txn(txn).await.unwrap();
            quota.update().await;
            assert_eq!(quota.has_history_readers(), has_history_readers);
        }
    }
}
