//! The edits and faults of one seed. Each history sets every policy and label first, and ends with a healthy cluster.

use std::fmt;

use fastrand::Rng;
use nix::sys::signal::Signal;
use serde_json::Value;

use super::model::{self, LABELS, NAMESPACES, Pod, pick};

pub(super) const NODES: [&str; 3] = ["server1", "node2", "node3"];
pub(super) const SERVER: usize = 0;
/// The namespace and the node of each pod.
pub(super) const PLACES: [(usize, usize); 7] =
    [(0, 0), (0, 1), (1, 2), (0, 1), (1, 1), (0, 2), (1, 2)];
/// So many of the first pods have Services. Their EndpointSlices make them slow to replace.
pub(super) const EXPOSED: usize = 3;
/// The names of the policies, each with its namespace if it has one.
pub(super) const SLOTS: [(&str, Option<&str>); 5] = [
    ("c0", None),
    ("c1", None),
    ("c2", None),
    ("n", Some("a")),
    ("n", Some("b")),
];

pub(super) fn node_of(pod: usize) -> usize {
    PLACES[pod].1
}

pub(super) fn pods_on(node: usize) -> impl Iterator<Item = usize> {
    (0..PLACES.len()).filter(move |pod| node_of(*pod) == node)
}

pub(super) enum Change {
    /// An index of [`SLOTS`], and the policy or `null`.
    Policy(usize, Value),
    /// The label of a pod.
    App(usize, &'static str),
    /// The label of a namespace.
    Team(usize, &'static str),
}

impl fmt::Debug for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Policy(slot, policy) => {
                write!(f, "\n    {:?} {}", SLOTS[*slot], policy["spec"])
            }
            Self::App(pod, app) => write!(f, "p{pod} app={app}"),
            Self::Team(namespace, team) => write!(f, "{} team={team}", NAMESPACES[*namespace]),
        }
    }
}

