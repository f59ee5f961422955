//! Flags, config file and defaults become one [`Settings`], checked as a whole before
//! anything on the host is touched.
//!
//! `Settings` is also written to `DATA_DIR/instance.json`, so that `pintle down` knows what to
//! remove when no process is left to ask.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use pintle_agent::config::{PodPlugins, SysctlAllowlist};
use pintle_agent::node::Thresholds;
use pintle_agent::node::object::may_label;
use pintle_agent::session::membership::Membership;
use pintle_control_plane::joined::Joined;
use pintle_control_plane::{
    Cidr, ClusterCidr, ControlPlaneConfig, DatastoreConfig, DefaultTolerations, EtcdAddress,
    EtcdListen, EtcdTls, Forwarding, NodeLife,
};
use serde::{Deserialize, Serialize};

use crate::cli::{Agent, Instance, Up};
use crate::duration;

/// The config file; every field may be left out. Unknown fields are refused.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct ConfigFile {
    kubeconfig: Option<PathBuf>,
    bind: Option<IpAddr>,
    advertise: Option<IpAddr>,
    #[serde(default)]
    tls_sans: Vec<String>,
    node_certificate_life: Option<String>,
    port: Option<u16>,
    node_name: Option<String>,
    node_ip: Option<IpAddr>,
    #[serde(default)]
    node_labels: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "cidr_text::option::deserialize")]
    pod_cidr: Option<ClusterCidr>,
    #[serde(default, deserialize_with = "cidr_text::option::deserialize")]
    service_cidr: Option<ClusterCidr>,
    #[serde(default, deserialize_with = "cidr_text::list::deserialize")]
    load_balancer_ranges: Vec<Cidr>,
    #[serde(default, deserialize_with = "parsed")]
    forwarding: Option<Forwarding>,
    cluster_domain: Option<String>,
    etcd_listen: Option<EtcdListen>,
    #[serde(default, deserialize_with = "parsed")]
    datastore: Option<EtcdAddress>,
    datastore_ca: Option<PathBuf>,
    datastore_cert: Option<PathBuf>,
    datastore_key: Option<PathBuf>,
    raft_port: Option<u16>,
    raft_advertise: Option<IpAddr>,
    max_pods: Option<u32>,
    pod_pids_limit: Option<u64>,
    #[serde(default)]
    allowed_unsafe_sysctls: SysctlAllowlist,
    #[serde(default)]
    eviction_hard: BTreeMap<String, String>,
    cgroup_parent: Option<PathBuf>,
    data_path_memory: Option<String>,
    #[serde(default, deserialize_with = "duration_text")]
    node_monitor_grace_period: Option<Duration>,
    #[serde(default, deserialize_with = "duration_text")]
    node_startup_grace_period: Option<Duration>,
    node_eviction_rate: Option<f64>,
    secondary_node_eviction_rate: Option<f64>,
    unhealthy_zone_threshold: Option<f64>,
    large_cluster_size_threshold: Option<usize>,
    terminated_pod_gc_threshold: Option<usize>,
    default_not_ready_toleration_seconds: Option<i64>,
    default_unreachable_toleration_seconds: Option<i64>,
    pod_network: Option<PodNetwork>,
    cni_conf_dir: Option<PathBuf>,
    #[serde(default)]
    cni_bin_dirs: Vec<PathBuf>,
    #[serde(default)]
    registries: BTreeMap<String, Registry>,
    #[serde(default)]
    dns: Dns,
}

/// Who connects pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
enum PodNetwork {
    /// Pintle.
    Pintle,
    /// The plugins of a CNI network.
    Cni,
}

impl ConfigFile {
    /// What becomes of nodes that fail; what is not said is as Kubernetes has it.
    fn node_life(&self) -> NodeLife {
        let usual = NodeLife::default();
        NodeLife {
            grace: self.node_monitor_grace_period.unwrap_or(usual.grace),
            startup_grace: self
                .node_startup_grace_period
                .unwrap_or(usual.startup_grace),
            eviction_rate: self.node_eviction_rate.unwrap_or(usual.eviction_rate),
            secondary_eviction_rate: self
                .secondary_node_eviction_rate
                .unwrap_or(usual.secondary_eviction_rate),
            unhealthy_zone_threshold: self
                .unhealthy_zone_threshold
                .unwrap_or(usual.unhealthy_zone_threshold),
            large_zone: self
                .large_cluster_size_threshold
                .unwrap_or(usual.large_zone),
            terminated_pods: self
                .terminated_pod_gc_threshold
                .unwrap_or(usual.terminated_pods),
            ..usual
        }
    }

    /// The plugins that connect pods, if Pintle does not.
    fn pod_plugins(&self) -> Result<Option<PodPlugins>, ConfigError> {
        let is_told = self.cni_conf_dir.is_some() || !self.cni_bin_dirs.is_empty();
        if self.pod_network != Some(PodNetwork::Cni) {
            return if is_told {
                Err(ConfigError::Field {
                    field: "podNetwork",
                    reason: "cniConfDir and cniBinDirs are for `podNetwork: cni`".to_owned(),
                })
            } else {
                Ok(None)
            };
        }
        let folders = match self.cni_bin_dirs.as_slice() {
            [] => &PLUGINS.map(PathBuf::from),
            folders => folders,
        };
        let folders = folders.iter().map(|folder| absolute("config", folder));
        let networks = self.cni_conf_dir.as_deref().unwrap_or(Path::new(NETWORKS));
        Ok(Some(PodPlugins {
            networks: absolute("config", networks)?,
            folders: folders.collect::<Result<_, _>>()?,
        }))
    }

