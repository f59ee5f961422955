//! What an operator decides about a control plane, and the checks that need no I/O.
//!
//! Watches and changes no state. [`crate::run`] reads it at start; every refusal names the
//! command-line option it is about.

mod quota;

pub use quota::{InvalidQuota, QuotaSetting};

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use pintle_datastore::{EtcdAddress, EtcdTls};
use pintle_etcd::EtcdListen;
use pintle_kube_types::balancing::Forwarding;
use pintle_kube_types::cidr::{self, IpNet, Ipv4Net};
use pintle_kube_types::cluster_config::{OutOfRange, Protections};
pub use pintle_kube_types::cluster_config::{Scoring, Spec as ClusterSpec};
use pintle_kube_types::cluster_dns::ClusterDns;
pub use pintle_kube_types::{dns_rules, load_balancer, pod_security};
use pintle_store::{KeepMemory, WriteOut};

use crate::cidr::ClusterCidr;

/// The port that etcd uses for the same.
const RAFT_PORT: u16 = 2380;

/// Settings of one control plane. [`Default`] is what `pintle up` uses.
///
/// [`Self::must_agree`] marks each field as the server's own, or as one that all servers need alike.
#[derive(Clone, Debug)]
pub struct ControlPlaneConfig {
    /// `--data-dir`; the control plane keeps its state in `control-plane/` below it.
    pub data_dir: PathBuf,
    /// `--bind`: where the API listens.
    pub bind: IpAddr,
    /// `--port`; 0 takes a free one.
    pub port: u16,
    /// `--advertise`: address pods and other nodes reach the API at; `None`: `bind`, or the
    /// node's pod gateway when `bind` is loopback or unspecified.
    pub advertise: Option<IpAddr>,
    /// `--tls-san` and whatever else the serving certificate must be valid for: DNS names or
    /// addresses.
    pub more_names: Vec<String>,
    /// `--raft-port`: where other servers reach this one's store, on the address of `bind`;
    /// bound only when there are other servers, or are to be. 0 takes a free one.
    pub raft_port: u16,
    /// `--raft-advertise`: address other servers reach that port at; `None`: that of the API,
    /// or `bind` when it is loopback.
    pub raft_advertise: Option<IpAddr>,
    /// The store waits to be added to the group of another server, instead of beginning a new
    /// cluster. Remembered in the data directory.
    pub joins: Option<Joins>,
    /// `--datastore`: the etcd that the cluster's state lies in; `None`: a store of its own.
    pub datastore: Option<DatastoreConfig>,
    /// `--service-cidr`.
    pub service_cidr: ClusterCidr,
    /// `--pod-cidr`.
    pub pod_cidr: ClusterCidr,
    /// The config file's values for the ClusterConfig; `None` without a file. Components read only the object.
    pub cluster: Option<ClusterSpec>,
    /// `forwarding`: how clients outside reach endpoints on other nodes, where a Service does not say it.
    pub forwarding: Forwarding,
    /// `storeQuota`; `None` follows the machine's memory and disk.
    pub store_quota: Option<QuotaSetting>,
    /// Receives `HOST:PORT` of the Raft members once the store is open, before the server waits for a quorum.
    pub raft_members: tokio::sync::watch::Sender<Vec<String>>,
    /// Shared with the process while the control plane is built.
    pub startup: crate::startup::Startup,
    /// `--cluster-domain`.
    pub cluster_domain: String,
    /// `--node-name`: the node this process also runs; it appears in the serving certificate.
    pub node_name: String,
    /// `--kubeconfig`: where the administrator's kubeconfig is written.
    pub kubeconfig: PathBuf,
    /// `kubeconfigMode` and `kubeconfigGroup`; `None`: only its owner may read it.
    pub kubeconfig_access: Option<Access>,
    /// `nodeCertificateLife`: how long the certificate of a node lives. It is renewed after
    /// three quarters of that.
    pub node_certificate_life: Duration,
    /// Nodes get serving certificates for their own names, also without `defaultKubeletPort`. On if the server has a `kubeletPort`.
    pub approves_node_serving: bool,
    /// For `imageSharing`; without them, nodes of this server pull only from registries.
    pub registries: Option<std::sync::Arc<dyn crate::images::Registries>>,
    /// `secretsKeyFile`: root keys for the encryption of Secrets; `None`: the CA's key is the root.
    pub secrets_key_file: Option<PathBuf>,
    /// `addonPath`: the directory of manifests that this server applies.
    pub addon_path: Option<PathBuf>,
    /// `authenticationConfigFile`: the OIDC issuers.
    pub jwt: crate::JwtAuthenticators,
    /// `audit`: the audit log.
    pub audit: Option<pintle_api::audit::AuditConfig>,
    /// `backup`; without it, local snapshots.
    pub backup: Option<pintle_backup::BackupConfig>,
    /// The files with which this machine's node holds space back from its volumes.
    pub preallocated: Vec<PathBuf>,
    /// `--etcd-listen`: where the etcd API is served; port 0 takes a free one.
    pub etcd_listen: Option<EtcdListen>,
    /// How the state is written to the disk before it is synced, which takes a call of the kernel's.
    pub write_out: Option<WriteOut>,
    /// How the allocator is told that this server is one of several.
    pub keep_memory: Option<KeepMemory>,
    /// Gives one of the store's threads a raised CPU and I/O priority, or the normal one.
    pub prioritize_thread: Option<fn(bool)>,
    /// The commit that `/version` reports; `None`: unknown.
    pub commit: Option<&'static str>,
    /// The components of this process.
    pub components: pintle_supervisor::Registry,
}

