//! Read-only access to objects for authorizers and admission plugins, and the informers' feeds.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use pintle_client::transport::{Batch, Body, Feed, Source};
use pintle_client::{Informer, Informers, View};
use pintle_kube_types::cluster_config::{self, Protections, Spec};
use pintle_kube_types::scheduling::versions::{V1BETA1, to_v1beta1};
use pintle_kube_types::{GroupVersionResource, Object, Status};
use pintle_macros::async_trait;
use pintle_proto::admin::UpgradeState;
use pintle_supervisor::Supervisor;
use prost::Message as _;
use tokio::sync::mpsc;

use super::decoded::{Decoded, Records};
use super::hub::{Change, Cursor};
use crate::storage::hub::{Entry, Hub, ResourceCache, Snapshot};
use crate::storage::key;
use crate::storage::persist::{Current, Storage, store_failed};
use crate::storage::value::Encoded;

/// Reads objects without authorization. Cheap to clone.
#[derive(Clone)]
pub struct Lister {
    storage: Arc<Storage>,
    informers: Informers,
    records: Arc<Records>,
    decoded: Arc<Decoded>,
    /// A revision of the ClusterConfig and its settings.
    settings: Arc<Mutex<(u64, Arc<Spec>)>>,
}

impl Lister {
    /// Reads from `storage` and from informers over its watch cache.
    pub fn new(storage: Arc<Storage>, informers: Informers) -> Self {
        Self {
            storage,
            informers,
            records: Arc::default(),
            decoded: Arc::default(),
            settings: Arc::default(),
        }
    }

