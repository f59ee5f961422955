//! Which agent process holds a node's name.
//!
//! A cloned disk has the node's key, so the key cannot tell two machines apart. Each agent process has a random ID, and
//! the store records one per node. Another process replaces it only if the holder does not respond on any server, as
//! after a restart or a reboot. A [known copy](crate::takeover) of the disk takes no Node that has volumes.
//!
//! The record also says whether that process has registered the Node, and outlives the Node. So a deleted Node is not
//! created again by the same process, while one that a restored snapshot lacks is. It is not an API object, because an
//! admission webhook may be reachable only through the session that is being opened.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, ObjectReference};
use pintle_api::storage::key;
use pintle_api::stream::NodeProxy;
use pintle_client::{Client, EventRecorder, InformerEvent};
use pintle_datastore::Datastore;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::impact::{Action, Impact};
use pintle_kube_types::node_session::CONTESTED_QUERY;
use pintle_proto::node::open_stream::Target;
use pintle_proto::node::{self, Hello, MetricsTarget};
use pintle_store::{Compare, Op, Priority, RangeRequest, Revision, StoreError, Txn};
use pintle_util::formats::{NODE_HOLDER, Newer};
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::caller::unavailable;
use crate::takeover::{self, Disk};

const PREFIX: &str = "/pintle/agents/";
const MAX_ID_BYTES: usize = 64;
/// How many records of deleted Nodes are kept. An agent needs its record until it has learnt of the deletion.
const MAX_TOMBSTONES: usize = 1024;

#[derive(Default, Serialize, Deserialize)]
struct Record {
    agent: String,
    registered: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    disk: Option<Disk>,
}

impl Record {
    /// A damaged record names no holder.
    fn decode(json: &[u8]) -> Result<Self, Newer> {
        NODE_HOLDER.check_json(json)?;
        Ok(serde_json::from_slice(json).unwrap_or_default())
    }
}

/// The disk that last ran a node, from the local state.
pub fn last_disk(store: &Datastore, node: &str) -> Result<Option<node::Disk>, StoreError> {
    let Some(stored) = store.get(format!("{PREFIX}{node}").as_bytes())? else {
        return Ok(None);
    };
    Ok(Record::decode(&stored.value)?.disk.map(|it| node::Disk {
        id: it.id,
        generation: it.generation,
    }))
}

/// One session's claim to its node.
pub(crate) struct Claim {
    store: Datastore,
    key: String,
    /// The ID of the agent process.
    agent: String,
    /// The revision of the record against which the session was admitted.
    admitted_at: Revision,
    /// `None` if the agent has offered no disk.
    pub(crate) disk: Option<Disk>,
}

impl Claim {
    fn read(&self) -> Result<(Record, Revision), StoreError> {
        let Some(stored) = self.store.get(self.key.as_bytes())? else {
            return Ok(Default::default());
        };
        Ok((Record::decode(&stored.value)?, stored.mod_revision))
    }

    /// Returns false if the record is no longer at `revision`.
    async fn write(&self, revision: Revision, mut record: Record) -> Result<bool, StoreError> {
        record.agent.clone_from(&self.agent);
        let value = serde_json::json!(record).to_string();
        let put = Op::put(self.key.clone(), value);
        let compare = Compare::mod_revision(self.key.clone(), revision);
        commit(&self.store, compare, put).await
    }

    /// Whether another process has taken the node since the session began, or the record cannot be read.
    pub(crate) fn is_lost(&self) -> bool {
        let is_own =
            |(record, at): (Record, _)| record.agent == self.agent || at <= self.admitted_at;
        !self.read().is_ok_and(is_own)
    }

    /// Whether this process has registered the Node.
    pub(crate) fn has_registered(&self) -> Result<bool, StoreError> {
        let (record, _) = self.read()?;
        Ok(record.registered && record.agent == self.agent)
    }

