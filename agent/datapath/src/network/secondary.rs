//! Secondary networks: further interfaces of a pod, from CNI plugins. [Chained plugins](chained) run before them.
//!
//! Owns a record per pod, `networks/UID`, and a mount of its network namespace, which keeps that for DEL. An attachment
//! is synced to the record before its ADD and leaves it after its DEL, so DEL needs neither the pod nor the definition.
//! Only the pod's worker calls in, so a hung plugin delays no other pod.

mod chained;
mod definition;
mod guard;
mod outcome;
mod release;

use std::collections::HashMap;
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use futures_util::future::join_all;
use ipnet::IpNet;
use pintle_kube_types::networks::{ReservedAddress, ReservedAddresses};
use pintle_reason as reason;
use pintle_util::atomic::{self, Durability};
use pintle_util::error;
use pintle_util::formats::NETWORKS;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{Mutex, OwnedMutexGuard};

pub use chained::ChainError;
pub use definition::Wanted;
use guard::Guard;

use super::plugins::{self, PATIENCE, PluginsConfig, PluginsError, file};
use super::pod::{INSIDE, Inside};
use super::{NetworkError, PodRequest, blocking, multihoming, named_netns, nft};
use crate::cni::NetworkList;
use crate::cni::chain::{Joined, kind};
use crate::cni::exec::CallError;
use crate::netlink::{Link, Netlink, NetlinkError};

