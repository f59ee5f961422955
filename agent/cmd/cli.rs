//! The command line, as types. What each command does is in the module of its name; this one
//! only says what can be typed and teaches it through `--help`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use pintle_control_plane::{ClusterCidr, EtcdAddress, EtcdListen};

use crate::duration;

/// Kubernetes as one program: control plane and node for bare-metal Linux.
#[derive(Debug, Parser)]
#[command(
    name = "pintle",
    version,
    max_term_width = 100,
    after_help = "Start here:\n  \
        pintle up                                  start a single-node cluster (as root)\n  \
        export KUBECONFIG=/etc/pintle/admin.kubeconfig\n  \
        kubectl apply -f web.yaml                  in another terminal\n  \
        pintle status                              check its health\n\n\
        To add nodes, start with `pintle up --bind ADDR`, then run `pintle token create`, which\n\
        prints the join command. Use `--role server` to add a server."
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) instance: Instance,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Where the data are unless somebody says otherwise.
pub(crate) const DATA_DIR: &str = "/var/lib/pintle";
/// Where sockets are unless somebody says otherwise.
pub(crate) const RUN_DIR: &str = "/run/pintle";

/// Which instance a command speaks of: several may run on one machine.
#[derive(Clone, Debug, Args)]
pub(crate) struct Instance {
    /// Directory for persistent state
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        default_value = DATA_DIR,
        env = "PINTLE_DATA_DIR"
    )]
    pub(crate) data_dir: PathBuf,
    /// Directory for sockets and other runtime state; identifies the instance
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        default_value = RUN_DIR,
        env = "PINTLE_RUN_DIR"
    )]
    pub(crate) run_dir: PathBuf,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a server: the control plane and this machine's node
    ///
    /// With --join and --token, join an existing cluster as an additional server. Later starts need
    /// neither. Three servers tolerate one failure, five tolerate two.
    ///
    /// Runs in the foreground and prints `ready` when the node is Ready. Stop it with Ctrl-C or
    /// SIGTERM: pods keep running, and the next `pintle up` adopts them. `pintle down` stops them.
    #[command(visible_alias = "server")]
    Up(Box<Up>),
    /// Start a worker node of an existing cluster
    ///
    /// The first start needs --join and --token, which `pintle token create` prints on a server.
    /// Like `pintle up`, it runs in the foreground, prints `ready`, and leaves pods running when it
    /// exits. `down`, `reset`, `status` and `image` work as on a server.
    Agent(Box<Agent>),
    /// Serve the container runtime alone, over CRI, without a cluster
    ///
    /// The endpoint is RUN_DIR/cri.sock, which every node of a cluster serves too. Like
    /// `pintle up`, it runs in the foreground, prints `ready`, and leaves sandboxes running when it
    /// exits. `down`, `reset`, `status` and `image` work as on a node.
    Cri(crate::cri::Cri),
    /// Stop the node and its pods and clean up the host; keep the data directory
    Down,
    /// Run `down`, then delete the data directory, including any cluster state and volumes in it
    Reset {
        /// Skip the confirmation prompt
        #[arg(long, short = 'y')]
        yes: bool,
    },
    Why(crate::why::Why),
    /// Show component health, suggested fixes and this node's pods
    Status {
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Show how far a workload's rollout has come, and how long each step took
    ///
    /// The steps are STORED, ReplicaSet, Pods, BOUND, RUNNING, Ready and REACHABLE, each with the
    /// component that acts, its cause and its time since the write that started the rollout. Uses
    /// the API with the caller's permissions, so it needs no root and works from any machine.
    #[command(after_help = "Examples:\n  \
        pintle journey deploy/web-api\n  \
        pintle journey statefulset db -n shop --follow --timeout 5m\n  \
        pintle journey pod/web-api-5d4f-x2 -o json")]
    Journey(crate::journey::JourneyArgs),
    /// Save, verify and restore cluster snapshots
    ///
    /// A snapshot contains all API objects and the cluster's private keys (the CA and the service
    /// account signing key), so existing credentials stay valid after a restore. It is not
    /// encrypted: store it as a secret. It contains no images or volume data.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Import, pull, list and remove this node's container images
    #[command(subcommand)]
    Image(ImageCommand),
    /// Inspect this node's data path: Services, connections, policies and drops
    ///
    /// Reads the pinned BPF maps, so it works while the agent is down, except with --follow.
    #[command(
        subcommand,
        after_help = "To debug a connection, run on the client pod's node:\n  \
            pintle net trace default/client web         a Service, by name\n  \
            pintle net trace client 10.244.1.7:5432     an address and a port\n  \
            pintle net drops --follow                   stream drops\n  \
            pintle net flows --follow client            stream a pod's connections and their backends"
    )]
    Net(NetCommand),
    /// Serve a read-only web page that shows the cluster live
    ///
    /// It shows workloads with their journeys and problems, logs, Events, nodes and a map of
    /// Services. Listens on loopback only, and prints a link that signs one browser in. Uses the API
    /// with the caller's permissions, so it needs no root and works from any machine.
    #[command(after_help = "Examples:\n  \
        pintle ui\n  \
        pintle ui --context staging -n shop\n  \
        ssh -t -L 8800:127.0.0.1:8800 SERVER sudo pintle ui --port 8800")]
    Ui(crate::ui::Ui),
    /// List and remove servers, or recover from quorum loss
    #[command(subcommand)]
    Member(MemberCommand),
    /// Show or change how Secrets are encrypted at rest
    #[command(subcommand)]
    Secrets(crate::secrets::SecretsCommand),
    /// Create, list and revoke join tokens
    #[command(subcommand)]
    Token(TokenCommand),
    /// Connect containers of other runtimes to the pod network, as a CNI plugin
    ///
    /// `pintle cni install` installs the plugin `pintle-cni` and the network `pintle` for
    /// containerd, CRI-O, Podman and other runtimes that support CNI 0.3.1 to 1.1.0. Their
    /// containers get addresses from this node's pod CIDR and can communicate with pods and
    /// Services. They stay connected while Pintle restarts.
    ///
    /// Without a subcommand this is the plugin itself, which a runtime calls with CNI_COMMAND in
    /// the environment and the network configuration on standard input.
    Cni {
        #[command(subcommand)]
        command: Option<CniCommand>,
    },
    /// Print a kubeconfig with a new client certificate for a user
    ///
    /// Members of system:masters have full access; other users need RBAC role bindings. A
    /// certificate cannot be revoked, so keep --ttl short.
    Kubeconfig(Kubeconfig),
    /// Print a completion script for a shell
    ///
    /// For bash: `pintle completion bash > /etc/bash_completion.d/pintle`
    Completion {
        /// Shell to generate completions for
        shell: Shell,
    },
    /// Write a man page for each command
    Man {
        /// Output directory, such as /usr/local/share/man/man1
        dir: PathBuf,
    },
    /// Print the version of the program and of the Kubernetes API it serves
    Version {
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
}

