//! A second server that lags behind the leader or loses its link to it.

use std::collections::HashMap;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use pintle_api::http::Reconnect;
use pintle_api::serving::State;
use pintle_proto::raft::{RaftRequest, RaftResponse};
use pintle_store::{Peer, PeerService, Transport, TransportError};

use super::*;

const LEADER: &str = "leader:2380";
const FOLLOWER: &str = "follower:2380";

/// Carries Raft messages in memory.
#[derive(Default)]
struct Network {
    /// The reachable members.
    members: Mutex<HashMap<&'static str, PeerService>>,
    /// The delay of messages to the follower.
    lag: Mutex<Duration>,
}

impl Transport for Network {
    fn call(
        &self,
        peer: Peer,
        request: RaftRequest,
    ) -> BoxFuture<'static, Result<RaftResponse, TransportError>> {
        let member = self.members.lock().get(peer.address.as_str()).cloned();
        let lag = *self.lag.lock();
        Box::pin(async move {
            if peer.address == FOLLOWER {
                tokio::time::sleep(lag).await;
            }
            let member = member.ok_or_else(|| TransportError::unsent(&peer, "cut"))?;
            Ok(member.handle(request).await)
        })
    }
}

impl Network {
    async fn start(self: &Arc<Self>, address: &'static str, config: StoreConfig) -> Api {
        let directory = tempfile::tempdir().unwrap();
        let config = StoreConfig {
            data_dir: directory.path().to_owned(),
            peer_address: address.to_owned(),
            ..config
        };
        let store = Store::open_with(config, self.clone()).await.unwrap();
        self.connect(address, &store);
        store.linearizable().await.unwrap();
        Api {
            server: Box::pin(Api::serve(&store)).await,
            store,
            user: "admin",
            directory: Some(Arc::new(directory)),
        }
    }

    fn connect(&self, address: &'static str, store: &Store) {
        self.members.lock().insert(address, store.peer_service());
    }

    fn cut(&self, address: &str) {
        self.members.lock().remove(address);
    }
}

/// The follower is a learner, so the leader commits without it.
async fn cluster() -> (Arc<Network>, Api, Api) {
    pintle_wait::count_only_idle_time(&[]);
    let network = Arc::new(Network::default());
    let leader = network.start(LEADER, StoreConfig::default()).await;
    let config = StoreConfig {
        join: true,
        node_id: leader.store.add_member(FOLLOWER).await.unwrap(),
        cluster_id: Some(leader.store.cluster_id().to_owned()),
        ..StoreConfig::default()
    };
    let follower = network.start(FOLLOWER, config).await;
    (network, leader, follower)
}

fn path(name: &str) -> String {
    format!("{CONFIG_MAPS}/{name}")
}

async fn set(api: &Api, name: &str, value: &str) -> Answer {
    let patch = json!({"data": {"k": value}});
    api.patch(&path(name), "merge-patch+json", patch).await
}

async fn until(api: &Api, holds: impl FnMut(&State) -> bool) {
    let mut states = api.server.serving().subscribe();
    let reached = tokio::time::timeout(Duration::from_mins(1), states.wait_for(holds));
    reached.await.unwrap().unwrap();
}

/// Accepts a user for as long as this server has the ConfigMap `token`.
struct Bound(Store);

impl Authenticate for Bound {
    fn authenticate(
        &self,
        parts: &Parts,
        peer: Option<&PeerCertificate>,
    ) -> Result<UserInfo, Status> {
        let stored = self.0.get(b"/registry/configmaps/default/token").unwrap();
        stored.ok_or_else(Status::unauthorized)?;
        HeaderUser.authenticate(parts, peer)
    }

    fn is_bound(&self, _: Option<&str>, _: Option<&PeerCertificate>) -> bool {
        true
    }
}

#[tokio::test]
async fn a_lagging_server_responds_as_the_leader_would() {
    if !pintle_needs::own_process() {
        return;
    }
    let (network, leader, follower) = cluster().await;
    *network.lag.lock() = Duration::from_millis(60);

    leader.create(CONFIG_MAPS, config_map("a")).await;
    assert_eq!(set(&follower, "a", "1").await.code, 200);
    set(&leader, "a", "2").await;
    // On the follower's copy, this is a no-op.
    assert_eq!(set(&follower, "a", "1").await.code, 200);
    assert_eq!(leader.get(&path("a")).await.body["data"]["k"], "1");
    let newest = set(&leader, "a", "3").await.body;
    assert_eq!(follower.put(&path("a"), newest).await.code, 200);

    leader.delete(&path("a")).await;
    follower.create(CONFIG_MAPS, config_map("a")).await;
    leader.create(CONFIG_MAPS, config_map("b")).await;
    assert_eq!(follower.delete(&path("b")).await.code, 200);
    assert_eq!(follower.delete(&path("b")).await.code, 404);

    leader.create(CONFIG_MAPS, config_map("c")).await;
    let dry_run = format!("{CONFIG_MAPS}?dryRun=All");
    assert_eq!(follower.post(&dry_run, config_map("c")).await.code, 409);
    leader
        .create("/api/v1/namespaces", json!({"metadata": {"name": "new"}}))
        .await;
    follower
        .create("/api/v1/namespaces/new/configmaps", config_map("a"))
        .await;

    set(&leader, "c", "4").await;
    let first = leader.get(&format!("{CONFIG_MAPS}?limit=1")).await.body;
    let token = first["metadata"]["continue"].as_str().unwrap();
    let rest = follower
        .get(&format!("{CONFIG_MAPS}?continue={token}"))
        .await;
    assert_eq!(rest.body["items"][0]["data"]["k"], "4", "{}", rest.body);
}

