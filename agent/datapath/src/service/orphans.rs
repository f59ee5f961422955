//! TCP connections to endpoints that are gone.
//!
//! Watches the EndpointSlices, as the synchroniser hands them on. An endpoint closes its connections when it
//! ends, but who misses that, or whose endpoint's node died, would wait for many minutes. So the connections
//! that sockets of this node have by way of a Service are ended here once their endpoint is in none of its
//! EndpointSlices any more, and gone.
//!
//! It may live on without the Service: its pod has other labels, the Service another selector, or it still
//! drains. Behind kube-proxy its connections go on then. So it is asked whether it is still there, from where
//! the client is: with a connection to the same port, and if that gets no answer, to one where nobody listens.
//! A pod with too much to do may be silent at the first, but its kernel refuses the second. Where its policies keep
//! that from it, it may still be heard of by the connections that it has.
//! Who reacts next: the clients' processes, whose calls fail with ECONNABORTED.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use pintle_ebpf_abi::Connection;
use pintle_progress::timeout;
use pintle_view::ClusterChange;
use tokio::net::TcpSocket;

use super::aliases::AliasBook;
use super::cluster::{ClusterServices, Owner};
use super::desired::{self, TCP};
use super::sock_diag::{Connected, Connections};
use super::stranded::processes;
use super::table::Table;
use crate::netns::within;

/// How long an endpoint may be silent at each port. The kernel repeats the SYN after a second.
const MIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The limit for a slow endpoint, which gets two of its connections' round trips.
const MAX_TIMEOUT: Duration = Duration::from_secs(30);

/// Endpoints that have left an EndpointSlice, by the key of its Service.
#[derive(Debug, Default)]
pub(super) struct Departures(HashMap<String, HashSet<IpAddr>>);

impl Departures {
    /// Takes note of those that leave with a change, which `cluster` does not know yet.
    pub(super) fn note(&mut self, cluster: &ClusterServices, change: &ClusterChange) {
        let ClusterChange::EndpointSlice(key, new) = change else {
            return;
        };
        let Some((service, old)) = cluster.slice(key) else {
            return;
        };
        let new = new
            .iter()
            .flat_map(|slice| slice.endpoints.iter().flatten());
        let stay: HashSet<_> = new.map(|endpoint| endpoint.addresses.first()).collect();
        let endpoints = old.endpoints.iter().flatten();
        let leaving = endpoints.filter(|endpoint| !stay.contains(&endpoint.addresses.first()));
        for endpoint in leaving {
            if let Some(address) = desired::address(endpoint) {
                let departures = self.0.entry(service.clone()).or_default();
                departures.insert(address);
            }
        }
    }

    /// Whether there are any that are in no other slice of their Service either.
    pub(super) fn settle(&mut self, cluster: &ClusterServices) -> bool {
        self.0.retain(|service, departures| {
            let slices = cluster.slices(service);
            for endpoint in slices.flat_map(|slice| slice.endpoints.iter().flatten()) {
                if let Some(address) = desired::address(endpoint) {
                    departures.remove(&address);
                }
            }
            !departures.is_empty()
        });
        !self.0.is_empty()
    }

    /// Those of the connections that lead to them, each by way of the Service that they have left: whoever
    /// has their address by now is reached by another one.
    pub(super) fn orphans(
        &self,
        connections: Vec<(u64, Connection)>,
        table: &Table,
        aliases: &AliasBook,
    ) -> Vec<Orphan> {
        let mut departures = HashMap::new();
        for (service, addresses) in &self.0 {
            let owner = Owner::Service(service.clone());
            departures.extend(table.numbers(&owner).map(|number| (number, addresses)));
        }
        let orphan = |(socket, connection): (u64, Connection)| {
            let departures = departures.get(&connection.service)?;
            let address = aliases.address(connection.address);
            let is_orphan = connection.protocol == u16::from(TCP) && departures.contains(&address);
            is_orphan.then(|| Orphan {
                socket,
                namespace: connection.namespace,
                peer: SocketAddr::new(address, u16::from_be(connection.port)),
            })
        };
        connections.into_iter().filter_map(orphan).collect()
    }
}

