//! Flags, config file and defaults become one [`Settings`], checked as a whole before
//! anything on the host is touched.
//!
//! `Settings` is also written to `DATA_DIR/instance.json`, so that `pintle down` knows what to
//! remove when no process is left to ask, and the next start has the [`stored`] identity.

mod audit;
mod authentication;
pub(crate) mod backup;
pub(crate) mod bind;
pub(crate) mod check;
mod cidr_text;
mod cri;
mod datastore;
mod dns;
mod file;
pub(crate) mod flags;
mod images;
mod kubeconfig;
mod paths;
#[cfg(test)]
pub(crate) mod reference;
mod resources;
pub(crate) mod source;
pub(crate) mod stored;
mod typo;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use pintle_agent::config::{PodPlugins, ResourceConfig, RuntimeHandlers, SysctlAllowlist};
use pintle_agent::image::ImageConfig;
use pintle_agent::node::taints::NodeTaints;
use pintle_agent::session::membership::Membership;
use pintle_control_plane::audit::AuditConfig;
use pintle_control_plane::backup::BackupConfig;
use pintle_control_plane::cidr::{CidrError, IpNet};
use pintle_control_plane::config::{Access, ClusterSpec};
use pintle_control_plane::joined::Joined;
use pintle_control_plane::{
    ClusterCidr, ControlPlaneConfig, DatastoreConfig, EtcdListen, Forwarding, JwtAuthenticators,
};
use pintle_datapath::dns::Nameserver;
use pintle_datapath::links::InterfaceSettings;
use pintle_util::atomic::{self, Durability};
use pintle_util::formats;
use pintle_volumes::local::Store;
use serde::{Deserialize, Serialize};

use crate::config::flags::{Agent, Up};
use crate::duration;
use crate::flags::Instance;
use datastore::datastore;
pub(crate) use file::ConfigFile;
use file::{duration_text, read_file};

/// What an instance is to its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Role {
    /// `pintle up`: control plane and node.
    #[default]
    Server,
    /// `pintle agent`: a node of a cluster that runs elsewhere.
    Agent,
    /// `pintle cri`: the runtime without a cluster.
    Cri,
}

/// Everything `pintle up` or `pintle agent` needs to know, complete and checked.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Settings {
    #[serde(default)]
    pub(crate) role: Role,
    pub(crate) data_dir: PathBuf,
    pub(crate) run_dir: PathBuf,
    pub(crate) kubeconfig: PathBuf,
    #[serde(skip)]
    pub(crate) kubeconfig_access: Option<Access>,
    pub(crate) bind: IpAddr,
    #[serde(default)]
    pub(crate) advertise: Option<IpAddr>,
    /// Advertised by a server that binds all addresses and names none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) detected_address: Option<IpAddr>,
    #[serde(default)]
    pub(crate) tls_sans: Vec<String>,
    #[serde(default)]
    pub(crate) node_certificate_life: Option<Duration>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) secrets_key_file: Option<PathBuf>,
    pub(crate) port: u16,
    pub(crate) node_name: String,
    pub(crate) node_ip: Option<IpAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) node_external_ip: Option<Ipv4Addr>,
    #[serde(skip)]
    pub(crate) interfaces: InterfaceSettings,
    /// 0 is off; `None` follows the cluster's `defaultKubeletPort`.
    #[serde(skip)]
    pub(crate) kubelet_port: Option<u16>,
    /// 0 is off, like `None`.
    #[serde(skip)]
    pub(crate) proxy_health_port: Option<u16>,
    pub(crate) node_labels: BTreeMap<String, String>,
    #[serde(skip)]
    pub(crate) node_taints: NodeTaints,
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
    pub(crate) seccomp_default: Option<bool>,
    /// Where pods' cgroups go and the Service programs attach; `None`: the root of cgroup v2.
    pub(crate) cgroup_parent: Option<PathBuf>,
    /// As configured; see [`Self::kubelet_dir`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) kubelet_dir: Option<PathBuf>,
    /// As configured; see [`Self::cdi_spec_dirs`].
    #[serde(skip)]
    pub(crate) cdi_spec_dirs: Option<Vec<PathBuf>>,
    /// As configured; see [`Self::log_dir`].
    #[serde(skip)]
    pub(crate) container_log_dir: Option<PathBuf>,
    /// As configured; see [`Self::watchdog_device`].
    #[serde(skip)]
    pub(crate) watchdog_device: Option<PathBuf>,
    /// As configured; see [`Self::static_pod_path`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) static_pod_path: Option<PathBuf>,
    /// As configured; see [`Self::addon_path`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) addon_path: Option<PathBuf>,
    /// Not saved: it may hold passwords.
    #[serde(skip)]
    pub(crate) images: ImageConfig,
    pub(crate) dns_upstreams: Vec<Nameserver>,
    /// CNI plugins that connect pods, in place of Pintle; pods know who has connected them.
    #[serde(skip)]
    pub(crate) pod_plugins: Option<PodPlugins>,
    #[serde(skip)]
    pub(crate) cni_bin_dirs: Vec<PathBuf>,
    #[serde(skip)]
    pub(crate) cni_chain: Option<PathBuf>,
    #[serde(skip)]
    pub(crate) runtime_handlers: RuntimeHandlers,
    /// Eviction, reserved resources and node shutdown.
    #[serde(skip)]
    pub(crate) resources: ResourceConfig,
    /// Bytes that the BPF maps may take when they are full.
    #[serde(skip)]
    pub(crate) data_path_memory: Option<u64>,
    /// The config file's values for the ClusterConfig; `None` without a file.
    #[serde(skip)]
    pub(crate) cluster: Option<ClusterSpec>,
    /// Those of the flags.
    #[serde(skip)]
    pub(crate) cluster_flags: ClusterSpec,
    /// How clients outside reach endpoints on other nodes, where a Service does not say it.
    #[serde(skip)]
    pub(crate) forwarding: Forwarding,
    #[serde(skip)]
    pub(crate) store_quota: Option<pintle_control_plane::QuotaSetting>,
    /// The OIDC issuers, as read at startup.
    #[serde(skip)]
    pub(crate) jwt: JwtAuthenticators,
    /// The audit log, with its policy as read at startup.
    #[serde(skip)]
    pub(crate) audit: Option<AuditConfig>,
    /// Saved for `pintle backup`. It holds no secrets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) backup: Option<BackupConfig>,
    /// The config file, as read at startup.
    #[serde(skip)]
    pub(crate) source: Option<source::Source>,
    #[serde(skip)]
    pub(crate) startup_files: Vec<source::StartupFile>,
    /// The last config file that the default instance has read, unless that is its [default](source::DEFAULT_FILE).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) other_file: Option<PathBuf>,
}