    /// An object, from this server's store.
    pub fn get(
        &self,
        group: &str,
        plural: &str,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<Option<Object>, Status> {
        let current = self.current(group, plural, namespace, name)?;
        current.map(|current| current.object()).transpose()
    }

    /// As [`get`](Self::get), with the key and the revision that a conditional write needs.
    pub fn current(
        &self,
        group: &str,
        plural: &str,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<Option<Current>, Status> {
        self.storage
            .read(&key::object(&key::resource(group, plural), namespace, name))
    }

    /// As [`get`](Self::get), for a Namespace or ServiceAccount, which is decoded once for many requests.
    pub fn shared(
        &self,
        plural: &str,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<Option<Arc<Object>>, Status> {
        let record = self.record(&key::object(&key::resource("", plural), namespace, name))?;
        record.map(|record| self.decode(&record)).transpose()
    }

    /// As [`shared`](Self::shared), from its [`record`](Self::record).
    pub fn decode(&self, record: &pintle_store::KeyValue) -> Result<Arc<Object>, Status> {
        self.decoded.get(record)
    }

    /// The cluster's settings, which are decoded once for each revision.
    pub fn settings(&self) -> Result<Arc<Spec>, Status> {
        let (group, plural) = (cluster_config::GROUP, cluster_config::PLURAL);
        let key = key::object(&key::resource(group, plural), None, cluster_config::NAME);
        let Some(record) = self.record(&key)? else {
            return Ok(Arc::default());
        };
        let mut cached = self.settings.lock();
        if cached.0 != record.mod_revision {
            let spec = Spec::of(&*self.decode(&record)?);
            *cached = (record.mod_revision, Arc::new(spec));
        }
        Ok(cached.1.clone())
    }

    /// The ClusterConfig, from this server's store.
    pub fn cluster_config(&self) -> Result<Option<Object>, Status> {
        let (group, plural) = (cluster_config::GROUP, cluster_config::PLURAL);
        self.get(group, plural, None, cluster_config::NAME)
    }

    /// The protections in effect, given those of this server's config file.
    pub fn protections(&self, of_file: Protections) -> Result<Protections, Status> {
        let config = self.cluster_config()?;
        Ok(Protections::in_effect(config.as_ref(), of_file))
    }

    /// The version at which an unfinalized upgrade began.
    pub fn rollback_version(&self) -> Result<Option<String>, Status> {
        let state = self.storage.store().get(key::UPGRADE.as_bytes());
        let state = state
            .map_err(store_failed)?
            .filter(|state| !state.value.is_empty());
        Ok(state.map(|state| UpgradeState::decode(state.value).unwrap_or_default().from))
    }

    /// A Namespace with the Pod Security level that the cluster's default gives it.
    pub fn with_default_level(&self, mut namespace: Object) -> Result<Object, Status> {
        if let Some(setting) = &self.settings()?.pod_security {
            setting.apply_default(&mut namespace);
        }
        Ok(namespace)
    }

    /// The store's record of a key.
    pub fn record(&self, key: &[u8]) -> Result<Option<pintle_store::KeyValue>, Status> {
        let record = self.records.get(self.storage.store(), key);
        record.map_err(store_failed)
    }

    /// The objects of one namespace or of all, from the watch cache.
    pub fn list(&self, group: &str, plural: &str, namespace: Option<&str>) -> Vec<Arc<Entry>> {
        self.snapshot(group, plural, namespace).entries
    }

    /// As [`list`](Self::list), decoded.
    pub fn list_decoded(
        &self,
        group: &str,
        plural: &str,
        namespace: Option<&str>,
    ) -> Result<Vec<Object>, Status> {
        let entries = self.list(group, plural, namespace).into_iter();
        entries.map(|entry| entry.object_with_version()).collect()
    }

    /// As [`list`](Self::list), with the revision of the watch cache.
    pub fn snapshot(&self, group: &str, plural: &str, namespace: Option<&str>) -> Snapshot {
        let prefix = key::resource(group, plural);
        self.storage
            .hub()
            .resource(&prefix)
            .snapshot(&key::scope(&prefix, namespace))
    }

    /// The watch cache of a resource.
    pub fn cache(&self, group: &str, plural: &str) -> Arc<ResourceCache> {
        self.storage.hub().resource(&key::resource(group, plural))
    }

    /// Waits until [`list`](Self::list) reflects every write acknowledged before the call.
    pub async fn catch_up(&self) -> Result<(), Status> {
        self.storage.catch_up().await
    }

    /// Waits until [`list`](Self::list) reflects this server's store; needs no quorum.
    pub async fn catch_up_locally(&self) -> Result<(), Status> {
        self.storage.wait_for(self.storage.store().revision()).await
    }

    /// A cluster-scoped object. `None` is confirmed by a linearizable read.
    pub async fn get_or_catch_up(
        &self,
        group: &str,
        plural: &str,
        name: &str,
    ) -> Result<Option<Object>, Status> {
        if let Some(object) = self.get(group, plural, None, name)? {
            return Ok(Some(object));
        }
        self.catch_up().await?;
        self.get(group, plural, None, name)
    }

    /// The shared informer of a kind: decoded and indexed, but it may lag behind the watch cache.
    pub fn informer<K: View>(&self) -> Informer<K> {
        self.informers.typed()
    }
}

/// Feeds informers from the watch cache.
pub struct HubSource {
    hub: Arc<Hub>,
    tasks: mpsc::UnboundedSender<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl HubSource {
    /// Its tasks cannot restart, because their subscribers would miss events.
    pub fn start(hub: Arc<Hub>, supervisor: &Supervisor) -> Self {
        let (tasks, mut due) = mpsc::unbounded_channel();
        supervisor.component("server/informers").exit(async move {
            while let Some(task) = due.recv().await {
                pintle_supervisor::spawn(task);
            }
            std::future::pending::<()>().await;
        });
        Self { hub, tasks }
    }
}

#[async_trait]
impl Source for HubSource {
    async fn read(&self, gvr: &GroupVersionResource, key: &str) -> Result<Option<Bytes>, Status> {
        let prefix = key::resource(&gvr.group, &gvr.resource);
        let key = key::object(&prefix, None, key);
        let Some(entry) = self.hub.resource(&prefix).get(&key) else {
            return Ok(None);
        };
        Ok(Some(entry.load().await?.resident_json()))
    }

    fn feed(&self, gvr: &GroupVersionResource) -> Box<dyn Feed> {
        let cursor = self
            .hub
            .resource(&key::resource(&gvr.group, &gvr.resource))
            .cursor();
        let is_converted = gvr.api_version() == V1BETA1;
        Box::new(HubFeed {
            cursor,
            render: if is_converted { as_v1beta1 } else { as_stored },
            delivered: None,
            reloads: 0,
        })
    }

    fn spawn(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        // It fails only after the shutdown.
        drop(self.tasks.send(task));
    }
}

/// Makes the JSON that an informer decodes from a stored value and its revision.
type Render = fn(&Bytes, u64) -> Bytes;

fn as_stored(stored: &Bytes, revision: u64) -> Bytes {
    let value = Encoded::from_stored(stored.clone());
    value.map_or_else(|_| Bytes::new(), |it| it.json_unmanaged(revision))
}

/// PodGroups and Workloads are stored in a version that has no Rust types.
fn as_v1beta1(stored: &Bytes, revision: u64) -> Bytes {
    let json = as_stored(stored, revision);
    // The informer reports what does not decode.
    let Ok(mut object) = Object::from_slice(&json) else {
        return json;
    };
    to_v1beta1(&mut object);
    object.to_vec().into()
}

/// Shares the entry's bytes.
fn body(entry: &Entry, render: Render) -> Body {
    Body::new(entry.resident().stored(), entry.revision(), render)
}

struct HubFeed {
    cursor: Cursor,
    render: Render,
    /// The revision of the last batch.
    delivered: Option<u64>,
    /// [`Cursor::reloads`] before the last relist.
    reloads: u64,
}

#[async_trait]
impl Feed for HubFeed {
    async fn next(&mut self) -> Option<Batch> {
        let render = self.render;
        if self.delivered.is_some() {
            match self.cursor.next_batch().await {
                Change::Closed => return None,
                Change::Lost => {}
                Change::Events { events, revision } => {
                    self.delivered = Some(revision);
                    let changes = events.into_iter().map(move |event| {
                        let entry = event.entry();
                        (
                            entry.object_key().into(),
                            (!event.deleted).then(|| body(entry, render)),
                        )
                    });
                    return Some(Batch {
                        relist: false,
                        changes: Box::new(changes),
                        revision,
                    });
                }
            }
        }
        let reloads = std::mem::replace(&mut self.reloads, self.cursor.reloads());
        let snapshot = self.cursor.snapshot();
        let known = self
            .delivered
            .replace(snapshot.revision)
            .filter(|_| reloads == self.cursor.reloads());
        let changes = snapshot.entries.into_iter().map(move |entry| {
            let is_new = known.is_none_or(|known| entry.revision() > known);
            (
                entry.object_key().into(),
                is_new.then(|| body(&entry, render)),
            )
        });
        Some(Batch {
            relist: true,
            changes: Box::new(changes),
            revision: snapshot.revision,
        })
    }
}
