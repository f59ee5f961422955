//! A cluster whose state lies in an etcd that somebody operates, and the servers that share it.
//!
//! Beside the objects etcd keeps, under `/pintle/cluster/`, what every server needs and a snapshot
//! holds too ([`crate::snapshot`]): the CA with its key, the key that service accounts' tokens are
//! signed with, and the cluster's ranges and domain. The first server that finds nothing there
//! begins the cluster, by one transaction; every other one takes its keys from there. So a server
//! is one that has access to etcd: there is no joining, and a machine that is lost takes nothing
//! with it. What joining would have found out is found out at the start: whether servers reach each
//! other, whether they understand each other, and whether the node's name is free
//! ([`pintle_session::node_keys`]).
//!
//! Owns `control-plane/datastore.json`, which says which cluster the data directory belongs to and
//! who this server is in it, the lock beside it, and the file that marks it as a copy.

use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use pintle_datastore::{Claimant, EtcdAddress, EtcdConfig, EtcdStore, OpenError};
use pintle_pki::{Pki, PkiError, ServingNames, clock, files};
use pintle_session::node_keys::ClaimError;
use pintle_store::{Compare, Op, StoreError, Txn};
use pintle_util::formats;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use crate::config::{ControlPlaneConfig, DatastoreConfig};
use crate::snapshot::{self, CA, CLUSTER, Cluster, SERVICE_ACCOUNT_KEY, SnapshotError};
use crate::{api_servers, guards, joined};

const FILE: &str = "datastore.json";
/// Exists once the data directory was refused as a copy. A service manager would otherwise restart the copy until it
/// meets a restart of the original.
const COPY_MARKER: &str = "refused-copy";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// Where the cluster's own record lies in etcd.
const RECORD: &str = "/pintle/cluster/";
/// The part of the record that says whose it is.
const ID: &str = "id";
/// How long the start waits for an etcd that may be starting too.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long superseded versions are kept for watches, as kube-apiserver has it.
const HISTORY: Duration = Duration::from_mins(5);

