//! Pods on the networks of others: connected by CNI plugins in place of Pintle's own network.
//!
//! Owns one file per pod, `cni/<uid>`, and its network namespace, held by a mount so that plugins find
//! it until they have taken the pod off, however it ended:
//!
//! ```text
//!   file: network, nothing done ──▶ namespace held ──▶ ADD ──▶ file: … and result ──▶ … ──▶ DEL ──▶ no file
//! ```
//! A crash at any point, also of the machine, leaves a file that says what DEL has to undo. The file has the
//! network as it was, so that a change of the configuration concerns new pods only. Who reacts next: the data
//! path, which is told of the pod.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use parking_lot::Mutex;
use pintle_util::atomic::{self, Durability};
use pintle_util::error;
use pintle_util::sort::Order as _;
use serde_json::{Map, Value, json};
use tokio::sync::RwLock;

use super::PodRequest;
use super::named_netns::{self, is_same};
use super::pod::INSIDE;
use crate::cni::chain::{self, Joined};
use crate::cni::exec::CallError;
use crate::cni::list::{ListError, NetworkList};

/// How long one plugin may take.
pub(super) const PATIENCE: Duration = Duration::from_mins(1);
/// Bits that a bucket holds at least, for the plugin `bandwidth`.
const LEAST_BURST: u64 = 1 << 18;

/// Where pods' networks come from, when not from Pintle.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PluginsConfig {
    /// Folder of the networks; `None`: new pods are on Pintle's own.
    pub networks: Option<PathBuf>,
    /// The conflist whose plugins run after Pintle's own network.
    pub chain: Option<PathBuf>,
    /// Folders of the plugins.
    pub folders: Vec<PathBuf>,
    /// Folder of the files.
    pub state_dir: PathBuf,
    /// Where network namespaces are held.
    pub netns_dir: PathBuf,
    /// For their names in /run/netns.
    pub instance_id: String,
}

/// Why a pod is not connected, or not taken off.
#[derive(Debug, thiserror::Error)]
pub enum PluginsError {
    /// There is no network.
    #[error(transparent)]
    Network(#[from] ListError),
    /// A plugin did not do its part.
    #[error(transparent)]
    Plugin(#[from] CallError),
    /// A pod asks for what no plugin of the network can do.
    #[error(
        "the pod requests {what}, and no plugin of the network {network} has the capability `{capability}`"
    )]
    Capability {
        /// In words.
        what: &'static str,
        /// As plugins declare it.
        capability: &'static str,
        /// Name of the network.
        network: String,
    },
    /// The plugins gave the pod no address.
    #[error("the CNI plugins of network {0} assigned no address to the pod")]
    NoAddress(String),
    /// A file or mount cannot be made, read or removed.
    #[error("failed to {operation} {path}")]
    File {
        /// What was tried.
        operation: &'static str,
        /// Where.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
}

type Entry = Arc<tokio::sync::Mutex<Option<Joined>>>;

/// The pods that plugins have connected.
#[derive(Debug)]
pub(super) struct Plugins {
    config: PluginsConfig,
    /// This node's range, for plugins that can be told.
    pod_cidr: Ipv4Net,
    entries: Mutex<HashMap<String, Entry>>,
    /// Held for writing while plugins collect what is left behind: nobody may come or go meanwhile.
    collecting: RwLock<()>,
}

impl Plugins {
    /// Reads the files that are there.
    pub(super) fn open(config: PluginsConfig, pod_cidr: Ipv4Net) -> Result<Self, PluginsError> {
        let mut entries = HashMap::new();
        for (uid, joined) in read_all(&config.state_dir)? {
            entries.insert(uid, Arc::new(tokio::sync::Mutex::new(Some(joined))));
        }
        Ok(Self {
            config,
            pod_cidr,
            entries: Mutex::new(entries),
            collecting: RwLock::new(()),
        })
    }

    /// Whether new pods are connected by plugins.
    pub(super) fn are_wanted(&self) -> bool {
        self.config.networks.is_some()
    }

    /// Whether they have connected a pod.
    pub(super) fn know(&self, uid: &str) -> bool {
        self.entries.lock().contains_key(uid)
    }