    pub(crate) async fn set_registered(&self) -> Result<(), StoreError> {
        self.update(|record| record.registered = true).await
    }

    /// Records a generation that is durable on the agent's disk.
    pub(crate) async fn mark_disk(&self, generation: u64) -> Result<(), StoreError> {
        self.update(|record| {
            record.disk = record.disk.take().or_else(|| self.disk.clone());
            if let Some(disk) = &mut record.disk {
                disk.generation = disk.generation.max(generation);
            }
        })
        .await
    }

    async fn update(&self, edit: impl Fn(&mut Record) + Send) -> Result<(), StoreError> {
        loop {
            let (mut record, revision) = self.read()?;
            edit(&mut record);
            if self.is_lost() || self.write(revision, record).await? {
                return Ok(());
            }
            self.store.linearizable().await?;
        }
    }
}

async fn commit(store: &Datastore, compare: Compare, op: Op) -> Result<bool, StoreError> {
    let txn = Txn {
        compares: vec![compare],
        success: vec![op],
        ..Txn::default()
    };
    // Pods are deleted through sessions, so a full disk must not prevent one.
    Ok(store.txn_with(txn, Priority::Cleanup).await?.succeeded)
}

/// The records of all nodes.
#[derive(Clone)]
pub(crate) struct Holders {
    store: Datastore,
    client: Client,
    recorder: EventRecorder,
}

impl Holders {
    pub(crate) fn new(store: Datastore, client: Client) -> Self {
        let recorder = EventRecorder::new(&client, "node-session");
        Self {
            store,
            client,
            recorder,
        }
    }

    /// Gives the node to the agent at `address`, unless another one holds it.
    pub(crate) async fn claim(
        &self,
        hello: &Hello,
        address: Option<IpAddr>,
        nodes: &dyn NodeProxy,
    ) -> Result<Claim, Status> {
        let offered = hello.disk.as_ref();
        if !(1..=MAX_ID_BYTES).contains(&hello.agent_id.len())
            || offered.is_some_and(|it| it.id.len() > MAX_ID_BYTES)
        {
            return Err(Status::invalid_argument(format!(
                "invalid agent or disk ID: expected 1 to {MAX_ID_BYTES} bytes"
            )));
        }
        let name = &hello.node_name;
        let mut claim = Claim {
            store: self.store.clone(),
            key: format!("{PREFIX}{name}"),
            agent: hello.agent_id.clone(),
            admitted_at: 0,
            disk: None,
        };
        let current = self.store.linearizable().await.and_then(|_| claim.read());
        let (record, revision) = current.map_err(|error| {
            Status::unavailable(format!("failed to read the node's holder: {error}"))
        })?;
        claim.admitted_at = revision;
        let last = record.disk.as_ref();
        let disk_after =
            |is_copy| offered.map(|it| Disk::after(last, it, is_copy, &hello.agent_id));
        if record.agent == claim.agent {
            claim.disk = disk_after(false);
            return Ok(claim);
        }
        let node = match self.client.get::<Node>(None, name).await {
            Err(status) if status.is_not_found() => None,
            result => Some(result.map_err(unavailable)?),
        };
        // A known duplicate must not slip in while the holder restarts or fails over.
        let must_wait = hello.standby && !node.as_ref().is_some_and(Node::is_disconnected);
        let is_copy = hello.standby
            || last
                .zip(offered)
                .is_some_and(|(last, it)| last.is_ahead_of(it));
        let is_held = must_wait || (node.is_some() && responds(nodes, name).await);
        // Deleting the Node is the consent to run a copy.
        if is_held || (is_copy && node.is_some()) {
            let impact = takeover::impact(&self.client, Action::RunCopy(name)).await;
            let impact = impact.map_err(unavailable)?;
            if is_held || impact.losses().next().is_some() {
                return Err(self.refuse(name, node, address, &impact));
            }
        }
        claim.disk = disk_after(is_copy);
        let record = Record {
            disk: claim.disk.clone().or(record.disk),
            ..Record::default()
        };
        match claim.write(revision, record).await {
            Ok(true) => Ok(claim),
            Ok(false) => Err(Status::aborted("another agent is claiming the node")),
            Err(error) => Err(Status::unavailable(format!(
                "failed to record the node's holder: {error}"
            ))),
        }
    }