/// A server without this setting of the others cannot decrypt Secrets, so no flag waives it.
pub const SECRETS_KEY_FILE: &str = "secretsKeyFile";

impl ControlPlaneConfig {
    /// The settings that all servers must agree on and that are not at their defaults here, each as `KEY` or `KEY: VALUE`.
    /// A server without one would be a way around it. A join, a promotion and `pintle status` compare this list.
    pub fn must_agree(&self) -> Vec<String> {
        // No `..`: a new field does not compile until it is marked.
        let Self {
            // Must agree. The files that they name are each machine's own, and are not compared.
            audit,
            backup,
            forwarding,
            jwt,
            node_certificate_life: life,
            secrets_key_file,
            // The cluster has one value, and a start with another is refused or reported.
            cluster: _,
            cluster_domain: _,
            datastore: _,
            pod_cidr: _,
            port: _,
            service_cidr: _,
            // The server's own.
            addon_path: _,
            advertise: _,
            approves_node_serving: _,
            bind: _,
            commit: _,
            components: _,
            data_dir: _,
            etcd_listen: _,
            joins: _,
            keep_memory: _,
            kubeconfig: _,
            kubeconfig_access: _,
            more_names: _,
            node_name: _,
            preallocated: _,
            prioritize_thread: _,
            raft_advertise: _,
            raft_members: _,
            raft_port: _,
            registries: _,
            startup: _,
            store_quota: _,
            write_out: _,
        } = self;
        let mode = format!("forwarding: {}", forwarding.name());
        let ttl = format!(
            "nodeCertificateLife: {}",
            pintle_util::duration::show(*life)
        );
        let all = [
            ("audit", audit.is_some()),
            ("authenticationConfigFile", jwt.has_file()),
            ("backup", backup.is_some()),
            (mode.as_str(), *forwarding != Forwarding::default()),
            (ttl.as_str(), *life != NODE_CERTIFICATE_LIFE),
            (SECRETS_KEY_FILE, secrets_key_file.is_some()),
        ];
        let set = all.into_iter().filter(|(_, is_set)| *is_set);
        set.map(|(setting, _)| setting.to_owned()).collect()
    }

    /// What this server enforces until the ClusterConfig holds these settings.
    pub(crate) fn file_protections(&self) -> Protections {
        Protections::of_file(self.cluster.as_ref())
    }
}

/// Who may read the admin kubeconfig.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access {
    /// Its permission bits.
    pub mode: u32,
    /// Its group; `None`: that of the process.
    pub group: Option<u32>,
}

/// Life of a node's certificate unless the operator says otherwise.
const NODE_CERTIFICATE_LIFE: Duration = Duration::from_hours(365 * 24);
/// The least that leaves time to renew it.
const NODE_CERTIFICATE_LEAST: Duration = Duration::from_secs(20);