    /// The network that new pods come to.
    fn network(&self) -> Result<(PathBuf, NetworkList), PluginsError> {
        let folder = self.config.networks.clone().unwrap_or_default();
        Ok(NetworkList::find(&folder)?)
    }

    /// Whether pods can be connected.
    pub(super) async fn check_ready(&self) -> Result<(), PluginsError> {
        let (_, network) = self.network()?;
        Ok(chain::status(&network, &self.config.folders, PATIENCE).await?)
    }

    /// Who connects new pods, in words.
    pub(super) fn words(&self) -> Option<String> {
        self.config.networks.as_ref()?;
        Some(match self.network() {
            Ok((file, network)) => format!(
                "pods are connected by the CNI network {} ({}); its plugins are responsible for NetworkPolicy, ClusterNetworkPolicy and routes between nodes",
                network.name,
                file.display()
            ),
            Err(error) => error::chain(&error),
        })
    }

    /// Connects a pod, or finds it connected. Returns its addresses, and what it has to be warned of.
    pub(super) async fn attach(
        &self,
        pod: &PodRequest,
        netns: &Path,
    ) -> Result<(Vec<IpAddr>, Option<String>), PluginsError> {
        let _nobody_collects = self.collecting.read().await;
        let entry = self
            .entries
            .lock()
            .entry(pod.uid.clone())
            .or_default()
            .clone();
        let mut joined = entry.lock().await;
        let held = self.config.netns_dir.join(&pod.uid);
        if let Some(known) = &*joined {
            if let Some(result) = &known.result
                && is_same(&held, netns)
            {
                named_netns::add(&self.config.instance_id, &pod.uid, netns);
                let path = cni_netns(&self.config, known);
                let warning = known.check(&path, PATIENCE).await.err();
                return Ok((
                    addresses(result, INSIDE),
                    warning.map(|error| error.to_string()),
                ));
            }
            // Its sandbox is a new one, or nobody knows how far the plugins came.
            self.remove(&pod.uid, &mut joined).await?;
        }
        let connected = self.connect(pod, netns, &held, &mut joined).await;
        if connected.is_err() {
            match self.remove(&pod.uid, &mut joined).await {
                Ok(()) => self.forget(&pod.uid, &entry),
                // Done before the next attempt, or when the pod goes.
                Err(error) => tracing::warn!(pod = pod.uid, "{}", error::chain(&error)),
            }
        }
        connected
    }

    /// Unless somebody else waits for the entry.
    fn forget(&self, uid: &str, entry: &Entry) {
        let mut entries = self.entries.lock();
        // The one there and ours.
        if Arc::strong_count(entry) <= 2 {
            entries.remove(uid);
        }
    }

    async fn connect(
        &self,
        pod: &PodRequest,
        netns: &Path,
        held: &Path,
        joined: &mut Option<Joined>,
    ) -> Result<(Vec<IpAddr>, Option<String>), PluginsError> {
        let (_, network) = self.network()?;
        let warning = check_capabilities(pod, &network)?;
        let new = Joined {
            folders: self.config.folders.clone(),
            container: pod.uid.clone(),
            interface: INSIDE.to_owned(),
            arguments: arguments(pod),
            capabilities: capabilities(pod, self.pod_cidr),
            result: None,
            network,
        };
        new.check_plugins()?;
        // Before anything else is there: what no file names would stay.
        write(&self.config.state_dir, &pod.uid, &new).await?;
        let new = joined.insert(new);
        std::fs::create_dir_all(&self.config.netns_dir)
            .and_then(|()| named_netns::bind(netns, held))
            .map_err(file("bind-mount a network namespace at", held))?;
        named_netns::add(&self.config.instance_id, &pod.uid, netns);
        let result = new.add(&cni_netns(&self.config, new), PATIENCE).await?;
        let addresses = addresses(&result, INSIDE);
        new.result = Some(result);
        if addresses.is_empty() {
            return Err(PluginsError::NoAddress(new.network.name.clone()));
        }
        write(&self.config.state_dir, &pod.uid, new).await?;
        Ok((addresses, warning))
    }