/// `pintle up`. A flag wins over the config file, which wins over the default.
#[derive(Debug, Args)]
pub(crate) struct Up {
    /// Join an existing cluster as an additional server, via this server
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) join: Option<String>,
    /// Join token from `pintle token create --role server`; use the environment variable to keep it
    /// out of the process list
    #[arg(
        long,
        value_name = "TOKEN",
        env = "PINTLE_TOKEN",
        hide_env_values = true
    )]
    pub(crate) token: Option<String>,
    /// Port for Raft traffic between servers; closed on a single server [default: 2380]
    #[arg(long, value_name = "PORT")]
    pub(crate) raft_port: Option<u16>,
    /// Raft address advertised to other servers [default: the API's advertised address]
    #[arg(long, value_name = "ADDR")]
    pub(crate) raft_advertise: Option<IpAddr>,
    /// Store cluster state in an external etcd v3 instead of the built-in store [default key
    /// prefix: /pintle]
    ///
    /// Use etcds:// for TLS. All machines started with the same URL are servers of one cluster,
    /// without --join. The cluster's private keys are stored under PREFIX, so read access to it
    /// grants full control of the cluster. Use etcd's tools for backups and membership:
    /// `etcdctl snapshot save`, `etcdctl member list`.
    #[arg(long, value_name = "etcd://HOST:PORT[,HOST:PORT...][/PREFIX]")]
    pub(crate) datastore: Option<EtcdAddress>,
    /// CA bundle (PEM) used to verify the servers of an etcds:// datastore
    #[arg(long, value_name = "FILE")]
    pub(crate) datastore_ca: Option<PathBuf>,
    /// Client certificate (PEM) for the datastore; requires --datastore-key
    #[arg(long, value_name = "FILE")]
    pub(crate) datastore_cert: Option<PathBuf>,
    /// Private key (PEM) for --datastore-cert
    #[arg(long, value_name = "FILE")]
    pub(crate) datastore_key: Option<PathBuf>,
    /// Where to write the administrator's kubeconfig [default: /etc/pintle/admin.kubeconfig]
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// Address the API listens on [default: 127.0.0.1]
    ///
    /// For a multi-node cluster, use an address that the other machines can reach, or 0.0.0.0 for
    /// all addresses.
    #[arg(long, value_name = "ADDR")]
    pub(crate) bind: Option<IpAddr>,
    /// API address advertised to nodes and pods [default: --bind, or the node IP if that is
    /// 0.0.0.0]
    #[arg(long, value_name = "ADDR")]
    pub(crate) advertise: Option<IpAddr>,
    /// Additional subject alternative name (DNS or IP) for the API certificate; may be repeated
    #[arg(long = "tls-san", value_name = "NAME")]
    pub(crate) tls_sans: Vec<String>,
    /// Port the API listens on [default: 6443]
    #[arg(long, value_name = "PORT")]
    pub(crate) port: Option<u16>,
    /// Name of this node [default: the host name]
    #[arg(long, value_name = "NAME")]
    pub(crate) node_name: Option<String>,
    /// IP address of this node [default: the source address of the default route]
    #[arg(long, value_name = "ADDR")]
    pub(crate) node_ip: Option<IpAddr>,
    /// Serve the node's metrics and stats over HTTPS on this port, usually 10250 [default: off]
    #[arg(long, value_name = "PORT")]
    pub(crate) kubelet_port: Option<u16>,
    /// Pod CIDR; each node is allocated a /24 [default: 10.244.0.0/16]
    ///
    /// For dual stack, append an IPv6 CIDR (a /64 per node): 10.244.0.0/16,fd00:244::/48
    #[arg(long, value_name = "CIDR[,CIDR]")]
    pub(crate) pod_cidr: Option<ClusterCidr>,
    /// Service CIDR [default: 10.96.0.0/16]
    ///
    /// For dual stack, append an IPv6 CIDR: 10.96.0.0/16,fd00:96::/108
    #[arg(long, value_name = "CIDR[,CIDR]")]
    pub(crate) service_cidr: Option<ClusterCidr>,
    /// Cluster DNS domain [default: cluster.local]
    #[arg(long, value_name = "DOMAIN")]
    pub(crate) cluster_domain: Option<String>,
    /// Serve the etcd v3 API on this address [default: disabled]
    ///
    /// Clients need a certificate in the group system:masters. http://127.0.0.1:PORT serves all
    /// local users without TLS or authentication.
    #[arg(long, value_name = "[https://]ADDR:PORT")]
    pub(crate) etcd_listen: Option<EtcdListen>,
    /// Configuration file (YAML); see docs/configuration.md
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Run in the background; return when the node is Ready
    #[arg(long)]
    pub(crate) detach: bool,
}

