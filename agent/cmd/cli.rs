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
        pintle up                                  a whole cluster on this machine, as root\n  \
        export KUBECONFIG=/etc/pintle/admin.kubeconfig\n  \
        kubectl apply -f web.yaml                  in another terminal\n  \
        pintle status                              what runs, and what is wrong\n\n\
        More machines: `pintle up --bind ADDR` here, then `pintle token create`, which prints the\n\
        command that makes another machine a node of this cluster, or with `--role server`\n\
        another server."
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
    /// Where everything that outlives a reboot is kept
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        default_value = DATA_DIR,
        env = "PINTLE_DATA_DIR"
    )]
    pub(crate) data_dir: PathBuf,
    /// Where sockets and other things of this boot are kept; it names the instance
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
    /// Start the control plane and this machine's node: a server
    ///
    /// With --join and --token it becomes another server of a cluster that runs elsewhere, and
    /// later starts need neither. Three servers outlive the loss of one, five that of two.
    ///
    /// Runs in the foreground and prints `ready` when the node is Ready. Stop it with Ctrl-C or
    /// SIGTERM: pods keep running, and the next `pintle up` adopts them. `pintle down` stops them.
    #[command(visible_alias = "server")]
    Up(Box<Up>),
    /// Start this machine as a node of a cluster that runs elsewhere
    ///
    /// The first time give --join and --token, which `pintle token create` prints on a server.
    /// Later starts need neither. Like `pintle up`, it runs in the foreground, prints `ready`, and
    /// leaves pods running when it ends; `down`, `reset`, `status` and `image` work as there.
    Agent(Box<Agent>),
    /// Stop the node and its pods and remove every trace on the host; keep the data
    Down,
    /// Like `down`, and delete the data directory: the cluster is gone
    Reset {
        /// Do not ask
        #[arg(long, short = 'y')]
        yes: bool,
    },
    /// Show what runs, what is wrong and how to mend it
    Status {
        /// Form of the output
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Save the cluster to a file, verify such a file, restore one
    ///
    /// A snapshot holds all objects and the cluster's private keys (its CA and the key of service
    /// accounts), so that the restored cluster is the same for agents, pods and kubeconfigs. Keep
    /// it like a password. It does not hold images or the data of volumes.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// List, fetch and remove the node's container images
    #[command(subcommand)]
    Image(ImageCommand),
    /// See the node's data path: Services, flows, policies, and what is dropped and why
    ///
    /// Reads what the kernel has, so it works on any node, and while no agent runs there.
    #[command(
        subcommand,
        after_help = "Why does a pod not reach something? On the pod's node:\n  \
            pintle net trace default/client web         a Service, by name\n  \
            pintle net trace client 10.244.1.7:5432     an address and a port\n  \
            pintle net drops --follow                   what is dropped while you try\n  \
            pintle net flows --follow client            what it connects to, and where that leads"
    )]
    Net(NetCommand),
    /// List and remove the servers of the cluster; go on with the last one
    #[command(subcommand)]
    Member(MemberCommand),
    /// Make, list and revoke the tokens that machines join the cluster with
    #[command(subcommand)]
    Token(TokenCommand),
    /// Connect containers of other runtimes to the pod network, as a CNI plugin
    ///
    /// `pintle cni install` makes the plugin `pintle-cni` and a network `pintle` known to container
    /// runtimes on this machine: containerd, CRI-O, Podman, and whatever else speaks CNI 0.3.1 to
    /// 1.1.0. Their containers get addresses of this node's pod range; pods and Services reach them,
    /// and they reach pods and Services. They stay connected while Pintle is restarted.
    ///
    /// Without a command it is the plugin itself, which a runtime calls with CNI_COMMAND in the
    /// environment and the network's configuration on standard input.
    Cni {
        #[command(subcommand)]
        command: Option<CniCommand>,
    },
    /// Print a kubeconfig with a new client certificate for a user
    ///
    /// What the user may do hangs on the groups: members of system:masters may do everything,
    /// others may so far only use discovery. A certificate cannot be revoked: keep --ttl short.
    Kubeconfig(Kubeconfig),
    /// Print a completion script for a shell
    ///
    /// For bash: `pintle completion bash > /etc/bash_completion.d/pintle`
    Completion {
        /// The shell
        shell: Shell,
    },
    /// Write a man page for each command
    Man {
        /// Output directory, such as /usr/local/share/man/man1
        dir: PathBuf,
    },
    /// Print the version of the program and of the Kubernetes API it serves
    Version {
        /// Form of the output
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
}