/// A connection whose endpoint has left its Service.
#[derive(Clone, Copy, Debug)]
pub(super) struct Orphan {
    /// Cookie of the client's socket.
    socket: u64,
    /// Cookie of its network namespace.
    namespace: u64,
    peer: SocketAddr,
}

/// Ends the connections whose endpoint is gone.
pub(super) async fn end(orphans: Vec<Orphan>) {
    let found = tokio::task::spawn_blocking(move || find(&orphans));
    match found.await {
        Ok(found) => {
            join_all(found.into_iter().map(Suspects::end)).await;
        }
        Err(error) => tracing::error!(%error, "failed to abort connections to removed endpoints"),
    }
}

/// Looks for their network namespaces among those of the machine's processes.
fn find(orphans: &[Orphan]) -> Vec<Suspects> {
    let mut by_namespace: HashMap<u64, HashMap<u64, SocketAddr>> = HashMap::new();
    for orphan in orphans {
        let sockets = by_namespace.entry(orphan.namespace).or_default();
        sockets.insert(orphan.socket, orphan.peer);
    }
    let (mut seen, mut found) = (HashSet::new(), Vec::new());
    for process in processes() {
        if by_namespace.is_empty() {
            break;
        }
        if seen.contains(&process.namespace) {
            continue;
        }
        // Of one that has ended meanwhile another process may know the namespace.
        let Ok(namespace) = File::open(process.path.join("ns/net")) else {
            continue;
        };
        seen.insert(process.namespace);
        let suspects = within(&namespace, || find_here(&mut by_namespace));
        match suspects.and_then(|suspects| suspects) {
            Ok(suspects) => found.extend(suspects),
            Err(error) => warn(&error),
        }
    }
    found
}

/// Those in the network namespace of the calling thread.
fn find_here(
    by_namespace: &mut HashMap<u64, HashMap<u64, SocketAddr>>,
) -> io::Result<Option<Suspects>> {
    let mut connections = Connections::open()?;
    let Some(orphans) = by_namespace.remove(&connections.namespace()?) else {
        return Ok(None);
    };
    let mut by_peer: HashMap<SocketAddr, Vec<Connected>> = HashMap::new();
    for one in connections.list()? {
        let peer = one.peer();
        // It may be connected to something else by now.
        if orphans.get(&one.cookie()) == Some(&peer) {
            by_peer.entry(peer).or_default().push(one);
        }
    }
    let suspect = |(peer, connected)| Ok((Questions::to(peer)?, connected));
    let endpoints = by_peer.into_iter().map(suspect);
    Ok(Some(Suspects {
        endpoints: endpoints.collect::<io::Result<_>>()?,
        connections,
    }))
}

/// Connections of one network namespace to endpoints that may be gone.
#[derive(Debug)]
struct Suspects {
    connections: Connections,
    endpoints: Vec<(Questions, Vec<Connected>)>,
}

impl Suspects {
    /// Ends those to endpoints that are.
    async fn end(mut self) {
        let asked = Instant::now();
        let round_trips = match self.connections.round_trips() {
            Ok(round_trips) => round_trips,
            Err(error) => return warn(&error),
        };
        let ask = |(questions, connected): (Questions, _)| {
            let round_trip = round_trips.get(&questions.0[0].0).copied();
            let [first, second] = questions.0.map(|(to, socket)| is_unanswered(to, socket));
            let is_gone = is_gone(first, second, round_trip.unwrap_or_default());
            async move { is_gone.await.then_some(connected) }
        };
        let silent = join_all(self.endpoints.into_iter().map(ask)).await;
        let mut silent: Vec<Connected> = silent.into_iter().flatten().flatten().collect();
        if silent.is_empty() {
            return;
        }
        match self.connections.heard_of(asked.elapsed()) {
            Ok(heard) => silent.retain(|one| !heard.contains(&one.peer().ip())),
            Err(error) => return warn(&error),
        }
        for one in silent {
            if let Err(error) = self.connections.end(one) {
                warn(&error);
            }
        }
    }
}

/// Whether anybody has an address: asked at the port of a connection, then at one where nobody listens.
#[derive(Debug)]
struct Questions([(SocketAddr, TcpSocket); 2]);