/// Why settings cannot be used. Each names the option to change.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("--config {path}: failed to read the file")]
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
    #[error("--config {path}: {field} is for servers only; agents receive it from the cluster")]
    ServerOnly { path: PathBuf, field: &'static str },
    #[error(transparent)]
    ControlPlane(#[from] pintle_control_plane::config::ConfigError),
    #[error(transparent)]
    Newer(#[from] formats::Newer),
    #[error("failed to read the host name; pass --node-name")]
    HostName(#[source] nix::errno::Errno),
    #[error("failed to write {path}")]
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
        stored: &stored::Stored,
    ) -> Result<Self, ConfigError> {
        let defaults = ControlPlaneConfig::default();
        let file = up.config.as_deref().map(read_file).transpose()?;
        let mut file = file.unwrap_or_default();
        bind::fill(&mut file, up, stored)?;
        stored.fill_server(&mut file, up, joined.is_some())?;
        let startup_files = source::StartupFile::all(&file);
        let cluster = up.config.is_some().then(|| file.cluster());
        let (datastore, kubeconfig_access) = (datastore(up, &file)?, file.kubeconfig_access()?);
        let (pod_plugins, cni_bin_dirs) = (file.pod_plugins()?, file.cni_bin_dirs()?);
        let cni_chain = file.cni_chain()?;
        let resources = file.resources()?;
        let images = file.images()?;
        let other_file = source::other_file(instance, &file);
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
            kubeconfig_access,
            bind: up.bind.or(file.bind).unwrap_or(defaults.bind),
            advertise: up.advertise.or(file.advertise),
            detected_address: None,
            tls_sans: [up.tls_sans.clone(), file.tls_sans.unwrap_or_default()].concat(),
            node_certificate_life: life.transpose()?,
            secrets_key_file: file.secrets_key_file,
            addon_path: file.addon_path,
            port: up.port.or(file.port).unwrap_or(defaults.port),
            node_name,
            node_ip: up.node_ip.or(file.node_ip),
            node_external_ip: up.node_external_ip.or(file.node_external_ip),
            kubelet_port: up.kubelet_port.or(file.kubelet_port),
            proxy_health_port: file.proxy_health_port,
            interfaces: InterfaceSettings {
                exclude: file.exclude_interfaces,
                close: file.close_interfaces,
                firewall: file.host_firewall,
                masquerade: file.masquerade,
                xdp: file.xdp,
            },
            node_labels: file.node_labels,
            node_taints: file.node_taints,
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
            seccomp_default: file.seccomp_default,
            resources,
            data_path_memory: data_path_memory(file.data_path_memory.as_deref())?,
            cgroup_parent: file.cgroup_parent,
            kubelet_dir: file.kubelet_dir,
            cdi_spec_dirs: file.cdi_spec_dirs,
            container_log_dir: file.container_log_dir,
            watchdog_device: file.watchdog_device,
            static_pod_path: file.static_pod_path,
            images,
            dns_upstreams: file.dns.upstreams,
            pod_plugins,
            cni_bin_dirs,
            cni_chain,
            runtime_handlers: file.runtime_handlers,
            cluster,
            cluster_flags: ClusterSpec {
                api_address: up.api_address,
                load_balancer_ranges: up.load_balancer_ranges.concat(),
                ..ClusterSpec::default()
            },
            forwarding: file.forwarding.unwrap_or_default(),
            store_quota: file.store_quota,
            jwt: authentication::load(file.authentication.as_deref())?,
            audit: file.audit.map(|audit| audit.resolve()).transpose()?,
            backup: file.backup.map(|it| it.resolve(instance)).transpose()?,
            source: file.source,
            startup_files,
            other_file,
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
                .map_err(|error: CidrError| ConfigError::Field {
                    field,
                    reason: error.to_string(),
                })
        };
        let defaults = ControlPlaneConfig::default();
        let (pod_plugins, cni_bin_dirs) = (file.pod_plugins()?, file.cni_bin_dirs()?);
        let cni_chain = file.cni_chain()?;
        let resources = file.resources()?;
        let images = file.images()?;
        let other_file = source::other_file(instance, &file);
        let settings = Self {
            role: Role::Agent,
            data_dir: absolute("data-dir", &instance.data_dir)?,
            run_dir: absolute("run-dir", &instance.run_dir)?,
            kubeconfig: PathBuf::new(),
            kubeconfig_access: None,
            bind: defaults.bind,
            advertise: None,
            detected_address: None,
            tls_sans: Vec::new(),
            node_certificate_life: None,
            secrets_key_file: None,
            addon_path: None,
            port: defaults.port,
            node_name: membership.node_name.clone(),
            node_ip: agent.node_ip.or(file.node_ip),
            node_external_ip: agent.node_external_ip.or(file.node_external_ip),
            kubelet_port: agent.kubelet_port.or(file.kubelet_port),
            proxy_health_port: file.proxy_health_port,
            interfaces: InterfaceSettings {
                exclude: file.exclude_interfaces,
                close: file.close_interfaces,
                firewall: file.host_firewall,
                masquerade: file.masquerade,
                xdp: file.xdp,
            },
            node_labels: file.node_labels,
            node_taints: file.node_taints,
            pod_cidr: cluster("podCidr", &membership.pod_cidr)?,
            service_cidr: cluster("serviceCidr", &membership.service_cidr)?,
            cluster_domain: membership.cluster_domain.clone(),
            etcd_listen: None,
            datastore: None,
            raft_port: None,
            raft_advertise: None,
            joined: None,
            cluster: None,
            cluster_flags: ClusterSpec::default(),
            forwarding: defaults.forwarding,
            store_quota: None,
            jwt: JwtAuthenticators::default(),
            audit: None,
            backup: None,
            source: file.source,
            startup_files: Vec::new(),
            other_file,
            pod_plugins,
            cni_bin_dirs,
            cni_chain,
            runtime_handlers: file.runtime_handlers,
            max_pods: file.max_pods.unwrap_or(110),
            pod_pids_limit: file.pod_pids_limit,
            allowed_sysctls: file.allowed_unsafe_sysctls,
            seccomp_default: file.seccomp_default,
            resources,
            data_path_memory: data_path_memory(file.data_path_memory.as_deref())?,
            cgroup_parent: file.cgroup_parent,
            kubelet_dir: file.kubelet_dir,
            cdi_spec_dirs: file.cdi_spec_dirs,
            container_log_dir: file.container_log_dir,
            watchdog_device: file.watchdog_device,
            static_pod_path: file.static_pod_path,
            images,
            dns_upstreams: file.dns.upstreams,
        };
        settings.control_plane().check()?;
        check::all(&settings)?;
        Ok(settings)
    }

    /// The load balancer CIDRs of the config file and the flags. The cluster may have others.
    pub(crate) fn load_balancer_ranges(&self) -> impl Iterator<Item = IpNet> {
        let specs = self.cluster.iter().chain([&self.cluster_flags]);
        specs.flat_map(ClusterSpec::load_balancer_cidrs)
    }

    /// Whether they name this one address, which may therefore be the machine's own.
    pub(crate) fn names_address(&self, cidr: IpNet) -> bool {
        let specs = self.cluster.iter().chain([&self.cluster_flags]);
        let mut singles = specs.flat_map(ClusterSpec::load_balancer_single_addresses);
        singles.any(|it| IpNet::from(it) == cidr)
    }

    /// The control plane's part of the settings.
    pub(crate) fn control_plane(&self) -> ControlPlaneConfig {
        let mut defaults = ControlPlaneConfig::default();
        defaults.startup.cluster_flags = self.cluster_flags.clone();
        ControlPlaneConfig {
            components: crate::components::REGISTRY.clone(),
            advertise: self.advertise,
            more_names: self.tls_sans.clone(),
            node_certificate_life: self
                .node_certificate_life
                .unwrap_or(defaults.node_certificate_life),
            approves_node_serving: self.kubelet_port.is_some_and(|port| port != 0),
            registries: Some(std::sync::Arc::new(images::OwnRegistries(
                self.images.clone(),
            ))),
            secrets_key_file: self.secrets_key_file.clone(),
            addon_path: Some(self.addon_path()),
            data_dir: self.data_dir.clone(),
            bind: self.bind,
            port: self.port,
            service_cidr: self.service_cidr,
            pod_cidr: self.pod_cidr,
            cluster: self.cluster.clone(),
            forwarding: self.forwarding,
            store_quota: self.store_quota,
            jwt: self.jwt.clone(),
            audit: self.audit.clone(),
            backup: self.backup.clone(),
            preallocated: Store::new(&self.data_dir).reserve().space_files().into(),
            cluster_domain: self.cluster_domain.clone(),
            node_name: self.node_name.clone(),
            kubeconfig: self.kubeconfig.clone(),
            kubeconfig_access: self.kubeconfig_access,
            etcd_listen: self.etcd_listen,
            write_out: Some(pintle_agent::sys::write_out),
            prioritize_thread: Some(pintle_agent::sys::prioritize_thread),
            #[cfg(feature = "jemalloc")]
            keep_memory: Some(pintle_agent::sys::keep_memory),
            #[cfg(not(feature = "jemalloc"))]
            keep_memory: None,
            commit: crate::version::commit(),
            datastore: self.datastore.clone(),
            raft_port: self.raft_port.unwrap_or(defaults.raft_port),
            raft_advertise: self.raft_advertise,
            raft_members: defaults.raft_members,
            startup: defaults.startup,
            joins: self.joined.as_ref().and_then(Joined::joins),
        }
    }

    fn check(&self) -> Result<(), ConfigError> {
        self.control_plane().check()?;
        check::all(self)?;
        if self.pod_cidr.v4.prefix_len() > 24 {
            return Err(ConfigError::Value {
                option: "pod-cidr",
                value: self.pod_cidr.to_string(),
                reason: "too small: each node is allocated a /24".to_owned(),
            });
        }
        if self.port == 0 {
            return Err(ConfigError::Value {
                option: "port",
                value: "0".to_owned(),
                reason: "expected a port from 1 to 65535".to_owned(),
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
                        reason: "because servers then coordinate through etcd instead of Raft",
                    }
                    .into(),
                );
            }
        }
        if self.raft_port == Some(0) {
            return Err(ConfigError::Value {
                option: "raft-port",
                value: "0".to_owned(),
                reason: "expected a port from 1 to 65535".to_owned(),
            });
        }
        if let Some(etcd) = self.etcd_listen
            && etcd.address.port() == 0
        {
            return Err(ConfigError::Value {
                option: "etcd-listen",
                value: etcd.to_string(),
                reason: "expected a port from 1 to 65535".to_owned(),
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
        // A restart must work on a full disk.
        if std::fs::read(&path).is_ok_and(|stored| stored == text) {
            return Ok(());
        }
        atomic::write(&path, &text, 0o666, Durability::Full).map_err(save)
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
        formats::INSTANCE.check_json(&text)?;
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
        reason: "because servers then join through etcd; start this server with --datastore only",
    }
    .into())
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
                "this server's cluster uses {}; omit the option",
                cluster.to_string()
            ),
        }),
        (_, Some(cluster)) => Ok(cluster),
        (Some(given), None) => Ok(given),
        (None, None) => Ok(default),
    }
}

fn data_path_memory(given: Option<&str>) -> Result<Option<u64>, ConfigError> {
    let bytes = given.map(pintle_datapath::service::parse_memory);
    bytes.transpose().map_err(|reason| ConfigError::Field {
        field: "dataPathMemory",
        reason,
    })
}

/// Where settings lie in the data directory.
pub(crate) const INSTANCE_FILE: &str = "instance.json";

/// The record of `pintle node promote` and `demote` in the data directory.
pub(crate) const ROLE_FILE: &str = "role.json";

/// Whether the data directory decides the role, whatever the command line says.
pub(crate) fn has_changed_role(data_dir: &Path) -> bool {
    data_dir.join(ROLE_FILE).exists()
}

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

#[cfg(test)]
pub(crate) mod tests;