    fn default_tolerations(&self) -> DefaultTolerations {
        let usual = DefaultTolerations::default();
        DefaultTolerations {
            not_ready_seconds: self
                .default_not_ready_toleration_seconds
                .unwrap_or(usual.not_ready_seconds),
            unreachable_seconds: self
                .default_unreachable_toleration_seconds
                .unwrap_or(usual.unreachable_seconds),
        }
    }
}

/// Where CNI networks are, unless the config file says otherwise.
const NETWORKS: &str = "/etc/cni/net.d";
/// Where their plugins are: those of Debian's package in the second one.
const PLUGINS: [&str; 2] = ["/opt/cni/bin", "/usr/lib/cni"];

/// How to reach one registry.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Registry {
    #[serde(default)]
    mirrors: Vec<String>,
}

/// The node's resolver.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Dns {
    #[serde(default)]
    upstreams: Vec<SocketAddr>,
}

/// What an instance is to its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Role {
    /// `pintle up`: control plane and node.
    #[default]
    Server,
    /// `pintle agent`: a node of a cluster that runs elsewhere.
    Agent,
}

/// Everything `pintle up` or `pintle agent` needs to know, complete and checked.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Settings {
    #[serde(default)]
    pub(crate) role: Role,
    pub(crate) data_dir: PathBuf,
    pub(crate) run_dir: PathBuf,
    pub(crate) kubeconfig: PathBuf,
    pub(crate) bind: IpAddr,
    #[serde(default)]
    pub(crate) advertise: Option<IpAddr>,
    #[serde(default)]
    pub(crate) tls_sans: Vec<String>,
    #[serde(default)]
    pub(crate) node_certificate_life: Option<Duration>,
    pub(crate) port: u16,
    pub(crate) node_name: String,
    pub(crate) node_ip: Option<IpAddr>,
    pub(crate) node_labels: BTreeMap<String, String>,
    #[serde(with = "cidr_text")]
    pub(crate) pod_cidr: ClusterCidr,
    #[serde(with = "cidr_text")]
    pub(crate) service_cidr: ClusterCidr,
    pub(crate) cluster_domain: String,
    /// Where other servers reach this one's store.
    #[serde(default)]
    pub(crate) raft_port: Option<u16>,
    #[serde(default)]
    pub(crate) raft_advertise: Option<IpAddr>,
    /// The cluster this server joined; it has its own file.
    #[serde(skip)]
    pub(crate) joined: Option<Joined>,
    /// Where the etcd API is served.
    pub(crate) etcd_listen: Option<EtcdListen>,
    /// Where the cluster's state lies, when that is an etcd; the data directory knows it as well.
    #[serde(skip)]
    pub(crate) datastore: Option<DatastoreConfig>,
    pub(crate) max_pods: u32,
    pub(crate) pod_pids_limit: Option<u64>,
    #[serde(default)]
    pub(crate) allowed_sysctls: SysctlAllowlist,
    /// Where pods' cgroups go and the Service programs attach; `None`: the root of cgroup v2.
    pub(crate) cgroup_parent: Option<PathBuf>,
    pub(crate) registries: BTreeMap<String, Vec<String>>,
    pub(crate) dns_upstreams: Vec<SocketAddr>,
    /// CNI plugins that connect pods, in place of Pintle; pods know who has connected them.
    #[serde(skip)]
    pub(crate) pod_plugins: Option<PodPlugins>,
    /// What the machine must have left for new pods.
    #[serde(skip)]
    pub(crate) eviction_hard: Thresholds,
    /// Bytes that the BPF maps may take when they are full.
    #[serde(skip)]
    pub(crate) data_path_memory: Option<u64>,
    /// Addresses for Services of type LoadBalancer.
    #[serde(skip)]
    pub(crate) load_balancer_ranges: Vec<Cidr>,
    /// How clients outside reach endpoints on other nodes, where a Service does not say it.
    #[serde(skip)]
    pub(crate) forwarding: Forwarding,
    /// What becomes of nodes that fail; `pintle down` needs none of it.
    #[serde(skip)]
    pub(crate) node_life: NodeLife,
    #[serde(skip)]
    pub(crate) default_tolerations: DefaultTolerations,
}

