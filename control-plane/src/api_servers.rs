//! Which API servers there are: told to agents, and kept as the endpoints of the `kubernetes`
//! Service.
//!
//! Each server has a key `/pintle/servers/ADDRESS:PORT` bound to a lease of its own, which it
//! keeps alive: the server that is gone is gone from the list [`LIFE`] later, as with
//! kube-apiserver's master leases. (Keeping a lease alive is not written to the log.) It says there
//! who it is, for servers that start later: one that is too old or too new for the others does not
//! ([`too_far_apart`]); and for clients of the etcd API, which any of them tells about all
//! ([`others`]). Every server watches the keys; agents hear of the list through their
//! sessions ([`pintle_session`]). The one that leads writes it into the Service's endpoints, behind
//! a fence, and watches these objects as well: what an earlier leader left there, or somebody else
//! changed, it puts right. The data path follows the endpoints.

mod announce;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use k8s_openapi::api::core::v1::{Endpoints, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use pintle_apiserver::ApiServer;
use pintle_client::{
    Client, DynamicObject, Informer, InformerEvent, InformerEvents, Kind, object_key,
};
use pintle_datastore::{Datastore, Watcher};
use pintle_etcd::Registration;
use pintle_kube_types::Status;
use pintle_kube_types::cluster_config::{self, Spec};
use pintle_session::version_skew::{self, PROGRAM_VERSION};
use pintle_store::{
    EventKind, LeaseState, Member, RangeRequest, Revision, Store, StoreError, WatchError,
    WatchEvent, WatchRequest, prefix_end,
};
use pintle_util::formats::SERVER_REGISTRATION;
use pintle_util::sort::CollectTree as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

pub(crate) use announce::announce;

const PREFIX: &str = pintle_api::storage::key::SERVERS;
/// A server whose disk has space has a second key, with this at its end. On a full disk it can
/// delete but not write: that is how it tells.
const SPACE: &str = "/space";
/// The Service, its Endpoints and its EndpointSlice.
const SERVICE: &str = "default/kubernetes";
/// Shortest time between two looks at the Service.
const PAUSE: Duration = Duration::from_secs(1);
/// The TTL of a registration on a fast datastore.
const LIFE: Duration = Duration::from_secs(15);
/// How often it is renewed.
const BEAT: Duration = Duration::from_secs(5);
/// Pause before something that failed is tried again.
const RETRY: Duration = Duration::from_secs(1);

/// What a server says of itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Announced {
    /// Its id among the servers.
    pub(crate) server: String,
    /// Of pintle.
    pub(crate) version: String,
    /// Name of its node. Empty: it is of a version that says no more than the above.
    #[serde(default)]
    pub(crate) node: String,
    /// URL at which others reach its etcd API.
    #[serde(default)]
    pub(crate) etcd: Option<String>,
    /// The addresses and ports that are reserved for it.
    #[serde(default)]
    pub(crate) listeners: BTreeSet<SocketAddr>,
    /// The [protections](cluster_config::Protections) that its config file turns on.
    #[serde(default)]
    pub(crate) guards: BTreeSet<String>,
    /// Those that the file turns off.
    #[serde(
        default,
        rename = "guardsOff",
        skip_serializing_if = "BTreeSet::is_empty"
    )]
    pub(crate) guards_off: BTreeSet<String>,
    /// Its [settings that must agree](crate::ControlPlaneConfig::must_agree); `None` before 0.7.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) settings: Option<Vec<String>>,
    /// The health of its components that do not work, by ID. ComponentStatus reads it on any server.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) unhealthy: BTreeMap<String, String>,
    /// Whether it keeps nodes waiting for a session.
    #[serde(default, rename = "backlogged", skip_serializing_if = "is_default")]
    pub(crate) is_backlogged: bool,
    /// How long it may hold a heartbeat back before that is stored.
    #[serde(
        default,
        rename = "heartbeatDelaySeconds",
        skip_serializing_if = "is_default"
    )]
    pub(crate) heartbeat_delay_seconds: u64,
    /// What its machine can hold; see [`crate::quota`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) quota: Option<pintle_api::storage::quota::Limits>,
    /// Whether its clients are reading the history, which every server compacts.
    #[serde(default, rename = "historyReaders", skip_serializing_if = "is_default")]
    pub(crate) has_history_readers: bool,
    /// Its slow disk, link or CPU. ComponentStatus reads it on any server, for `pintle why`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) slow: Vec<pintle_util::slow::Slow>,
    /// Its disk is full; see [`SPACE`].
    #[serde(skip)]
    pub(crate) is_full: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Announced {
    /// By the server with this id.
    pub(crate) fn by(server: String) -> Self {
        Self {
            server,
            version: PROGRAM_VERSION.to_owned(),
            node: String::new(),
            etcd: None,
            listeners: BTreeSet::new(),
            guards: BTreeSet::new(),
            guards_off: BTreeSet::new(),
            settings: None,
            unhealthy: BTreeMap::new(),
            is_backlogged: false,
            heartbeat_delay_seconds: 0,
            quota: None,
            has_history_readers: false,
            slow: Vec::new(),
            is_full: false,
        }
    }
}