/// Why the cluster cannot use its datastore.
#[derive(Debug, thiserror::Error)]
pub enum DatastoreError {
    /// It cannot be reached, or is not one that can be used.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The data directory holds a cluster's state.
    #[error(
        "--datastore {address}: {} contains a cluster that uses the built-in store, which cannot be migrated to etcd; start it without --datastore, or use a different --data-dir", state.display()
    )]
    OwnState {
        /// What was asked for.
        address: EtcdAddress,
        /// Where the state is.
        state: PathBuf,
    },
    /// The data directory belongs to a cluster in etcd.
    #[error(
        "--data-dir {}: the cluster state is stored in {address}; pass --datastore {address}, or use a different --data-dir", data_dir.display()
    )]
    Elsewhere {
        /// The data directory.
        data_dir: PathBuf,
        /// Where its cluster is.
        address: EtcdAddress,
    },
    /// The data directory belongs to a cluster that is not in this etcd.
    #[error(
        "--datastore {address}: it contains {found}, but --data-dir {} belongs to cluster {expected}, which was stored in {before}; pass that etcd's address, restore it with `etcdctl snapshot restore`, or leave that cluster with `pintle reset`, which deletes this machine's volumes", data_dir.display()
    )]
    OtherCluster {
        /// What was asked for.
        address: Box<EtcdAddress>,
        /// What is there.
        found: String,
        /// The data directory.
        data_dir: PathBuf,
        /// Its cluster.
        expected: String,
        /// Where that was.
        before: Box<EtcdAddress>,
    },
    /// There are other keys already.
    #[error(
        "{} does not match the cluster in {address}: move {} away, or use a different --data-dir",
        path.display(), path.parent().unwrap_or(path).display()
    )]
    OtherKeys {
        /// The key.
        path: PathBuf,
        /// The cluster.
        address: EtcdAddress,
    },
    /// A setting that all servers have alike is another one.
    #[error("{option} {given}: the cluster in {address} uses {cluster}; pass the same value")]
    Setting {
        /// The option.
        option: &'static str,
        /// Its value.
        given: String,
        /// The cluster's.
        cluster: String,
        /// The cluster.
        address: Box<EtcdAddress>,
    },
    /// A new server would be a way around a protection of the others.
    #[error(
        "this server lacks these settings of the servers in {address}: {}; add them to its config file", missing.join(", ")
    )]
    MissingSettings {
        /// The settings.
        missing: Vec<String>,
        /// The cluster.
        address: Box<EtcdAddress>,
    },
    /// The other servers cannot reach this one.
    #[error(
        "--bind {bind}: the cluster in {address} has another server, at {other}, which cannot reach this one; pass --bind ADDRESS with an address that it can reach"
    )]
    Hidden {
        /// Where this server listens.
        bind: IpAddr,
        /// The cluster.
        address: Box<EtcdAddress>,
        /// One of them.
        other: SocketAddr,
    },
    /// This server cannot reach another one.
    #[error(
        "--datastore {address}: a server of that cluster listens on an address that other servers cannot reach; restart it with `pintle up --bind ADDRESS` first"
    )]
    OtherHidden {
        /// The cluster.
        address: Box<EtcdAddress>,
    },
    /// Another machine has the node's name.
    #[error(transparent)]
    Name(#[from] ClaimError),
    /// The record is not whole.
    #[error(
        "--datastore {address}: {RECORD}{name} is missing or corrupt; restore etcd from a snapshot"
    )]
    Record {
        /// The cluster.
        address: EtcdAddress,
        /// Which part.
        name: &'static str,
    },
    /// Another process serves the data directory.
    #[error("--data-dir {}: in use by another server", .0.display())]
    InUse(PathBuf),
    /// Another machine runs as this server, or did so at an earlier start.
    #[error(
        "--data-dir {}: refused as a copy, because the machine at {other} was running as this server; to add a server, run `pintle reset` here and start it with another node name; to replace that machine, stop it for good and delete {}", data_dir.display(), marker.display()
    )]
    Copy {
        /// The data directory.
        data_dir: PathBuf,
        /// The other machine's address.
        other: String,
        /// The file that keeps it refused.
        marker: PathBuf,
    },
    /// A file cannot be read or written.
    #[error("failed to access {}", path.display())]
    Access {
        /// Which.
        path: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// A newer release wrote the cluster's record.
    #[error(transparent)]
    Newer(#[from] formats::Newer),
    /// The keys cannot be made.
    #[error("failed to generate the cluster's keys")]
    Pki(#[from] PkiError),
    /// They cannot be read again.
    #[error("failed to read the cluster's keys")]
    Keys(#[from] SnapshotError),
    /// etcd failed.
    #[error("--datastore {address}: failed to access the cluster's record")]
    Store {
        /// The cluster.
        address: Box<EtcdAddress>,
        /// Why.
        source: StoreError,
    },
}

/// What the data directory says of its cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Place {
    /// Where the cluster was last.
    #[serde(with = "joined::text")]
    address: EtcdAddress,
    cluster_id: String,
    /// Names this server among those that may lead.
    server: String,
}

impl Place {
    fn load(state: &Path) -> Result<Option<Self>, DatastoreError> {
        let path = state.join(FILE);
        let text = match std::fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(DatastoreError::Access { path, source }),
        };
        let place = formats::DATASTORE.decode(&text).map(Some);
        place.map_err(|source| DatastoreError::Access { path, source })
    }
}

/// Where the state of the data directory's cluster lies, when that is an etcd.
pub fn address_of(data_dir: &Path) -> Result<Option<EtcdAddress>, DatastoreError> {
    let place = Place::load(&data_dir.join("control-plane"))?;
    Ok(place.map(|place| place.address))
}

/// Refuses a data directory whose cluster lies in an etcd, when none was given.
pub(crate) fn check_own(config: &ControlPlaneConfig) -> Result<(), DatastoreError> {
    match address_of(&config.data_dir)? {
        None => Ok(()),
        Some(address) => Err(DatastoreError::Elsewhere {
            data_dir: config.data_dir.clone(),
            address,
        }),
    }
}

/// A cluster in an etcd, and this server's place in it.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) store: EtcdStore,
    pub(crate) cluster_id: String,
    /// Names this server among those that may lead.
    pub(crate) server: String,
    /// Whether it was in no cluster before.
    pub(crate) is_new: bool,
    /// Locked: nobody else is this server.
    lock: File,
}