/// Why settings cannot be used. Each names the option to change.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("--config {path}: cannot be read")]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("--config {path}: {reason}")]
    Parse { path: PathBuf, reason: String },
    #[error("--{option} `{value}`: {reason}")]
    Value {
        option: &'static str,
        value: String,
        reason: String,
    },
    #[error("{field}: {reason}")]
    Field { field: &'static str, reason: String },
    #[error("--config {path}: {field} is for servers only; the cluster decides it for its nodes")]
    ServerOnly { path: PathBuf, field: &'static str },
    #[error(transparent)]
    ControlPlane(#[from] pintle_control_plane::config::ConfigError),
    #[error("the host name cannot be read; give one with --node-name")]
    HostName(#[source] nix::errno::Errno),
    #[error("{path}: cannot be written")]
    Save {
        path: PathBuf,
        source: std::io::Error,
    },
}

impl Settings {
    /// Joins flags, the config file, what the cluster decided that this server joined, and
    /// defaults, and checks the result.
    pub(crate) fn resolve(
        instance: &Instance,
        up: &Up,
        joined: Option<Joined>,
    ) -> Result<Self, ConfigError> {
        let defaults = ControlPlaneConfig::default();
        let file = up
            .config
            .as_deref()
            .map(read_file)
            .transpose()?
            .unwrap_or_default();
        let (node_life, default_tolerations) = (file.node_life(), file.default_tolerations());
        let datastore = datastore(up, &file)?;
        let pod_plugins = file.pod_plugins()?;
        let node_name = match up.node_name.clone().or(file.node_name) {
            Some(name) => name,
            None => host_name()?,
        };
        let life = file.node_certificate_life.as_deref().map(|text| {
            duration::parse(text).map_err(|reason| ConfigError::Field {
                field: "nodeCertificateLife",
                reason,
            })
        });
        let settings = Self {
            role: Role::Server,
            data_dir: absolute("data-dir", &instance.data_dir)?,
            run_dir: absolute("run-dir", &instance.run_dir)?,
            kubeconfig: absolute(
                "kubeconfig",
                &up.kubeconfig
                    .clone()
                    .or(file.kubeconfig)
                    .unwrap_or(defaults.kubeconfig),
            )?,
            bind: up.bind.or(file.bind).unwrap_or(defaults.bind),
            advertise: up.advertise.or(file.advertise),
            tls_sans: [up.tls_sans.clone(), file.tls_sans].concat(),
            node_certificate_life: life.transpose()?,
            port: up.port.or(file.port).unwrap_or(defaults.port),
            node_name,
            node_ip: up.node_ip.or(file.node_ip),
            node_labels: file.node_labels,
            pod_cidr: of_cluster(
                "pod-cidr",
                up.pod_cidr.or(file.pod_cidr),
                joined.as_ref().map(|joined| joined.pod_cidr),
                defaults.pod_cidr,
            )?,
            service_cidr: of_cluster(
                "service-cidr",
                up.service_cidr.or(file.service_cidr),
                joined.as_ref().map(|joined| joined.service_cidr),
                defaults.service_cidr,
            )?,
            cluster_domain: of_cluster(
                "cluster-domain",
                up.cluster_domain.clone().or(file.cluster_domain),
                joined.as_ref().map(|joined| joined.cluster_domain.clone()),
                defaults.cluster_domain,
            )?,
            raft_port: up.raft_port.or(file.raft_port),
            raft_advertise: up.raft_advertise.or(file.raft_advertise),
            joined,
            etcd_listen: up.etcd_listen.or(file.etcd_listen),
            datastore,
            max_pods: file.max_pods.unwrap_or(110),
            pod_pids_limit: file.pod_pids_limit,
            allowed_sysctls: file.allowed_unsafe_sysctls,
            eviction_hard: thresholds(&file.eviction_hard)?,
            data_path_memory: data_path_memory(file.data_path_memory.as_deref())?,
            cgroup_parent: file.cgroup_parent,
            registries: file
                .registries
                .into_iter()
                .map(|(host, it)| (host, it.mirrors))
                .collect(),
            dns_upstreams: file.dns.upstreams,
            pod_plugins,
            load_balancer_ranges: file.load_balancer_ranges,
            forwarding: file.forwarding.unwrap_or_default(),
            node_life,
            default_tolerations,
        };
        settings.check()?;
        Ok(settings)
    }

    /// Those of an agent: what the cluster decides comes from the membership.
    pub(crate) fn of_member(
        instance: &Instance,
        agent: &Agent,
        file: ConfigFile,
        membership: &Membership,
    ) -> Result<Self, ConfigError> {
        let cluster = |field: &'static str, value: &str| -> Result<ClusterCidr, ConfigError> {
            value
                .parse()
                .map_err(
                    |error: pintle_control_plane::config::CidrParseError| ConfigError::Field {
                        field,
                        reason: error.to_string(),
                    },
                )
        };
        let defaults = ControlPlaneConfig::default();
        let pod_plugins = file.pod_plugins()?;
        let settings = Self {
            role: Role::Agent,
            data_dir: absolute("data-dir", &instance.data_dir)?,
            run_dir: absolute("run-dir", &instance.run_dir)?,
            kubeconfig: PathBuf::new(),
            bind: defaults.bind,
            advertise: None,
            tls_sans: Vec::new(),
            node_certificate_life: None,
            port: defaults.port,
            node_name: membership.node_name.clone(),
            node_ip: agent.node_ip.or(file.node_ip),
            node_labels: file.node_labels,
            pod_cidr: cluster("podCidr", &membership.pod_cidr)?,
            service_cidr: cluster("serviceCidr", &membership.service_cidr)?,
            cluster_domain: membership.cluster_domain.clone(),
            etcd_listen: None,
            datastore: None,
            raft_port: None,
            raft_advertise: None,
            joined: None,
            load_balancer_ranges: Vec::new(),
            forwarding: defaults.forwarding,
            node_life: defaults.node_life,
            default_tolerations: defaults.default_tolerations,
            pod_plugins,
            max_pods: file.max_pods.unwrap_or(110),
            pod_pids_limit: file.pod_pids_limit,
            allowed_sysctls: file.allowed_unsafe_sysctls,
            eviction_hard: thresholds(&file.eviction_hard)?,
            data_path_memory: data_path_memory(file.data_path_memory.as_deref())?,
            cgroup_parent: file.cgroup_parent,
            registries: file
                .registries
                .into_iter()
                .map(|(host, it)| (host, it.mirrors))
                .collect(),
            dns_upstreams: file.dns.upstreams,
        };
        settings.control_plane().check()?;
        check_labels(&settings.node_labels)?;
        Ok(settings)
    }

    /// The control plane's part of the settings.
    pub(crate) fn control_plane(&self) -> ControlPlaneConfig {
        let defaults = ControlPlaneConfig::default();
        ControlPlaneConfig {
            advertise: self.advertise,
            more_names: self.tls_sans.clone(),
            node_certificate_life: self
                .node_certificate_life
                .unwrap_or(defaults.node_certificate_life),
            data_dir: self.data_dir.clone(),
            bind: self.bind,
            port: self.port,
            service_cidr: self.service_cidr,
            pod_cidr: self.pod_cidr,
            load_balancer_ranges: self.load_balancer_ranges.clone(),
            forwarding: self.forwarding,
            cluster_domain: self.cluster_domain.clone(),
            node_name: self.node_name.clone(),
            kubeconfig: self.kubeconfig.clone(),
            node_life: self.node_life,
            default_tolerations: self.default_tolerations,
            etcd_listen: self.etcd_listen,
            write_out: Some(pintle_agent::sys::write_out),
            keep_memory: Some(pintle_agent::sys::keep_memory),
            commit: crate::version::commit(),
            datastore: self.datastore.clone(),
            raft_port: self.raft_port.unwrap_or(defaults.raft_port),
            raft_advertise: self.raft_advertise,
            joins: self.joined.as_ref().and_then(Joined::joins),
        }
    }

    fn check(&self) -> Result<(), ConfigError> {
        self.control_plane().check()?;
        check_labels(&self.node_labels)?;
        if self.pod_cidr.prefix() > 24 {
            return Err(ConfigError::Value {
                option: "pod-cidr",
                value: self.pod_cidr.to_string(),
                reason: "too small: each node gets a /24 of it".to_owned(),
            });
        }
        if self.port == 0 {
            return Err(ConfigError::Value {
                option: "port",
                value: "0".to_owned(),
                reason: "give a port from 1 to 65535".to_owned(),
            });
        }
        if self.datastore.is_some() {
            let given = [
                ("--raft-port", self.raft_port.is_some()),
                ("--raft-advertise", self.raft_advertise.is_some()),
            ];
            if let Some((option, _)) = given.into_iter().find(|(_, is_given)| *is_given) {
                return Err(
                    pintle_control_plane::config::ConfigError::NotWithDatastore {
                        option,
                        reason: "whose servers reach each other only through etcd",
                    }
                    .into(),
                );
            }
        }
        if self.raft_port == Some(0) {
            return Err(ConfigError::Value {
                option: "raft-port",
                value: "0".to_owned(),
                reason: "give a port from 1 to 65535".to_owned(),
            });
        }
        if let Some(etcd) = self.etcd_listen
            && etcd.address.port() == 0
        {
            return Err(ConfigError::Value {
                option: "etcd-listen",
                value: etcd.to_string(),
                reason: "give a port from 1 to 65535".to_owned(),
            });
        }
        Ok(())
    }

    /// The mark on everything this instance makes on the host: eight hex digits of the hash of
    /// its run directory.
    pub(crate) fn instance_id(&self) -> String {
        instance_id(&self.run_dir)
    }

    /// Writes `instance.json`, so that it is there whole or as it was, also after a loss of power.
    pub(crate) fn save(&self) -> Result<(), ConfigError> {
        let path = self.data_dir.join(INSTANCE_FILE);
        let save = |source| ConfigError::Save {
            path: path.clone(),
            source,
        };
        let text = serde_json::to_vec_pretty(self).map_err(|error| save(error.into()))?;
        let partial = path.with_extension("json.new");
        let write = || {
            let mut file = File::create(&partial)?;
            file.write_all(&text)?;
            file.sync_all()?;
            std::fs::rename(&partial, &path)?;
            File::open(&self.data_dir)?.sync_all()
        };
        write().map_err(save)
    }

    /// Whether an instance has run here, and be it one that `pintle reset` has not quite deleted.
    pub(crate) fn are_known(instance: &Instance) -> bool {
        instance.data_dir.join(INSTANCE_FILE).exists()
    }

    /// Reads what the last `pintle up` of this instance used; `None` when it never ran.
    pub(crate) fn load(instance: &Instance) -> Result<Option<Self>, ConfigError> {
        let path = instance.data_dir.join(INSTANCE_FILE);
        let text = match std::fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(ConfigError::Read { path, source }),
        };
        let settings = serde_json::from_slice(&text).map_err(|error| ConfigError::Parse {
            path,
            reason: error.to_string(),
        })?;
        Ok(Some(settings))
    }
}

/// Nobody joins a cluster whose state lies in an etcd.
pub(crate) fn check_join(up: &Up, has_datastore: bool) -> Result<(), ConfigError> {
    if !has_datastore || (up.join.is_none() && up.token.is_none()) {
        return Ok(());
    }
    Err(pintle_control_plane::config::ConfigError::NotWithDatastore {
        option: if up.join.is_some() { "--join" } else { "--token" },
        reason: "which is all that the servers of such a cluster share: start this one with it alone",
    }
    .into())
}

/// The etcd that the state is to lie in, and the files it is reached with.
fn datastore(up: &Up, file: &ConfigFile) -> Result<Option<DatastoreConfig>, ConfigError> {
    let path = |option, flag: &Option<PathBuf>, field: &Option<PathBuf>| {
        let path = flag.as_ref().or(field.as_ref());
        path.map(|path| absolute(option, path)).transpose()
    };
    let ca = path("datastore-ca", &up.datastore_ca, &file.datastore_ca)?;
    let certificate = path("datastore-cert", &up.datastore_cert, &file.datastore_cert)?;
    let key = path("datastore-key", &up.datastore_key, &file.datastore_key)?;
    let refuse = |option, value: &dyn ToString, reason: &str| {
        Err(ConfigError::Value {
            option,
            value: value.to_string(),
            reason: reason.to_owned(),
        })
    };
    let given = [
        ("datastore-ca", &ca),
        ("datastore-cert", &certificate),
        ("datastore-key", &key),
    ];
    let given = given.into_iter().find_map(|(option, path)| {
        let path = path.as_ref()?;
        Some((option, path.display().to_string()))
    });
    let address = up.datastore.as_ref().or(file.datastore.as_ref());
    check_join(up, address.is_some())?;
    let Some(address) = address.cloned() else {
        return match given {
            None => Ok(None),
            Some((option, path)) => refuse(option, &path, "give --datastore etcds://HOST:PORT too"),
        };
    };
    let tls = match (address.is_encrypted(), given, ca) {
        (false, None, _) => None,
        (false, Some((option, path)), _) => {
            return refuse(
                option,
                &path,
                "etcd:// is not encrypted; write etcds:// for an etcd that is reached over https",
            );
        }
        (true, _, None) => {
            return refuse(
                "datastore",
                &address,
                "give --datastore-ca too, the certificate that etcd's own is signed by",
            );
        }
        (true, _, Some(ca)) => {
            let identity = match (certificate, key) {
                (Some(certificate), Some(key)) => Some((certificate, key)),
                (None, None) => None,
                (Some(path), None) => {
                    return refuse(
                        "datastore-cert",
                        &path.display(),
                        "give --datastore-key too",
                    );
                }
                (None, Some(path)) => {
                    return refuse(
                        "datastore-key",
                        &path.display(),
                        "give --datastore-cert too",
                    );
                }
            };
            Some(EtcdTls { ca, identity })
        }
    };
    Ok(Some(DatastoreConfig { address, tls }))
}

/// What all servers of a cluster have alike: the cluster's, where one was joined.
fn of_cluster<T: PartialEq + ToString>(
    option: &'static str,
    given: Option<T>,
    cluster: Option<T>,
    default: T,
) -> Result<T, ConfigError> {
    match (given, cluster) {
        (Some(given), Some(cluster)) if given != cluster => Err(ConfigError::Value {
            option,
            value: given.to_string(),
            reason: format!(
                "the cluster of this server has {}; leave the option out",
                cluster.to_string()
            ),
        }),
        (_, Some(cluster)) => Ok(cluster),
        (Some(given), None) => Ok(given),
        (None, None) => Ok(default),
    }
}

fn thresholds(given: &BTreeMap<String, String>) -> Result<Thresholds, ConfigError> {
    Thresholds::parse(given).map_err(|error| ConfigError::Field {
        field: "evictionHard",
        reason: error.to_string(),
    })
}

fn data_path_memory(given: Option<&str>) -> Result<Option<u64>, ConfigError> {
    let bytes = given.map(pintle_agent::service::parse_memory);
    bytes.transpose().map_err(|reason| ConfigError::Field {
        field: "dataPathMemory",
        reason,
    })
}

/// A node that asks for labels it may not have would be refused by the API for ever.
fn check_labels(labels: &BTreeMap<String, String>) -> Result<(), ConfigError> {
    match labels.keys().find(|label| !may_label(label)) {
        None => Ok(()),
        Some(label) => Err(ConfigError::Field {
            field: "nodeLabels",
            reason: format!(
                "a node may not give itself the label {label}; an administrator sets it with kubectl label"
            ),
        }),
    }
}

/// Where settings lie in the data directory.
pub(crate) const INSTANCE_FILE: &str = "instance.json";

/// See [`Settings::instance_id`].
pub(crate) fn instance_id(run_dir: &Path) -> String {
    use sha2::{Digest, Sha256};
    use std::os::unix::ffi::OsStrExt;
    let hash = Sha256::digest(run_dir.as_os_str().as_bytes());
    format!(
        "{:08x}",
        u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]])
    )
}