/// The cluster's `apiAddress`, from an informer of the ClusterConfig.
pub(crate) fn api_address(settings: &Informer<DynamicObject>) -> Option<IpAddr> {
    Spec::of(&settings.get(cluster_config::NAME)?.object).api_address
}

/// The registration of the server at `address`, from the local state.
pub(crate) fn registration(store: &Datastore, address: &str) -> Option<Announced> {
    let stored = store.get(format!("{PREFIX}{address}").as_bytes()).ok()??;
    SERVER_REGISTRATION.decode(&stored.value).ok()
}

/// [`Heartbeats::delay`](pintle_controllers::Heartbeats::delay) of the server at `address`, from the leader's state.
pub(crate) fn heartbeat_delay(store: &Datastore, address: &str) -> Option<Duration> {
    let Ok(Some(stored)) = store.get(format!("{PREFIX}{address}").as_bytes()) else {
        return Some(Duration::ZERO);
    };
    let lease = store.own().and_then(|own| own.lease(stored.lease));
    if lease.is_some_and(|lease| has_missed_a_renewal(&lease)) {
        return None;
    }
    match SERVER_REGISTRATION.decode::<Announced>(&stored.value) {
        Ok(server) if server.is_backlogged => None,
        Ok(server) => Some(Duration::from_secs(server.heartbeat_delay_seconds)),
        Err(_) => Some(Duration::ZERO),
    }
}

/// A server that is paused, starved or cut off cannot say so. Its nodes have until its lease ends to find another.
fn has_missed_a_renewal(lease: &LeaseState) -> bool {
    lease.ttl.saturating_sub(lease.left) > lease.ttl / 3 + RETRY
}

/// The servers that are there now, without the one with this id.
pub(crate) async fn others(
    store: &Datastore,
    own: &str,
) -> Result<Vec<(SocketAddr, Announced)>, StoreError> {
    let range = store.range(&RangeRequest::prefix(PREFIX)).await?;
    for kv in &range.kvs {
        SERVER_REGISTRATION.check_json(&kv.value)?;
    }
    let has_space = |server: &[u8]| {
        let mut keys = range.kvs.iter().map(|kv| &kv.key);
        keys.any(|key| key.strip_suffix(SPACE.as_bytes()) == Some(server))
    };
    let servers = range.kvs.iter().filter_map(|kv| {
        let address = address(&kv.key)?;
        let mut announced: Announced = serde_json::from_slice(&kv.value).ok()?;
        announced.is_full = !announced.node.is_empty() && !has_space(&kv.key);
        Some((address, announced))
    });
    Ok(servers.filter(|(_, other)| other.server != own).collect())
}

/// Deletes the registration of a removed member, which can no longer do that itself.
pub(crate) async fn withdraw(store: &Datastore, member: u64) -> Result<(), StoreError> {
    for (address, server) in others(store, "").await? {
        if server.server.parse() == Ok(member) {
            let keys = ["", SPACE].map(|suffix| format!("{PREFIX}{address}{suffix}"));
            let txn = pintle_store::Txn {
                success: keys.map(pintle_store::Op::delete).into(),
                ..pintle_store::Txn::default()
            };
            store.txn(txn).await?;
        }
    }
    Ok(())
}

/// The running servers by member ID, for the etcd API.
pub(crate) fn registrations(
    store: &Store,
) -> BoxFuture<'_, Result<BTreeMap<u64, Registration>, StoreError>> {
    Box::pin(async {
        let servers = others(&store.clone().into(), "").await?;
        let members = servers.into_iter().filter_map(|(_, it)| {
            let registration = Registration {
                node: it.node,
                etcd: it.etcd,
                is_full: it.is_full,
            };
            Some((it.server.parse().ok()?, registration))
        });
        Ok(members.collect_tree())
    })
}

