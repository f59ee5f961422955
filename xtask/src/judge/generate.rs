//! The history of a seed. Pure.
//!
//! A history draws a few clients, ports, backends and targets first, and its steps use only those, so that tuples recur.

use fastrand::Rng;

use super::history::{
    Action, Burst, Change, Client, Condition, End, Family, History, Host, Node, Port, Protocol,
    SERVICES, SOCKETS, Setting, Shape, Step, Target,
};
use super::packets::{ACK, FIN, RST, SYN};

/// One seed in this many has a burst that is large enough for randomly chosen ports to collide.
const CROWDED: u64 = 25;
/// These pass conntrack's timeouts: 2 s until UDP is a stream, 10 s after a RST, 30 s for UDP, and 120 s for UDP streams
/// and `TIME_WAIT`.
const IDLE_SECONDS: [u64; 6] = [3, 3, 12, 36, 36, 128];

pub(super) fn history(seed: u64) -> History {
    let mut it = Generator::new(seed);
    for service in 0..SERVICES {
        if service == 0 || it.targets.iter().any(|it| it.service() == Some(service)) {
            let backend = pick(&mut it.rng, &it.backends[..=usize::from(service)]);
            it.change(Change::Endpoints(
                service,
                vec![(backend, Condition::Ready)],
            ));
            if it.is_crowded {
                it.change(Change::Service(service, Vec::new()));
            } else if !it.one_in(10) {
                it.service(service);
            }
        }
    }
    if it.host_port.is_some() && !it.one_in(4) {
        it.change(Change::HostPort(it.host_port));
    }
    it.traffic();
    if it.is_crowded {
        it.crowd();
    }
    for _ in 0..it.rng.u8(3..6) {
        it.disturbance();
        it.traffic();
    }
    it.history
}

fn pick<T: Copy>(rng: &mut Rng, items: &[T]) -> T {
    items[rng.usize(..items.len())]
}

struct Generator {
    rng: Rng,
    history: History,
    is_crowded: bool,
    clients: [Host; 2],
    ports: [Port; 3],
    backends: [Host; 2],
    targets: Vec<Target>,
    host_port: Option<Node>,
    is_open: [bool; SOCKETS as usize],
}

impl Generator {
    fn new(seed: u64) -> Self {
        use {
            Family::{Mapped, V4, V6},
            Protocol::{Mptcp, Tcp, Udp},
        };
        let mut owned = Rng::with_seed(seed);
        let rng = &mut owned;
        let protocol = pick(rng, &[Tcp, Tcp, Tcp, Mptcp, Udp, Udp, Udp]);
        let family = pick(rng, &[V4, V4, V4, V6, V6, V6, Mapped]);
        let clients = [Host::shared(), vec![Host::Outside(0); 3]].concat();
        let backends = [
            &Host::PODS.repeat(3),
            &Host::MACHINES[..2],
            &[Host::Outside(1)],
        ]
        .concat();
        let backends = [(); 2].map(|()| pick(rng, &backends));
        let host_port = (rng.u8(..12) == 0).then(|| pick(rng, &Node::BOTH));
        let mut targets = Vec::from_iter(host_port.map(Target::HostPort));
        while targets.len() < 3 {
            let service = u8::from(rng.u8(..5) == 0);
            targets.push(match rng.u8(..13) {
                0..3 => Target::ClusterIp(service),
                3..7 => Target::NodePort(service, pick(rng, &Node::BOTH)),
                7..9 => Target::LoadBalancer(service),
                9 => Target::ExternalIp(service),
                10 => Target::Direct(Host::Outside(1)),
                _ => Target::Direct(pick(rng, &backends)),
            });
        }
        let usual = pick(rng, &[Port::Fixed, Port::Fixed, Port::High]);
        let other = pick(
            rng,
            &[
                Port::Any,
                Port::Any,
                Port::High,
                Port::Low,
                Port::Node(0),
                Port::Host,
            ],
        );
        Self {
            history: History {
                seed,
                protocol,
                family,
                steps: Vec::new(),
            },
            is_crowded: seed.is_multiple_of(CROWDED),
            clients: [(); 2].map(|()| pick(rng, &clients)),
            ports: [usual, usual, other],
            backends,
            targets,
            host_port,
            is_open: Default::default(),
            rng: owned,
        }
    }

