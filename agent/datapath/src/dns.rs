//! The node's DNS server: names of the cluster from this node's own copy of the Services,
//! everything else from the host's own servers, cached.
//!
//! Watches Services and EndpointSlices, as [`ClusterChange`]s. Changes nothing but what it
//! answers. Who reacts next: the programs in pods, and on the host when asked for by address. What
//! they ask while no agent runs waits for the next one ([`keeper`]).
//!
//! The sockets are bound to an ephemeral port, and the data path steers port 53 to them, so that port stays free
//! for the host.
//!
//! ```text
//! query ──▶ handler ──▶ rules                   hosts, rewrites and stub domains of the ClusterConfig
//!              ├──────▶ zone (pure)             <domain>, in-addr.arpa of the cluster
//!              └──────▶ forward ──▶ upstreams   everything else
//! ```

mod exchange;
mod forward;
mod handler;
mod health;
mod keeper;
mod nameserver;
mod resolv;
mod rules;
mod stub;
mod udp;
mod zone;

use std::io;
use std::net::{self, SocketAddr};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::rr::Name;
use hickory_server::Server;
use hickory_server::net::NetError;
use ipnet::IpNet;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrStorage, sockopt};
use parking_lot::RwLock;
use pintle_kube_types::dns_rules::DnsRules;
use pintle_progress::Reachability;
use pintle_view::ClusterChange;
use tokio::net::{TcpListener, TcpSocket, UdpSocket};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::service::{DataPath, DataPathError};
use forward::Forwarder;
use handler::Handler;
use keeper::Keeper;
use resolv::Upstreams;
use rules::Rules;
use udp::Udp;
use zone::Zone;

pub use keeper::{KeeperConfig, release};
pub use nameserver::{InvalidNameserver, Nameserver};
pub use stub::resolve_in;

/// Changes taken at once.
const BATCH: usize = 1_024;
/// A TCP client that says nothing for so long is cut off.
const TCP_IDLE: Duration = Duration::from_secs(10);
/// Answers that wait for one slow TCP client.
const TCP_BACKLOG: usize = 32;

/// What the DNS server of one node is built from.
#[derive(Clone, Debug)]
pub struct DnsConfig {
    /// Domain of the cluster's names, usually `cluster.local`.
    pub cluster_domain: String,
    /// Address and port to answer at, usually the tenth address of the Service range, port 53.
    /// The address need not exist yet.
    pub listen: SocketAddr,
    /// Steers port 53 of an IPv4 address to the sockets, and allows the addresses of `domainNames`. `None`: the sockets
    /// are bound to `listen`.
    pub steering: Option<DataPath>,
    /// Addresses of all Services, for reverse look-ups.
    pub service_ranges: Vec<IpNet>,
    /// Addresses of all pods, for reverse look-ups and pod names; none: every address may be one.
    pub pod_ranges: Vec<IpNet>,
    /// Servers to forward to; `None`: those in /etc/resolv.conf.
    pub upstreams: Option<Vec<Nameserver>>,
    /// How the sockets outlive this agent; `None`: they do not.
    pub keeper: Option<KeeperConfig>,
}