impl Shared {
    /// Opens the cluster in etcd, or begins it there. Afterwards the data directory has its keys.
    pub(crate) async fn open(
        config: &ControlPlaneConfig,
        datastore: &DatastoreConfig,
        names: &ServingNames,
    ) -> Result<Self, DatastoreError> {
        let state = config.state_dir();
        if state.join("identity.json").exists() {
            return Err(DatastoreError::OwnState {
                address: datastore.address.clone(),
                state,
            });
        }
        let marker = state.join(COPY_MARKER);
        match std::fs::read_to_string(&marker) {
            Ok(other) => return Err(copy(config, other)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(source) => return Err(access(&marker, source)),
        }
        let place = Place::load(&state)?;
        let lock = lock(&config.data_dir, &state)?;
        let opened = EtcdStore::open(EtcdConfig {
            address: datastore.address.clone(),
            tls: datastore.tls.clone(),
            patience: PATIENCE,
            history: HISTORY,
            components: config.components.clone(),
        });
        let store = opened.await?;
        let cluster = Opening {
            config,
            address: &datastore.address,
            store: &store,
            names,
        };
        let cluster_id = cluster.take(place.as_ref()).await?;
        let is_new = place.is_none();
        let place = Place {
            address: datastore.address.clone(),
            cluster_id,
            server: place.map_or_else(random_id, |place| place.server),
        };
        let path = state.join(FILE);
        let written = serde_json::to_vec_pretty(&place)
            .map_err(io::Error::from)
            .and_then(|text| files::write_secret(&path, &text));
        written.map_err(|source| DatastoreError::Access { path, source })?;
        Ok(Self {
            store,
            cluster_id: place.cluster_id,
            server: place.server,
            is_new,
            lock,
        })
    }

    /// Becomes the one process that acts as this server, which is to be at `own`.
    pub(crate) async fn claim(
        &self,
        config: &ControlPlaneConfig,
        own: IpAddr,
    ) -> Result<(), DatastoreError> {
        let state = config.state_dir();
        let file = self.lock.metadata().map_err(|it| access(&state, it))?;
        let boot = std::fs::read_to_string(BOOT_ID).map_err(|it| access(Path::new(BOOT_ID), it))?;
        let claimant = Claimant {
            server: self.server.clone(),
            lock: format!("{}:{}:{}", boot.trim(), file.dev(), file.ino()),
            address: own.to_string(),
        };
        match Box::pin(self.store.claim(claimant)).await {
            Ok(()) => Ok(()),
            Err(pintle_datastore::ClaimError::Store(source)) => Err(DatastoreError::Store {
                address: Box::new(self.store.address().clone()),
                source,
            }),
            Err(pintle_datastore::ClaimError::Held(other)) => {
                let marker = state.join(COPY_MARKER);
                files::write_secret(&marker, other.as_bytes()).map_err(|it| access(&marker, it))?;
                Err(copy(config, other))
            }
        }
    }

    /// What joining finds out elsewhere: whether this server, which is to be at `own`, can be one
    /// beside the others that are there now.
    pub(crate) async fn check_others(
        &self,
        config: &ControlPlaneConfig,
        own: SocketAddr,
    ) -> Result<(), DatastoreError> {
        let address = || Box::new(self.store.address().clone());
        // One that listens on loopback only is at the address that its own pods reach it at.
        let is_hidden = |server: SocketAddr| config.pod_cidr.contains(server.ip());
        let store = self.store.clone().into();
        let others = api_servers::others(&store, &self.server).await;
        let others = others.map_err(|source| DatastoreError::Store {
            address: address(),
            source,
        })?;
        let missing = guards::missing(&guards::required(&others), &config.must_agree());
        // A member may differ, or no setting could be changed by restarting one server after another.
        if self.is_new && !missing.is_empty() {
            let address = address();
            return Err(DatastoreError::MissingSettings { missing, address });
        }
        for (other, _announced) in others {
            if config.is_loopback_only() || is_hidden(own) {
                return Err(DatastoreError::Hidden {
                    bind: config.bind,
                    address: address(),
                    other,
                });
            }
            if is_hidden(other) {
                return Err(DatastoreError::OtherHidden { address: address() });
            }
            // The `kubernetes` Service leads to all of them by one port.
            if other.port() != own.port() {
                return Err(DatastoreError::Setting {
                    option: "--port",
                    given: own.port().to_string(),
                    cluster: other.port().to_string(),
                    address: address(),
                });
            }
        }
        Ok(())
    }
}

fn access(path: &Path, source: io::Error) -> DatastoreError {
    let path = path.to_owned();
    DatastoreError::Access { path, source }
}

fn copy(config: &ControlPlaneConfig, other: String) -> DatastoreError {
    DatastoreError::Copy {
        data_dir: config.data_dir.clone(),
        other,
        marker: config.state_dir().join(COPY_MARKER),
    }
}

/// Holds the lock that the store of its own would hold, so that other commands see it as well.
fn lock(data_dir: &Path, state: &Path) -> Result<File, DatastoreError> {
    let path = state.join("lock");
    let failed = |source| DatastoreError::Access {
        path: path.clone(),
        source,
    };
    let file = File::create(&path).map_err(failed)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(DatastoreError::InUse(data_dir.to_owned())),
        Err(errno) => Err(failed(errno.into())),
    }
}

