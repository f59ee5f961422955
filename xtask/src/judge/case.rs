//! A step whose outcomes differ, and what Kubernetes specifies for its client. Pure.

use std::time::Duration;

use super::event::{Errno, Event, Peer};
use super::history::{
    Action, Change, Client, Condition, End, Host, Node, Port, Protocol, Setting, Shape, Step,
    Target,
};
use super::trace::{Record, Trace};

pub(super) const REFERENCE: usize = 0;
pub(super) const PINTLE: usize = 1;

pub(super) struct Case<'a> {
    /// The steps before this one.
    pub(super) trace: &'a Trace,
    pub(super) record: &'a Record,
    pub(super) client: Client,
}

impl Case<'_> {
    pub(super) fn events(&self, side: usize) -> &[Event] {
        &self.record.outcomes[side]
    }

    pub(super) fn is_udp(&self) -> bool {
        self.trace.history.protocol == Protocol::Udp
    }

    /// Whether Pintle translates this client's Service addresses at the socket.
    pub(super) fn is_at_socket(&self) -> bool {
        match self.client.host {
            Host::Node(_) => true,
            Host::Pod(_) => self.trace.history.protocol == Protocol::Tcp,
            _ => false,
        }
    }

    /// Whether `getpeername` returns the backend under Pintle.
    pub(super) fn shows_backend(&self) -> bool {
        self.is_at_socket() && self.trace.history.protocol == Protocol::Mptcp
    }

    /// Whether the step sends a SYN, or a datagram from the client.
    pub(super) fn is_request(&self) -> bool {
        match self.record.step {
            Step::Open(..) => !self.is_udp(),
            Step::On(_, Action::Send(End::Client, _)) => self.is_udp(),
            Step::Burst(_) => true,
            _ => false,
        }
    }

    /// Whether a UDP server sends without being asked.
    pub(super) fn is_push(&self) -> bool {
        self.is_udp() && matches!(self.record.step, Step::On(_, Action::Send(End::Server, _)))
    }

    pub(super) fn is_raced(&self) -> bool {
        matches!(self.record.step, Step::On(_, Action::Send(_, Shape::Raced)))
    }

    /// Whether a side has events, and each is one of these errors.
    pub(super) fn fails_with(&self, side: usize, errnos: &[i32]) -> bool {
        let is_one = |it: &Event| matches!(it, Event::Failed(.., Errno(errno)) | Event::Refused(Errno(errno)) if errnos.contains(errno));
        !self.events(side).is_empty() && self.events(side).iter().all(is_one)
    }

    pub(super) fn is_silent(&self, side: usize) -> bool {
        matches!(self.events(side), [] | [Event::NoAnswer])
    }

    /// The earlier steps on this socket since it was opened, latest first.
    pub(super) fn on_socket(&self) -> impl Iterator<Item = &Record> {
        let records = self.trace.records.iter().rev();
        let own = records.filter(|it| {
            matches!(self.record.step, Step::On(..))
                && it.step.socket() == self.record.step.socket()
        });
        own.take_while(|it| !matches!(it.step, Step::Open(..)))
    }

    /// The earlier steps of sockets with the client's host and port, each with its target, latest first.
    pub(super) fn on_port(&self) -> impl Iterator<Item = (&Record, Target)> {
        let is_same = |it: &Client| (it.host, it.port) == (self.client.host, self.client.port);
        let records = self.trace.records.iter().rev();
        records.filter_map(move |it| Some((it, it.client.filter(is_same)?.target)))
    }

    /// Whether the client's port has also been used for another target.
    pub(super) fn shares_port(&self) -> bool {
        self.on_port().any(|it| it.1 != self.client.target)
    }

    pub(super) fn reuses_tuple(&self) -> bool {
        self.on_port().any(|it| it.1 == self.client.target)
    }

    /// The last step in which a server heard this socket, and its target.
    pub(super) fn last_request(&self) -> Option<(&Record, Target)> {
        let request = self.on_socket().find(|it| it.server(PINTLE).is_some())?;
        Some((request, request.client?.target))
    }

    /// Whether the server of an earlier request has been removed from the target since.
    pub(super) fn has_lost_endpoint(&self, request: &Record, target: Target) -> bool {
        self.has_lost_endpoint_in(REFERENCE, request, target)
    }

    /// The same for the server that this side has chosen.
    pub(super) fn has_lost_endpoint_in(
        &self,
        side: usize,
        request: &Record,
        target: Target,
    ) -> bool {
        let serves = |it: &(Host, Condition)| {
            Some(it.0) == request.server(side) && it.1 != Condition::NotReady
        };
        let mut later = self.trace.records.iter().filter(|it| it.at > request.at);
        later.any(|it| match &it.step {
            Step::Change(Change::DeleteService(number)) => target.service() == Some(*number),
            Step::Change(Change::Endpoints(number, list)) => {
                target.service() == Some(*number) && !list.iter().any(serves)
            }
            _ => false,
        })
    }

    pub(super) fn age(&self, earlier: &Record) -> Duration {
        self.record.at.saturating_sub(earlier.at)
    }

    /// The settings of the target's Service, if there is one.
    pub(super) fn settings(&self) -> Option<&[Setting]> {
        self.trace.settings(self.client.target.service()?)
    }

    pub(super) fn has(&self, setting: Setting) -> bool {
        self.settings().is_some_and(|it| it.contains(&setting))
    }

    /// The hosts on which an existing flow to the target may stay.
    pub(super) fn serving(&self) -> Vec<(Host, Condition)> {
        let host = match self.client.target {
            Target::Direct(host) => Some(host),
            Target::HostPort(node) => {
                let latest = self
                    .trace
                    .changes()
                    .find(|it| matches!(it, Change::HostPort(_)));
                (latest == Some(&Change::HostPort(Some(node)))).then_some(Host::OwnPod(node))
            }
            target => {
                let service = self.settings().and(target.service());
                let endpoints = service.into_iter().flat_map(|it| self.trace.endpoints(it));
                return endpoints
                    .copied()
                    .filter(|it| it.1 != Condition::NotReady)
                    .collect();
            }
        };
        Vec::from_iter(host.map(|it| (it, Condition::Ready)))
    }

    pub(super) fn is_serving(&self, host: Host) -> bool {
        self.serving().iter().any(|it| it.0 == host)
    }

    /// Whether source ranges keep the client from its target.
    pub(super) fn is_excluded(&self) -> bool {
        let host = self.client.host;
        let excludes = |machine| {
            self.has(Setting::SourceRange(machine))
                && (host != Host::Outside(machine)
                    || machine == 0 && matches!(self.record.step, Step::Burst(_)))
        };
        matches!(self.client.target, Target::LoadBalancer(_)) && (0..2).any(excludes)
    }

    /// The hosts that may receive a new flow to the target.
    pub(super) fn eligible(&self) -> Vec<Host> {
        let Client { host, target, .. } = self.client;
        let external = |node| self.has(Setting::ExternalLocal).then_some(node);
        let only_on = match (target, host.node()) {
            _ if self.is_excluded() => return Vec::new(),
            (Target::ClusterIp(_), node) if self.has(Setting::InternalLocal) => {
                node.or(Some(Node::B))
            }
            (Target::NodePort(_, node), own) if own != Some(node) => external(node),
            (Target::LoadBalancer(_), None) => external(Node::B),
            (Target::ExternalIp(_), None) => external(Node::A),
            _ => None,
        };
        let mut endpoints = self.serving();
        endpoints.retain(|it| only_on.is_none() || it.0.node() == only_on);
        if endpoints.iter().any(|it| it.1 == Condition::Ready) {
            endpoints.retain(|it| it.1 == Condition::Ready);
        }
        endpoints.into_iter().map(|it| it.0).collect()
    }

    /// Whether a side has served the request completely, on a host that may receive a new flow.
    pub(super) fn is_served(&self, side: usize) -> bool {
        self.is_served_by(side, &self.eligible())
    }

    /// Whether this side serves a datagram on an endpoint that served its tuple before, and the other side does not.
    pub(super) fn stays(&self, side: usize) -> bool {
        let earlier = self
            .on_port()
            .filter(|it| it.1 == self.client.target)
            .filter_map(|it| it.0.server(side));
        let hosts: Vec<_> = earlier.filter(|it| self.is_serving(*it)).collect();
        self.is_udp()
            && self.is_served_by(side, &hosts)
            && self.record.server(REFERENCE) != self.record.server(PINTLE)
    }

    /// The time since the last message of the client's tuple.
    pub(super) fn silence(&self) -> Option<Duration> {
        let mut earlier = self.on_port().filter(|it| it.1 == self.client.target);
        Some(
            self.age(
                earlier
                    .find(|it| matches!(it.0.step, Step::On(_, Action::Send(..))))?
                    .0,
            ),
        )
    }

    fn is_served_by(&self, side: usize, hosts: &[Host]) -> bool {
        let target = Peer::Target(self.client.target);
        let (mut requests, mut replies) = (0, 0);
        for event in self.events(side) {
            match *event {
                Event::Request { at, .. } | Event::Served(at) if hosts.contains(&at) => {
                    requests += 1;
                }
                Event::Connected(_, from) | Event::Datagram { from, .. }
                    if from == target || side == PINTLE && self.shows_backend() =>
                {
                    replies += 1;
                }
                _ => return false,
            }
        }
        match self.record.step {
            Step::Burst(_) | Step::On(_, Action::Send(_, Shape::Unanswered)) => requests > 0,
            _ => requests == 1 + u8::from(self.is_raced()) && replies == requests,
        }
    }

    /// Whether no endpoint may receive the request, and none has on this side.
    pub(super) fn is_rightly_unserved(&self, side: usize) -> bool {
        // A node's own listener gets the port only while no Service has it.
        self.is_request()
            && (self.settings().is_none() || self.record.server(side).is_none())
            && self.eligible().is_empty()
            && self.reaches_no_backend(side)
    }

    pub(super) fn reaches_no_backend(&self, side: usize) -> bool {
        let mut events = self.events(side).iter();
        !events.any(|event| {
            matches!(
                event,
                Event::Served(_)
                    | Event::Request {
                        port: Port::Backend,
                        ..
                    }
            )
        })
    }
}