/// Why a pod's secondary networks were not attached or detached.
#[derive(Debug, thiserror::Error)]
pub enum SecondaryError {
    /// Of the definition with this name.
    #[error("{}", reason::NETWORK_FAILED.with([.0]))]
    Attachment(Box<str>, #[source] Failure),
    /// Of the chained plugins.
    #[error("{}", reason::CHAIN_FAILED.with([&error::chain(.0)]))]
    Chain(ChainError),
    /// The record or the mount.
    #[error(transparent)]
    File(#[from] PluginsError),
    /// The pod's network namespace.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// The kernel refused the nf_tables rules in the pod.
    #[error("failed to install the pod's rules for UDP replies")]
    Replies(#[source] std::io::Error),
}

/// Why one attachment failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The definition is invalid.
    #[error("invalid spec.config: {0}")]
    Config(String),
    /// A key of the selection would be ignored.
    #[error("no plugin has the capability `{0}`, which the pod requests")]
    Capability(&'static str),
    /// ADD succeeded without a part of the selection.
    #[error("the plugins did not provide {0}")]
    Missing(String),
    /// The pod asks for an address of the cluster, or a plugin gave it one.
    #[error(transparent)]
    Reserved(#[from] ReservedAddress),
    /// The pod asks for the MAC address of a node or gateway.
    #[error("MAC {}", pintle_reason::ADDRESS_RESERVED.with([.0, &"a node or its gateway"]))]
    ReservedMac(String),
    /// DEL would remove an interface that ADD did not create.
    #[error("the pod already has an interface {0}")]
    Exists(String),
    /// A plugin is missing or failed.
    #[error(transparent)]
    Plugin(#[from] CallError),
    /// The kernel refused a request.
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
}

#[derive(Serialize, Deserialize)]
struct Record {
    version: u8,
    /// Each with the name of its definition, or [`chained::NAME`].
    attachments: Vec<(String, Joined)>,
    /// The network-status annotation, while all are attached.
    status: Option<String>,
}

/// The secondary networks of a node's pods.
#[derive(Debug, Default)]
pub struct Secondary {
    config: PluginsConfig,
    cidrs: Vec<IpNet>,
    /// A pod's teardown may begin while its cancelled start still runs a plugin.
    locks: parking_lot::Mutex<HashMap<String, Weak<Mutex<()>>>>,
    /// When a pod first waited for the installer of a chained plugin.
    first_wait: OnceLock<Instant>,
}

impl Secondary {
    /// The pod and Service `cidrs` stay on the primary network.
    pub fn new(config: PluginsConfig, cidrs: Vec<IpNet>) -> Self {
        Self {
            config,
            cidrs,
            ..Self::default()
        }
    }

    /// Whether Multus connects this node's pods, and so reads the annotation itself.
    pub fn is_delegated(&self) -> bool {
        let primary = self.config.networks.as_deref().map(NetworkList::find);
        matches!(primary, Some(Ok((_, it))) if it.plugins.iter().any(|it| kind(it).starts_with("multus")))
    }

    /// Whether the pod may have anything to detach.
    pub fn holds(&self, uid: &str) -> bool {
        self.config.state_dir.join(uid).try_exists().unwrap_or(true)
    }

    /// The UIDs of those pods.
    pub fn pods(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.config.state_dir).into_iter().flatten();
        let names = entries.filter_map(|it| it.ok()?.file_name().into_string().ok());
        names.filter(|name| !name.starts_with('.')).collect()
    }

    /// The network-status annotation, if this namespace has all its attachments.
    pub fn status(&self, uid: &str, netns: &Path) -> Option<String> {
        let status = self.read(uid).ok()?.status;
        status.filter(|_| named_netns::is_same(&self.config.netns_dir.join(uid), netns))
    }

    /// Runs the `chain` and attaches all networks, or does neither, in place of any earlier ones. `ips` are those of the primary network. `reserved` has the
    /// added ServiceCIDRs, and gets the other pod and Service CIDRs here. Returns the network-status annotation.
    pub async fn attach(
        &self,
        pod: &PodRequest,
        netns: &Path,
        ips: &[IpAddr],
        chain: Option<NetworkList>,
        wanted: &[Wanted],
        mut reserved: ReservedAddresses,
    ) -> Result<String, SecondaryError> {
        let _lock = self.lock(&pod.uid).await;
        self.release(&pod.uid, None).await?;
        let added = std::mem::replace(&mut reserved.cidrs, self.cidrs.clone());
        for cidr in added {
            if !reserved.cidrs.iter().any(|it| it.contains(&cidr)) {
                reserved.cidrs.push(cidr);
            }
        }
        let guard = Guard::new(reserved).map_err(NetworkError::from)?;
        let result = Box::pin(self.add(pod, netns, ips, chain, wanted, &guard)).await;
        let failed_add = match &result {
            Ok(_) => return result,
            Err(
                SecondaryError::Attachment(_, Failure::Plugin(error))
                | SecondaryError::Chain(ChainError::Plugin(error)),
            ) => Some(error),
            Err(_) => None,
        };
        if let Err(error) = self.release(&pod.uid, failed_add).await {
            // Repeated before the next attempt, or at the teardown.
            tracing::warn!(pod = pod.uid, "{}", error::chain(&error));
        }
        result
    }

    /// Idempotent.
    pub async fn detach(&self, uid: &str) -> Result<(), SecondaryError> {
        let _lock = self.lock(uid).await;
        Box::pin(self.release(uid, None)).await
    }

    /// Detaches all pods, while no worker runs.
    pub async fn cleanup(&self) -> Result<(), SecondaryError> {
        let pods = self.pods();
        for result in join_all(pods.iter().map(|uid| self.detach(uid))).await {
            result?;
        }
        for directory in [&self.config.state_dir, &self.config.netns_dir] {
            plugins::remove(directory, pintle_host::remove::tree)?;
        }
        let chain = self.config.chain.as_deref();
        Ok(chain.map_or(Ok(()), chained::remove_if_empty)?)
    }

    async fn lock(&self, uid: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(uid).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(uid.to_owned(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    /// A socket in the namespace, and the primary interface.
    fn enter(netns: &Path) -> Result<(Netlink, Link), NetworkError> {
        let mut socket = Inside::open(netns)?.socket;
        let link = socket.link(INSIDE)?;
        let link = link.ok_or_else(|| NetworkError::LinkGone(INSIDE.to_owned()))?;
        Ok((socket, link))
    }

    /// Syncs an attachment to the record before its ADD. The first one also holds the namespace.
    async fn begin<'a>(
        &self,
        record: &'a mut Record,
        netns: &Path,
        (name, joined): (String, Joined),
    ) -> Result<&'a mut Joined, SecondaryError> {
        let (uid, index) = (joined.container.clone(), record.attachments.len());
        record.attachments.push((name, joined));
        self.write(&uid, record).await?;
        if index == 0 {
            let held = self.config.netns_dir.join(&uid);
            fs::create_dir_all(&self.config.netns_dir)
                .and_then(|()| named_netns::bind(netns, &held))
                .map_err(file("bind-mount a network namespace at", &held))?;
        }
        Ok(&mut record.attachments[index].1)
    }

    fn pin_replies(netns: &Path, ips: &[IpAddr], cidrs: &[IpNet]) -> std::io::Result<()> {
        crate::netns::within(&fs::File::open(netns)?, || {
            ips.iter()
                .try_for_each(|ip| nft::replies::install(*ip, cidrs))
        })?
    }

    fn plan(
        &self,
        socket: &mut Netlink,
        pod: &PodRequest,
        wanted: &Wanted,
    ) -> Result<Joined, Failure> {
        let joined = wanted.plan(pod, &self.config.folders, Path::new(definition::MULTUS_DIR))?;
        joined.check_plugins()?;
        for ipam in joined.network.plugins.iter().filter_map(definition::ipam) {
            joined.caller(&[], PATIENCE).check(ipam)?;
        }
        match socket.link(&joined.interface)? {
            Some(link) => Err(Failure::Exists(link.name)),
            None => Ok(joined),
        }
    }

    async fn add(
        &self,
        pod: &PodRequest,
        netns: &Path,
        ips: &[IpAddr],
        chain: Option<NetworkList>,
        wanted: &[Wanted],
        guard: &Guard,
    ) -> Result<String, SecondaryError> {
        let failed = |wanted: &Wanted, failure| {
            SecondaryError::Attachment(wanted.selection.reference(&pod.namespace).into(), failure)
        };
        let (mut socket, link) = Self::enter(netns)?;
        let mut primary = outcome::status(INSIDE, Some(&link), ips);
        (primary["name"], primary["default"]) = ("pintle".into(), true.into());
        if !wanted.is_empty() {
            multihoming::pin(&mut socket, link.index, ips, guard.cidrs())
                .map_err(NetworkError::from)?;
            Self::pin_replies(netns, ips, guard.cidrs()).map_err(SecondaryError::Replies)?;
        }
        let mut plans = Vec::new();
        for wanted in wanted {
            let verdict = guard.check_request(&wanted.selection);
            verdict.map_err(|it| failed(wanted, it))?;
            plans.push(
                self.plan(&mut socket, pod, wanted)
                    .map_err(|it| failed(wanted, it))?,
            );
        }
        let mut record = Record {
            version: NETWORKS.version,
            attachments: Vec::new(),
            status: None,
        };
        if let Some(network) = chain {
            let joined = self
                .plan_chain(pod, network)
                .map_err(SecondaryError::Chain)?;
            let attachment = (chained::NAME.to_owned(), joined);
            let joined = self.begin(&mut record, netns, attachment).await?;
            let added = self.add_chain(joined, &mut socket, &link, ips).await;
            added.map_err(SecondaryError::Chain)?;
        }
        let first = record.attachments.len();
        for (wanted, joined) in wanted.iter().zip(plans) {
            let attachment = (wanted.selection.reference(&pod.namespace), joined);
            let joined = self.begin(&mut record, netns, attachment).await?;
            let result = joined
                .add(&plugins::cni_netns(&self.config, joined), PATIENCE)
                .await;
            let result = result.map_err(|it| failed(wanted, it.into()))?;
            let verdict = guard.check_result(&result, &joined.interface);
            joined.result = Some(result);
            verdict.map_err(|it| failed(wanted, it))?;
        }
        // After all plugins, any of which may add a default route.
        let results = record.attachments[first..]
            .iter()
            .filter_map(|(_, it)| it.result.as_ref());
        let others = wanted.iter().zip(results).map(|(wanted, result)| {
            let mut status =
                outcome::complete(&mut socket, wanted, result).map_err(|it| failed(wanted, it))?;
            status["name"] =
                format!("{}/{}", wanted.selection.namespace, wanted.selection.name).into();
            Ok(status)
        });
        let all: Result<Value, SecondaryError> = [Ok(primary)].into_iter().chain(others).collect();
        let status = all.map(|all| format!("{all:#}"));
        record.status = status.as_ref().ok().cloned();
        self.write(&pod.uid, &record).await?;
        status
    }

    /// `failed_add` is of the last attachment.
    async fn release(
        &self,
        uid: &str,
        mut failed_add: Option<&CallError>,
    ) -> Result<(), SecondaryError> {
        let held = self.config.netns_dir.join(uid);
        let mut outcome = Ok(());
        if self.holds(uid) {
            let mut record = self.read(uid)?;
            let was_interrupted = record.status.take().is_none() && failed_add.is_none();
            // Only tells the next agent to look for running plugins, so a full disk must not prevent DEL.
            drop(self.write(uid, &record).await);
            for (name, mut joined) in std::mem::take(&mut record.attachments).into_iter().rev() {
                if name == chained::NAME {
                    chained::omit_uninstalled(&mut joined);
                }
                if was_interrupted {
                    let joined = joined.clone();
                    blocking(move || {
                        release::await_orphans(&joined);
                        Ok(())
                    })
                    .await?;
                }
                let netns =
                    plugins::is_namespace(&held).then(|| plugins::cni_netns(&self.config, &joined));
                if let Err(error) =
                    release::release(&joined, netns.as_deref(), failed_add.take()).await
                {
                    outcome = Err(if name == chained::NAME {
                        SecondaryError::Chain(error.into())
                    } else {
                        SecondaryError::Attachment(name.as_str().into(), error.into())
                    });
                    record.attachments.insert(0, (name, joined));
                }
            }
            // An administrator may have removed the record, to give up on a plugin.
            if outcome.is_err() && self.holds(uid) {
                self.write(uid, &record).await?;
            }
        }
        outcome?;
        if held.exists() {
            named_netns::unbind(&held).map_err(file("unmount", &held))?;
        }
        Ok(plugins::remove(&self.config.state_dir.join(uid), |it| {
            fs::remove_file(it)
        })?)
    }

    fn read(&self, uid: &str) -> Result<Record, PluginsError> {
        let path = self.config.state_dir.join(uid);
        let record = fs::read(&path).and_then(|bytes| NETWORKS.decode(&bytes));
        record.map_err(file("read", &path))
    }

    async fn write(&self, uid: &str, record: &Record) -> Result<(), NetworkError> {
        let (directory, content) = (self.config.state_dir.clone(), serde_json::to_vec(record));
        let path = directory.join(uid);
        blocking(move || {
            let write = || {
                fs::create_dir_all(&directory)?;
                fs::File::open(directory.join(".."))?.sync_all()?;
                atomic::write(&path, &content?, 0o600, Durability::Full)
            };
            Ok(write().map_err(file("write", &path))?)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_of_the_second_networks() {
        let dir = tempfile::tempdir().unwrap();
        let config = PluginsConfig {
            state_dir: dir.path().to_owned(),
            ..PluginsConfig::default()
        };
        let secondary = Secondary::new(config, Vec::new());
        for record in pintle_samples::of(NETWORKS, "json").open(|json| {
            fs::write(dir.path().join("u"), json).unwrap();
            secondary.read("u")
        }) {
            let (name, joined) = &record.attachments[0];
            assert_eq!((name.as_str(), &*joined.interface), ("lan", "net1"));
        }
    }
}