    /// Takes a pod off its network and returns its addresses; one that is not on any stays so.
    pub(super) async fn detach(&self, uid: &str) -> Result<Vec<IpAddr>, PluginsError> {
        let _nobody_collects = self.collecting.read().await;
        let entry = self.entries.lock().get(uid).cloned();
        let Some(entry) = entry else {
            return Ok(Vec::new());
        };
        let mut joined = entry.lock().await;
        let result = joined.as_ref().and_then(|joined| joined.result.as_ref());
        let addresses = result.map(|result| addresses(result, INSIDE));
        self.remove(uid, &mut joined).await?;
        self.forget(uid, &entry);
        Ok(addresses.unwrap_or_default())
    }

    async fn remove(&self, uid: &str, joined: &mut Option<Joined>) -> Result<(), PluginsError> {
        if let Some(known) = &*joined {
            undo(&self.config, uid, known).await?;
        }
        *joined = None;
        Ok(())
    }

    /// Takes pods other than `live` off their networks, as far as plugins can, and has these look for
    /// what else was left behind. Returns the addresses of those that stay.
    pub(super) async fn reconcile(&self, live: impl Fn(&str) -> bool) -> Vec<IpAddr> {
        let uids: Vec<String> = self.entries.lock().keys().cloned().collect();
        for uid in uids.iter().filter(|uid| !live(uid)) {
            tracing::info!(uid, "detaching a deleted pod from its CNI network");
            if let Err(error) = self.detach(uid).await {
                tracing::warn!(
                    uid,
                    "CNI DEL failed; retrying at the next start: {}",
                    error::chain(&error)
                );
            }
        }
        if self.are_wanted()
            && let Err(error) = self.collect().await
        {
            tracing::warn!(
                "CNI GC failed; plugins may leak resources of deleted pods: {}",
                error::chain(&error)
            );
        }
        let entries: Vec<Entry> = self.entries.lock().values().cloned().collect();
        let mut stay = Vec::new();
        for entry in entries {
            let joined = entry.lock().await;
            let result = joined.as_ref().and_then(|joined| joined.result.as_ref());
            stay.extend(result.iter().flat_map(|result| addresses(result, INSIDE)));
        }
        stay
    }

