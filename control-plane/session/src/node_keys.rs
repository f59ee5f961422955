//! Which keys may act as which node.
//!
//! A node's name is taken by the first machine that joins with it, until its Node object is
//! deleted. What it is known by lies in the cluster's state as a ConfigMap
//! `kube-node-lease/node-keys.NAME`:
//!
//! ```text
//! keys        hashes of public keys, newest last: one, or more while a certificate is renewed;
//!             `server:ADDRESS:PORT` while a server joins, whose agent has no key yet
//!             `vacant` after a restore onto new machines, until one joins with the name
//! server      where the servers share an etcd: the one in whose process the node runs, by its id
//! joined      when the first of them joined
//! node-uid    the Node object, once it was registered
//! retired     after `pintle node retire`: the machine does not create its Node again
//! ```
//!
//! The Join service claims a name and adds a key at a renewal, the session and, for REST,
//! the authenticator ask whether a key is still the node's: a machine whose name was given to
//! another one is cut off, although its certificate has not ended, and the session it has ends on
//! whichever server that is. A node without a record is the one of a server's own process:
//! its name is refused to everybody else by the Join service. A record that is deleted is recreated for the machine
//! that is connected or, without one, for the next that registers.
//!
//! Servers that share an etcd join nobody. Each [claims](NodeKeys::claim_own) its own node's name
//! when it starts, and does not start when a machine of any kind has it.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, SystemTime};

use k8s_openapi::api::core::v1::{ConfigMap, Node};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use k8s_openapi::jiff::Timestamp;
use pintle_api::storage::key;
use pintle_api::storage::value::Encoded;
use pintle_client::Client;
use pintle_datastore::Datastore;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::impact::Action;
use pintle_kube_types::status::Status;
use pintle_pki::clock;
use pintle_store::{RangeRequest, Store, StoreError};
use pintle_util::sort::CollectTree as _;

use crate::takeover;

/// Where the records lie: beside the nodes' Leases.
const NAMESPACE: &str = "kube-node-lease";
const NAME_PREFIX: &str = "node-keys.";
const KEYS: &str = "keys";
const SERVER: &str = "server";
const JOINED: &str = "joined";
const NODE_UID: &str = "node-uid";
const RETIRED: &str = "retired";
/// The label of a server's Node. A node cannot set it.
pub const ROLE_LABEL: &str = "node-role.kubernetes.io/control-plane";
const VACANT: &str = "vacant";
/// A machine that joined has this long to register its Node before its name is free again.
pub const REGISTRATION: Duration = Duration::from_mins(2);
/// How often a change that lost a race is tried again.
const ATTEMPTS: usize = 5;
/// Keys that are good at one time: renewals may fail again and again after the new key was noted.
const MOST_KEYS: usize = 8;

/// SHA-256 of a public key.
pub type KeyHash = [u8; 32];

/// Why a name is not given to a key.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    /// A node of this name exists and has another key.
    #[error(
        "the node name {0:?} is taken: another machine joined with it. Give this machine another name with --node-name or, if it replaces that one, delete the old node first (kubectl delete node {0})"
    )]
    Taken(String),
    /// Another machine got a certificate for it a moment ago.
    #[error(
        "the node name {0:?} is being claimed by another machine that is joining. Give this machine another name with --node-name, or try again in two minutes"
    )]
    Joining(String),
    /// A server has it whose agent never came.
    #[error(
        "the node name {0:?} is reserved for a server that joined and has not started its node yet. Give this machine another name with --node-name or, if that server is permanently lost, remove it first (pintle member remove)"
    )]
    Server(String),
    /// The cluster's state cannot be read or written.
    #[error("failed to claim the node name: {0}")]
    Api(Status),
}

/// Where a node's record is in an informer of ConfigMaps.
pub fn record_key(node: &str) -> String {
    format!("{NAMESPACE}/{NAME_PREFIX}{node}")
}