/// `pintle agent`.
#[derive(Debug, Args)]
pub(crate) struct Agent {
    /// Server to join; on a node that has already joined, the server's new address
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) join: Option<String>,
    /// Join token; use the environment variable to keep it out of the process list
    #[arg(
        long,
        value_name = "TOKEN",
        env = "PINTLE_TOKEN",
        hide_env_values = true
    )]
    pub(crate) token: Option<String>,
    /// Name of this node [default: the host name]
    #[arg(long, value_name = "NAME")]
    pub(crate) node_name: Option<String>,
    /// IP address of this node [default: the source address of the route to the server]
    #[arg(long, value_name = "ADDR")]
    pub(crate) node_ip: Option<IpAddr>,
    /// Serve the node's metrics and stats over HTTPS on this port, usually 10250 [default: off]
    #[arg(long, value_name = "PORT")]
    pub(crate) kubelet_port: Option<u16>,
    /// Configuration file (YAML); see docs/configuration.md
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Run in the background; return when the node is Ready
    #[arg(long)]
    pub(crate) detach: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save the running cluster to a file, consistent at one revision
    ///
    /// Runs online, on any server. The file is verified, synced and renamed into place atomically,
    /// replacing any existing file. Only its owner can read it.
    Save {
        /// The file to write
        file: PathBuf,
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Verify a snapshot's checksums and summarise its contents
    Status {
        /// Snapshot file
        file: PathBuf,
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Restore a snapshot, with this machine as the cluster's only server
    ///
    /// Stop all servers first. --data-dir must contain no cluster state; images and pods may
    /// remain. Then run `pintle up` with the previous settings, at an address that the agents know
    /// (or restart them with `--join` and the new address). Existing tokens, certificates and
    /// kubeconfigs stay valid. All changes since the snapshot are undone, including deletions and
    /// revocations. Run `pintle reset` on the other servers and rejoin them.
    Restore {
        /// Snapshot file
        file: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum ImageCommand {
    /// Import images from OCI layouts or Docker archives
    Import {
        /// Directories, .tar, .tar.gz or .tar.zst files; - reads standard input
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<PathBuf>,
    },
    /// Pull an image from its registry
    Pull {
        /// Image reference, such as nginx:1.27
        reference: String,
    },
    /// List the images of this node
    #[command(alias = "list")]
    Ls {
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Remove images
    #[command(alias = "remove")]
    Rm {
        /// Image references or IDs
        #[arg(required = true)]
        references: Vec<String>,
    },
}

/// Where container runtimes look for plugins and networks.
#[derive(Clone, Debug, Args)]
pub(crate) struct CniPlaces {
    /// CNI plugin directory
    #[arg(long, value_name = "DIR", default_value = "/opt/cni/bin")]
    pub(crate) bin_dir: PathBuf,
    /// CNI network configuration directory
    #[arg(long, value_name = "DIR", default_value = "/etc/cni/net.d")]
    pub(crate) conf_dir: PathBuf,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CniCommand {
    /// Install the plugin and the network configuration `pintle`
    ///
    /// The plugin is a link to this binary. You can edit the configuration, for example to chain
    /// `portmap` after `pintle-cni` for host ports. --run-dir and --data-dir select another
    /// instance. Example:
    ///
    ///   podman run --network pintle ...
    #[command(verbatim_doc_comment)]
    Install(CniPlaces),
    /// Remove the plugin and its configuration; running containers stay connected
    Uninstall(CniPlaces),
}

#[derive(Debug, Subcommand)]
pub(crate) enum NetCommand {
    /// List the Services programmed on this node, with connection counts
    #[command(alias = "service")]
    Services(NetList),
    /// List Service backends
    #[command(alias = "endpoints")]
    Backends(NetList),
    /// List tracked connections
    ///
    /// The data path tracks sockets that use a Service (TCP sockets while they are open),
    /// connections from external clients and from VMs in pods, and connections of pods isolated by
    /// NetworkPolicies. Other connections are not listed, and the oldest entries are evicted.
    ///
    /// --follow prints a line when a connection is opened, refused or closed, with its client,
    /// destination and selected backend. It covers connections from and to pods, via a Service or
    /// not. Connections from other nodes and external clients appear only if they target a Service
    /// or an isolated pod. A connection denied by policy appears as opened, then as refused at each
    /// retry. Closes are reported only for TCP via a Service. A connecting socket has no source
    /// port yet. Events are recorded only while a client follows them.
    #[command(after_help = "Examples:\n  \
            pintle net flows                             tracked connections\n  \
            pintle net flows --follow                    each new connection, until Ctrl-C\n  \
            pintle net flows --follow default/web        filter by pod or Service\n  \
            pintle net flows --follow refused            refused connections, with the reason\n  \
            pintle net flows --follow -o json | jq .     one JSON object per line")]
    Flows {
        /// Stream connection events until Ctrl-C
        #[arg(long, short)]
        follow: bool,
        #[command(flatten)]
        list: NetList,
    },
    /// List the NetworkPolicy state of local pods; with NAMESPACE/NAME, show one pod's rules
    Policy(NetList),
    /// Show drop and rejection counts by reason, and the most recent drops
    Drops {
        /// Stream new drops until Ctrl-C
        #[arg(long, short)]
        follow: bool,
        /// Filter by reason, such as policy-ingress
        #[arg(long, value_name = "REASON")]
        reason: Option<String>,
        /// Output format; json prints one object per line
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Trace a connection through Service translation, policies and routing
    ///
    /// Sends no packets. Exits non-zero if the connection would fail.
    #[command(after_help = "Examples:\n  \
            pintle net trace client web                     pod and Service in the default namespace\n  \
            pintle net trace shop/cart bank/ledger:https    a named port\n  \
            pintle net trace client 10.96.0.10:53/UDP       an address\n  \
            pintle net trace 198.51.100.7 192.0.2.1:30080   from an external client to a NodePort\n  \
            pintle net trace node1 pod/web:80               from a node to a pod")]
    Trace {
        /// Source pod, node or address
        #[arg(value_name = "SRC")]
        source: String,
        /// Destination Service, pod or address: DST[:PORT][/PROTOCOL]
        #[arg(value_name = "DST")]
        destination: String,
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
}

/// What the lists of `pintle net` have in common.
#[derive(Debug, Args)]
pub(crate) struct NetList {
    /// Show only lines that contain this text, such as a name or an address
    pub(crate) filter: Option<String>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Output::Text)]
    pub(crate) output: Output,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a join token; its secret is printed only once
    Create {
        /// Role of the joining machine: a worker node (agent) or an additional server
        #[arg(long, value_enum, default_value_t = TokenRole::Agent)]
        role: TokenRole,
        /// Time until the token expires, such as 30m, 24h or 7d
        #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = duration::parse)]
        ttl: Duration,
        /// Description shown by `pintle token list`
        #[arg(long, value_name = "TEXT", default_value = "")]
        description: String,
    },
    /// List the tokens, without their secrets
    #[command(alias = "ls")]
    List {
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Revoke tokens; machines that have already joined are unaffected
    #[command(alias = "rm")]
    Revoke {
        /// Token IDs or full tokens
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
    },
}

/// What a join token is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum TokenRole {
    Agent,
    Server,
}

#[derive(Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// List the servers and show the leader
    #[command(alias = "ls")]
    List {
        /// Output format
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Remove a server permanently
    ///
    /// Use it for a failed server, or before decommissioning one. Requires quorum. The removed
    /// server is rejected until it runs `pintle reset` and rejoins. Its Node object remains until
    /// `kubectl delete node`.
    #[command(alias = "rm")]
    Remove {
        /// Member ID from `pintle member list`
        #[arg(value_name = "ID")]
        id: u64,
    },
    /// Recover from permanent quorum loss by making this server the only member
    ///
    /// Stop the server first, and choose the survivor with the highest revision: the command prints
    /// the revision before it asks for confirmation. Then start the server as usual. It keeps its
    /// state, and a backup remains in the data directory. Former members are rejected until they
    /// run `pintle reset` and rejoin. Never recover two servers or restart the lost ones with their
    /// old data: either causes split brain.
    Recover {
        /// Skip the confirmation prompt
        #[arg(long, short = 'y')]
        yes: bool,
    },
}

/// `pintle kubeconfig`.
#[derive(Debug, Args)]
pub(crate) struct Kubeconfig {
    /// Name of the user
    #[arg(long, value_name = "NAME")]
    pub(crate) user: String,
    /// A group the user is a member of; may be repeated
    #[arg(long = "group", value_name = "NAME")]
    pub(crate) groups: Vec<String>,
    /// Time until the certificate expires, such as 12h or 30d
    #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = duration::parse)]
    pub(crate) ttl: Duration,
    /// Write it to this file, readable by its owner only, instead of standard output
    #[arg(long, short, value_name = "FILE")]
    pub(crate) output: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    Text,
    Json,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::Cli;

    #[test]
    fn definition_is_consistent() {
        Cli::command().debug_assert();
    }
}
