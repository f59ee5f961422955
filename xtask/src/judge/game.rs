//! One history, played step by step in both clusters.

use std::time::{Duration, Instant};

use anyhow::Result;
use pintle_lab::Request;

use super::accepted::{self, Sequel};
use super::addresses::Slot;
use super::clusters::Clusters;
use super::event::Outcomes;
use super::history::{self, Change, Client, History, Host, Node, Port, Protocol, Step};
use super::objects::{self, PODS, SERVICES, SLICES, Scope};
use super::player::Player;
use super::reference::Attachment;
use super::site::Site;
use super::trace::{Record, Trace};
use super::{burst, cpus};

/// A TCP step lasts at least this long, so that its delayed ACK does not fall into the next one.
const DELAYED_ACK: Duration = Duration::from_millis(50);
/// How long a step waits for TCP's timers while its outcomes differ or are incomplete. A lost SYN is not repeated in this time.
const STEP_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct Game {
    pub(super) trace: Trace,
    scope: Scope,
    pub(super) players: [Player; 2],
    began: Instant,
    /// When the current step was taken, if it was.
    taken: Option<Instant>,
    is_over: bool,
    /// The reference's pod with the host port.
    pod: Option<Attachment>,
}

impl Game {
    pub(super) fn new(sites: &[Site; 2], slot: Slot, history: History) -> Result<Self> {
        let scope = Scope {
            slot,
            protocol: history.protocol,
            family: history.family,
        };
        Ok(Self {
            trace: Trace {
                history,
                records: Vec::new(),
                differs: false,
            },
            scope,
            players: [
                Player::new(&sites[0], scope)?,
                Player::new(&sites[1], scope)?,
            ],
            began: Instant::now(),
            taken: None,
            is_over: false,
            pod: None,
        })
    }

    /// The steps that are not recorded yet.
    fn rest(&self) -> &[Step] {
        if self.is_over {
            &[]
        } else {
            &self.trace.history.steps[self.trace.records.len()..]
        }
    }

    pub(super) fn step(&self) -> Option<&Step> {
        self.rest().first()
    }

    /// Plays socket calls as far as possible without waiting. Returns whether one is in flight.
    pub(super) fn advance(&mut self, sites: &[Site; 2]) -> Result<bool> {
        while let Some(step @ (Step::Open(..) | Step::On(..) | Step::Listen(..))) =
            self.step().cloned()
        {
            if self.taken.is_none() {
                self.take(sites, &step)?;
            }
            let age = self.taken.get_or_insert_with(Instant::now).elapsed();
            let is_udp = self.scope.protocol == Protocol::Udp;
            if !is_udp && age < DELAYED_ACK {
                return Ok(true);
            }
            let outcomes = self.observe(sites)?;
            let (record, sequel) = self.judge(step, outcomes);
            let is_settled =
                sequel == Some(Sequel::Continue) && !self.players.iter().any(Player::is_waiting);
            if !is_settled && age < if is_udp { DELAYED_ACK } else { STEP_TIMEOUT } {
                return Ok(true);
            }
            self.record(record, sequel);
        }
        Ok(false)
    }

    fn take(&mut self, sites: &[Site; 2], step: &Step) -> Result<()> {
        for (player, site) in self.players.iter_mut().zip(sites) {
            match *step {
                Step::Open(socket, client) => player.open(site, socket, client)?,
                Step::On(socket, action) => player.act(site, socket, action)?,
                Step::Listen(node, port, true) => {
                    player.listen(&site.hosts[&Host::Node(node)], Host::Node(node), port)?;
                }
                Step::Listen(node, port, false) => {
                    drop(player.listeners.remove(&(Host::Node(node), port)));
                }
                _ => {}
            }
        }
        cpus::barrier()
    }

    fn observe(&mut self, sites: &[Site; 2]) -> Result<Outcomes> {
        Ok([
            self.players[0].observe(&sites[0])?,
            self.players[1].observe(&sites[1])?,
        ])
    }

    fn judge(&self, step: Step, outcomes: Outcomes) -> (Record, Option<Sequel>) {
        let client = match step {
            Step::Open(_, client) => Some(client),
            Step::On(socket, _) => self.players[0].client(socket),
            Step::Burst(it) => Some(Client {
                host: it.host,
                port: Port::Any,
                target: it.target,
                connects: true,
            }),
            _ => None,
        };
        let mut record = Record {
            step,
            at: self.began.elapsed(),
            client,
            outcomes,
            accepted: Vec::new(),
        };
        let sequel = accepted::explain(&self.trace, &mut record);
        (record, sequel)
    }