impl Default for ControlPlaneConfig {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("/var/lib/pintle"),
            bind: IpAddr::V4(Ipv4Addr::LOCALHOST),
            port: 6443,
            advertise: None,
            raft_port: RAFT_PORT,
            raft_advertise: None,
            joins: None,
            datastore: None,
            more_names: Vec::new(),
            service_cidr: Ipv4Net::new_assert([10, 96, 0, 0].into(), 16).into(),
            pod_cidr: Ipv4Net::new_assert([10, 244, 0, 0].into(), 16).into(),
            cluster: None,
            forwarding: Forwarding::default(),
            store_quota: None,
            raft_members: tokio::sync::watch::Sender::default(),
            startup: crate::startup::Startup::default(),
            cluster_domain: "cluster.local".to_owned(),
            node_name: "localhost".to_owned(),
            kubeconfig: PathBuf::from("/etc/pintle/admin.kubeconfig"),
            kubeconfig_access: None,
            node_certificate_life: NODE_CERTIFICATE_LIFE,
            approves_node_serving: false,
            registries: None,
            secrets_key_file: None,
            addon_path: None,
            jwt: crate::JwtAuthenticators::default(),
            audit: None,
            backup: None,
            preallocated: Vec::new(),
            etcd_listen: None,
            write_out: None,
            keep_memory: None,
            prioritize_thread: None,
            commit: None,
            components: pintle_supervisor::Registry::default(),
        }
    }
}

/// `--datastore` and the options about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatastoreConfig {
    /// Which etcd.
    pub address: EtcdAddress,
    /// What it is reached with, for an address that wants TLS.
    pub tls: Option<EtcdTls>,
}

/// The group that a new server joins, and as whom: what [`ControlPlane::add_member`] of one of
/// its servers answered.
///
/// [`ControlPlane::add_member`]: crate::ControlPlane::add_member
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joins {
    /// The cluster.
    pub cluster_id: String,
    /// The id of this server within the group.
    pub member_id: u64,
}

/// A setting that cannot work, with the option that carries it.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ConfigError {
    /// The range leaves no room for what must live in it.
    #[error("{option} {value}: the CIDR is too small: expected at least {needed} addresses")]
    RangeTooSmall {
        /// The option's name with its dashes.
        option: &'static str,
        /// What was given.
        value: IpNet,
        /// Least number of addresses.
        needed: u128,
    },
    /// Two ranges share addresses.
    #[error(
        "{service} overlaps {pod}; change one of them: the defaults are 10.96.0.0/16 for Services and 10.244.0.0/16 for pods"
    )]
    Overlap {
        /// Service range.
        service: GivenRange,
        /// Pod range.
        pod: GivenRange,
    },
    /// Only pods, or only Services, would have IPv6 addresses.
    #[error(
        "--pod-cidr {pod} and --service-cidr {service}: only one has an IPv6 CIDR; set one in both, or in neither"
    )]
    OneDualStack {
        /// Service ranges.
        service: ClusterCidr,
        /// Pod ranges.
        pod: ClusterCidr,
    },
    /// Nodes could not all have a share.
    #[error(
        "--pod-cidr {value}: the IPv6 CIDR is too small to allocate a /64 for each IPv4 /{mask}; use a /{least} or larger"
    )]
    TooFewShares {
        /// What was given.
        value: IpNet,
        /// Prefix length of a node's share of IPv4.
        mask: u8,
        /// Longest prefix that will do.
        least: u8,
    },
    /// Not a DNS domain.
    #[error("--cluster-domain {value}: not a lowercase DNS domain such as cluster.local")]
    ClusterDomain {
        /// What was given.
        value: String,
    },
    /// Neither a name nor an address.
    #[error("--tls-san {value}: neither a lowercase DNS name nor an address")]
    ServingName {
        /// What was given.
        value: String,
    },
    /// Pools with an address in common.
    #[error("loadBalancerPools: {0}")]
    LoadBalancerPools(load_balancer::Overlap),
    /// Addresses that are in use already.
    #[error(
        "loadBalancerRanges {value}: overlaps {own}; use unused addresses on the nodes' subnet"
    )]
    LoadBalancerRange {
        /// What was given.
        value: IpNet,
        /// The other range.
        own: GivenRange,
    },
    /// The API's virtual IP is in a CIDR of the cluster.
    #[error("apiAddress {0}: is in {1}; use an unused address on the servers' subnet")]
    ApiAddress(IpAddr, GivenRange),
    /// Not an address others can reach.
    #[error("--advertise {value}: not an address that other machines can reach")]
    Advertise {
        /// What was given.
        value: IpAddr,
    },
    /// Something that there is only where the cluster keeps its state itself.
    #[error("{option}: cannot be used with --datastore, {reason}")]
    NotWithDatastore {
        /// The option.
        option: &'static str,
        /// Why not, and what to do instead.
        reason: &'static str,
    },
    /// Too short or too long.
    #[error("nodeCertificateLife {value:?}: expected {NODE_CERTIFICATE_LEAST:?} to 365 days")]
    NodeCertificateLife {
        /// What was given.
        value: Duration,
    },
    /// A setting about failing nodes that makes no sense.
    #[error(transparent)]
    NodeLife(OutOfRange),
    /// Not usable as a Node's name.
    #[error("--node-name {value}: not a lowercase DNS subdomain (a-z, 0-9, `-` and `.`)")]
    NodeName {
        /// What was given.
        value: String,
    },
}