impl Questions {
    /// They are put in the network namespace of the calling thread.
    fn to(peer: SocketAddr) -> io::Result<Self> {
        let unused = if peer.port() == 1 { 2 } else { 1 };
        let socket = || match peer {
            SocketAddr::V4(_) => TcpSocket::new_v4(),
            SocketAddr::V6(_) => TcpSocket::new_v6(),
        };
        let other = SocketAddr::new(peer.ip(), unused);
        Ok(Self([(peer, socket()?), (other, socket()?)]))
    }
}

/// Whether both connections fail. The second starts when the first has failed or is overdue, and a late response to the
/// first still counts.
async fn is_gone<F: Future<Output = bool>>(first: F, second: F, round_trip: Duration) -> bool {
    let limit = (2 * round_trip).clamp(MIN_TIMEOUT, MAX_TIMEOUT);
    let mut first = std::pin::pin!(first);
    let is_overdue = match timeout(limit, &mut first).await {
        Ok(false) => return false,
        outcome => outcome.is_err(),
    };
    let either = async {
        tokio::select! {
            biased;
            is_gone = first, if is_overdue => is_gone,
            is_gone = second => is_gone,
        }
    };
    timeout(limit, either).await.unwrap_or(true)
}

async fn is_unanswered(to: SocketAddr, socket: TcpSocket) -> bool {
    // Any other error is an answer, or the client's own trouble.
    socket.connect(to).await.is_err_and(|error| {
        matches!(
            error.kind(),
            io::ErrorKind::HostUnreachable
                | io::ErrorKind::NetworkUnreachable
                | io::ErrorKind::TimedOut
        )
    })
}

fn warn(error: &io::Error) {
    tracing::warn!(%error, "connections to removed endpoints will hang until the TCP timeout");
}

#[cfg(test)]
mod tests {
    use super::super::cluster::fixtures::{endpoint, service, slice};
    use super::super::desired::Site;
    use super::*;

    const PORTS: &[(&str, i32, &str)] = &[("", 80, "TCP")];

    #[tokio::test(start_paused = true)]
    async fn a_slow_endpoint_is_not_gone() {
        let responds_after = |seconds| async move {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            false
        };
        for (delay, known, expected) in [
            (3, 0, false),
            (9, 5, false),
            (600, 0, true),
            (600, 90, true),
        ] {
            let (first, second) = (responds_after(delay), responds_after(delay));
            let found = is_gone(first, second, Duration::from_secs(known)).await;
            assert_eq!(found, expected, "{delay} s, after round trips of {known} s");
        }
    }

    #[test]
    fn only_those_who_came_by_the_service_that_an_endpoint_left_lose_it() {
        let site = Site::default();
        let mut cluster = ClusterServices::default();
        let pod =
            |terminating: bool| endpoint("10.244.0.2", !terminating, !terminating, terminating);
        for change in [
            service("web", "10.96.0.1", PORTS),
            service("next", "10.96.0.2", PORTS),
            slice("web", PORTS, vec![pod(true)]),
            // Another pod, which got the address.
            slice("next", PORTS, vec![pod(false)]),
        ] {
            cluster.apply(change);
        }
        let mut table = Table::default();
        let connections = ["default/web", "default/next"].map(|key| {
            let owner = Owner::Service(key.to_owned());
            table.plan(&owner, &desired::ports(&cluster, &site, key));
            let connection = Connection {
                service: table.numbers(&owner).next().unwrap(),
                address: u32::from_ne_bytes([10, 244, 0, 2]),
                port: 80_u16.to_be(),
                protocol: u16::from(TCP),
                ..Connection::default()
            };
            (u64::from(connection.service), connection)
        });

        let mut departures = Departures::default();
        let mut change = |change| {
            departures.note(&cluster, &change);
            cluster.apply(change);
            departures.settle(&cluster)
        };
        assert!(!change(slice("web", PORTS, vec![pod(true)])));
        assert!(change(slice("web", PORTS, Vec::new())));
        let orphans = departures.orphans(connections.to_vec(), &table, &site.aliases);
        let [orphan] = orphans[..] else {
            panic!("{orphans:?}");
        };
        assert_eq!(orphan.socket, connections[0].0);
        assert_eq!(orphan.peer, "10.244.0.2:80".parse().unwrap());
    }
}