/// A record that refuses all keys, and lets the next machine that joins with the name take over the Node.
pub fn vacant(node: &str, uid: &str) -> ConfigMap {
    let record = Record {
        node_uid: Some(uid.to_owned()),
        ..Record::of_key(VACANT.to_owned())
    };
    let mut object = ConfigMap::default();
    object.metadata.name = Some(format!("{NAME_PREFIX}{node}"));
    object.metadata.namespace = Some(NAMESPACE.to_owned());
    record.write(node, &mut object);
    object
}

/// Whether a record is still as [`vacant`] made it.
pub fn is_vacant(record: &ConfigMap) -> bool {
    Record::read(record).keys == [VACANT]
}

/// The node whose record an object is, if it is one.
pub(crate) fn node_of_record(metadata: &ObjectMeta) -> Option<&str> {
    let is_here = metadata.namespace.as_deref() == Some(NAMESPACE);
    let name = metadata.name.as_deref().filter(|_| is_here)?;
    name.strip_prefix(NAME_PREFIX)
}

/// Whether a key may act as the node whose record this is.
pub fn is_known(record: Option<&ConfigMap>, key: &KeyHash) -> bool {
    record.is_none_or(|record| Record::read(record).keys.contains(&text(key)))
}

/// The ID and node name of each server that shares the etcd and whose Node exists, running or not.
pub async fn etcd_servers(store: &Datastore) -> Result<Vec<(String, String)>, StoreError> {
    let prefix = key::resource("", "configmaps") + &record_key("");
    let records = store.range(&RangeRequest::prefix(prefix.clone())).await?;
    let mut servers = Vec::new();
    for record in records.kvs {
        let node = String::from_utf8_lossy(&record.key[prefix.len()..]).into_owned();
        let object = Encoded::from_stored(record.value).and_then(|value| value.object());
        let node_key = key::object(&key::resource("", "nodes"), None, &node);
        if let Ok(object) = object
            && let Some(server) = object.str_at(&["data", SERVER])
            && store.get(&node_key)?.is_some()
        {
            servers.push((server.to_owned(), node));
        }
    }
    Ok(servers)
}

/// What the cluster's servers have in common.
#[derive(Clone, Debug)]
pub enum Servers {
    /// The group that keeps the state.
    Group(Store),
    /// An etcd, in which this server has this id.
    Etcd(String),
}

/// The records.
#[derive(Clone, Debug)]
pub struct NodeKeys {
    client: Client,
    servers: Servers,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Record {
    keys: Vec<String>,
    server: Option<String>,
    joined: Option<Timestamp>,
    node_uid: Option<String>,
    is_retired: bool,
}

impl NodeKeys {
    /// Reads and writes them through `client`.
    pub fn new(client: Client, servers: Servers) -> Self {
        Self { client, servers }
    }

    /// Gives `node`'s name to the key, unless another one has it.
    pub async fn claim(
        &self,
        node: &str,
        key: &KeyHash,
        now: SystemTime,
    ) -> Result<(), ClaimError> {
        let machine = Record::of_key(text(key));
        self.claim_as(node, &machine, false, now).await
    }

    /// Keeps `node`'s name for the server that joins with its store at `address`, until the agent
    /// there [seizes](Self::seize) it, unless another machine has it.
    pub async fn claim_for_server(
        &self,
        node: &str,
        address: SocketAddr,
        now: SystemTime,
    ) -> Result<(), ClaimError> {
        let server = Record::of_key(joining(&address.to_string()));
        self.claim_as(node, &server, false, now).await
    }

    /// Whether `node` is already the node of a machine that joins as a server. A restored snapshot may
    /// predate the machine's `key`, so its `address` counts too.
    pub async fn belongs_to(
        &self,
        node: &str,
        key: Option<&KeyHash>,
        address: Option<IpAddr>,
    ) -> Result<bool, Status> {
        let found: Option<Node> = optional(self.client.get(None, node).await)?;
        let record = self.get(node).await?;
        if found.is_none() && record.is_none() {
            return Ok(false);
        }
        let has_address = |own| {
            found.as_ref().is_some_and(|node| {
                node.internal_ips()
                    .any(|address| address == IpAddr::to_canonical(&own))
            })
        };
        Ok(key.is_some_and(|key| is_known(record.as_ref(), key))
            || address.is_some_and(has_address))
    }