fn random_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// A server that is about to take part in a cluster.
struct Opening<'a> {
    config: &'a ControlPlaneConfig,
    address: &'a EtcdAddress,
    store: &'a EtcdStore,
    names: &'a ServingNames,
}

impl Opening<'_> {
    /// Answers the id of the cluster that is there; begins it where none is.
    async fn take(&self, place: Option<&Place>) -> Result<String, DatastoreError> {
        loop {
            if let Some(cluster_id) = self.part(ID) {
                let cluster_id = String::from_utf8_lossy(&cluster_id).into_owned();
                self.check_place(place, &cluster_id, format!("cluster {cluster_id}"))?;
                self.check_settings()?;
                self.keep_keys()?;
                return Ok(cluster_id);
            }
            self.check_place(place, "", "no cluster".to_owned())?;
            if let Some(cluster_id) = self.begin().await? {
                return Ok(cluster_id);
            }
        }
    }

    /// One part of the record.
    fn part(&self, name: &str) -> Option<Bytes> {
        let found = self.store.get(format!("{RECORD}{name}").as_bytes());
        found.map(|kv| kv.value)
    }

    fn needed(&self, name: &'static str) -> Result<Bytes, DatastoreError> {
        self.part(name).ok_or_else(|| DatastoreError::Record {
            address: self.address.clone(),
            name,
        })
    }

    fn check_place(
        &self,
        place: Option<&Place>,
        cluster_id: &str,
        found: String,
    ) -> Result<(), DatastoreError> {
        match place {
            Some(place) if place.cluster_id != cluster_id => Err(DatastoreError::OtherCluster {
                address: Box::new(self.address.clone()),
                found,
                data_dir: self.config.data_dir.clone(),
                expected: place.cluster_id.clone(),
                before: Box::new(place.address.clone()),
            }),
            _ => Ok(()),
        }
    }

    fn check_settings(&self) -> Result<(), DatastoreError> {
        let text = self.needed(CLUSTER)?;
        formats::CLUSTER.check_json(&text)?;
        let cluster: Cluster =
            serde_json::from_slice(&text).map_err(|_error| DatastoreError::Record {
                address: self.address.clone(),
                name: CLUSTER,
            })?;
        let own = Cluster::of(self.config);
        for ((option, given), (_, cluster)) in own.options().into_iter().zip(cluster.options()) {
            if given != cluster {
                return Err(DatastoreError::Setting {
                    option,
                    given,
                    cluster,
                    address: Box::new(self.address.clone()),
                });
            }
        }
        Ok(())
    }

    /// Writes the cluster's keys where [`Pki::open`] finds them.
    fn keep_keys(&self) -> Result<(), DatastoreError> {
        let pki = self.config.state_dir().join("pki");
        let failed = |path: &Path, source| DatastoreError::Access {
            path: path.to_owned(),
            source,
        };
        files::create_private_directory(&pki).map_err(|source| failed(&pki, source))?;
        for name in [CA, SERVICE_ACCOUNT_KEY] {
            let (path, key) = (pki.join(name), self.needed(name)?);
            match std::fs::read(&path) {
                Ok(found) if found == key => {}
                Ok(_) => {
                    return Err(DatastoreError::OtherKeys {
                        path,
                        address: self.address.clone(),
                    });
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    files::write_secret(&path, &key).map_err(|source| failed(&path, source))?;
                }
                Err(source) => return Err(failed(&path, source)),
            }
        }
        Ok(())
    }

    /// Begins a cluster with this server's keys; `None` when another server was faster.
    async fn begin(&self) -> Result<Option<String>, DatastoreError> {
        let state = self.config.state_dir();
        let pki = state.join("pki");
        if pki.exists() {
            return self.record(&pki).await;
        }
        // Beside their place until they are the cluster's: whatever happens before, the next start
        // finds none that are of no cluster.
        let new = state.join("pki.new");
        let failed = |source| DatastoreError::Access {
            path: new.clone(),
            source,
        };
        remove(&new).map_err(failed)?;
        let begun = self.record(&new).await;
        if let Ok(Some(_)) = &begun {
            std::fs::rename(&new, &pki).map_err(failed)?;
        } else if let Err(error) = remove(&new) {
            // The next start does, before it makes others.
            tracing::debug!(%error, path = %new.display(), "failed to remove unused cluster keys");
        }
        begun
    }

    /// Writes the record of a new cluster with the keys in `pki`, where those that are missing are
    /// made; `None` when there is one.
    async fn record(&self, pki: &Path) -> Result<Option<String>, DatastoreError> {
        Pki::open(pki, self.names.clone(), clock::now())?;
        let cluster_id = random_id();
        let key = |name: &str| Bytes::from(format!("{RECORD}{name}"));
        let mut success = vec![Op::put(key(ID), cluster_id.clone())];
        for file in snapshot::files(self.config, pki)? {
            success.push(Op::put(key(&file.name), file.contents));
        }
        let begin = Txn {
            compares: vec![Compare::absent(key(ID))],
            success,
            failure: Vec::new(),
        };
        let begun = self.store.txn(&begin).await;
        let begun = begun.map_err(|source| DatastoreError::Store {
            address: Box::new(self.address.clone()),
            source,
        })?;
        if !begun.succeeded {
            return Ok(None);
        }
        tracing::info!(cluster_id, address = %self.address, "bootstrapped a new cluster");
        Ok(Some(cluster_id))
    }
}

/// Removes a folder that may not be there.
fn remove(path: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_datastore() {
        let dir = tempfile::tempdir().unwrap();
        for place in pintle_samples::of(formats::DATASTORE, "json").open(|json| {
            std::fs::write(dir.path().join(FILE), json).unwrap();
            Place::load(dir.path())
        }) {
            let address = place.unwrap().address.to_string();
            assert_eq!(address, "etcds://192.0.2.5:2379,192.0.2.6:2379/pintle");
        }
    }
}