/// Why there is no DNS server.
#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    /// The cluster domain is no domain name.
    #[error("invalid domain name `{0}`")]
    Domain(String),
    /// The address cannot be listened at.
    #[error("failed to listen for DNS on {address}")]
    Bind {
        /// The address.
        address: SocketAddr,
        /// What the kernel said.
        source: io::Error,
    },
    /// Queries cannot be steered to the sockets.
    #[error("failed to steer DNS queries to the server")]
    Steer(#[from] DataPathError),
    /// The server stopped by itself.
    #[error("the DNS server stopped")]
    Stopped(#[source] Box<NetError>),
}

/// The room as a whole; [`run`](Self::run) it.
#[derive(Debug)]
pub struct Dns {
    sockets: Sockets,
    address: SocketAddr,
    /// As long as it is open, whoever keeps the sockets knows that there is an agent.
    kept: Option<io::PipeWriter>,
    data_path: Option<DataPath>,
    zone: Arc<RwLock<Zone>>,
    handle: DnsHandle,
    changes: mpsc::UnboundedReceiver<ClusterChange>,
}

#[derive(Debug)]
struct Sockets {
    udp: Udp,
    tcp: TcpListener,
}

/// Feeds the server. Cheap to clone.
#[derive(Clone, Debug)]
pub struct DnsHandle {
    changes: mpsc::UnboundedSender<ClusterChange>,
    zone: Arc<RwLock<Zone>>,
    upstreams: Arc<Upstreams>,
    rules: Arc<RwLock<Rules>>,
    domain: Name,
}

impl Dns {
    /// Binds the sockets, or takes over those of an earlier agent; nothing is answered before
    /// [`run`](Self::run).
    #[expect(
        clippy::unused_async,
        reason = "the sockets belong to the runtime that builds"
    )]
    pub async fn build(config: DnsConfig) -> Result<Self, DnsError> {
        let zone = Zone::new(&config)?;
        let bind_error = |source| DnsError::Bind {
            address: config.listen,
            source,
        };
        let data_path = config.steering.clone();
        let steering = match config.listen {
            SocketAddr::V4(address) => config.steering.map(|data_path| (data_path, address)),
            SocketAddr::V6(_) => None,
        };
        let earlier = config.keeper.as_ref().and_then(|it| Keeper::find(&it.file));
        let (udp, tcp) =
            open(config.listen, steering.is_some(), earlier.as_ref()).map_err(bind_error)?;
        if let Some((data_path, _)) = &steering {
            data_path.steer_dns(udp.as_fd(), tcp.as_fd())?;
        }
        let kept = config
            .keeper
            .map(|keeper| keeper.start(&udp, &tcp))
            .transpose()
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "DNS queries will not be queued while the agent is down");
                None
            });
        earlier.into_iter().for_each(Keeper::end);
        let (address, udp) = match steering {
            Some((_, source)) => (
                config.listen,
                Udp::steered(udp, source).map_err(bind_error)?,
            ),
            None => (udp.local_addr().map_err(bind_error)?, Udp::direct(udp)),
        };
        let upstreams = match config.upstreams {
            Some(servers) => Upstreams::fixed(servers),
            None => Upstreams::from_host(address),
        };
        let (sender, changes) = mpsc::unbounded_channel();
        let domain = zone.domain.clone();
        let zone = Arc::new(RwLock::new(zone));
        Ok(Self {
            sockets: Sockets { udp, tcp },
            address,
            kept,
            data_path,
            zone: zone.clone(),
            handle: DnsHandle {
                changes: sender,
                zone,
                upstreams: Arc::new(upstreams),
                rules: Arc::default(),
                domain,
            },
            changes,
        })
    }

    /// Omits unreachable addresses from the names of headless Services.
    pub(crate) fn avoid(&self, reachability: Reachability) {
        self.zone.write().reachability = reachability;
    }

    /// The feeding end.
    pub fn handle(&self) -> DnsHandle {
        self.handle.clone()
    }

    /// Where it answers.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Answers until `shutdown`. Names of the cluster wait for the first
    /// [`ClusterChange::Synced`] for a moment, so that a restart answers nothing wrong.
    pub async fn run(mut self, shutdown: CancellationToken) -> Result<(), DnsError> {
        let synced = watch::Sender::new(false);
        let handler = Handler::new(
            self.zone.clone(),
            self.handle.rules.clone(),
            synced.subscribe(),
            Forwarder::new(self.handle.upstreams.clone()),
            self.data_path.take(),
        );
        let mut serving = Box::pin(self.sockets.serve(handler, shutdown));
        let mut batch = Vec::new();
        let result = loop {
            batch.clear();
            tokio::select! {
                ended = &mut serving => break ended,
                taken = self.changes.recv_many(&mut batch, BATCH) => if taken == 0 {
                    break Ok(());
                },
            }
            let is_synced = batch
                .iter()
                .any(|change| matches!(change, ClusterChange::Synced));
            let mut zone = self.zone.write();
            for change in batch.drain(..) {
                zone.apply(change);
            }
            drop(zone);
            if is_synced {
                synced.send_replace(true);
            }
        };
        drop(self.kept);
        result.map_err(|source| DnsError::Stopped(Box::new(source)))
    }
}