impl ConfigFile {
    /// The file `pintle agent` was given, if any.
    pub(crate) fn of_agent(path: Option<&Path>) -> Result<Self, ConfigError> {
        let Some(path) = path else {
            return Ok(Self::default());
        };
        let file = read_file(path)?;
        for (field, is_given) in [
            ("kubeconfig", file.kubeconfig.is_some()),
            ("bind", file.bind.is_some()),
            ("advertise", file.advertise.is_some()),
            ("tlsSans", !file.tls_sans.is_empty()),
            ("nodeCertificateLife", file.node_certificate_life.is_some()),
            ("port", file.port.is_some()),
            ("podCidr", file.pod_cidr.is_some()),
            ("serviceCidr", file.service_cidr.is_some()),
            ("loadBalancerRanges", !file.load_balancer_ranges.is_empty()),
            ("forwarding", file.forwarding.is_some()),
            ("clusterDomain", file.cluster_domain.is_some()),
            ("etcdListen", file.etcd_listen.is_some()),
            ("datastore", file.datastore.is_some()),
            ("datastoreCa", file.datastore_ca.is_some()),
            ("datastoreCert", file.datastore_cert.is_some()),
            ("datastoreKey", file.datastore_key.is_some()),
            ("raftPort", file.raft_port.is_some()),
            ("raftAdvertise", file.raft_advertise.is_some()),
            (
                "nodeMonitorGracePeriod",
                file.node_monitor_grace_period.is_some(),
            ),
            (
                "nodeStartupGracePeriod",
                file.node_startup_grace_period.is_some(),
            ),
            ("nodeEvictionRate", file.node_eviction_rate.is_some()),
            (
                "secondaryNodeEvictionRate",
                file.secondary_node_eviction_rate.is_some(),
            ),
            (
                "unhealthyZoneThreshold",
                file.unhealthy_zone_threshold.is_some(),
            ),
            (
                "largeClusterSizeThreshold",
                file.large_cluster_size_threshold.is_some(),
            ),
            (
                "terminatedPodGcThreshold",
                file.terminated_pod_gc_threshold.is_some(),
            ),
            (
                "defaultNotReadyTolerationSeconds",
                file.default_not_ready_toleration_seconds.is_some(),
            ),
            (
                "defaultUnreachableTolerationSeconds",
                file.default_unreachable_toleration_seconds.is_some(),
            ),
        ] {
            if is_given {
                let path = path.to_owned();
                return Err(ConfigError::ServerOnly { path, field });
            }
        }
        Ok(file)
    }