/// `pintle up`. A flag wins over the config file, which wins over the default.
#[derive(Debug, Args)]
pub(crate) struct Up {
    /// A server of the cluster to join as another server
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) join: Option<String>,
    /// Token to join with, of `pintle token create --role server`; the environment keeps it out
    /// of the list of processes
    #[arg(
        long,
        value_name = "TOKEN",
        env = "PINTLE_TOKEN",
        hide_env_values = true
    )]
    pub(crate) token: Option<String>,
    /// Port at which other servers reach this one's store; open only when there are others
    /// [default: 2380]
    #[arg(long, value_name = "PORT")]
    pub(crate) raft_port: Option<u16>,
    /// Address at which they reach it [default: that of the API]
    #[arg(long, value_name = "ADDR")]
    pub(crate) raft_advertise: Option<IpAddr>,
    /// Keep the cluster's state in an etcd v3 that you operate, instead of in Pintle's own store
    /// [default prefix of the keys: /pintle]
    ///
    /// etcds:// for one that is reached over https. Every machine that is started with the same
    /// address is a server of the same cluster, without --join. The keys lie under PREFIX, the
    /// cluster's private keys among them: who can read them has the cluster. Saving, restoring and
    /// members are then etcd's: `etcdctl snapshot save`, `etcdctl member list`.
    #[arg(long, value_name = "etcd://HOST:PORT[,HOST:PORT...][/PREFIX]")]
    pub(crate) datastore: Option<EtcdAddress>,
    /// Certificates, in PEM, that vouch for an etcds:// datastore
    #[arg(long, value_name = "FILE")]
    pub(crate) datastore_ca: Option<PathBuf>,
    /// Client certificate to show it, in PEM; needs --datastore-key
    #[arg(long, value_name = "FILE")]
    pub(crate) datastore_cert: Option<PathBuf>,
    /// Private key of that certificate, in PEM
    #[arg(long, value_name = "FILE")]
    pub(crate) datastore_key: Option<PathBuf>,
    /// Where to write the administrator's kubeconfig [default: /etc/pintle/admin.kubeconfig]
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,
    /// Address the API listens on [default: 127.0.0.1]
    ///
    /// For a cluster of several machines give an address that the others reach this one at, or
    /// 0.0.0.0 for all of this machine's.
    #[arg(long, value_name = "ADDR")]
    pub(crate) bind: Option<IpAddr>,
    /// Address at which other machines and pods reach the API [default: --bind, or with 0.0.0.0
    /// the node's address]
    #[arg(long, value_name = "ADDR")]
    pub(crate) advertise: Option<IpAddr>,
    /// Another name or address the API's certificate is to be valid for; may be repeated
    #[arg(long = "tls-san", value_name = "NAME")]
    pub(crate) tls_sans: Vec<String>,
    /// Port the API listens on [default: 6443]
    #[arg(long, value_name = "PORT")]
    pub(crate) port: Option<u16>,
    /// Name of this node [default: the host name]
    #[arg(long, value_name = "NAME")]
    pub(crate) node_name: Option<String>,
    /// Address of this node [default: the source address of the default route]
    #[arg(long, value_name = "ADDR")]
    pub(crate) node_ip: Option<IpAddr>,
    /// Addresses for pods, shared out among nodes as /24s [default: 10.244.0.0/16]; for IPv6 too, a
    /// second range after a comma, of which nodes get /64s: 10.244.0.0/16,fd00:244::/48
    #[arg(long, value_name = "CIDR[,CIDR]")]
    pub(crate) pod_cidr: Option<ClusterCidr>,
    /// Addresses for Services [default: 10.96.0.0/16]; for IPv6 too: 10.96.0.0/16,fd00:96::/108
    #[arg(long, value_name = "CIDR[,CIDR]")]
    pub(crate) service_cidr: Option<ClusterCidr>,
    /// Domain of the cluster's names [default: cluster.local]
    #[arg(long, value_name = "DOMAIN")]
    pub(crate) cluster_domain: Option<String>,
    /// Serve the store over etcd's v3 API there, to client certificates of the group
    /// system:masters; http://127.0.0.1:PORT serves it unencrypted to everybody on this machine
    /// [default: not served]
    #[arg(long, value_name = "[https://]ADDR:PORT")]
    pub(crate) etcd_listen: Option<EtcdListen>,
    /// Settings in YAML; the README lists them
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Return when the node is Ready and leave it running in the background
    #[arg(long)]
    pub(crate) detach: bool,
}