impl ControlPlaneConfig {
    /// Checks everything that can be checked without touching the machine.
    pub fn check(&self) -> Result<(), ConfigError> {
        self.check_families()?;
        // 20 = the first service address and the DNS service at the tenth, with some to spare.
        for (option, ranges, needed) in [
            ("--service-cidr", self.service_cidr, 16),
            ("--pod-cidr", self.pod_cidr, 8),
        ] {
            if let Some(value) = ranges.iter().find(|range| cidr::size(*range) < needed) {
                return Err(ConfigError::RangeTooSmall {
                    option,
                    value,
                    needed,
                });
            }
        }
        let services = GivenRange::all("--service-cidr", self.service_cidr);
        let pods = GivenRange::all("--pod-cidr", self.pod_cidr);
        for service in services.clone() {
            let overlaps = |pod: &GivenRange| cidr::overlaps(pod.range, service.range);
            if let Some(pod) = pods.clone().find(overlaps) {
                return Err(ConfigError::Overlap { service, pod });
            }
        }
        let specs = || self.cluster.iter().chain([&self.startup.cluster_flags]);
        for address in specs().filter_map(|it| it.api_address) {
            let mut cidrs = services.clone().chain(pods.clone());
            if let Some(own) = cidrs.find(|own| own.range.contains(&address)) {
                return Err(ConfigError::ApiAddress(address, own));
            }
        }
        if let Some(overlap) = specs().find_map(|it| load_balancer::overlap(&it.pools())) {
            return Err(ConfigError::LoadBalancerPools(overlap));
        }
        for value in specs().flat_map(ClusterSpec::load_balancer_cidrs) {
            let mut others = services.clone().chain(pods.clone());
            if let Some(own) = others.find(|own| cidr::overlaps(own.range, value)) {
                return Err(ConfigError::LoadBalancerRange { value, own });
            }
        }
        if !is_dns_subdomain(&self.cluster_domain) {
            return Err(ConfigError::ClusterDomain {
                value: self.cluster_domain.clone(),
            });
        }
        if !is_dns_subdomain(&self.node_name) {
            return Err(ConfigError::NodeName {
                value: self.node_name.clone(),
            });
        }
        let is_name = |name: &String| name.parse::<IpAddr>().is_ok() || is_dns_subdomain(name);
        if let Some(value) = self.more_names.iter().find(|name| !is_name(name)) {
            return Err(ConfigError::ServingName {
                value: value.clone(),
            });
        }
        if let Some(value) = self.advertise
            && value.is_unspecified()
        {
            return Err(ConfigError::Advertise { value });
        }
        if self.datastore.is_some() {
            let refuse = |option, reason| Err(ConfigError::NotWithDatastore { option, reason });
            if self.backup.is_some() {
                return refuse("backup", "whose data `etcdctl snapshot save` backs up");
            }
            if self.etcd_listen.is_some() {
                return refuse(
                    "--etcd-listen",
                    "because clients can use that etcd directly",
                );
            }
            if self.joins.is_some() {
                return refuse(
                    "--join",
                    "because servers then share state only through etcd",
                );
            }
        }
        let life = self.node_certificate_life;
        if life < NODE_CERTIFICATE_LEAST || life > NODE_CERTIFICATE_LIFE {
            return Err(ConfigError::NodeCertificateLife { value: life });
        }
        let error = specs().flat_map(ClusterSpec::out_of_range).next();
        error.map_or(Ok(()), |error| Err(ConfigError::NodeLife(error)))
    }