/// Nodes are indexes of [`NODES`], and pods of [`PLACES`].
#[derive(Debug)]
pub(super) enum Step {
    Edit(Vec<Change>),
    /// Deletes pods, and creates others with their names and these labels.
    Replace(Vec<(usize, &'static str)>),
    /// Makes a pod ask for a missing network, for which it waits once its node has stopped and started.
    RequireNetwork(usize),
    /// Stores a second pod that claims the address of this one. Their node must be unable to correct it.
    Twin(usize, Pod),
    /// Drops a worker's connections to the API.
    CutSession(usize),
    /// Drops all packets between a worker and the server, also their pods'.
    Partition(usize),
    /// Kills the daemon of a worker that is cut off, and starts it with only what it has stored.
    RestartOffline(usize),
    Heal(usize),
    /// Ends the daemon. Its pods and its data path go on.
    Kill(usize, Signal),
    /// Marks a node as the node controller does after the grace period.
    NotReady(usize),
    /// `pintle down`.
    Down(usize),
    Reboot(usize),
    Start(usize),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scenario {
    Edits,
    Churn,
    CutOff,
    Offline,
    AgentKilled,
    ServerKilled,
    Stop,
    StopUnseen,
    Waiting,
}

/// Consecutive seeds take these in turn. Those that start a daemon are the slowest, and so the rarest.
#[rustfmt::skip]
const SCENARIOS: [Scenario; 30] = {
    use Scenario::{AgentKilled, Churn, CutOff, Edits, Offline, ServerKilled, Stop, StopUnseen, Waiting};
    [
        Edits, CutOff, Edits, AgentKilled, Waiting, Edits,
        Edits, CutOff, Edits, Churn, StopUnseen, Edits,
        Edits, CutOff, Edits, Offline, CutOff, Edits,
        Edits, CutOff, AgentKilled, Churn, Stop, Edits,
        Edits, CutOff, Edits, ServerKilled, CutOff, Edits,
    ]
};

fn policy(rng: &mut Rng, slot: usize) -> Change {
    let policy = match SLOTS[slot] {
        _ if rng.u8(..4) == 0 => Value::Null,
        (name, Some(namespace)) => model::policy(rng, name, namespace),
        (name, None) => model::cluster_policy(rng, name),
    };
    Change::Policy(slot, policy)
}

/// Random policies often give all pods one verdict, which hides a lent identity. So `is_plain` leaves only one policy,
/// which tells the labels apart.
fn edit_all(rng: &mut Rng, is_plain: bool) -> Step {
    let mut changes = Vec::new();
    changes.extend((0..PLACES.len()).map(|pod| Change::App(pod, pick(rng, &LABELS))));
    changes.extend((0..NAMESPACES.len()).map(|index| Change::Team(index, pick(rng, &LABELS))));
    let only = rng.usize(..SLOTS.len());
    changes.extend((0..SLOTS.len()).map(|slot| match SLOTS[slot] {
        _ if !is_plain => policy(rng, slot),
        _ if slot != only => Change::Policy(slot, Value::Null),
        (name, namespace) => Change::Policy(slot, model::by_label(rng, name, namespace)),
    }));
    Step::Edit(changes)
}

/// Changes two labels and two policies.
fn edit(rng: &mut Rng) -> Step {
    let mut changes = vec![
        Change::App(rng.usize(..PLACES.len()), pick(rng, &LABELS)),
        Change::Team(rng.usize(..NAMESPACES.len()), pick(rng, &LABELS)),
    ];
    let slots = [rng.usize(..SLOTS.len()), rng.usize(..SLOTS.len())];
    changes.extend(slots.map(|slot| policy(rng, slot)));
    Step::Edit(changes)
}

fn replace(rng: &mut Rng, pods: impl Iterator<Item = usize>) -> Step {
    Step::Replace(pods.map(|pod| (pod, pick(rng, &LABELS))).collect())
}

/// A worker has one free address, so at least one new pod gets an old one's.
fn churn(rng: &mut Rng, worker: usize) -> Step {
    let first = if rng.u8(..4) == 0 { 0 } else { EXPOSED };
    replace(rng, pods_on(worker).filter(|pod| *pod >= first))
}

fn any_pod_on(rng: &mut Rng, node: usize) -> usize {
    pick(rng, &pods_on(node).collect::<Vec<_>>())
}

/// What happens while the worker `lost` receives nothing.
fn unseen(rng: &mut Rng, lost: usize, other: usize) -> Vec<Step> {
    let mut steps = vec![churn(rng, other)];
    match rng.u8(..4) {
        0 => steps.push(churn(rng, other)),
        1 => steps.push(edit(rng)),
        2 => {
            let twin = Pod {
                namespace: rng.usize(..NAMESPACES.len()),
                app: pick(rng, &LABELS),
                generation: 0,
            };
            steps.push(Step::Twin(any_pod_on(rng, lost), twin));
        }
        _ => {}
    }
    rng.shuffle(&mut steps);
    steps
}

pub(super) fn generate(seed: u64) -> Vec<Step> {
    let rng = &mut Rng::with_seed(seed);
    let (worker, other) = pick(rng, &[(1, 2), (2, 1)]);
    let cut = if rng.u8(..3) == 0 {
        Step::Partition(worker)
    } else {
        Step::CutSession(worker)
    };
    let stop = if rng.u8(..4) == 0 {
        Step::Reboot
    } else {
        Step::Down
    };
    let signal = pick(rng, &[Signal::SIGKILL, Signal::SIGTERM]);
    let scenario = SCENARIOS[usize::try_from(seed).unwrap() % SCENARIOS.len()];
    let is_plain = scenario != Scenario::Edits && rng.bool();
    let mut steps = vec![edit_all(rng, is_plain)];
    match scenario {
        Scenario::Edits => steps.extend([edit(rng), edit(rng)]),
        Scenario::Churn => steps.extend([churn(rng, worker), edit(rng)]),
        Scenario::CutOff | Scenario::Offline => {
            steps.push(cut);
            steps.extend((scenario == Scenario::Offline).then_some(Step::RestartOffline(worker)));
            steps.extend(unseen(rng, worker, other));
            steps.push(Step::Heal(worker));
        }
        Scenario::AgentKilled => {
            steps.push(Step::Kill(worker, signal));
            steps.extend((rng.u8(..4) > 0).then_some(Step::NotReady(worker)));
            steps.extend(unseen(rng, worker, other));
            steps.push(Step::Start(worker));
        }
        Scenario::ServerKilled => steps.extend([Step::Kill(SERVER, signal), Step::Start(SERVER)]),
        Scenario::Stop => {
            let node = rng.usize(..NODES.len());
            steps.extend([stop(node), Step::Start(node)]);
        }
        Scenario::StopUnseen => {
            steps.extend([cut, stop(other), Step::Start(other), Step::Heal(worker)]);
        }
        Scenario::Waiting => {
            let waiting = any_pod_on(rng, worker);
            steps.extend([
                Step::RequireNetwork(waiting),
                stop(worker),
                Step::Start(worker),
                replace(
                    rng,
                    pods_on(worker).filter(|pod| *pod != waiting && *pod >= EXPOSED),
                ),
                replace(rng, [waiting].into_iter()),
            ]);
        }
    }
    steps
}