    fn one_in(&mut self, count: u8) -> bool {
        self.rng.u8(..count) == 0
    }

    fn push(&mut self, step: Step) {
        self.history.steps.push(step);
    }

    fn change(&mut self, change: Change) {
        self.push(Step::Change(change));
    }

    fn target(&mut self) -> Target {
        pick(&mut self.rng, &self.targets)
    }

    fn service(&mut self, service: u8) {
        let mut odds = vec![
            (Setting::ExternalLocal, 4),
            (Setting::InternalLocal, 8),
            (Setting::Affinity, 6),
            (Setting::SourceRange(self.rng.u8(..2)), 4),
        ];
        odds.retain(|it| self.one_in(it.1));
        self.change(Change::Service(
            service,
            odds.iter().map(|it| it.0).collect(),
        ));
    }

    /// Most lists leave one choice for a new connection, so that the reference says exactly what must happen.
    fn endpoints(&mut self, service: u8) {
        use Condition::{NotReady, Ready, Terminating};
        self.rng.shuffle(&mut self.backends);
        let conditions: &[_] = match self.rng.u8(..12) {
            0..4 => &[Ready],
            4..6 => &[Ready, Terminating],
            6 => &[Ready, NotReady],
            7..9 => &[Ready, Ready],
            9 => &[Terminating],
            _ => &[],
        };
        let mut endpoints: Vec<_> = self
            .backends
            .into_iter()
            .zip(conditions.iter().copied())
            .collect();
        endpoints.dedup_by_key(|it| it.0);
        self.change(Change::Endpoints(service, endpoints));
    }

    fn disturbance(&mut self) {
        let target = self.target();
        let service = target.service().unwrap_or(0);
        match (self.rng.u8(..14), target) {
            (0..9, Target::HostPort(node)) => {
                let node = (!self.one_in(3)).then_some(node);
                self.change(Change::HostPort(node));
            }
            (0..5, _) => self.endpoints(service),
            (5..8, _) => self.service(service),
            (8, _) => {
                self.change(Change::DeleteService(service));
                self.traffic();
                self.service(service);
            }
            (9..11, Target::NodePort(_, node)) => self.listen(node, Port::Node(service)),
            (9..11, Target::HostPort(node)) => self.listen(node, Port::Host),
            (11, _) => {
                self.push(Step::KillAgent);
                self.traffic();
                self.push(Step::StartAgent);
            }
            _ => {}
        }
        if self.history.idle_seconds() < 30 && self.one_in(6) {
            let seconds = pick(&mut self.rng, &IDLE_SECONDS);
            self.push(Step::Idle(seconds));
        }
    }

    fn listen(&mut self, node: Node, port: Port) {
        let starts = !self.history.steps.contains(&Step::Listen(node, port, true));
        self.push(Step::Listen(node, port, starts));
    }

    /// Fills the port spaces of SNAT and masquerade, and then lets other clients meet what is left behind.
    fn crowd(&mut self) {
        let pod = pick(&mut self.rng, &Host::PODS);
        // Source ports are translated only on the way from one node to the other.
        let node = self.backends[0].node().unwrap_or(Node::A);
        let node_port = |node| Target::NodePort(0, node);
        let is_udp = self.history.protocol == Protocol::Udp;
        let large = match (is_udp, self.rng.bool()) {
            (true, _) => vec![
                (pod, Target::Direct(Host::Outside(1)), 3000),
                (Host::Outside(0), node_port(node), 300),
            ],
            (false, true) => vec![(Host::Outside(0), node_port(node.other()), 5000)],
            (false, false) => vec![
                (Host::Pod(node.other()), node_port(node), 2000),
                (pod, Target::ClusterIp(0), 500),
            ],
        };
        let small = Host::shared()
            .into_iter()
            .map(|host| (host, Target::ClusterIp(0), 100));
        for (host, target, count) in large.into_iter().chain(small) {
            self.push(Step::Burst(Burst {
                host,
                target,
                count,
            }));
        }
    }