/// A server that cannot be one of the same cluster as this one.
#[derive(Debug, thiserror::Error)]
#[error(
    "the server at {address} runs pintle {version} and this one runs pintle {PROGRAM_VERSION}, more than one minor version apart; upgrade all servers by one minor version, then by the next"
)]
pub struct TooFarApart {
    address: SocketAddr,
    version: String,
}

/// Another server, if there is one, that is more than one minor version older or newer than this
/// one. A server that was stopped stays on the list for a while, so it gets the time to leave it.
pub(crate) async fn too_far_apart(
    store: &Datastore,
    own: &str,
) -> Result<Option<TooFarApart>, StoreError> {
    let deadline = Instant::now() + LIFE + BEAT;
    let mut changes = changes(store, store.revision())?;
    loop {
        let others = others(store, own).await?;
        let found = others
            .into_iter()
            .find(|(_, other)| version_skew::check(&other.version).is_err());
        let Some((address, Announced { version, .. })) = found else {
            return Ok(None);
        };
        let found = TooFarApart { address, version };
        tracing::warn!(
            error = &found as &dyn std::error::Error,
            "waiting for the incompatible server's registration to expire"
        );
        let Ok(Some(Ok(_batch))) = timeout_at(deadline, changes.next()).await else {
            return Ok(Some(found));
        };
    }
}

/// The servers that are there now, and this one.
pub(crate) async fn known(
    store: &Datastore,
    own: SocketAddr,
) -> Result<BTreeSet<SocketAddr>, StoreError> {
    let range = store.range(&RangeRequest::prefix(PREFIX)).await?;
    Ok(range
        .kvs
        .iter()
        .filter_map(|kv| address(&kv.key))
        .chain([own])
        .collect_tree())
}

/// As agents are told: this server first, at the address `public`.
pub(crate) fn in_order(
    public: SocketAddr,
    own: SocketAddr,
    servers: &BTreeSet<SocketAddr>,
) -> Vec<String> {
    let others = servers.iter().filter(|server| **server != own);
    std::iter::once(&public)
        .chain(others)
        .map(ToString::to_string)
        .collect()
}

/// Registers a server once.
#[cfg(test)]
pub(crate) async fn register(
    store: &Datastore,
    own: SocketAddr,
    announced: &Announced,
) -> Result<pintle_store::LeaseId, StoreError> {
    let lease = store.grant_lease(0, LIFE).await?;
    announce::write(store, own, lease, announced, false).await?;
    Ok(lease)
}