    /// Name of the node: the flag's, the file's, or the machine's.
    pub(crate) fn node_name(&self, flag: Option<&str>) -> Result<String, ConfigError> {
        match flag.or(self.node_name.as_deref()) {
            Some(name) => Ok(name.to_owned()),
            None => host_name(),
        }
    }

    /// The name somebody asked for.
    pub(crate) fn given_node_name<'a>(&'a self, flag: Option<&'a str>) -> Option<&'a str> {
        flag.or(self.node_name.as_deref())
    }

    /// Where cgroups go.
    pub(crate) fn cgroup_parent(&self) -> Option<&Path> {
        self.cgroup_parent.as_deref()
    }
}

fn read_file(path: &Path) -> Result<ConfigFile, ConfigError> {
    let text = std::fs::read_to_string(path).map_err(|source| ConfigError::Read {
        path: path.to_path_buf(),
        source,
    })?;
    let is_blank = |line: &str| line.is_empty() || line.starts_with('#');
    if text.lines().map(str::trim).all(is_blank) {
        return Ok(ConfigFile::default());
    }
    serde_saphyr::from_str(&text).map_err(|error| ConfigError::Parse {
        path: path.to_path_buf(),
        reason: error.to_string(),
    })
}

fn absolute(option: &'static str, path: &Path) -> Result<PathBuf, ConfigError> {
    std::path::absolute(path).map_err(|error| ConfigError::Value {
        option,
        value: path.display().to_string(),
        reason: error.to_string(),
    })
}