    fn traffic(&mut self) {
        for _ in 0..self.rng.u8(3..8) {
            let socket = self.rng.u8(..SOCKETS);
            if self.one_in(40) {
                let (host, target) = (pick(&mut self.rng, &self.clients), self.target());
                self.push(Step::Burst(Burst {
                    host,
                    target,
                    count: 8,
                }));
            } else if !self.is_open[usize::from(socket)] {
                self.open(socket);
            } else if self.history.protocol == Protocol::Udp {
                self.use_datagrams(socket);
            } else {
                self.use_stream(socket);
            }
        }
    }

    fn open(&mut self, socket: u8) {
        let is_udp = self.history.protocol == Protocol::Udp;
        let mut client = Client {
            host: pick(&mut self.rng, &self.clients),
            port: pick(&mut self.rng, &self.ports),
            target: self.target(),
            connects: !is_udp || self.rng.bool(),
        };
        // Without the frontend, this socket would connect to itself.
        if let (Port::Node(0), Target::NodePort(0, node)) | (Port::Host, Target::HostPort(node)) =
            (client.port, client.target)
            && client.host == Host::Node(node)
        {
            client.port = Port::Fixed;
        }
        self.is_open[usize::from(socket)] = true;
        self.push(Step::Open(socket, client));
        if is_udp && !self.one_in(8) {
            self.send(socket, End::Client);
        }
    }

    fn send(&mut self, socket: u8, end: End) {
        use Shape::{Large, Raced, Reordered, Small, Unanswered};
        let shape = pick(
            &mut self.rng,
            &[
                Small, Small, Small, Small, Large, Reordered, Raced, Unanswered,
            ],
        );
        self.push(Step::On(socket, Action::Send(end, shape)));
    }

    fn close(&mut self, socket: u8, actions: &[Action]) {
        self.history
            .steps
            .extend(actions.iter().map(|it| Step::On(socket, *it)));
        self.is_open[usize::from(socket)] = false;
    }

    fn use_datagrams(&mut self, socket: u8) {
        match self.rng.u8(..10) {
            0..4 => self.send(socket, End::Client),
            4..6 => self.send(socket, End::Server),
            6..8 => {
                let target = self.target();
                self.push(Step::On(socket, Action::Retarget(target)));
                self.send(socket, End::Client);
            }
            _ => self.close(socket, &[Action::Close(End::Client)]),
        }
    }

    fn use_stream(&mut self, socket: u8) {
        use Action::{Close, HalfClose, Reset, Send, Stray, Vanish};
        let mut ends = [End::Client, End::Server];
        self.rng.shuffle(&mut ends);
        let [end, other] = ends;
        match self.rng.u8(..16) {
            0 => self.push(Step::On(socket, HalfClose(end))),
            1..3 => {
                let flags = pick(&mut self.rng, &[RST, RST, SYN, FIN | ACK, ACK]);
                self.push(Step::On(socket, Stray(end, flags)));
            }
            // The end that closes first keeps the tuple in TIME_WAIT, and a client could then not bind it again.
            3..6 => self.close(socket, &[Close(End::Server), Close(End::Client)]),
            6 => self.close(
                socket,
                &[Close(end), Send(other, Shape::Small), Close(other)],
            ),
            7..9 => self.close(socket, &[Reset(end), Close(other)]),
            9 if self.history.protocol == Protocol::Tcp => {
                let last = pick(&mut self.rng, &[Vanish(other), Close(other)]);
                self.close(socket, &[Vanish(end), last]);
            }
            _ => self.send(socket, end),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_always_gives_the_same_history_which_survives_a_file() {
        let text = serde_json::to_string(&history(7)).unwrap();
        assert_eq!(serde_json::from_str::<History>(&text).unwrap(), history(7));
        assert_ne!(history(7).steps, history(8).steps);
    }

    #[test]
    fn a_hundred_seeds_have_every_kind_of_step() {
        let text = format!("{:?}", (0..100).map(history).collect::<Vec<_>>());
        let kinds = "Mptcp Udp V6 Mapped Raced Reordered HalfClose Reset Vanish Stray Retarget Listen Burst Idle \
                     Low KillAgent DeleteService SourceRange Terminating HostPort(Some";
        for kind in kinds.split(' ') {
            assert!(text.contains(kind), "{kind}");
        }
    }
}
