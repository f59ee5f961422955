//! The map synchroniser: changes of the cluster in, writes to the maps out.
//!
//! Owns the index of Services and the table of what the maps hold. Looks for the difference
//! for each Service a change concerns, and writes it. A write that fails is reported and
//! tried again with the next change, because by then there may be room. Other errors are also retried on a timer.

mod peers;
mod report;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::iter;
use std::mem::take;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};

use pintle_ebpf_abi::{ANYWHERE, ANYWHERE_6, map};
use pintle_kube_types::balancing::ALGORITHM;
use pintle_kube_types::external::{API_SERVICE, ExternalPort, Reserved};
use pintle_kube_types::node_frontends::Target;
use pintle_progress::Unreachable;
use pintle_util::error;
use pintle_util::sort::CollectTree as _;
use pintle_view::{Clock, ClusterChange, EventSink};

use super::api_address::ApiFrontend;
use super::arrivals::{Arrivals, ServiceBackends};
use super::cluster::{ClusterServices, Owner};
use super::cluster_dns::KUBE_DNS;
use super::datapath::{DataPath, FurtherAddresses, Outside, Reach};
use super::desired::{self, DesiredPort, Site};
use super::dns_probe::Targets;
use super::error::DataPathError;
use super::exposed::{self, ExposedPort};
use super::health_check::{HealthCheck, HealthChecks};
use super::orphans::{Departures, Orphan};
use super::served::Served;
use super::shares::Shares;
use super::stranded::{Reconnects, Stranded, is_nowhere};
use super::table::{Op, TABLES, Table};
use super::uplink::Uplink;
use super::warnings::{Refused, Warnings};
use super::{OwnAddresses, PeerRole, ServiceStatus, host_ports};
use crate::links::HostFirewall;

/// Writes that are done together, and owners for whom a second thread is worth its start.
const TOGETHER: usize = 4_096;
/// Owners of whom the threads tell each other at once: each time may wake one up.
const CHUNK: usize = 64;

/// State of the synchroniser's task.
#[derive(Debug)]
pub(crate) struct Synchroniser {
    data_path: DataPath,
    site: Site,
    /// The interface of `site`'s address.
    uplink: Option<Uplink>,
    /// The addresses of the other nodes.
    peers: BTreeMap<IpAddr, PeerRole>,
    /// Whether any of them are sent on to other nodes, or were.
    sends_on: bool,
    /// The interface on which clients outside are served, and what they reach there.
    serving: Option<(Uplink, Reach)>,
    /// How they are, for people.
    outside: Outside,
    cluster: ClusterServices,
    table: Option<Table>,
    /// `None`: only the size of the maps limits a namespace.
    shares: Option<Shares>,
    warnings: Warnings,
    /// `None` until the first sync is done: its backends may have served long before this agent started.
    arrivals: Option<Arrivals>,
    /// What load balancers are told, with the port, by the key of the Service.
    health: BTreeMap<String, (u16, HealthCheck)>,
    /// The frontends that the other nodes cannot derive from Services.
    reported: BTreeMap<Owner, Vec<(ExternalPort, Target)>>,
    /// The other nodes' addresses, besides their InternalIPs, that were last written.
    further: FurtherAddresses,
    /// What the last writes mean for UDP sockets.
    udp: UdpNews,
    /// Sockets that must be connected anew.
    stranded: Reconnects,
    /// Whether those that were taken are being connected. Two at it would take each other's for
    /// closed ones, so others wait.
    reconnecting: bool,
    /// Endpoints that have gone since connections were looked at.
    departures: Departures,
    /// Whose last writes failed, and why.
    failed: HashMap<Owner, Failure>,
    /// Why the programs or maps could not be put in place.
    broken: Option<String>,
    /// Why clients outside are not served.
    unreachable: Option<String>,
    /// Why node ports are not at all of the node's addresses.
    nowhere: Option<String>,
    /// Why datagrams may go on to backends that are gone.
    unsettled: Option<String>,
    /// Why new external connections do not get through the host's firewall.
    firewall_error: Option<String>,
}