/// Why the list of servers, or what hangs on it, cannot be followed further.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FollowError {
    #[error("failed to read the list of servers")]
    Read(#[from] StoreError),
    #[error("failed to watch the list of servers")]
    Watch(#[from] WatchError),
    #[error("the watch of the list of servers ended")]
    Ended,
    #[error("failed to write the `kubernetes` Service and its endpoints")]
    Write(#[from] Status),
}

/// The servers that are there, as that changes.
struct List {
    now: BTreeSet<SocketAddr>,
    /// This one, which is always there.
    own: SocketAddr,
    changes: Watcher,
}

impl List {
    async fn read(store: &Datastore, own: SocketAddr) -> Result<Self, FollowError> {
        let seen = store.revision();
        Ok(Self {
            now: known(store, own).await?,
            own,
            changes: changes(store, seen)?,
        })
    }

    /// Waits until somebody has written to the list. Cancel safe.
    async fn changed(&mut self) -> Result<(), FollowError> {
        let batch = self.changes.next().await.ok_or(FollowError::Ended)??;
        for event in batch.events {
            self.take(&event);
        }
        Ok(())
    }

    fn take(&mut self, event: &WatchEvent) {
        match (address(&event.kv.key), event.kind) {
            (Some(server), EventKind::Put) => {
                self.now.insert(server);
            }
            (Some(server), EventKind::Delete) if server != self.own => {
                self.now.remove(&server);
            }
            _ => {}
        }
    }
}

/// What is written to the list after this revision.
pub(crate) fn changes(store: &Datastore, seen: Revision) -> Result<Watcher, StoreError> {
    store.watch(WatchRequest {
        start: Bytes::from_static(PREFIX.as_bytes()),
        end: prefix_end(PREFIX.as_bytes()),
        from_revision: Some(seen + 1),
        ..WatchRequest::default()
    })
}

/// What [`follow`] works with.
pub(crate) struct Following {
    /// Has the keys.
    pub(crate) store: Datastore,
    /// Where machines reach this server.
    pub(crate) public: SocketAddr,
    /// This server's place in the list.
    pub(crate) own: SocketAddr,
    /// What agents are told.
    pub(crate) servers: watch::Sender<Vec<String>>,
}

/// Keeps what agents are told in step with the keys.
pub(crate) async fn follow(following: Following) {
    loop {
        if let Err(error) = following.once().await {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "failed to follow the list of servers"
            );
            pintle_supervisor::retrying(
                "follow the list of servers",
                &pintle_util::error::chain(&error),
                RETRY,
            );
        }
        tokio::time::sleep(RETRY).await;
    }
}

impl Following {
    /// Follows the keys until something fails.
    async fn once(&self) -> Result<(), FollowError> {
        let mut list = List::read(&self.store, self.own).await?;
        loop {
            let told = in_order(self.public, self.own, &list.now);
            self.servers.send_if_modified(|old| {
                let is_news = *old != told;
                *old = told;
                is_news
            });
            list.changed().await?;
        }
    }
}

/// What [`Publishing::run`] works with.
#[derive(Clone)]
pub(crate) struct Publishing {
    /// Has the keys.
    pub(crate) store: Datastore,
    /// Has the Service.
    pub(crate) api: ApiServer,
    /// This server's place in the endpoints.
    pub(crate) own: SocketAddr,
    /// Its listeners, which are reserved even before it has registered.
    pub(crate) listeners: BTreeSet<SocketAddr>,
}

impl Publishing {
    /// Keeps the `kubernetes` Service and its endpoints as they are to be until `stop`, with the
    /// client of a server that leads.
    pub(crate) async fn run(
        self,
        stop: CancellationToken,
        client: Client,
    ) -> Result<(), FollowError> {
        let work = stop.run_until_cancelled(self.keep(&client));
        work.await.unwrap_or(Ok(()))
    }

    /// The listeners of all servers. A Raft member that is joining or down has no registration.
    async fn all_listeners(&self, members: &[Member]) -> Result<BTreeSet<SocketAddr>, StoreError> {
        let mut all = self.listeners.clone();
        all.insert(self.own);
        for (api, server) in others(&self.store, "").await? {
            all.extend(server.listeners.into_iter().chain([api]));
        }
        for raft in members
            .iter()
            .flat_map(|it| it.address.parse::<SocketAddr>())
        {
            all.extend([raft, SocketAddr::new(raft.ip(), self.own.port())]);
        }
        Ok(all)
    }

    async fn keep(&self, client: &Client) -> Result<(), FollowError> {
        let mut services = client.informer::<Service>().subscribe();
        let mut endpoints = client.informer::<Endpoints>().subscribe();
        let mut slices = client.informer::<EndpointSlice>().subscribe();
        let settings = client.dyn_informer(&cluster_config::RESOURCE);
        settings.synced().await;
        let mut edits = settings.subscribe();
        let mut list = List::read(&self.store, self.own).await?;
        loop {
            // Endpoints have one port for all addresses, which joining sees to.
            let port = self.own.port();
            let mut ready = list.now.clone();
            for (address, server) in others(&self.store, "").await? {
                if server.is_full {
                    ready.remove(&address);
                }
            }
            // Full servers still serve reads and deletes.
            let servers = if ready.is_empty() { &list.now } else { &ready };
            let servers = servers.iter().filter(|server| server.port() == port);
            let addresses: Vec<_> = servers.map(SocketAddr::ip).collect();
            let members = self.store.own().map_or_default(Store::members);
            let listeners = self.all_listeners(&members).await?;
            while edits.try_next().is_some() {}
            let virtual_ip = api_address(&settings).map(|it| SocketAddr::new(it, port));
            let spec = settings.get(cluster_config::NAME);
            let is_encrypted = spec.and_then(|it| Spec::of(&it.object).wireguard) == Some(true);
            // Writes nothing where all is as it should be.
            let published = async {
                self.api.advertise(client, &addresses, port).await?;
                self.api
                    .reserve(client, &listeners, virtual_ip, is_encrypted)
                    .await
            };
            match published.await {
                // An object was deleted between two of those requests.
                Err(status) if status.is_not_found() => {
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
                result => result?,
            }
            let members_changed = async {
                match self.store.own() {
                    Some(store) => store.addresses_changed(&members).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = members_changed => {}
                changed = list.changed() => changed?,
                // The admin kubeconfigs already name a new apiAddress.
                _ = edits.next() => continue,
                () = touched(&mut services) => {}
                () = touched(&mut endpoints) => {}
                () = touched(&mut slices) => {}
            }
            // Somebody else may insist on something else.
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Waits until the object of this kind that is the `kubernetes` Service's was written or deleted.
/// Cancel safe.
async fn touched<K: Kind>(events: &mut InformerEvents<K>) {
    while let Some(event) = events.next().await {
        let object = match event {
            InformerEvent::Added(object)
            | InformerEvent::Updated { new: object, .. }
            | InformerEvent::Deleted(object) => object,
            InformerEvent::Synced => continue,
        };
        if object_key(object.metadata()) == SERVICE {
            return;
        }
    }
}

fn address(key: &[u8]) -> Option<SocketAddr> {
    let text = std::str::from_utf8(key).ok()?;
    text.strip_prefix(PREFIX)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use pintle_api::storage::fence::Fence;
    use pintle_client::{DeleteParams, Patch};
    use pintle_kube_types::balancing::USUAL_FORWARDING;
    use pintle_store::{Op, Txn};
    use serde_json::json;

    use super::*;
    use crate::testing::TestApi;

    const PATIENCE: Duration = Duration::from_secs(20);

    fn at(address: &str) -> SocketAddr {
        address.parse().unwrap()
    }

    /// Waits until the `kubernetes` Service is there, leads to these addresses and says nothing unusual.
    async fn until_it_leads_to(client: &Client, wanted: &[&str]) {
        pintle_wait::within(PATIENCE, &format!("the endpoints {wanted:?}"), async || {
            let service = client.get::<Service>(Some("default"), "kubernetes").await;
            let slice = client.get::<EndpointSlice>(Some("default"), "kubernetes");
            let endpoints = slice.await.unwrap().endpoints.unwrap_or_default();
            let found: Vec<_> = endpoints.iter().flat_map(|one| &one.addresses).collect();
            let says = |service: Service| service.metadata.annotations.unwrap_or_default();
            let is_usual = |service| !says(service).contains_key(USUAL_FORWARDING);
            service.is_ok_and(is_usual) && found == wanted
        })
        .await;
    }

    #[tokio::test]
    async fn the_leader_puts_the_kubernetes_service_right() {
        let api = TestApi::start().await;
        let (server, anybody) = (api.server(), api.client());
        let store = Datastore::from(api.store().clone());
        let raise = |name| Fence::raise(&store, "/pintle/leader/test", name);
        let deposed = anybody.fenced(raise("1").await.unwrap());
        let wrong = [at("192.0.2.9:6443").ip()];
        server.advertise(&deposed, &wrong, 6443).await.unwrap();
        let written = store.revision();
        server.advertise(&deposed, &wrong, 6443).await.unwrap();
        assert_eq!(store.revision(), written, "nothing was to be written");

        let publishing = Publishing {
            store: store.clone(),
            api: server.clone(),
            own: at("192.0.2.1:6443"),
            listeners: BTreeSet::new(),
        };
        let leader = anybody.fenced(raise("2").await.unwrap());
        let story = async {
            until_it_leads_to(&anybody, &["192.0.2.1"]).await;
            let late = server.advertise(&deposed, &wrong, 6443).await.unwrap_err();
            assert!(late.message.contains("a former leader"), "{late}");

            server.advertise(&anybody, &wrong, 6443).await.unwrap();
            until_it_leads_to(&anybody, &["192.0.2.1"]).await;
            let told = json!({"metadata": {"annotations": {USUAL_FORWARDING: "dsr"}}});
            let told = Patch::Merge(told);
            let told = anybody.patch::<Service>(Some("default"), "kubernetes", &told, None);
            told.await.unwrap();
            until_it_leads_to(&anybody, &["192.0.2.1"]).await;
            let params = DeleteParams::default();
            let deleted = anybody.delete::<Service>(Some("default"), "kubernetes", &params);
            deleted.await.unwrap();
            until_it_leads_to(&anybody, &["192.0.2.1"]).await;

            let joined = Announced::by("2".to_owned());
            let joined = register(&store, at("192.0.2.2:6443"), &joined).await;
            until_it_leads_to(&anybody, &["192.0.2.1", "192.0.2.2"]).await;
            store.revoke_lease(joined.unwrap()).await.unwrap();
            until_it_leads_to(&anybody, &["192.0.2.1"]).await;
        };
        tokio::select! {
            ended = publishing.run(CancellationToken::new(), leader) => panic!("{ended:?}"),
            () = story => {}
        }
    }

    #[tokio::test]
    async fn servers_hear_whose_disk_is_full() {
        let api = TestApi::start().await;
        let store = Datastore::from(api.store().clone());
        let write = async |op| {
            let txn = Txn {
                success: vec![op],
                ..Txn::default()
            };
            store.txn(txn).await.unwrap();
        };
        let full = async || {
            let others = others(&store, "1").await.unwrap().into_iter();
            let full = others.filter(|(_, other)| other.is_full);
            full.map(|(_, other)| other.server).collect::<Vec<_>>()
        };
        let (server, announced) = (at("192.0.2.2:6443"), Announced::by("2".to_owned()));
        let announced = Announced {
            node: "node-b".to_owned(),
            ..announced
        };
        let lease = register(&store, server, &announced).await.unwrap();
        // One of a version that does not tell.
        let older = r#"{"server":"3","version":"0.1.0"}"#;
        write(Op::put(format!("{PREFIX}192.0.2.3:6443"), older)).await;
        assert_eq!(others(&store, "1").await.unwrap().len(), 2);
        assert!(full().await.is_empty());

        for (is_full, expected) in [(true, &["2"][..]), (false, &[])] {
            let written = announce::write(&store, server, lease, &announced, is_full);
            written.await.unwrap();
            assert_eq!(full().await, expected);
        }
        let revision = store.revision();
        let unchanged = announce::write(&store, server, lease, &announced, false);
        unchanged.await.unwrap();
        assert_eq!(store.revision(), revision);
    }

    #[tokio::test]
    async fn the_nodes_of_a_silent_server_lose_no_time_until_its_lease_ends() {
        const SERVER: &str = "192.0.2.2:6443";
        let api = TestApi::start().await;
        let store = Datastore::from(api.store().clone());
        let announced = Announced::by("2".to_owned());
        let lease = store.grant_lease(0, BEAT).await.unwrap();
        let written = announce::write(&store, at(SERVER), lease, &announced, false);
        written.await.unwrap();
        let becomes = async |delay| {
            pintle_wait::until(|| heartbeat_delay(&store, SERVER) == delay).await;
        };
        let story = async {
            becomes(None).await;
            becomes(Some(Duration::ZERO)).await;
        };
        tokio::time::timeout(PATIENCE, story).await.unwrap();
        assert!(registration(&store, SERVER).is_none());
        let (ttl, left) = (LIFE, BEAT * 2);
        assert!(!has_missed_a_renewal(&LeaseState { ttl, left }));
    }

    #[tokio::test]
    async fn only_a_server_that_is_there_can_be_too_far_apart() {
        let api = TestApi::start().await;
        let store = Datastore::from(api.store().clone());
        let announce = async |address: &str, server: &str, version: &str| {
            let announced = Announced {
                version: version.to_owned(),
                ..Announced::by(server.to_owned())
            };
            register(&store, at(address), &announced).await.unwrap()
        };
        // This one before its upgrade, and another one of its version.
        announce("192.0.2.1:6443", "1", "99.0.0").await;
        announce("192.0.2.2:6443", "2", PROGRAM_VERSION).await;
        assert!(too_far_apart(&store, "1").await.unwrap().is_none());

        let stopped = announce("192.0.2.3:6443", "3", "99.0.0").await;
        let (found, left) = tokio::join!(too_far_apart(&store, "1"), store.revoke_lease(stopped));
        left.unwrap();
        assert!(found.unwrap().is_none());

        announce("192.0.2.3:6443", "3", "99.0.0").await;
        tokio::time::pause();
        let found = too_far_apart(&store, "1")
            .await
            .unwrap()
            .unwrap()
            .to_string();
        for part in [
            "192.0.2.3:6443",
            "99.0.0",
            PROGRAM_VERSION,
            "one minor version",
        ] {
            assert!(found.contains(part), "{found}");
        }
    }

    #[test]
    fn samples_of_the_registration() {
        let samples = pintle_samples::of(SERVER_REGISTRATION, "json");
        for server in samples.open(|json| SERVER_REGISTRATION.decode::<Announced>(json)) {
            assert_eq!((&*server.server, &*server.node), ("1", "one"));
        }
    }
}