    async fn collect(&self) -> Result<(), PluginsError> {
        let (_, network) = self.network()?;
        let _alone = self.collecting.write().await;
        let uids: Vec<String> = self.entries.lock().keys().cloned().collect();
        let valid = uids.into_iter().map(|uid| (uid, INSIDE.to_owned()));
        let valid: Vec<(String, String)> = valid.collect();
        Ok(chain::collect(&network, &self.config.folders, &valid, PATIENCE).await?)
    }
}

/// Takes all pods off the networks they are on, when no agent runs.
pub(super) async fn cleanup(config: &PluginsConfig) -> Result<(), PluginsError> {
    let mut result = Ok(());
    for (uid, joined) in read_all(&config.state_dir)? {
        result = result.and(undo(config, &uid, &joined).await);
    }
    if result.is_ok() {
        for folder in [&config.state_dir, &config.netns_dir] {
            remove(folder, |path| std::fs::remove_dir(path))?;
        }
    }
    result
}

/// DEL, and nothing is left of the pod, whose network namespace may never have been held.
async fn undo(config: &PluginsConfig, uid: &str, joined: &Joined) -> Result<(), PluginsError> {
    let held = config.netns_dir.join(uid);
    let netns = is_namespace(&held).then(|| cni_netns(config, joined));
    joined.del(netns.as_deref(), PATIENCE).await?;
    named_netns::remove(&config.instance_id, uid);
    named_netns::unbind(&held).map_err(file("unmount", &held))?;
    remove(&config.state_dir.join(uid), |path| {
        std::fs::remove_file(path)
    })
}

/// Refuses what nobody would do. Bandwidth is no reason to, as with other Kubernetes nodes, but to say so.
fn check_capabilities(
    pod: &PodRequest,
    network: &NetworkList,
) -> Result<Option<String>, PluginsError> {
    for (is_asked, what, capability) in [
        (!pod.addresses.is_empty(), "a static IP address", "ips"),
        (pod.hardware.is_some(), "a static MAC address", "mac"),
    ] {
        if is_asked && !network.has_capability(capability) {
            return Err(PluginsError::Capability {
                what,
                capability,
                network: network.name.clone(),
            });
        }
    }
    let is_limited = pod.bandwidth != super::Bandwidth::default();
    let unlimited = (is_limited && !network.has_capability("bandwidth")).then(|| {
        format!(
            "the bandwidth is not limited: no plugin of the network {} has the capability `bandwidth`",
            network.name
        )
    });
    let hidden = pod.per_packet.then(|| {
        "a sidecar proxy does not see ClusterIPs: with CNI plugins, Services are translated at the socket"
            .to_owned()
    });
    let warnings: Vec<String> = unlimited.into_iter().chain(hidden).collect();
    Ok((!warnings.is_empty()).then(|| warnings.join("; ")))
}

/// `CNI_ARGS`.
pub(super) fn arguments(pod: &PodRequest) -> String {
    format!(
        "IgnoreUnknown=1;K8S_POD_NAMESPACE={};K8S_POD_NAME={};K8S_POD_INFRA_CONTAINER_ID={};K8S_POD_UID={}",
        pod.namespace,
        pod.name,
        pod.uid,
        pod.pod_uid.as_ref().unwrap_or(&pod.uid)
    )
}

/// What plugins can be told of a pod, by the names that they have agreed on.
fn capabilities(pod: &PodRequest, pod_cidr: Ipv4Net) -> Map<String, Value> {
    let mut told = Map::new();
    let ports = pod.ports.iter().map(|port| {
        json!({
            "hostPort": port.host_port,
            "containerPort": port.container_port,
            "protocol": port.protocol,
            "hostIP": port.host_ip,
        })
    });
    let ports: Vec<Value> = ports.collect();
    if !ports.is_empty() {
        told.insert("portMappings".to_owned(), ports.into());
    }
    let burst = |rate: u64| (rate / 10).max(LEAST_BURST);
    let mut bandwidth = Map::new();
    for (direction, rate) in [
        ("ingress", pod.bandwidth.ingress),
        ("egress", pod.bandwidth.egress),
    ] {
        if let Some(rate) = rate {
            bandwidth.insert(format!("{direction}Rate"), rate.into());
            bandwidth.insert(format!("{direction}Burst"), burst(rate).into());
        }
    }
    if !bandwidth.is_empty() {
        told.insert("bandwidth".to_owned(), bandwidth.into());
    }
    if !pod.addresses.is_empty() {
        told.insert("ips".to_owned(), pod.addresses.clone().into());
    }
    if let Some(hardware) = &pod.hardware {
        told.insert("mac".to_owned(), hardware.as_str().into());
    }
    told.insert(
        "ipRanges".to_owned(),
        json!([[{"subnet": pod_cidr.to_string()}]]),
    );
    told
}

/// Addresses of the interface in the container, IPv4 first.
pub(super) fn addresses(result: &Value, interface: &str) -> Vec<IpAddr> {
    let interfaces = result["interfaces"].as_array();
    let is_own = |ip: &&Value| {
        let Some(index) = ip["interface"].as_u64() else {
            return true;
        };
        let index = usize::try_from(index).ok();
        let of = interfaces
            .zip(index)
            .and_then(|(all, index)| all.get(index));
        of.is_some_and(|of| {
            of["name"] == interface && of["sandbox"].as_str().is_some_and(|it| !it.is_empty())
        })
    };
    let ips = result["ips"].as_array().into_iter().flatten();
    let texts = ips.filter(is_own).filter_map(|ip| ip["address"].as_str());
    let mut addresses: Vec<IpAddr> = texts
        .filter_map(|text| text.split('/').next()?.parse().ok())
        .collect();
    addresses.order_by_key(IpAddr::is_ipv6);
    addresses
}

pub(super) fn file(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> PluginsError {
    let path = path.to_owned();
    move |source| PluginsError::File {
        operation,
        path,
        source,
    }
}

/// Removes what may have gone already.
pub(super) fn remove(
    path: &Path,
    by: impl Fn(&Path) -> io::Result<()>,
) -> Result<(), PluginsError> {
    match by(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file("remove", path)(error)),
        _ => Ok(()),
    }
}

/// All files; those that nobody finished writing are removed.
fn read_all(state_dir: &Path) -> Result<Vec<(String, Joined)>, PluginsError> {
    let entries = match std::fs::read_dir(state_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(file("read", state_dir))?,
    };
    let mut all = Vec::new();
    for entry in entries.flatten() {
        let path = entry.path();
        let uid = entry.file_name().to_string_lossy().into_owned();
        let text = std::fs::read(&path).map_err(file("read", &path))?;
        match serde_json::from_slice(&text) {
            // What was not in its place yet is older than what is there.
            Ok(joined) if !uid.starts_with('.') => all.push((uid, joined)),
            _ => {
                tracing::warn!(path = %path.display(), "removing an invalid CNI attachment record");
                remove(&path, |path| std::fs::remove_file(path))?;
            }
        }
    }
    Ok(all)
}

/// Written whole or not at all, and synced: what plugins note of a pod, here or elsewhere, outlives a loss of
/// power too, and only DEL ends it.
async fn write(state_dir: &Path, uid: &str, joined: &Joined) -> Result<(), PluginsError> {
    let path = state_dir.join(uid);
    replace(state_dir, uid, joined)
        .await
        .map_err(file("write", &path))
}

async fn replace(state_dir: &Path, uid: &str, joined: &Joined) -> io::Result<()> {
    tokio::fs::create_dir_all(state_dir).await?;
    let (path, content) = (state_dir.join(uid), serde_json::to_vec(joined)?);
    let write = move || atomic::write(&path, &content, 0o666, Durability::Full);
    tokio::task::spawn_blocking(write).await?
}

/// `CNI_NETNS`: the name in /var/run/netns, spelled as containerd does, because plugins' daemons mount that directory. A
/// pod that was added while it had no name keeps that path, because CHECK compares it with the result.
pub(super) fn cni_netns(config: &PluginsConfig, joined: &Joined) -> PathBuf {
    let held = config.netns_dir.join(&joined.container);
    let named = named_netns::path(&config.instance_id, &joined.container);
    let spelled = Path::new("/var").join(named.strip_prefix("/").unwrap_or(&named));
    let mut paths = vec![spelled, named];
    paths.retain(|it| is_same(it, &held));
    paths.push(held);
    let interfaces = joined.result.iter();
    let interfaces = interfaces.filter_map(|it| it["interfaces"].as_array());
    let mut used = interfaces.flatten().filter_map(|it| it["sandbox"].as_str());
    let earlier = used.find_map(|used| paths.iter().position(|it| it == Path::new(used)));
    paths.swap_remove(earlier.unwrap_or(0))
}

/// Whether a network namespace is held there; after a reboot there is none.
pub(super) fn is_namespace(held: &Path) -> bool {
    let own = std::fs::metadata("/proc/self/ns/net").map(|meta| meta.dev());
    std::fs::metadata(held).is_ok_and(|meta| own.is_ok_and(|own| own == meta.dev()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::{Bandwidth, PortMapping};

    #[test]
    fn plugins_are_told_what_a_pod_asks_for() {
        let pod = PodRequest {
            bandwidth: Bandwidth {
                ingress: None,
                egress: Some(10_000_000),
            },
            ports: vec![PortMapping {
                host_port: 8080,
                container_port: 80,
                protocol: "tcp".to_owned(),
                host_ip: String::new(),
            }],
            hardware: Some("0a:00:00:00:00:07".to_owned()),
            ..PodRequest::default()
        };
        let expected = json!({
            "portMappings": [
                {"hostPort": 8080, "containerPort": 80, "protocol": "tcp", "hostIP": ""},
            ],
            "bandwidth": {"egressRate": 10_000_000, "egressBurst": 1_000_000},
            "mac": "0a:00:00:00:00:07",
            "ipRanges": [[{"subnet": "10.244.3.0/24"}]],
        });
        let told = capabilities(&pod, "10.244.3.0/24".parse().unwrap());
        assert_eq!(Value::Object(told), expected);
        let network = json!({"cniVersion": "1.0.0", "name": "n", "plugins": [{"type": "bridge"}]});
        let network = NetworkList::parse(&network).unwrap();
        let refused = check_capabilities(&pod, &network).unwrap_err().to_string();
        assert!(refused.ends_with("has the capability `mac`"), "{refused}");
        let pod = PodRequest {
            hardware: None,
            ..pod
        };
        let warning = check_capabilities(&pod, &network).unwrap().unwrap();
        assert!(warning.contains("not limited"), "{warning}");
    }

    #[test]
    fn a_pod_has_the_addresses_of_its_own_interface() {
        let result = json!({
            "interfaces": [{"name": "cni0"}, {"name": "eth0", "sandbox": "/ns"}],
            "ips": [
                {"address": "192.0.2.1/24", "interface": 0},
                {"address": "fd00::7/64", "interface": 1},
                {"address": "10.1.0.7/16", "interface": 1},
                {"address": "10.1.0.8/16", "interface": 9},
            ],
        });
        let expected: [IpAddr; 2] = ["10.1.0.7".parse().unwrap(), "fd00::7".parse().unwrap()];
        assert_eq!(addresses(&result, "eth0"), expected);
        let without = json!({"ips": [{"address": "10.1.0.7/16"}]});
        assert_eq!(addresses(&without, "eth0"), expected[..1]);
        assert_eq!(addresses(&Value::Null, "eth0"), Vec::<IpAddr>::new());
    }

    #[tokio::test]
    async fn a_pod_that_was_not_connected_leaves_nothing() {
        if !pintle_needs::root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let networks = dir.path().join("networks");
        std::fs::create_dir(&networks).unwrap();
        let network = json!({"cniVersion": "1.0.0", "name": "n", "plugins": [{"type": "true"}]});
        std::fs::write(networks.join("n.conflist"), network.to_string()).unwrap();
        let config = PluginsConfig {
            chain: None,
            networks: Some(networks),
            folders: vec!["/bin".into()],
            state_dir: dir.path().join("cni"),
            netns_dir: dir.path().join("netns"),
            instance_id: "plugins".to_owned(),
        };
        let open = || Plugins::open(config.clone(), "10.244.3.0/24".parse().unwrap()).unwrap();
        let clean_up = || Box::pin(cleanup(&config));
        let pod = PodRequest {
            uid: "u1".to_owned(),
            ..PodRequest::default()
        };
        // There is no such network namespace to hold.
        let (plugins, gone) = (open(), dir.path().join("gone"));
        let failed = Box::pin(plugins.attach(&pod, &gone)).await;
        assert!(matches!(failed, Err(PluginsError::File { .. })));
        assert!(!plugins.know("u1") && !open().know("u1"));
        clean_up().await.unwrap();

        // The agent was killed before it held one.
        let (_, network) = open().network().unwrap();
        let joined = Joined {
            network,
            folders: config.folders.clone(),
            container: "u1".to_owned(),
            interface: INSIDE.to_owned(),
            arguments: String::new(),
            capabilities: Map::new(),
            result: None,
        };
        write(&config.state_dir, "u1", &joined).await.unwrap();
        assert!(open().know("u1"));
        clean_up().await.unwrap();
        assert!(!config.state_dir.exists() && !config.netns_dir.exists());
    }

    #[test]
    fn samples_of_an_attachment() {
        let samples = pintle_samples::of(pintle_util::formats::CNI_ATTACHMENTS, "json");
        for (json, joined) in samples.read().into_iter().zip(samples.decode::<Joined>()) {
            assert_eq!((&*joined.network.name, &*joined.interface), ("lan", "eth0"));
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join("u"), json).unwrap();
            assert_eq!(read_all(dir.path()).unwrap(), [("u".to_owned(), joined)]);
        }
    }
}