/// Why the maps do not say what an owner asks for.
#[derive(Debug)]
struct Failure {
    words: String,
    /// The map that had no room.
    full: Option<&'static str>,
}

/// Whether the backends of UDP sockets changed since the sockets were looked at.
#[derive(Debug, Default)]
struct UdpNews {
    /// One is gone.
    lost: bool,
    /// There is one where there was none, or connected sockets had to wait.
    revived: bool,
    /// There is a frontend where there was none.
    opened: bool,
}

/// What an owner asks for.
#[derive(Debug)]
struct Wanted {
    owner: Owner,
    ports: Vec<DesiredPort>,
    /// The port at which load balancers ask for it, and what they are told.
    check: Option<(u16, HealthCheck)>,
    /// Whether clients outside may be sent on to other nodes.
    sends_on: bool,
    refused: Refused,
    reported: Vec<(ExternalPort, Target)>,
}

impl Wanted {
    fn of(owner: Owner, cluster: &ClusterServices, site: &Site) -> Self {
        let (ports, check, sends_on) = match &owner {
            Owner::Service(key) => {
                let mut ports = desired::ports(cluster, site, key);
                let api = site.api.filter(|_| key == API_SERVICE);
                ports.extend(api.map(|it| it.port(&site.aliases)));
                let sends_on = desired::sends_on(cluster, site, key, &ports);
                (ports, desired::health_check(cluster, site, key), sends_on)
            }
            Owner::Pod(key) => {
                let has = |port: &_| cluster.has(&owner, port);
                let pod = cluster.pod(key);
                let ports = pod.map(|pod| host_ports::ports(pod, &site.aliases, has));
                (ports.unwrap_or_default(), None, false)
            }
            Owner::Node(name) => {
                let reported = cluster.nodes().host_ports(name);
                let ports = host_ports::of_other_node(&reported, &site.aliases);
                (ports, None, false)
            }
        };
        Self {
            refused: Refused::of(&owner, cluster),
            reported: report::frontends(&owner, &ports, cluster, site),
            owner,
            ports,
            check,
            sends_on,
        }
    }
}

/// What only adds to the maps. The backends of all come before the frontends that lead to them.
#[derive(Debug, Default)]
struct Additions {
    owners: Vec<Owner>,
    backends: Vec<Op>,
    frontends: Vec<Op>,
}

impl Additions {
    fn push(&mut self, owner: Owner, ops: Vec<Op>) {
        self.owners.push(owner);
        for op in ops {
            match op {
                Op::PutFrontend(..) => self.frontends.push(op),
                _ => self.backends.push(op),
            }
        }
    }

    fn len(&self) -> usize {
        self.backends.len() + self.frontends.len()
    }

    fn in_order(self) -> (Vec<Owner>, Vec<Op>) {
        let mut ops = self.backends;
        ops.extend(self.frontends);
        (self.owners, ops)
    }

    /// Has another thread write them: the kernel takes part of the time in which the next ones are planned. Without
    /// a thread, answers whose they are.
    fn begin(self, data_path: &DataPath) -> Result<UnderWay, Vec<Owner>> {
        let (owners, ops) = self.in_order();
        let data_path = data_path.clone();
        let writer = thread::Builder::new()
            .name("pintle-maps".to_owned())
            .spawn(move || {
                let written = data_path.write(&ops);
                (ops, written)
            });
        match writer {
            Ok(writer) => Ok(UnderWay { owners, writer }),
            Err(_none) => Err(owners),
        }
    }
}

/// What came of writes; an error comes with the number of those before it, which are done.
type Written = Result<(), (usize, DataPathError)>;

/// Additions that are being written.
struct UnderWay {
    owners: Vec<Owner>,
    writer: JoinHandle<(Vec<Op>, Written)>,
}