    fn check_families(&self) -> Result<(), ConfigError> {
        let (service, pod) = (self.service_cidr, self.pod_cidr);
        if service.v6.is_some() != pod.v6.is_some() {
            return Err(ConfigError::OneDualStack { service, pod });
        }
        let mask = self.node_cidr_mask();
        let least = NODE_SHARE_6 - (mask - pod.v4.prefix_len());
        match pod.v6.map(IpNet::V6).filter(|v6| v6.prefix_len() > least) {
            Some(value) => Err(ConfigError::TooFewShares { value, mask, least }),
            None => Ok(()),
        }
    }

    /// The `kubernetes` Service's address: the first of the service range.
    pub fn api_service_address(&self) -> IpAddr {
        self.service_cidr.nth(1)
    }

    /// The cluster DNS address: the tenth of the service range.
    pub fn cluster_dns(&self) -> IpAddr {
        self.service_cidr.nth(10)
    }

    /// Cluster DNS as a peer of NetworkPolicies.
    pub(crate) fn dns_peer(&self) -> ClusterDns {
        ClusterDns {
            address: self.cluster_dns(),
            pods: self.pod_cidr.v4.into(),
        }
    }

    /// The pod gateway of this process's node: the first address of the first node's PodCIDR.
    pub fn pod_gateway(&self) -> IpAddr {
        self.pod_cidr.nth(1)
    }

    /// The first node's PodCIDR, which has the [gateway](Self::pod_gateway).
    pub(crate) fn first_pod_cidr(&self) -> Ipv4Net {
        Ipv4Net::new_assert(self.pod_cidr.v4.network(), self.node_cidr_mask())
    }

    /// Prefix length of one node's share of the pod range.
    pub fn node_cidr_mask(&self) -> u8 {
        self.pod_cidr.v4.prefix_len().max(24)
    }

    /// Whether pods need a listener of their own because `bind` is not reachable for them.
    pub fn needs_gateway_listener(&self) -> bool {
        self.bind.is_loopback()
    }

    /// The address in the `kubernetes` Service's endpoints.
    pub fn advertise_address(&self) -> IpAddr {
        self.advertise
            .unwrap_or(if self.bind.is_loopback() || self.bind.is_unspecified() {
                self.pod_gateway()
            } else {
                self.bind
            })
    }

    /// Where other machines reach the API, given the port that was bound.
    pub fn public_endpoint(&self, port: u16) -> SocketAddr {
        if self.is_loopback_only() {
            self.local_endpoint(port)
        } else {
            SocketAddr::new(self.advertise_address(), port)
        }
    }

    /// Whether no other machine can reach the API.
    pub fn is_loopback_only(&self) -> bool {
        self.bind.is_loopback()
    }

    /// The address other servers reach this one's store at.
    pub fn raft_address(&self) -> IpAddr {
        self.raft_advertise.unwrap_or(if self.bind.is_loopback() {
            self.bind
        } else {
            self.advertise_address()
        })
    }

    /// Host and port for clients on this machine, given the port that was bound.
    pub fn local_endpoint(&self, port: u16) -> SocketAddr {
        let address = match self.bind {
            IpAddr::V4(v4) if v4.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
            IpAddr::V6(v6) if v6.is_unspecified() => IpAddr::V6(Ipv6Addr::LOCALHOST),
            other => other,
        };
        SocketAddr::new(address, port)
    }

    /// Directory of everything the control plane keeps.
    pub fn state_dir(&self) -> PathBuf {
        self.data_dir.join("control-plane")
    }
}

