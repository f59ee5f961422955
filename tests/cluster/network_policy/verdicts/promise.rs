//! What must pass and what must not, after each step of a history.
//!
//! - The verdict between two pods is the same on every path, and belongs to the pods and not to their addresses.
//! - A node without a session applies its last known policies, also to pods that it does not know. It may deny those.
//!   Only their own node can judge them, so they may also get what an edit has allowed since.
//! - Two pods at one address get only what both may.
//! - An allowed connection stays open, and an allowed datagram passes whatever its flow has carried before.

use serde_json::Value;

use super::history::{Change, NODES, PLACES, SERVER, SLOTS, Step, node_of, pods_on};
use super::model::Direction::{self, Egress, Ingress};
use super::model::{LABELS, PORTS, Pod, World};

/// What an address depends on, besides the pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Pod,
    HostPort,
    Service,
    /// A load balancer at the address of a node, which its status lists only while that node is Ready.
    NodeBalancer,
    /// It need not lead to the pod, but must not if the pod is denied.
    Optional,
}

/// One path from a pod to another.
#[derive(Clone, Copy, Debug)]
pub(super) struct Path {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) kind: Kind,
    /// The node that has the dialled address, or else the node of `to`.
    pub(super) via: usize,
    /// An index of [`PORTS`].
    pub(super) port: usize,
    /// Both pods send from their UDP port, so a datagram may also be a reply.
    pub(super) is_symmetric: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expected {
    /// The pod receives the packet, and its reply arrives.
    Pass,
    /// A policy drops the packet.
    Drop,
    /// Anything that [`State::may_arrive`] allows.
    Open,
}

pub(super) struct State {
    pub(super) world: World,
    /// For each node without a session, the world when it lost it.
    last_known: [Option<World>; NODES.len()],
    pub(super) is_running: [bool; PLACES.len()],
    /// The pod that does not start again.
    lacks_network: Option<usize>,
    /// A pod, and another that claims its address.
    twin: Option<(usize, Pod)>,
    stopped: Option<usize>,
    not_ready: Option<usize>,
    partitioned: Option<usize>,
}

impl State {
    pub(super) fn new() -> Self {
        let pods = PLACES.map(|(namespace, _)| Pod {
            namespace,
            app: LABELS[0],
            generation: 0,
        });
        Self {
            world: World {
                teams: [LABELS[0]; 2],
                pods: pods.into(),
                policies: vec![Value::Null; SLOTS.len()],
            },
            last_known: [None, None, None],
            is_running: [true; PLACES.len()],
            lacks_network: None,
            twin: None,
            stopped: None,
            not_ready: None,
            partitioned: None,
        }
    }

    pub(super) fn apply(&mut self, step: &Step) {
        match *step {
            Step::Edit(ref changes) => {
                for change in changes {
                    match change {
                        Change::Policy(slot, policy) => self.world.policies[*slot] = policy.clone(),
                        Change::App(pod, app) => self.world.pods[*pod].app = app,
                        Change::Team(namespace, team) => self.world.teams[*namespace] = team,
                    }
                }
            }
            Step::Replace(ref pods) => {
                for &(pod, app) in pods {
                    self.world.pods[pod].app = app;
                    self.world.pods[pod].generation += 1;
                    self.is_running[pod] = true;
                    self.lacks_network.take_if(|it| *it == pod);
                }
            }
            Step::RequireNetwork(pod) => self.lacks_network = Some(pod),
            Step::Twin(pod, twin) => self.twin = Some((pod, twin)),
            Step::CutSession(node) | Step::Kill(node, _) => {
                self.last_known[node] = Some(self.world.clone());
            }
            Step::Partition(node) => {
                self.last_known[node] = Some(self.world.clone());
                self.partitioned = Some(node);
            }
            Step::RestartOffline(_) => {}
            Step::NotReady(node) => self.not_ready = Some(node),
            Step::Down(node) | Step::Reboot(node) => {
                self.stopped = Some(node);
                pods_on(node).for_each(|pod| self.is_running[pod] = false);
            }
            Step::Heal(node) => {
                (self.last_known[node], self.twin, self.partitioned) = (None, None, None);
            }
            Step::Start(node) => {
                (self.last_known[node], self.twin) = (None, None);
                (self.stopped, self.not_ready) = (None, None);
                for pod in pods_on(node) {
                    self.is_running[pod] = self.lacks_network != Some(pod);
                }
            }
        }
    }