    /// Where the servers share an etcd: gives `node`'s name to this one, unless another machine has
    /// it. One that `is_new` has no right to a node without a record; any other is where that runs.
    pub async fn claim_own(
        &self,
        node: &str,
        is_new: bool,
        now: SystemTime,
    ) -> Result<(), ClaimError> {
        let Servers::Etcd(own) = &self.servers else {
            return Ok(());
        };
        let own = Record {
            server: Some(own.clone()),
            ..Record::default()
        };
        self.claim_as(node, &own, !is_new, now).await
    }

    async fn claim_as(
        &self,
        node: &str,
        wanted: &Record,
        has_unrecorded: bool,
        now: SystemTime,
    ) -> Result<(), ClaimError> {
        let now = timestamp(now);
        let mut attempt = 1;
        loop {
            let stored = self.get(node).await.map_err(ClaimError::Api)?;
            let uid = self.node_uid(node).await.map_err(ClaimError::Api)?;
            let record = stored.as_ref().map(Record::read);
            let record = match record {
                Some(record) if record.is_of(wanted) => {
                    if record.node_uid.is_some() {
                        return Ok(());
                    }
                    // It joins once more, and has as long again to register its Node.
                    record
                }
                Some(record) if record.keys == [VACANT] => wanted.clone(),
                None if has_unrecorded => wanted.clone(),
                _ if uid.is_some() => return Err(ClaimError::Taken(node.to_owned())),
                Some(record) if record.is_joining(now) => {
                    return Err(ClaimError::Joining(node.to_owned()));
                }
                Some(record) if self.is_of_member(&record) => {
                    return Err(ClaimError::Server(node.to_owned()));
                }
                _ => wanted.clone(),
            };
            let record = Record {
                joined: Some(now),
                node_uid: uid,
                ..record
            };
            match self.put(node, stored, &record).await {
                Err(status) if lost_race(&status) && attempt < ATTEMPTS => attempt += 1,
                result => return result.map_err(ClaimError::Api),
            }
        }
    }

    /// Whether a server of the group joined with the name, and its agent has no key yet.
    fn is_of_member(&self, record: &Record) -> bool {
        let Servers::Group(store) = &self.servers else {
            return false;
        };
        let mut members = store.members().into_iter();
        members.any(|member| record.keys.contains(&joining(&member.address)))
    }

    /// Lets `key` act as the node of this process. Its data directory holds the cluster, so that
    /// is whatever the record says; where that lies in an etcd, only while the name is this
    /// server's.
    pub async fn seize(
        &self,
        node: &str,
        key: &KeyHash,
        now: SystemTime,
    ) -> Result<(), ClaimError> {
        self.claim_own(node, false, now).await?;
        let own = match &self.servers {
            Servers::Group(_) => None,
            Servers::Etcd(own) => Some(own),
        };
        let (key, now) = (text(key), timestamp(now));
        let change = self.change(node, |record| {
            if record.keys.contains(&key) || record.server.as_ref() != own {
                return false;
            }
            record.keys = vec![key.clone()];
            record.joined = Some(now);
            true
        });
        change.await.map_err(ClaimError::Api)
    }

    /// Adds the key of a renewed certificate; those before stay good until it is used, since the
    /// answer may never reach the node.
    pub async fn add(&self, node: &str, current: &KeyHash, new: &KeyHash) -> Result<(), Status> {
        let (current, new) = (text(current), text(new));
        self.change(node, |record| {
            if record.keys.contains(&new) {
                return false;
            }
            if record.keys.len() >= MOST_KEYS
                && let Some(oldest) = record.keys.iter().position(|key| *key != current)
            {
                record.keys.remove(oldest);
            }
            record.keys.push(new.clone());
            true
        })
        .await
    }

    /// Whether `node` has a record that lists `key`.
    pub async fn is_recorded(&self, node: &str, key: &KeyHash) -> Result<bool, Status> {
        let record = self.get(node).await?;
        Ok(record.is_some() && is_known(record.as_ref(), key))
    }