fn host_name() -> Result<String, ConfigError> {
    let name = nix::sys::utsname::uname().map_err(ConfigError::HostName)?;
    Ok(name.nodename().to_string_lossy().to_lowercase())
}

/// Networks as text, in the config file and in `instance.json`.
mod cidr_text {
    use pintle_control_plane::{Cidr, ClusterCidr};
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(
        cidr: &ClusterCidr,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_str(cidr)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<ClusterCidr, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(D::Error::custom)
    }

    pub(super) mod option {
        use super::{ClusterCidr, Deserializer};

        pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(
            deserializer: D,
        ) -> Result<Option<ClusterCidr>, D::Error> {
            super::deserialize(deserializer).map(Some)
        }
    }

    pub(super) mod list {
        use super::{Cidr, Deserialize, Deserializer, Error};

        pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(
            deserializer: D,
        ) -> Result<Vec<Cidr>, D::Error> {
            let texts = Vec::<String>::deserialize(deserializer)?;
            let ranges = texts
                .iter()
                .map(|text| text.parse().map_err(D::Error::custom));
            ranges.collect()
        }
    }
}

/// What has a text form of its own.
fn parsed<'de, T, D>(deserializer: D) -> Result<Option<T>, D::Error>
where
    T: std::str::FromStr<Err: std::fmt::Display>,
    D: serde::Deserializer<'de>,
{
    String::deserialize(deserializer)?
        .parse()
        .map(Some)
        .map_err(serde::de::Error::custom)
}