    fn refuse(
        &self,
        name: &str,
        node: Option<Node>,
        address: Option<IpAddr>,
        impact: &Impact,
    ) -> Status {
        let at = address.map_or_default(|it| format!(" at {it}"));
        let takeover = match impact.losses().count() {
            0 => "To make it the node, stop the other machine and restart this one's agent"
                .to_owned(),
            count => format!(
                "The other disk has run the node since, so it has the latest writes to {count} volume(s): keep or start that machine. To give up those writes, stop it, run `kubectl delete node {name}` and restart the refused agent"
            ),
        };
        let message = format!(
            "two machines have the identity of node {name:?}, as after cloning or reverting a disk, and the one{at} is refused. {takeover}. To keep both, save what you need from volumes/ on the refused one, run `pintle reset` there, which deletes its volumes, and join it with another --node-name"
        );
        if let Some(node) = node {
            let regarding = ObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Node".to_owned()),
                name: node.metadata.name,
                uid: node.metadata.uid,
                ..ObjectReference::default()
            };
            self.recorder
                .record(regarding, "Warning", "DuplicateNode", &message);
        }
        Status::already_exists(message)
    }

    /// Bounds the number of records without a Node, until it is dropped.
    pub(crate) async fn collect_garbage(self) {
        let mut nodes = self.client.informer::<Node>().subscribe();
        // Pruning reads every record, so the deletions of a sixteenth of them share one pass.
        let mut skip = 0_usize;
        while let Some(event) = nodes.next().await {
            if !matches!(event, InformerEvent::Deleted(_)) {
                continue;
            }
            if skip > 0 {
                skip -= 1;
                continue;
            }
            match self.prune().await {
                Ok(records) => skip = records / 16,
                Err(error) => {
                    tracing::debug!(%error, "failed to prune the holders of deleted Nodes");
                }
            }
        }
    }

    /// Returns the number of records that it read.
    async fn prune(&self) -> Result<usize, StoreError> {
        let records = self.store.range(&RangeRequest::prefix(PREFIX)).await?.kvs;
        let count = records.len();
        if count <= MAX_TOMBSTONES {
            return Ok(count);
        }
        let (nodes, mut tombstones) = (key::resource("", "nodes"), Vec::new());
        for record in records {
            let name = String::from_utf8_lossy(&record.key[PREFIX.len()..]);
            if self.store.get(&key::object(&nodes, None, &name))?.is_none() {
                tombstones.push(record);
            }
        }
        // In random order: a record's age is that of its process, and says nothing about the deletion.
        while tombstones.len() > MAX_TOMBSTONES {
            let record = tombstones.swap_remove(rand::random_range(0..tombstones.len()));
            let compare = Compare::mod_revision(record.key.clone(), record.mod_revision);
            commit(&self.store, compare, Op::delete(record.key)).await?;
        }
        Ok(count)
    }
}

/// Whether an agent of the node opens a stream, via any server. The page need not exist. The wait is that of any stream,
/// so it lasts longer for a slow agent that is sending requests.
async fn responds(nodes: &dyn NodeProxy, node: &str) -> bool {
    let page = Target::Metrics(MetricsTarget {
        path: "/healthz".to_owned(),
        query: CONTESTED_QUERY.to_owned(),
    });
    nodes.open(node, page).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_node_holder() {
        for record in pintle_samples::of(NODE_HOLDER, "json").open(Record::decode) {
            assert!(record.registered && record.agent.starts_with("0123"));
        }
    }
}