    pub(super) fn has_session(&self, node: usize) -> bool {
        self.last_known[node].is_none() && self.stopped != Some(node)
    }

    /// Whether verdicts may lag behind this next step, since nodes have yet to receive a policy or label.
    pub(super) fn may_lag(&self, step: &Step) -> bool {
        match step {
            Step::Edit(_) | Step::Twin(..) => true,
            Step::Heal(node) | Step::Start(node) => {
                self.last_known[*node].as_ref().is_some_and(|known| {
                    let is_relabelled = |(old, new): (&Pod, &Pod)| {
                        old.generation == new.generation && old.app != new.app
                    };
                    known.policies != self.world.policies
                        || known.teams != self.world.teams
                        || known.pods.iter().zip(&self.world.pods).any(is_relabelled)
                })
            }
            _ => false,
        }
    }

    fn knows(&self, node: usize, pod: usize) -> bool {
        let known = self.last_known[node].as_ref();
        known.is_none_or(|it| it.pods[pod].generation == self.world.pods[pod].generation)
    }

    /// The pods that claim the address of this one.
    fn claimants(&self, pod: usize) -> impl Iterator<Item = Pod> {
        let twin = self.twin.filter(|(of, _)| *of == pod).map(|(_, twin)| twin);
        [self.world.pods[pod]].into_iter().chain(twin)
    }

    /// Whether the node of `own` may allow a connection with `peer`.
    fn side_may_allow(&self, own: usize, direction: Direction, peer: usize, port: usize) -> bool {
        let allows =
            |world: &World, peer| world.side_allows(world.pods[own], direction, peer, PORTS[port]);
        match &self.last_known[node_of(own)] {
            None => self.claimants(peer).all(|peer| allows(&self.world, peer)),
            Some(known) if self.knows(node_of(own), peer) => {
                allows(known, known.pods[peer]) || allows(known, self.world.pods[peer])
            }
            Some(known) => {
                allows(known, self.world.pods[peer]) || allows(&self.world, self.world.pods[peer])
            }
        }
    }

    /// Whether a packet may arrive at `receiver`, which differs from `path.to` if a node has an old address of that.
    pub(super) fn may_arrive(&self, path: Path, receiver: usize) -> bool {
        // Each side tracks a flow by itself, and passes the replies to what it has allowed.
        let passes = |own, direction, opposite, peer| {
            self.side_may_allow(own, direction, peer, path.port)
                || path.is_symmetric && self.side_may_allow(own, opposite, peer, path.port)
        };
        receiver == path.from
            || passes(path.from, Egress, Ingress, receiver)
                && passes(receiver, Ingress, Egress, path.from)
    }

    /// Whether the policies allow it both as they are and as each pod's node knows them.
    fn is_allowed(&self, Path { from, to, port, .. }: Path) -> bool {
        let port = PORTS[port];
        let is_allowed_now = self.claimants(from).all(|client| {
            self.claimants(to)
                .all(|server| self.world.allows(client, server, port))
        });
        let node_allows = |node: usize| {
            self.last_known[node].as_ref().is_none_or(|known| {
                let allows = |pods: &[Pod]| known.allows(pods[from], pods[to], port);
                self.knows(node, from)
                    && self.knows(node, to)
                    && allows(&known.pods)
                    && allows(&self.world.pods)
            })
        };
        is_allowed_now && node_allows(node_of(from)) && node_allows(node_of(to))
    }

    /// Whether the path would lead to the pod without any policy.
    fn is_served(&self, path: Path) -> bool {
        let nodes = [node_of(path.from), path.via, node_of(path.to)];
        let is_split = self
            .partitioned
            .is_some_and(|node| nodes.contains(&node) && nodes.contains(&SERVER));
        let is_known = nodes.iter().all(|node| self.knows(*node, path.to));
        let has_endpoint = is_known && self.not_ready != Some(node_of(path.to));
        let is_translated = match path.kind {
            Kind::Pod => true,
            Kind::HostPort => is_known,
            Kind::Service => has_endpoint,
            Kind::NodeBalancer => has_endpoint && self.not_ready != Some(path.via),
            Kind::Optional => false,
        };
        self.is_running[path.to] && self.stopped != Some(path.via) && !is_split && is_translated
    }

    pub(super) fn expected(&self, path: Path) -> Expected {
        if !self.is_served(path) {
            Expected::Open
        } else if self.is_allowed(path) {
            Expected::Pass
        } else if self.may_arrive(path, path.to) {
            Expected::Open
        } else {
            Expected::Drop
        }
    }
}
