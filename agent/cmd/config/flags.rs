//! The flags of the commands that run a node. [`Settings`](super::Settings) merges them with the configuration file.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use clap::Args;
use pintle_control_plane::cidr::{self, Pool};
use pintle_control_plane::{ClusterCidr, EtcdAddress, EtcdListen};

// The headings of `--help`, which has them in the order of the fields.
const JOIN: &str = "Joining a cluster";
const API: &str = "API server";
const NODE: &str = "Node";
const NETWORK: &str = "Cluster network";
const STORE: &str = "Datastore";

/// `pintle up`. A flag wins over the config file, then come the stored identity and the default.
#[derive(Debug, Default, PartialEq, Args)]
pub(crate) struct Up {
    /// Configuration file (YAML); see docs/configuration.md [default: /etc/pintle/config.yaml, with the default --run-dir]
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Run in the background; return when the node is Ready
    #[arg(long)]
    pub(crate) detach: bool,
    /// Start and enable pintle.service with these flags; return when the node is Ready
    ///
    /// Later starts keep the name, addresses and CIDRs. Other settings belong in
    /// /etc/pintle/config.yaml.
    #[arg(long, conflicts_with_all = [
        "detach", "config", "kubeconfig", "kubelet_port", "etcd_listen",
        "datastore", "datastore_ca", "datastore_cert", "datastore_key",
    ])]
    pub(crate) systemd: bool,
    /// Drop the stored addresses, ports and TLS SANs, and accept a new node name, API port, CIDR or cluster domain
    ///
    /// Without it, those of the last start apply wherever flags and the config file give none.
    #[arg(long)]
    pub(crate) reconfigure: bool,
    /// Join an existing cluster as an additional server, via this server
    #[arg(long, help_heading = JOIN, value_name = "HOST:PORT")]
    pub(crate) join: Option<String>,
    /// Join token from `pintle token create --role server`; as a flag, it shows in the
    /// process list for a moment
    #[arg(
        long, help_heading = JOIN,
        value_name = "TOKEN",
        env = "PINTLE_TOKEN",
        hide_env_values = true
    )]
    pub(crate) token: Option<String>,
    /// Address the API listens on [default: 127.0.0.1]
    ///
    /// For a multi-node cluster, use an address that the other machines can reach, or 0.0.0.0 for
    /// all addresses. With --api-address or --join, the default is this machine's address on that
    /// network.
    #[arg(long, help_heading = API, value_name = "ADDR")]
    pub(crate) bind: Option<IpAddr>,
    /// Port the API listens on [default: 6443]
    #[arg(long, help_heading = API, value_name = "PORT")]
    pub(crate) port: Option<u16>,
    /// API address advertised to nodes and pods [default: --bind, or the node IP if that is
    /// 0.0.0.0]
    #[arg(long, help_heading = API, value_name = "ADDR")]
    pub(crate) advertise: Option<IpAddr>,
    /// Virtual IP of the API: an unused IPv4 address on the servers' subnet
    ///
    /// A healthy server announces it, and certificates and kubeconfigs name it. Sets the cluster's
    /// apiAddress, so other servers and later starts do not need the flag.
    #[arg(long, help_heading = API, value_name = "ADDR")]
    pub(crate) api_address: Option<IpAddr>,
    /// Additional subject alternative name (DNS or IP) for the API certificate; may be repeated
    #[arg(long = "tls-san", help_heading = API, value_name = "NAME")]
    pub(crate) tls_sans: Vec<String>,
    /// Where to write the administrator's kubeconfig [default: /etc/pintle/admin.kubeconfig]
    #[arg(long, help_heading = API, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// Name of this node [default: the host name]
    #[arg(long, help_heading = NODE, value_name = "NAME")]
    pub(crate) node_name: Option<String>,
    /// IP address of this node [default: --bind, else the source address of the default route]
    #[arg(long, help_heading = NODE, value_name = "ADDR")]
    pub(crate) node_ip: Option<IpAddr>,
    /// Public IPv4 address of this node, if it is behind NAT; other nodes send VXLAN and WireGuard there
    #[arg(long, help_heading = NODE, value_name = "ADDR")]
    pub(crate) node_external_ip: Option<Ipv4Addr>,
    /// Serve the node's metrics and stats over HTTPS on this port, usually 10250 [default: off]
    #[arg(long, help_heading = NODE, value_name = "PORT")]
    pub(crate) kubelet_port: Option<u16>,
    /// Pod CIDR; each node is allocated a /24 [default: 10.244.0.0/16]
    ///
    /// For dual stack, append an IPv6 CIDR (a /64 per node): 10.244.0.0/16,fd00:244::/48
    #[arg(long, help_heading = NETWORK, value_name = "CIDR[,CIDR]")]
    pub(crate) pod_cidr: Option<ClusterCidr>,
    /// Service CIDR [default: 10.96.0.0/16]
    ///
    /// For dual stack, append an IPv6 CIDR: 10.96.0.0/16,fd00:96::/108
    #[arg(long, help_heading = NETWORK, value_name = "CIDR[,CIDR]")]
    pub(crate) service_cidr: Option<ClusterCidr>,
    /// Cluster DNS domain [default: cluster.local]
    #[arg(long, help_heading = NETWORK, value_name = "DOMAIN")]
    pub(crate) cluster_domain: Option<String>,
    /// Unused addresses on the nodes' subnet for LoadBalancer Services; may be repeated
    ///
    /// Replaces the cluster's loadBalancerRanges, so other servers and later starts do not need
    /// the flag.
    #[arg(long = "load-balancer-range", help_heading = NETWORK, value_name = "CIDR|FIRST-LAST", value_parser = cidr::parse_pool)]
    pub(crate) load_balancer_ranges: Vec<Pool>,
    /// Port for Raft traffic between servers; closed on a single server [default: 2380]
    #[arg(long, help_heading = STORE, value_name = "PORT")]
    pub(crate) raft_port: Option<u16>,
    /// Raft address advertised to other servers [default: the API's advertised address]
    #[arg(long, help_heading = STORE, value_name = "ADDR")]
    pub(crate) raft_advertise: Option<IpAddr>,
    /// Serve the etcd v3 API on this address [default: disabled]
    ///
    /// Clients need a certificate in the group system:masters. http://127.0.0.1:PORT serves all
    /// local users without TLS or authentication.
    #[arg(long, help_heading = STORE, value_name = "[https://]ADDR:PORT")]
    pub(crate) etcd_listen: Option<EtcdListen>,
    /// Store cluster state in an external etcd v3 instead of the built-in store [default key
    /// prefix: /pintle]
    ///
    /// Use etcds:// for TLS. All machines started with the same URL are servers of one cluster,
    /// without --join. The cluster's private keys are stored under PREFIX, so read access to it
    /// grants full control of the cluster. Use etcd's tools for backups and membership:
    /// `etcdctl snapshot save`, `etcdctl member list`.
    #[arg(long, help_heading = STORE, value_name = "etcd://HOST:PORT[,HOST:PORT...][/PREFIX]")]
    pub(crate) datastore: Option<EtcdAddress>,
    /// CA bundle (PEM) used to verify the servers of an etcds:// datastore
    #[arg(long, help_heading = STORE, value_name = "FILE")]
    pub(crate) datastore_ca: Option<PathBuf>,
    /// Client certificate (PEM) for the datastore; requires --datastore-key
    #[arg(long, help_heading = STORE, value_name = "FILE")]
    pub(crate) datastore_cert: Option<PathBuf>,
    /// Private key (PEM) for --datastore-cert
    #[arg(long, help_heading = STORE, value_name = "FILE")]
    pub(crate) datastore_key: Option<PathBuf>,
}