    fn record(&mut self, record: Record, sequel: Option<Sequel>) {
        for player in &mut self.players {
            if let (Some(Sequel::CloseSocket), Some(socket)) = (sequel, record.step.socket()) {
                player.discard(socket);
            }
            player.end_step();
        }
        self.trace.records.push(record);
        self.trace.differs = sequel.is_none();
        self.is_over = matches!(sequel, None | Some(Sequel::Stop));
        self.taken = None;
    }

    /// Ends the current step, which is not a socket call. A burst runs now.
    pub(super) fn complete(&mut self, sites: &[Site; 2]) -> Result<()> {
        let Some(step) = self.step().cloned() else {
            return Ok(());
        };
        let outcomes = match step {
            Step::Burst(it) => [
                burst::run(&sites[0], &self.players[0], it)?,
                burst::run(&sites[1], &self.players[1], it)?,
            ],
            _ => self.observe(sites)?,
        };
        let (record, sequel) = self.judge(step, outcomes);
        self.record(record, sequel);
        Ok(())
    }

    /// Whether the current step is a wait that has not ended.
    pub(super) fn is_idle(&self) -> bool {
        let since = self.began + self.trace.records.last().map_or(Duration::ZERO, |it| it.at);
        matches!(self.step(), Some(Step::Idle(seconds)) if since.elapsed().as_secs() < *seconds)
    }

    /// The changes that come next and can be written together. A second change of one object waits, since a proxy might
    /// never see the first.
    pub(super) fn changes(&self) -> Vec<Change> {
        let object = |change: &Change| match *change {
            Change::Service(it, _) | Change::DeleteService(it) => (SERVICES, it),
            Change::Endpoints(it, _) => (SLICES, it),
            Change::HostPort(_) => (PODS, 0),
        };
        let mut changes = Vec::new();
        for step in self.rest() {
            match step {
                Step::Change(next) if changes.iter().all(|it| object(it) != object(next)) => {
                    changes.push(next.clone());
                }
                _ => break,
            }
        }
        changes
    }

    /// Writes a change to the API. A new pod also needs [`Self::create_pod`] and [`Self::enter_pod`].
    pub(super) fn write(&mut self, clusters: &mut Clusters, change: &Change) -> Result<()> {
        let scope = self.scope;
        match change {
            Change::Service(number, settings) => {
                if clusters.store(&scope.service(*number, settings))? {
                    clusters.enqueue(&scope.slot.name(*number), scope.status(*number));
                }
            }
            Change::DeleteService(number) => clusters.delete(SERVICES, &scope.slot.name(*number)),
            Change::Endpoints(number, endpoints) => {
                let endpoint = |&(host, condition)| {
                    objects::endpoint(host, clusters.ips(host)[scope.family.index()], condition)
                };
                let endpoints: Vec<_> = endpoints.iter().map(endpoint).collect();
                clusters.store(&scope.slice(*number, &endpoints))?;
            }
            Change::HostPort(_) => {
                if let Some(pod) = self.pod.take() {
                    self.players.iter_mut().for_each(Player::leave_pod);
                    clusters
                        .api
                        .call(&Request::delete(&format!("{PODS}/{}", scope.slot.name(0))))?;
                    clusters.reference.detach(&pod)?;
                }
            }
        }
        Ok(())
    }

    /// Waits until the former pod is gone, and creates the next one if a node is given.
    pub(super) fn create_pod(&self, clusters: &mut Clusters, node: Option<Node>) -> Result<()> {
        let name = self.scope.slot.name(0);
        clusters.wait_for_deletion(&name)?;
        if let Some(node) = node {
            clusters.api.create(
                PODS,
                &objects::pod(&name, Host::OwnPod(node), &self.scope.host_ports()),
            )?;
        }
        Ok(())
    }

    /// Starts the servers of the new pod.
    pub(super) fn enter_pod(&mut self, clusters: &mut Clusters, node: Node) -> Result<()> {
        let host = Host::OwnPod(node);
        let (stacks, pod) =
            clusters.mirror_pod(&self.scope.slot.name(0), host, &self.scope.host_ports())?;
        self.pod = Some(pod);
        let mut pairs = self.players.iter_mut().zip(&stacks);
        pairs.try_for_each(|(player, stack)| player.listen(stack, host, Port::Backend))
    }

    /// Deletes the history's objects, which would slow down the proxies.
    pub(super) fn clean_up(&mut self, clusters: &mut Clusters) -> Result<()> {
        for number in 0..history::SERVICES {
            let name = self.scope.slot.name(number);
            clusters.delete(SERVICES, &name);
            clusters.delete(SLICES, &objects::slice_name(&name, self.scope.family));
        }
        self.write(clusters, &Change::HostPort(None))
    }
}