impl Synchroniser {
    pub(crate) fn new(data_path: DataPath, node: String) -> Self {
        Self {
            site: Site {
                node,
                addresses: Vec::new(),
                aliases: data_path.aliases(),
                api: None,
                unreachable: Arc::default(),
                closed_dns: Targets::new(),
            },
            data_path,
            uplink: None,
            peers: BTreeMap::new(),
            sends_on: false,
            serving: None,
            outside: Outside::default(),
            cluster: ClusterServices::default(),
            table: None,
            shares: None,
            warnings: Warnings::default(),
            arrivals: None,
            health: BTreeMap::new(),
            reported: BTreeMap::new(),
            further: FurtherAddresses::default(),
            udp: UdpNews::default(),
            stranded: Reconnects::default(),
            reconnecting: false,
            departures: Departures::default(),
            failed: HashMap::new(),
            broken: None,
            unreachable: None,
            nowhere: None,
            unsettled: None,
            firewall_error: None,
        }
    }

    pub(super) fn with_shares(mut self, shares: Shares) -> Self {
        self.shares = Some(shares);
        self
    }

    /// Replaces what this node reserves, and returns the state afterwards.
    pub(super) fn reserve(&mut self, reserved: Reserved) -> ServiceStatus {
        if self.table.is_none() {
            // The first sync may need a server that an earlier agent's frontends make unreachable.
            super::reserved::release(self.data_path.bpffs_dir(), &reserved);
        }
        let concerned = self.cluster.reserve(reserved);
        if self.table.is_some() {
            self.write(concerned);
        }
        self.apply([])
    }

    /// Replaces the load balancer settings, and returns the state afterwards.
    pub(super) fn set_own_addresses(&mut self, own: OwnAddresses) -> ServiceStatus {
        let concerned = self.cluster.set_own_addresses(own);
        if self.table.is_some() {
            self.write(concerned);
        }
        self.apply([])
    }

    /// Replaces the frontend at the API's address, and returns the state afterwards.
    pub(super) fn set_api_frontend(&mut self, frontend: Option<ApiFrontend>) -> ServiceStatus {
        self.site.api = frontend;
        if self.table.is_some() {
            self.write([Owner::Service(API_SERVICE.to_owned())]);
        }
        self.apply([])
    }

    /// Replaces the addresses to avoid, and returns the state afterwards.
    pub(crate) fn set_unreachable(&mut self, now: &Arc<Unreachable>) -> ServiceStatus {
        let before = std::mem::replace(&mut self.site.unreachable, Arc::clone(now));
        if self.table.is_some() && before != *now {
            let has_changed = |address| before.contains(address) != now.contains(address);
            self.write(self.cluster.with_endpoint(has_changed));
        }
        self.apply([])
    }

    /// The endpoints that would get the queries of pods.
    pub(super) fn dns_targets(&self) -> Targets {
        desired::dns_targets(&self.cluster, &self.site)
    }

    /// Replaces those of them that refuse queries, and returns the state afterwards.
    pub(super) fn set_closed_dns(&mut self, closed: Targets) -> ServiceStatus {
        self.site.closed_dns = closed;
        if self.table.is_some() {
            self.write([Owner::Service(KUBE_DNS.to_owned())]);
        }
        self.apply([])
    }

    /// Records the Events that the last changes gave rise to.
    pub(super) fn record(&mut self, events: &EventSink) {
        self.warnings.record(&self.cluster, events);
    }

    /// Takes changes in their order and returns the state afterwards.
    pub(crate) fn apply(
        &mut self,
        changes: impl IntoIterator<Item = ClusterChange>,
    ) -> ServiceStatus {
        let mut touched = BTreeSet::new();
        let (mut synced, mut have_nodes_moved) = (false, false);
        for change in changes {
            if let ClusterChange::NodeAddresses(name, addresses) = &change {
                have_nodes_moved |= self.cluster.nodes().would_move(name, addresses);
            }
            synced |= matches!(change, ClusterChange::Synced);
            self.departures.note(&self.cluster, &change);
            let concerned = self.cluster.apply(change);
            // Before there is a table, nothing is written, and then everything.
            if self.table.is_some() {
                touched.extend(concerned);
            }
        }
        if synced && self.table.is_none() {
            self.try_start();
        } else if let Some(table) = &self.table {
            touched.extend(self.failed.keys().cloned());
            touched.extend(table.can_have_places().cloned());
            self.write(touched);
            let retries = self.shares.as_mut().map(Shares::take_retries);
            self.write(retries.into_iter().flatten());
            self.free_aliases();
            self.serve_outside(false);
        }
        self.sync_firewall();
        self.tell_addresses(have_nodes_moved);
        self.settle_datagrams();
        self.status()
    }