    /// Whether `key` may act as `node`; changes nothing.
    pub(crate) async fn knows(&self, node: &str, key: &KeyHash) -> Result<bool, Status> {
        Ok(is_known(self.get(node).await?.as_ref(), key))
    }

    /// Whether `key` may act as `node`. The first use of a renewed key ends the one before.
    pub async fn admits(&self, node: &str, key: &KeyHash) -> Result<bool, Status> {
        let key = text(key);
        let Some(stored) = self.get(node).await? else {
            return Ok(true);
        };
        let record = Record::read(&stored);
        if !record.keys.contains(&key) {
            return Ok(false);
        }
        if record.keys.len() > 1 && record.keys.last() == Some(&key) {
            self.change(node, |record| {
                let is_newest = record.keys.last() == Some(&key);
                if is_newest {
                    record.keys = vec![key.clone()];
                }
                is_newest
            })
            .await?;
        }
        Ok(true)
    }

    /// Notes that the node has its object now, and makes the record go with it.
    pub async fn registered(&self, node: &str, uid: &str) -> Result<(), Status> {
        self.change(node, |record| {
            let is_news = record.node_uid.as_deref() != Some(uid);
            record.node_uid = Some(uid.to_owned());
            is_news
        })
        .await
    }

    /// Binds the name of a Node without a record to `key`.
    pub(crate) async fn bind(&self, node: &Node, key: &KeyHash) -> Result<(), Status> {
        let meta = &node.metadata;
        let name = meta.name();
        // A server that shares an etcd claims its name at each start, with its ID.
        let claims_itself = matches!(self.servers, Servers::Etcd(_))
            && meta.labels.iter().any(|it| it.contains_key(ROLE_LABEL));
        if claims_itself || self.get(name).await?.is_some() {
            return Ok(());
        }
        let record = Record {
            node_uid: meta.uid.clone(),
            ..Record::of_key(text(key))
        };
        self.put(name, None, &record).await
    }

    /// Recreates a deleted record, unless it went with its Node.
    pub(crate) async fn recreate(&self, node: &str, deleted: &ConfigMap) -> Result<(), Status> {
        let record = Record::read(deleted);
        let found: Option<Node> = optional(self.client.get(None, node).await)?;
        let meta = found.map(|it| it.metadata);
        if !meta.is_some_and(|it| it.uid == record.node_uid && it.deletion_timestamp.is_none()) {
            return Ok(());
        }
        match self.put(node, None, &record).await {
            Err(status) if status.is_already_exists() => Ok(()),
            result => result,
        }
    }

    /// Keeps the machine from creating its Node again. Another machine may join with the name once the Node is deleted.
    pub async fn retire(&self, node: &str) -> Result<(), Status> {
        let stored = self.get(node).await?;
        let mut record = stored.as_ref().map_or_default(Record::read);
        record.is_retired = true;
        self.put(node, stored, &record).await
    }

    /// Whether the machine that has the name was [retired](Self::retire).
    pub async fn is_retired(&self, node: &str) -> Result<bool, Status> {
        let stored = self.get(node).await?;
        Ok(stored.is_some_and(|it| Record::read(&it).is_retired))
    }

    /// What a machine strands that takes the name without its disk.
    pub async fn replacement_warnings(&self, node: &str) -> Result<Vec<String>, Status> {
        Ok(takeover::impact(&self.client, Action::Replace(node))
            .await?
            .lines())
    }

    /// Changes an existing record; `change` says whether there is something to write.
    async fn change(
        &self,
        node: &str,
        mut change: impl FnMut(&mut Record) -> bool,
    ) -> Result<(), Status> {
        let mut attempt = 1;
        loop {
            let Some(stored) = self.get(node).await? else {
                return Ok(());
            };
            let mut record = Record::read(&stored);
            if !change(&mut record) {
                return Ok(());
            }
            match self.put(node, Some(stored), &record).await {
                Err(status) if lost_race(&status) && attempt < ATTEMPTS => attempt += 1,
                result => return result,
            }
        }
    }