/// `pintle agent`.
#[derive(Debug, Args)]
pub(crate) struct Agent {
    /// A server of the cluster to join; on a machine that joined, where the cluster is now
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) join: Option<String>,
    /// Token to join with; the environment keeps it out of the list of processes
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
    /// Address of this node [default: the one it reaches the server from]
    #[arg(long, value_name = "ADDR")]
    pub(crate) node_ip: Option<IpAddr>,
    /// Settings in YAML; the README lists them
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Return when the node is Ready and leave it running in the background
    #[arg(long)]
    pub(crate) detach: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save the running cluster to a file, consistent at one revision
    ///
    /// Run it on any server; the cluster goes on meanwhile. The file is there whole, verified and
    /// on disk, or not at all, and only its owner can read it. A file of that name is replaced.
    Save {
        /// The file to write
        file: PathBuf,
        /// Form of the output
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Verify every byte of a snapshot and show what is in it
    Status {
        /// The file
        file: PathBuf,
        /// Form of the output
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Make this machine the only server of the cluster in a snapshot
    ///
    /// Stop every server of the cluster first. --data-dir must hold no cluster; an agent's or a
    /// server's images and pods in it may stay. Then start `pintle up` with the settings of
    /// before, at an address that agents know (else restart them with `--join` and the new one).
    /// Agents, pods, tokens and kubeconfigs of the cluster go on; what was written after the
    /// snapshot is lost, and what was deleted or revoked after it is back. Other servers `pintle
    /// reset` and join anew.
    Restore {
        /// The file
        file: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum ImageCommand {
    /// Bring images in from OCI layouts or docker archives (a folder, .tar or .tar.gz)
    Import {
        /// What to import
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<PathBuf>,
    },
    /// Fetch an image from its registry
    Pull {
        /// Such as nginx:1.27
        reference: String,
    },
    /// List the images of this node
    #[command(alias = "list")]
    Ls {
        /// Form of the output
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Remove images
    #[command(alias = "remove")]
    Rm {
        /// References or image ids
        #[arg(required = true)]
        references: Vec<String>,
    },
}

/// Where container runtimes look for plugins and networks.
#[derive(Clone, Debug, Args)]
pub(crate) struct CniPlaces {
    /// Folder of the runtimes' plugins
    #[arg(long, value_name = "DIR", default_value = "/opt/cni/bin")]
    pub(crate) bin_dir: PathBuf,
    /// Folder of the runtimes' networks
    #[arg(long, value_name = "DIR", default_value = "/etc/cni/net.d")]
    pub(crate) conf_dir: PathBuf,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CniCommand {
    /// Make the plugin and a network `pintle` known to the runtimes of this machine
    ///
    /// The plugin is a link to this program, and the network a file that may be edited: chain
    /// `portmap` behind `pintle-cni` for ports on the node, for example. With --run-dir and
    /// --data-dir it is the network of another instance. Then, for example:
    ///
    ///   podman run --network pintle ...
    #[command(verbatim_doc_comment)]
    Install(CniPlaces),
    /// Remove both; containers that are connected stay so
    Uninstall(CniPlaces),
}

#[derive(Debug, Subcommand)]
pub(crate) enum NetCommand {
    /// List the Services that this node translates, and how often they were asked for here
    #[command(alias = "service")]
    Services(NetList),
    /// List the endpoints that their connections go to
    #[command(alias = "endpoints")]
    Backends(NetList),
    /// List who talks with whom, as far as the data path has to remember it
    ///
    /// Sockets that asked for a Service, over TCP while they are open, connections from outside and
    /// from virtual machines in pods, and those of pods with NetworkPolicies. The oldest are
    /// forgotten; what needs no help is not in here.
    ///
    /// With --follow it prints a line for each connection instead, as it is opened, refused or
    /// ended: who asks, what for, and the endpoint that the Service gives him. These are the
    /// connections of pods and to them, by way of Services or not, as far as this node sees how they
    /// begin: from other nodes and from outside it sees those to Services, and to pods with
    /// NetworkPolicies. What these deny is opened by its socket first, and refused whenever it tries.
    /// Ends are those of TCP connections by way of Services. A socket that connects has no port yet.
    /// Nothing is recorded while nobody follows.
    #[command(after_help = "Examples:\n  \
            pintle net flows                             what is remembered\n  \
            pintle net flows --follow                    each new connection, until Ctrl-C\n  \
            pintle net flows --follow default/web        of that pod or Service\n  \
            pintle net flows --follow refused            that did not get through, and why\n  \
            pintle net flows --follow -o json | jq .     a JSON object a line")]
    Flows {
        /// Print connections as they are opened, refused and ended, until Ctrl-C
        #[arg(long, short)]
        follow: bool,
        #[command(flatten)]
        list: NetList,
    },
    /// List what NetworkPolicies make of the pods here; with NAMESPACE/NAME all that one allows
    Policy(NetList),
    /// Show how much was dropped or refused for which reason, and the newest of it
    Drops {
        /// Go on with what is dropped from now on, until Ctrl-C
        #[arg(long, short)]
        follow: bool,
        /// Only for this reason, such as policy-ingress
        #[arg(long, value_name = "REASON")]
        reason: Option<String>,
        /// Form of the output; JSON has a line for each
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Say step by step what would become of a connection, and what is in its way
    ///
    /// Nothing is sent. Fails when nothing gets through.
    #[command(after_help = "Examples:\n  \
            pintle net trace client web                     pod and Service of namespace default\n  \
            pintle net trace shop/cart bank/ledger:https    a port by its name\n  \
            pintle net trace client 10.96.0.10:53/UDP       an address\n  \
            pintle net trace 198.51.100.7 192.0.2.1:30080   from outside, to a node port\n  \
            pintle net trace node1 pod/web:80               from a node, to a pod")]
    Trace {
        /// The pod, node or address that the connection is from
        #[arg(value_name = "SRC")]
        source: String,
        /// The Service, pod or address that it is to: DST[:PORT][/PROTOCOL]
        #[arg(value_name = "DST")]
        destination: String,
        /// Form of the output
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
}

/// What the lists of `pintle net` have in common.
#[derive(Debug, Args)]
pub(crate) struct NetList {
    /// Only lines that have this in them, such as a name or an address
    pub(crate) filter: Option<String>,
    /// Form of the output
    #[arg(long, short, value_enum, default_value_t = Output::Text)]
    pub(crate) output: Output,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Make a token and print it; nothing else ever shows its secret
    Create {
        /// What the machine becomes: a node, or another server with its node
        #[arg(long, value_enum, default_value_t = TokenRole::Agent)]
        role: TokenRole,
        /// How long it is good for, such as 30m, 24h or 7d
        #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = duration::parse)]
        ttl: Duration,
        /// A note for `pintle token list`
        #[arg(long, value_name = "TEXT", default_value = "")]
        description: String,
    },
    /// List the tokens, without their secrets
    #[command(alias = "ls")]
    List {
        /// Form of the output
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Revoke tokens; machines that joined with them stay
    #[command(alias = "rm")]
    Revoke {
        /// Ids of tokens, or whole tokens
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
    /// List the servers, and which of them leads
    #[command(alias = "ls")]
    List {
        /// Form of the output
        #[arg(long, short, value_enum, default_value_t = Output::Text)]
        output: Output,
    },
    /// Remove a server for ever
    ///
    /// For one that is gone for good, or before it is taken away. What it still sends is refused;
    /// to come back it has to `pintle reset` and join anew. More than half of the servers must be
    /// there. Its Node stays until `kubectl delete node`.
    #[command(alias = "rm")]
    Remove {
        /// As `pintle member list` shows it
        #[arg(value_name = "ID")]
        id: u64,
    },
    /// Go on with this server alone, when more than half of the servers are gone for good
    ///
    /// Run it while the server is stopped, on the one of those left that has the highest revision:
    /// without --yes the command says which it has, and changes nothing. Then start the server as
    /// before. It has all that it had; its data of before are kept beside it. Servers of before
    /// are refused: they `pintle reset` and join anew. Never run it on two servers, nor start the
    /// lost ones again: that makes two clusters.
    Recover {
        /// Do not ask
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
    /// How long the certificate is good for, such as 12h or 30d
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