    /// Repeats whatever failed, and returns the state afterwards.
    pub(super) fn retry(&mut self) -> ServiceStatus {
        if self.broken.is_some() {
            self.try_start();
        } else if self.outside.unattached.is_some() {
            self.serve_outside(true);
        }
        self.apply([])
    }

    fn try_start(&mut self) {
        self.arrivals = None;
        self.broken = self.start().err().map(|error| error::chain(&error));
        self.arrivals = self.table.is_some().then(Arrivals::default);
        // First, so that no connection bypasses the rules after a boot.
        self.sync_firewall();
        self.serve_outside(true);
        if let Some(table) = &self.table {
            // The programs that ran until now may be of a release that did not track them.
            self.data_path.adopt_host_flows(table.frontend_keys());
        }
    }

    /// The node is reached by another interface or address now, and returns the state afterwards.
    pub(crate) fn set_uplink(&mut self, uplink: Option<Uplink>) -> ServiceStatus {
        self.site.addresses = uplink.as_ref().map_or_else(Vec::new, |uplink| {
            let second = uplink.address_6.map(IpAddr::V6);
            [uplink.address.into()].into_iter().chain(second).collect()
        });
        self.uplink = uplink;
        if self.table.is_some() {
            self.tell_addresses(true);
            self.write(self.cluster.owners());
            self.free_aliases();
            self.serve_outside(false);
            self.sync_firewall();
            self.settle_datagrams();
        }
        self.status()
    }

    /// Sends new connections through the host's firewall or past it, and returns the state afterwards.
    pub(crate) fn set_firewall(&mut self, mode: HostFirewall) -> ServiceStatus {
        self.data_path.set_firewall(mode);
        self.sync_firewall();
        self.status()
    }

    /// `None` before the first sync.
    pub(crate) fn exposed_ports(&self) -> Option<Vec<ExposedPort>> {
        let table = self.table.as_ref().filter(|_| self.broken.is_none())?;
        let has_routed_clients = self.data_path.has_routed_clients();
        Some(exposed::list(table, &self.site.aliases, has_routed_clients))
    }

    fn sync_firewall(&mut self) {
        let Some(table) = &self.table else { return };
        let synced = self.data_path.sync_firewall(table.backends_by_exposure());
        self.firewall_error = synced.err().map(|error| error::chain(&error));
    }

    /// Says at which addresses there are node ports and Services, if these have changed, or `anew`.
    fn tell_addresses(&mut self, anew: bool) {
        let Some(table) = &mut self.table else { return };
        let nodes = self.cluster.nodes();
        let are_complete = nodes.are_complete();
        let has_switched = are_complete != self.further.are_complete;
        if table.has_moved() || anew || has_switched || self.nowhere.is_some() {
            self.further = FurtherAddresses {
                addresses: nodes.further_addresses(),
                are_complete,
            };
            let told = self.data_path.set_addresses(
                self.uplink.as_ref(),
                &self.peers,
                table.external(),
                &self.further,
            );
            self.nowhere = told.err().map(|error| error::chain(&error));
        }
    }

    /// UDP sockets that are connected to a backend that is gone, for
    /// [`reconnect`](super::stranded::reconnect). If there are any, there are no others before
    /// [`reconnected`](Self::reconnected).
    pub(super) fn take_stranded(&mut self) -> Reconnects {
        if !self.reconnecting && take(&mut self.udp.opened) {
            self.stranded.frontends = self.udp_frontends();
        }
        let stranded = take(&mut self.stranded);
        self.reconnecting |= !stranded.is_empty();
        stranded
    }