/// `pintle agent`.
#[derive(Debug, Default, Args)]
pub(crate) struct Agent {
    /// Configuration file (YAML); see docs/configuration.md [default: /etc/pintle/config.yaml, with the default --run-dir]
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Run in the background; return when the node is Ready
    #[arg(long)]
    pub(crate) detach: bool,
    /// Start and enable pintle-agent.service with these flags; return when the node is Ready
    ///
    /// Later starts keep the name and addresses. Other settings belong in /etc/pintle/config.yaml.
    #[arg(long, conflicts_with_all = ["detach", "config", "kubelet_port"])]
    pub(crate) systemd: bool,
    /// Drop the stored --node-ip and --node-external-ip, which otherwise apply when none is given
    #[arg(long)]
    pub(crate) reconfigure: bool,
    /// Server to join; on a node that has already joined, the server's new address
    #[arg(long, help_heading = JOIN, value_name = "HOST:PORT")]
    pub(crate) join: Option<String>,
    /// Join token; as a flag, it shows in the process list for a moment
    #[arg(
        long, help_heading = JOIN,
        value_name = "TOKEN",
        env = "PINTLE_TOKEN",
        hide_env_values = true
    )]
    pub(crate) token: Option<String>,
    /// Name of this node [default: the host name]
    #[arg(long, help_heading = NODE, value_name = "NAME")]
    pub(crate) node_name: Option<String>,
    /// IP address of this node [default: the source address of the route to the server]
    #[arg(long, help_heading = NODE, value_name = "ADDR")]
    pub(crate) node_ip: Option<IpAddr>,
    /// Public IPv4 address of this node, if it is behind NAT; other nodes send VXLAN and WireGuard there
    #[arg(long, help_heading = NODE, value_name = "ADDR")]
    pub(crate) node_external_ip: Option<Ipv4Addr>,
    /// Serve the node's metrics and stats over HTTPS on this port, usually 10250 [default: off]
    #[arg(long, help_heading = NODE, value_name = "PORT")]
    pub(crate) kubelet_port: Option<u16>,
}

/// The flags of `pintle cri`.
#[derive(Debug, Args)]
pub(crate) struct Cri {
    /// IPv4 CIDR from which sandboxes get their addresses [default: 10.88.0.0/24]
    #[arg(long, value_name = "CIDR", value_parser = cidr::parse)]
    pub(crate) pod_cidr: Option<pintle_control_plane::cidr::IpNet>,
    /// Configuration file (YAML) with registries and the pod network; see docs/runtime.md
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Run in the background; return when the network is ready
    #[arg(long)]
    pub(crate) detach: bool,
}