/// A range of the cluster and the option that it is from. As text, `--pod-cidr 10.1.0.0/16`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GivenRange {
    /// The option's name with its dashes.
    pub option: &'static str,
    /// The range.
    pub range: IpNet,
}

impl GivenRange {
    /// Those of an option.
    pub fn all(option: &'static str, ranges: ClusterCidr) -> impl Iterator<Item = Self> + Clone {
        ranges.iter().map(move |range| Self { option, range })
    }
}

impl std::fmt::Display for GivenRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let usual = ControlPlaneConfig::default();
        let usual = match self.option {
            "--pod-cidr" => Some(usual.pod_cidr.v4.into()),
            "--service-cidr" => Some(usual.service_cidr.v4.into()),
            _ => None,
        };
        // Nobody need have written it.
        let origin = if usual == Some(self.range) {
            " (the default)"
        } else {
            ""
        };
        write!(f, "{} {}{origin}", self.option, self.range)
    }
}

/// Prefix length of one node's share of the pods' IPv6 range.
const NODE_SHARE_6: u8 = 64;

/// RFC 1123 subdomain in lower case, at most 253 bytes.
pub(crate) fn is_dns_subdomain(text: &str) -> bool {
    text.len() <= 253
        && text.split('.').all(|label| {
            !label.is_empty()
                && label.len() <= 63
                && !label.starts_with('-')
                && !label.ends_with('-')
                && label
                    .bytes()
                    .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn well_known_addresses_come_from_the_ranges() {
        let config = ControlPlaneConfig::default();
        config.check().unwrap();
        assert_eq!(config.api_service_address().to_string(), "10.96.0.1");
        assert_eq!(config.cluster_dns().to_string(), "10.96.0.10");
        assert_eq!(config.advertise_address().to_string(), "10.244.0.1");
        assert!(config.needs_gateway_listener());
    }

    #[test]
    fn a_cluster_has_ipv6_beside_ipv4_and_for_both_pods_and_services() {
        let checked = |pods: &str, services: &str| {
            let config = ControlPlaneConfig {
                pod_cidr: pods.parse().unwrap(),
                service_cidr: services.parse().unwrap(),
                ..ControlPlaneConfig::default()
            };
            config.check().map_err(|error| error.to_string())
        };
        let (pods, services) = ("10.244.0.0/16,fd00:244::/48", "10.96.0.0/16,fd00:96::/108");
        assert_eq!(checked(pods, services), Ok(()));
        assert_eq!(pods.parse::<ClusterCidr>().unwrap().to_string(), pods);
        let refused = |pods, services| checked(pods, services).unwrap_err();
        assert!(refused(pods, "10.96.0.0/16").contains("neither"));
        assert!(refused("10.244.0.0/16,fd00:244::/60", services).contains("a /56"));
        assert!(refused("10.244.0.0/16,fd00::/16", services).contains("overlaps"));
    }

    #[test]
    fn refusals_name_the_option() {
        let config = ControlPlaneConfig {
            service_cidr: Ipv4Net::new_assert([10, 244, 8, 0].into(), 24).into(),
            ..ControlPlaneConfig::default()
        };
        assert_eq!(
            config.check().unwrap_err().to_string(),
            "--service-cidr 10.244.8.0/24 overlaps --pod-cidr 10.244.0.0/16 (the default); change \
             one of them: the defaults are 10.96.0.0/16 for Services and 10.244.0.0/16 for pods"
        );
        let config = ControlPlaneConfig {
            cluster: Some(ClusterSpec {
                load_balancer_ranges: vec![IpNet::new_assert([10, 96, 8, 0].into(), 24)],
                ..ClusterSpec::default()
            }),
            ..ControlPlaneConfig::default()
        };
        assert!(
            config.check().unwrap_err().to_string().starts_with(
                "loadBalancerRanges 10.96.8.0/24: overlaps --service-cidr 10.96.0.0/16"
            )
        );
        let config = ControlPlaneConfig {
            node_name: "Bad_Name".to_owned(),
            ..ControlPlaneConfig::default()
        };
        assert!(
            config
                .check()
                .unwrap_err()
                .to_string()
                .starts_with("--node-name Bad_Name")
        );
    }
}