    /// The addresses that were a UDP socket's own peer, if it connected before they had a frontend.
    fn udp_frontends(&self) -> Vec<SocketAddr> {
        let mut all = Vec::new();
        for key in self.table.iter().flat_map(Table::udp_frontends) {
            let at = |address| SocketAddr::new(address, u16::from_be(key.port));
            if matches!(key.address, ANYWHERE | ANYWHERE_6) {
                let own = self.own_addresses();
                all.extend(
                    own.filter(|own| own.is_ipv4() == (key.address == ANYWHERE))
                        .map(at),
                );
            } else {
                all.push(at(self.site.aliases.address(key.address)));
            }
        }
        all
    }

    /// Those at which this node has NodePorts and host ports.
    fn own_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let own = self.uplink.iter().flat_map(|uplink| &uplink.addresses);
        own.copied().chain([Ipv4Addr::LOCALHOST.into()])
    }

    /// The sockets that were taken are connected anew; looks for those that had to wait, and returns
    /// the state afterwards.
    pub(super) fn reconnected(&mut self) -> ServiceStatus {
        self.reconnecting = false;
        self.settle_datagrams();
        self.status()
    }

    /// Finds the connections over TCP to endpoints that have left their Services, for [`end`](super::orphans::end):
    /// once for all the changes taken together, and after the maps lead nobody there any more.
    pub(super) fn take_orphans(&mut self) -> Vec<Orphan> {
        let mut departures = take(&mut self.departures);
        let Some(table) = &self.table else {
            return Vec::new();
        };
        if !departures.settle(&self.cluster) {
            return Vec::new();
        }
        match self.data_path.connections() {
            Ok(connections) => departures.orphans(connections, table, &self.site.aliases),
            Err(error) => {
                let error = error::chain(&error);
                tracing::warn!(error, "failed to abort connections to removed endpoints");
                Vec::new()
            }
        }
    }

    /// Lets datagrams leave backends that are gone: once for all the changes taken together, since it
    /// costs a look at every flow.
    fn settle_datagrams(&mut self) {
        let Some(table) = &self.table else { return };
        if !self.udp.lost && (!self.udp.revived || self.reconnecting) {
            return;
        }
        let settle = || {
            if self.udp.lost {
                let is_valid = |frontend: &_, backend| table.may_go_on(*frontend, backend);
                self.data_path.forget_flows(is_valid)?;
            }
            let is_valid = |flow: &_, backend| table.flow_is_valid(flow, backend);
            self.data_path.forget_udp_flows(is_valid)
        };
        match settle() {
            Ok(connected) => {
                self.unsettled = None;
                self.udp.lost = false;
                self.udp.revived = self.reconnecting;
                if self.reconnecting {
                    return;
                }
                // Without a frontend, a port of this node is the host's again, and DNS its own server's.
                let is_own = |wire| {
                    self.own_addresses()
                        .chain(self.cluster.dns_address())
                        .any(|own| own == self.site.aliases.address(wire))
                };
                let stranded = connected.into_iter().map(|(flow, backend)| Stranded {
                    has_endpoints: table.has_endpoints(&flow)
                        || !table.has_frontend_of(&flow) && is_own(flow.address),
                    flow,
                    backend,
                });
                // Those that wait already go on waiting.
                let stranded = stranded.filter(|one| {
                    one.has_endpoints || !is_nowhere(one.backend, &self.site.aliases)
                });
                // All there are, so none is in here twice.
                self.stranded.sockets = stranded.collect();
            }
            Err(error) => self.unsettled = Some(error::chain(&error)),
        }
    }

    /// Has the uplink's packets looked at, as far as there is anything to be reached from outside;
    /// `anew`: whatever an earlier agent has left there.
    fn serve_outside(&mut self, anew: bool) {
        let has_services = self.table.as_ref().is_some_and(Table::serves_outside);
        self.sends_on &= has_services;
        let reach = match (has_services, self.sends_on) {
            (false, _) => Reach::ClusterIps,
            (true, false) => Reach::Here,
            (true, true) => Reach::OtherNodes,
        };
        let uplink = self.uplink.clone().filter(|_| self.table.is_some());
        let wanted = uplink.map(|uplink| (uplink, reach));
        if !anew && self.serving == wanted && self.unreachable.is_none() {
            return;
        }
        let uplink = wanted.as_ref().map(|(uplink, _)| uplink);
        match self.data_path.set_uplink(uplink, reach) {
            Ok(outside) => {
                if outside.how != self.outside.how
                    && let Some(how) = &outside.how
                {
                    tracing::info!("external traffic is served {how}");
                }
                self.outside = outside;
                (self.serving, self.unreachable) = (wanted, None);
            }
            Err(error) => self.unreachable = Some(error::chain(&error)),
        }
    }

    /// The ready backends that the maps have of these Services. Unknown keys are left out.
    pub(crate) fn backends(&self, keys: Vec<String>) -> Vec<ServiceBackends> {
        let (Some(table), Some(arrivals)) = (&self.table, &self.arrivals) else {
            return Vec::new();
        };
        let error = |owner: &Owner| self.failed.get(owner).map(|it| it.words.clone());
        arrivals.report(keys, (&self.cluster, table, &self.site.aliases), error)
    }

    /// `None` before the first sync.
    pub(super) fn served(&self) -> Option<Served> {
        let external = self.table.as_ref()?.external();
        if self.broken.is_some() || self.serving.is_none() {
            return Some(Served::default());
        }
        let written = external
            .map(|it| self.site.aliases.address(it))
            .collect_tree();
        Some(Served::of(
            &self.cluster,
            self.site.api.map(|it| it.address.ip()),
            &written,
        ))
    }

    /// What load balancers are told, by port.
    pub(super) fn health_checks(&self) -> HealthChecks {
        self.health.values().cloned().collect_tree()
    }

    /// The first complete state is known: adopts the maps, writes what differs, removes what
    /// no Service has, and lets adopted links run this process's programs.
    fn start(&mut self) -> Result<(), DataPathError> {
        self.table = Some(self.data_path.read_table()?);
        self.tell_addresses(true);
        self.write(self.cluster.owners());
        if let Some(table) = &mut self.table {
            let ops = table.plan_unclaimed();
            perform(&self.data_path, table, &ops)?;
            self.data_path
                .retain_counts(|service| table.is_claimed(service))?;
        }
        self.retry_after_adoption();
        self.free_aliases();
        // Whatever went while no agent ran.
        self.udp.lost = true;
        self.udp.opened = true;
        self.data_path.activate()
    }

    /// Repeats the writes that failed while the adopted maps were still full. A plan adds before it removes, so an
    /// owner that holds more than its limit first gives up everything.
    fn retry_after_adoption(&mut self) {
        let failed: BTreeSet<Owner> = self.failed.keys().cloned().collect_tree();
        for owner in &failed {
            if self.warnings.is_limited(owner)
                && let Some(table) = &mut self.table
            {
                let ops = table.plan(owner, &[]);
                self.change(owner.clone(), &ops);
            }
        }
        self.write(failed);
    }

    /// Takes back the aliases of IPv6 addresses that nothing has any more, if there is no room for others or soon will
    /// be none, and writes what waited for that. Nobody else puts such addresses into plans, so none is on its way.
    fn free_aliases(&mut self) {
        let Some(table) = &self.table else { return };
        let waits = |failure: &Failure| {
            let full = failure.full;
            full.is_some_and(|full| full == map::ALIASES || full == map::ALIASED)
        };
        let failed = self.failed.iter().filter(|(_, failure)| waits(failure));
        let waiting: Vec<Owner> = failed.map(|(owner, _)| owner.clone()).collect();
        if waiting.is_empty() && !self.site.aliases.are_many() {
            return;
        }
        match self.data_path.retain_aliases(&table.aliases()) {
            Ok(()) => self.write(waiting),
            Err(error) => {
                let error = error::chain(&error);
                tracing::warn!(
                    error,
                    "failed to remove stale IPv6 addresses from the BPF maps"
                );
            }
        }
    }

    /// Brings the maps to what these ask for.
    fn write(&mut self, owners: impl IntoIterator<Item = Owner>) {
        let owners: Vec<Owner> = owners.into_iter().collect();
        // Nothing that is written depends on them, and who finds out what is wanted may do so elsewhere.
        let (cluster, site) = (take(&mut self.cluster), take(&mut self.site));
        let is_many = owners.len() >= TOGETHER;
        let mut wanted = owners
            .into_iter()
            .map(|owner| Wanted::of(owner, &cluster, &site));
        let unwritten = if is_many {
            thread::scope(|scope| {
                let (sender, receiver) = mpsc::sync_channel(TOGETHER / CHUNK);
                scope.spawn(move || {
                    let mut chunks = iter::from_fn(|| {
                        let chunk: Vec<Wanted> = wanted.by_ref().take(CHUNK).collect();
                        (!chunk.is_empty()).then_some(chunk)
                    });
                    chunks.all(|chunk| sender.send(chunk).is_ok())
                });
                self.write_wanted(receiver.into_iter().flatten())
            })
        } else {
            self.write_wanted(wanted)
        };
        // Each is told what is missing of its own.
        for owner in unwritten {
            let mut wanted = Wanted::of(owner, &cluster, &site);
            let ops = self.plan(&mut wanted);
            self.change(wanted.owner, &ops);
        }
        (self.cluster, self.site) = (cluster, site);
        if let Some(arrivals) = &mut self.arrivals {
            arrivals.written(self.failed.keys(), &Clock::system());
        }
    }

    /// Writes together what only adds to the maps: all the Services of a cluster cost a few calls. Answers
    /// those of which something could not be added.
    fn write_wanted(&mut self, wanted: impl IntoIterator<Item = Wanted>) -> Vec<Owner> {
        let mut additions = Additions::default();
        let mut under_way = None;
        let mut unwritten = Vec::new();
        for mut wanted in wanted {
            let ops = self.plan(&mut wanted);
            let table = self.table.as_ref();
            if table.is_some_and(|table| table.only_adds(&ops)) {
                additions.push(wanted.owner, ops);
                if additions.len() >= TOGETHER {
                    unwritten.extend(self.end(under_way.take()));
                    match take(&mut additions).begin(&self.data_path) {
                        Ok(begun) => under_way = Some(begun),
                        Err(owners) => unwritten.extend(owners),
                    }
                }
            } else {
                unwritten.extend(self.end(under_way.take()));
                unwritten.extend(self.add(take(&mut additions)));
                self.change(wanted.owner, &ops);
            }
        }
        unwritten.extend(self.end(under_way));
        unwritten.extend(self.add(additions));
        unwritten
    }

    fn add(&mut self, additions: Additions) -> Vec<Owner> {
        let (owners, ops) = additions.in_order();
        self.add_rest(owners, &ops)
    }

    /// Waits for additions that were begun.
    fn end(&mut self, under_way: Option<UnderWay>) -> Vec<Owner> {
        let (Some(UnderWay { owners, writer }), Some(table)) = (under_way, &mut self.table) else {
            return Vec::new();
        };
        let Ok((ops, written)) = writer.join() else {
            return owners;
        };
        let done = commit(table, &ops, &written);
        // The first that failed fails again, and then what can be done is done.
        self.add_rest(owners, &ops[done..])
    }

    fn add_rest(&mut self, owners: Vec<Owner>, ops: &[Op]) -> Vec<Owner> {
        let Some(table) = &mut self.table else {
            return Vec::new();
        };
        if perform(&self.data_path, table, ops).is_err() {
            return owners;
        }
        for owner in owners {
            self.change(owner, &[]);
        }
        Vec::new()
    }

    /// The writes that bring the maps to what is wanted.
    fn plan(&mut self, wanted: &mut Wanted) -> Vec<Op> {
        let Some(table) = &mut self.table else {
            return Vec::new();
        };
        if let Owner::Service(key) = &wanted.owner {
            match &wanted.check {
                Some(check) => self.health.insert(key.clone(), check.clone()),
                None => self.health.remove(key),
            };
        }
        if wanted.reported.is_empty() {
            self.reported.remove(&wanted.owner);
        } else {
            let reported = take(&mut wanted.reported);
            self.reported.insert(wanted.owner.clone(), reported);
        }
        self.sends_on |= wanted.sends_on;
        let shares = self.shares.as_mut();
        let lacking = shares.and_then(|shares| shares.fit(&wanted.owner, &mut wanted.ports));
        self.warnings
            .set(&wanted.owner, wanted.refused.clone(), lacking);
        let ops = table.plan(&wanted.owner, &wanted.ports);
        if let Some(arrivals) = &mut self.arrivals {
            arrivals.plan(&wanted.owner, &ops, table);
        }
        self.udp.lost |= table.touches_udp(&ops);
        self.udp.revived |= table.revives_udp(&ops);
        self.udp.opened |= table.opens_udp(&ops);
        ops
    }

    /// Performs all that is left of an owner's plan.
    fn change(&mut self, owner: Owner, ops: &[Op]) {
        let Some(table) = &mut self.table else { return };
        let written = perform(&self.data_path, table, ops).and_then(|()| {
            let mut retired = table.settle(&owner).into_iter();
            retired.try_for_each(|service| self.data_path.forget_counts(service))
        });
        match written {
            Ok(()) => {
                self.failed.remove(&owner);
            }
            Err(error) => {
                let failure = Failure {
                    words: format!("{owner}: {}", error::chain(&error)),
                    full: match error {
                        DataPathError::MapFull { map } => Some(map),
                        _ => None,
                    },
                };
                self.failed.insert(owner, failure);
            }
        }
    }

    fn status(&self) -> ServiceStatus {
        let (frontends, backends) = self.table.as_ref().map_or((0, 0), Table::len);
        let failed = |is_shortage| {
            let failures = self.failed.values();
            let alike = failures.filter(|failure| failure.full.is_some() == is_shortage);
            alike.map(|failure| failure.words.clone()).min()
        };
        let crowded = || {
            let owner = self.table.as_ref()?.crowded()?;
            Some(format!(
                "{owner}: falling back to random endpoint selection, because at most {TABLES} \
                 ports can have a lookup table for Maglev or weights; hint: a Service with the \
                 annotation {ALGORITHM}: random needs none"
            ))
        };
        ServiceStatus {
            synced: self.table.is_some() && self.broken.is_none(),
            frontends,
            backends,
            outside: self.outside.how.clone(),
            uses_xdp: self.outside.uses_xdp,
            filtering: self.data_path.filtering(),
            unattached: (self.outside.unattached.clone()).or_else(|| self.firewall_error.clone()),
            problem: self
                .broken
                .clone()
                .or_else(|| self.unreachable.clone())
                .or_else(|| self.nowhere.clone())
                .or_else(|| self.unsettled.clone())
                .or_else(|| failed(false)),
            shortage: failed(true)
                .or_else(|| self.shares.as_ref()?.shortage())
                .or_else(crowded)
                .or_else(|| self.excess()),
        }
    }
}