#[tokio::test]
async fn a_new_credential_is_never_refused_from_stale_state() {
    if !pintle_needs::own_process() {
        return;
    }
    let (network, leader, mut follower) = cluster().await;
    let config = ApiConfig {
        authenticator: Arc::new(Bound(follower.store.clone())),
        ..follower.server.config().clone()
    };
    follower.server = Box::pin(ApiServer::build(config)).await.unwrap();
    *network.lag.lock() = Duration::from_millis(60);
    leader.create(CONFIG_MAPS, config_map("token")).await;
    assert_eq!(follower.delete(&path("token")).await.code, 200);
    assert_eq!(follower.get(CONFIG_MAPS).await.code, 401);
    network.cut(FOLLOWER);
    leader.create(CONFIG_MAPS, config_map("token")).await;
    assert_eq!(follower.get(CONFIG_MAPS).await.code, 503);
}

#[tokio::test]
async fn a_server_that_receives_nothing_serves_nothing_stale() {
    if !pintle_needs::own_process() {
        return;
    }
    let (network, leader, follower) = cluster().await;
    follower.create(CONFIG_MAPS, config_map("gone")).await;
    network.cut(FOLLOWER);
    leader.delete(&path("gone")).await;
    let there = leader.create(CONFIG_MAPS, config_map("there")).await;
    let from = there["metadata"]["resourceVersion"].as_str().unwrap();
    let watch = format!("{CONFIG_MAPS}?watch=1&allowWatchBookmarks=true&resourceVersion={from}");
    let mut open = follower.watch(&watch).await;
    let mut short = follower.watch(&format!("{watch}&timeoutSeconds=3")).await;

    let live = path("there");
    let (bookmark, deleted, created, group) = tokio::join!(
        short.next(),
        follower.delete(&live),
        follower.post(CONFIG_MAPS, config_map("gone")),
        follower.get("/apis/example.com/v1"),
    );
    assert_eq!(
        bookmark.unwrap()["object"]["metadata"]["resourceVersion"],
        from
    );
    for response in [deleted, created, group] {
        assert!(matches!(response.code, 503 | 504), "{}", response.body);
    }

    assert_eq!(open.next().await, None);
    let cached = format!("{CONFIG_MAPS}?resourceVersion=0");
    let refused = follower
        .send(Method::GET, &cached, &[], Body::empty())
        .await;
    assert_eq!(refused.status(), 503);
    assert!(refused.extensions().get::<Reconnect>().is_some());

    network.connect(FOLLOWER, &follower.store);
    until(&follower, |state| *state == State::Ready).await;
    let mut resumed = follower.watch(&watch).await;
    set(&leader, "there", "1").await;
    assert_eq!(resumed.next().await.unwrap()["type"], "MODIFIED");
}

#[tokio::test]
async fn a_server_that_hears_its_leader_but_cannot_reach_it_is_not_ready() {
    if !pintle_needs::own_process() {
        return;
    }
    let (network, leader, follower) = cluster().await;
    network.cut(LEADER);
    until(&follower, |state| matches!(state, State::Unavailable(_))).await;
    assert_eq!(follower.get("/readyz").await.code, 500);
    assert_eq!(follower.get("/livez").await.code, 200);
    assert_eq!(leader.get("/readyz").await.code, 200);
}

#[tokio::test]
async fn an_outage_as_long_as_an_election_goes_unnoticed() {
    if !pintle_needs::own_process() {
        return;
    }
    let (network, leader, follower) = cluster().await;
    let states = follower.server.serving().subscribe();
    let mut watch = follower.watch(&format!("{CONFIG_MAPS}?watch=1")).await;
    network.cut(LEADER);
    network.cut(FOLLOWER);
    tokio::time::sleep(Duration::from_secs(2)).await;
    network.connect(LEADER, &leader.store);
    network.connect(FOLLOWER, &follower.store);
    follower.create(CONFIG_MAPS, config_map("a")).await;
    assert_eq!(watch.next().await.unwrap()["type"], "ADDED");
    assert!(!states.has_changed().unwrap());
}