/// Durations as Kubernetes' settings have them: `40s`, `1m30s`, `500ms`.
fn duration_text<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(deserializer)?;
    duration::parse(&text)
        .map(Some)
        .map_err(serde::de::Error::custom)
}

#[cfg(test)]
pub(crate) mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};

    /// Settings of `pintle up` with these flags.
    pub(crate) fn resolve(args: &[&str]) -> Result<Settings, ConfigError> {
        let mut words = vec!["pintle", "--run-dir", "/run/t", "up", "--node-name", "n1"];
        words.extend(args);
        let cli = Cli::try_parse_from(words).expect("parses");
        let Command::Up(up) = cli.command else {
            panic!("not `up`")
        };
        Settings::resolve(&cli.instance, &up, None)
    }

    #[test]
    fn packaged_config_is_valid_as_shipped_and_uncommented() {
        let shipped = include_str!("../packaging/config.yaml");
        let uncommented = shipped.replace("\n# ", "\n## ").replace("\n#", "\n");
        let (common, _) = uncommented.split_once("# --- Servers only").unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        for (text, bind, suits_agents) in [
            (shipped, "127.0.0.1", true),
            (common, "127.0.0.1", true),
            (uncommented.as_str(), "192.0.2.10", false),
        ] {
            std::fs::write(&file, text).unwrap();
            let settings = resolve(&["--config", file.path().to_str().unwrap()]).unwrap();
            assert_eq!(settings.bind.to_string(), bind);
            let agent = super::ConfigFile::of_agent(Some(file.path()));
            assert_eq!(agent.is_ok(), suits_agents);
        }
    }

    #[test]
    fn defaults_are_the_documented_ones() {
        let settings = resolve(&[]).expect("resolves");
        assert_eq!(settings.bind.to_string(), "127.0.0.1");
        assert_eq!(settings.port, 6443);
        assert_eq!(settings.pod_cidr.to_string(), "10.244.0.0/16");
        assert_eq!(settings.service_cidr.to_string(), "10.96.0.0/16");
        assert_eq!(settings.data_dir, PathBuf::from("/var/lib/pintle"));
        assert_eq!(settings.instance_id().len(), 8);
    }

    #[test]
    fn an_error_names_its_option() {
        for (args, want) in [
            (
                ["--pod-cidr", "10.96.0.0/12"],
                "--service-cidr 10.96.0.0/16 (the default) overlaps --pod-cidr 10.96.0.0/12;",
            ),
            (
                ["--pod-cidr", "10.1.0.0/25"],
                "--pod-cidr `10.1.0.0/25`: too small",
            ),
            (["--port", "0"], "--port `0`"),
            (
                ["--etcd-listen", "127.0.0.1:0"],
                "--etcd-listen `https://127.0.0.1:0`: give a port",
            ),
            (
                ["--cluster-domain", "Cluster_Local"],
                "--cluster-domain Cluster_Local",
            ),
        ] {
            let error = resolve(&args).expect_err("refused").to_string();
            assert!(error.starts_with(want), "{error}");
        }
    }

    #[test]
    fn a_datastore_has_what_it_needs_and_no_more() {
        let plain = resolve(&["--datastore", "etcd://db1,db2/one"]).expect("resolves");
        let datastore = plain.datastore.expect("a datastore");
        assert_eq!(
            datastore.address.to_string(),
            "etcd://db1:2379,db2:2379/one"
        );
        assert_eq!(datastore.tls, None);
        let tls = ["--datastore", "etcds://db1", "--datastore-ca", "/ca"];
        let identity = ["--datastore-cert", "/cert", "--datastore-key", "/key"];
        let secure = resolve(&[tls, identity].concat()).expect("resolves");
        let tls_files = secure.datastore.and_then(|datastore| datastore.tls);
        assert!(tls_files.is_some_and(|tls| tls.identity.is_some()));
        let etcd = ["--datastore", "etcd://db1"];
        for (args, want) in [
            (
                [&tls[..2], &[]].concat(),
                "--datastore `etcds://db1:2379/pintle`: give --datastore-ca",
            ),
            (
                [&tls[..], &identity[..2]].concat(),
                "--datastore-cert `/cert`: give --datastore-key",
            ),
            (
                [&etcd[..], &tls[2..]].concat(),
                "--datastore-ca `/ca`: etcd:// is not encrypted; write etcds://",
            ),
            (
                identity.to_vec(),
                "--datastore-cert `/cert`: give --datastore etcds://HOST:PORT too",
            ),
            (
                [&etcd[..], &["--join", "s1:6443"]].concat(),
                "--join: it cannot be had with --datastore",
            ),
            (
                [&etcd[..], &["--raft-port", "2390"]].concat(),
                "--raft-port: it cannot be had with --datastore",
            ),
            (
                [&etcd[..], &["--etcd-listen", "127.0.0.1:2390"]].concat(),
                "--etcd-listen: it cannot be had with --datastore",
            ),
        ] {
            let error = resolve(&args).expect_err("refused").to_string();
            assert!(error.starts_with(want), "{error}");
        }
    }

    #[test]
    fn patience_with_nodes_is_a_setting() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("config.yaml");
        let resolve = |text: &str| {
            std::fs::write(&file, text).expect("written");
            resolve(&["--config", file.to_str().expect("text")])
        };
        let settings = resolve("nodeMonitorGracePeriod: 1m30s\nnodeEvictionRate: 1\ndefaultUnreachableTolerationSeconds: 30\n")
            .expect("resolves");
        assert_eq!(settings.node_life.grace, Duration::from_secs(90));
        assert_eq!(settings.default_tolerations.unreachable_seconds, 30);
        assert_eq!(settings.default_tolerations.not_ready_seconds, 300);
        for (text, want) in [
            (
                "nodeMonitorGracePeriod: 8s",
                "nodeMonitorGracePeriod 8s: nodes tell",
            ),
            (
                "nodeEvictionRate: -1",
                "nodeEvictionRate -1: give nodes per second",
            ),
            (
                "unhealthyZoneThreshold: 55",
                "unhealthyZoneThreshold 55: give a share",
            ),
            (
                "defaultNotReadyTolerationSeconds: -1",
                "defaultNotReadyTolerationSeconds -1: give seconds",
            ),
            (
                "dataPathMemory: 1Mi",
                "dataPathMemory: `1Mi`: give an amount",
            ),
            (
                "evictionHard: {nodefs.available: all}",
                "evictionHard: nodefs.available `all`: give an amount",
            ),
        ] {
            let error = resolve(text).expect_err("refused").to_string();
            assert!(error.starts_with(want), "{error}");
        }
        let error = resolve("nodeMonitorGracePeriod: soon")
            .expect_err("refused")
            .to_string();
        assert!(
            error.contains("`soon` is no length of time such as"),
            "{error}"
        );
    }

    #[test]
    fn clients_outside_are_forwarded_as_the_file_says() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("config.yaml");
        let resolve = |text: &str| {
            std::fs::write(&file, text).expect("written");
            resolve(&["--config", file.to_str().expect("text")])
        };
        let forwarding = |text: &str| resolve(text).expect("resolves").control_plane().forwarding;
        assert_eq!(forwarding("port: 6443"), Forwarding::Snat);
        assert_eq!(forwarding("forwarding: dsr"), Forwarding::Dsr);
        let error = resolve("forwarding: nat").expect_err("refused").to_string();
        assert!(error.contains("\"nat\" is not one of snat, dsr"), "{error}");
    }

    #[test]
    fn pods_may_be_connected_by_others() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("config.yaml");
        let resolve = |text: &str| {
            std::fs::write(&file, text).expect("written");
            resolve(&["--config", file.to_str().expect("text")])
        };
        let plugins = |text: &str| resolve(text).expect("resolves").pod_plugins;
        assert_eq!(plugins("podNetwork: pintle"), None);
        let plugins = plugins("podNetwork: cni\ncniConfDir: /x").expect("plugins");
        assert_eq!(plugins.networks, PathBuf::from("/x"));
        assert_eq!(plugins.folders, PLUGINS.map(PathBuf::from));
        let error = resolve("cniConfDir: /x").expect_err("refused").to_string();
        assert!(error.starts_with("podNetwork: cniConfDir and"), "{error}");
    }

    #[test]
    fn a_flag_wins_over_the_file() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("config.yaml");
        std::fs::write(&file, "port: 7443\nnodeName: from-file\netcdListen: http://127.0.0.1:2379\nregistries:\n  docker.io:\n    mirrors: [\"http://127.0.0.1:5000\"]\n")
            .expect("written");
        let file = file.to_str().expect("text");
        let settings = resolve(&["--config", file, "--port", "8443"]).expect("resolves");
        assert_eq!((settings.port, settings.node_name.as_str()), (8443, "n1"));
        assert_eq!(settings.registries["docker.io"], ["http://127.0.0.1:5000"]);
        std::fs::write(file, "nodeLabels: {node-role.kubernetes.io/db: \"\"}\n").expect("written");
        let error = resolve(&["--config", file])
            .expect_err("refused")
            .to_string();
        assert!(error.contains("node-role.kubernetes.io/db"), "{error}");
        let etcd = settings.etcd_listen.expect("from the file");
        assert_eq!(etcd.to_string(), "http://127.0.0.1:2379");
        std::fs::write(file, "prot: 1\n").expect("written");
        let error = resolve(&["--config", file])
            .expect_err("refused")
            .to_string();
        assert!(error.contains("prot"), "{error}");
    }
}