impl Sockets {
    async fn serve(self, handler: Handler, shutdown: CancellationToken) -> Result<(), NetError> {
        let mut server = Server::new(handler.clone());
        server.register_listener(self.tcp, TCP_IDLE, TCP_BACKLOG);
        tokio::select! {
            () = self.udp.serve(handler, &shutdown) => server.shutdown_gracefully().await,
            ended = server.block_until_done() => ended,
        }
    }
}

impl DnsHandle {
    /// The upstream nameservers and those of stub domains that are down, each with the reason.
    pub fn upstream_problems(&self) -> Vec<String> {
        let mut problems = self.upstreams.problems();
        problems.extend(self.rules.read().problems());
        problems
    }

    /// Replaces the rules, from the next query on.
    pub fn set_rules(&self, rules: &DnsRules) {
        let new = self.rules.read().replaced(rules, &self.domain);
        *self.rules.write() = new;
    }

    /// Replaces the added ServiceCIDRs, whose reverse lookups are not forwarded.
    pub fn set_service_cidrs(&self, cidrs: Vec<IpNet>) {
        self.zone.write().added_ranges = cidrs;
    }

    /// Takes one change; never blocks.
    pub fn apply(&self, change: ClusterChange) {
        if self.changes.send(change).is_err() {
            tracing::debug!("the DNS server has stopped");
        }
    }
}

/// The sockets to serve: those of an `earlier` agent if their port suits, or new ones.
fn open(
    listen: SocketAddr,
    is_steered: bool,
    earlier: Option<&Keeper>,
) -> io::Result<(UdpSocket, TcpListener)> {
    if let Some((udp, tcp)) = earlier.and_then(|keeper| keeper.sockets(listen.ip())) {
        let needs_steering = udp.local_addr()? != listen;
        if needs_steering == is_steered {
            return Ok((adopt_udp(udp)?, adopt_tcp(tcp)?));
        }
    }
    let port = if is_steered { 0 } else { listen.port() };
    bind(SocketAddr::new(listen.ip(), port))
}

fn adopt_udp(socket: net::UdpSocket) -> io::Result<UdpSocket> {
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

fn adopt_tcp(socket: net::TcpListener) -> io::Result<TcpListener> {
    socket.set_nonblocking(true)?;
    TcpListener::from_std(socket)
}

/// Both sockets at one port. For port 0 the kernel chooses one that is free by UDP; if somebody has it by
/// TCP, it chooses again.
fn bind(address: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    loop {
        let udp = bind_udp(address)?;
        match bind_tcp(udp.local_addr()?) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && address.port() == 0 => {}
            tcp => return Ok((udp, tcp?)),
        }
    }
}

fn bind_udp(address: SocketAddr) -> io::Result<UdpSocket> {
    let family = if address.is_ipv4() {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket::socket(family, SockType::Datagram, flags, None)?;
    if address.is_ipv4() {
        socket::setsockopt(&socket, sockopt::IpFreebind, &true)?;
    }
    socket::bind(
        std::os::fd::AsRawFd::as_raw_fd(&socket),
        &SockaddrStorage::from(address),
    )?;
    UdpSocket::from_std(net::UdpSocket::from(socket))
}

fn bind_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.set_reuseaddr(true)?;
    if address.is_ipv4() {
        socket::setsockopt(&socket, sockopt::IpFreebind, &true)?;
    }
    socket.bind(address)?;
    socket.listen(1_024)
}

#[cfg(test)]
mod tests;