    async fn get(&self, node: &str) -> Result<Option<ConfigMap>, Status> {
        let name = format!("{NAME_PREFIX}{node}");
        optional(self.client.get(Some(NAMESPACE), &name).await)
    }

    async fn node_uid(&self, node: &str) -> Result<Option<String>, Status> {
        let found: Option<Node> = optional(self.client.get(None, node).await)?;
        Ok(found.and_then(|node| node.metadata.uid))
    }

    async fn put(
        &self,
        node: &str,
        stored: Option<ConfigMap>,
        record: &Record,
    ) -> Result<(), Status> {
        let is_new = stored.is_none();
        let mut object = stored.unwrap_or_else(|| ConfigMap {
            metadata: ObjectMeta {
                name: Some(format!("{NAME_PREFIX}{node}")),
                namespace: Some(NAMESPACE.to_owned()),
                ..ObjectMeta::default()
            },
            ..ConfigMap::default()
        });
        record.write(node, &mut object);
        if is_new {
            self.client.create(&object).await.map(drop)
        } else {
            self.client.update(&object).await.map(drop)
        }
    }
}

impl Record {
    fn of_key(key: String) -> Self {
        Self {
            keys: vec![key],
            ..Self::default()
        }
    }

    /// Whether this is the record of who wants the name.
    fn is_of(&self, wanted: &Self) -> bool {
        let is_server = wanted.server.is_some() && self.server == wanted.server;
        is_server || wanted.keys.iter().any(|key| self.keys.contains(key))
    }

    /// Whether somebody got the name a moment ago and has not registered the Node yet. One that was
    /// registered had a Node, which somebody deleted.
    fn is_joining(&self, now: Timestamp) -> bool {
        let is_recent = |joined| now.duration_since(joined).unsigned_abs() < REGISTRATION;
        self.node_uid.is_none() && self.joined.is_some_and(is_recent)
    }

    fn read(object: &ConfigMap) -> Self {
        let value = |name: &str| object.data.as_ref()?.get(name).cloned();
        Self {
            keys: value(KEYS)
                .unwrap_or_default()
                .split_whitespace()
                .map(str::to_owned)
                .collect(),
            server: value(SERVER),
            joined: value(JOINED).and_then(|text| text.parse().ok()),
            node_uid: value(NODE_UID),
            is_retired: value(RETIRED).is_some(),
        }
    }

    fn write(&self, node: &str, object: &mut ConfigMap) {
        let fields = [
            (KEYS, Some(self.keys.join(" "))),
            (SERVER, self.server.clone()),
            (JOINED, self.joined.map(|joined| joined.to_string())),
            (NODE_UID, self.node_uid.clone()),
            (RETIRED, self.is_retired.then(|| "true".to_owned())),
        ];
        let data: BTreeMap<String, String> = fields
            .into_iter()
            .filter_map(|(name, value)| Some((name.to_owned(), value?)))
            .collect_tree();
        object.data = Some(data);
        // The record of a server's node outlives the Node: the server has no other.
        let owner = self
            .node_uid
            .clone()
            .filter(|_| self.server.is_none() && !self.is_retired);
        object.metadata.owner_references = owner.map(|uid| {
            vec![OwnerReference {
                api_version: "v1".to_owned(),
                kind: "Node".to_owned(),
                name: node.to_owned(),
                uid,
                ..OwnerReference::default()
            }]
        });
    }
}

/// Stands for the key of an agent that will be started beside the store at `address`.
fn joining(address: &str) -> String {
    format!("server:{address}")
}

pub(crate) fn text(key: &KeyHash) -> String {
    format!("sha256:{}", hex::encode(key))
}

fn timestamp(time: SystemTime) -> Timestamp {
    let seconds = i64::try_from(clock::unix_seconds(time)).unwrap_or(i64::MAX);
    Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX)
}

fn lost_race(status: &Status) -> bool {
    status.is_conflict() || status.is_already_exists()
}

fn optional<T>(result: Result<T, Status>) -> Result<Option<T>, Status> {
    match result {
        Ok(object) => Ok(Some(object)),
        Err(status) if status.is_not_found() => Ok(None),
        Err(status) => Err(status),
    }
}