/// Performs the writes in order up to the first that fails. Where that is for lack of room, those that keep clients out
/// are done all the same.
fn perform(data_path: &DataPath, table: &mut Table, ops: &[Op]) -> Result<(), DataPathError> {
    let Err((done, error)) = write(data_path, table, ops) else {
        return Ok(());
    };
    if !matches!(error, DataPathError::MapFull { .. }) {
        return Err(error);
    }
    let left = &ops[done..];
    let possible = table.without_room(left);
    perform(data_path, table, &possible)?;
    if !matches!(left.first(), Some(Op::PutSource(..))) {
        return Err(error);
    }
    // All but these are done, and may have made room for them.
    let clients = left.iter().filter(|op| matches!(op, Op::PutSource(..)));
    let clients: Vec<Op> = clients.cloned().collect();
    write(data_path, table, &clients).map_err(|(_, error)| error)
}

/// Performs the writes in order.
fn write(data_path: &DataPath, table: &mut Table, ops: &[Op]) -> Written {
    if ops.is_empty() {
        return Ok(());
    }
    let written = data_path.write(ops);
    commit(table, ops, &written);
    written
}

/// Takes note of those writes that are done, and answers how many these are.
fn commit(table: &mut Table, ops: &[Op], written: &Written) -> usize {
    let done = written
        .as_ref()
        .map_or_else(|(done, _)| *done, |()| ops.len());
    for op in &ops[..done] {
        table.commit(op);
    }
    done
}
