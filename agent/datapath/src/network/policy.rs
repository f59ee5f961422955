//! NetworkPolicies and ClusterNetworkPolicies, enforced on this node.
//!
//! Watches NetworkPolicies, the pods of this node and, by labels, those of all nodes. Looks for the
//! difference between what the policies of each pod here allow and what the kernel enforces, and
//! writes that into the maps of the BPF data path. Who reacts next: the BPF programs on the pods'
//! veths, which go on while no agent runs.
//!
//! - [`rules`]: a policy's selectors, ranges and ports.
//! - [`cluster`]: who they speak of.
//! - [`tiers`]: the ordered rules of ClusterNetworkPolicies, and the [`nodes`] that they select (pure).
//! - [`remote`]: the rules of other nodes' pods, for a pod whose address those nodes may take for another's (pure).
//! - [`compile`]: all of these become rule sets (pure).
//! - [`identities`]: which pods and nodes the rules tell apart, and the [`directory`] of them (pure).
//! - [`capacity`]: which of them fit into the maps (pure).
//! - [`table`]: what the maps hold, and the writes to what they should hold (pure).
//! - [`sync`]: does them.
//! - [`explain`]: what each policy says of a connection, for people (pure).

mod blocks;
mod capacity;
mod cluster;
mod compile;
mod directory;
mod explain;
mod identities;
mod nodes;
mod ports;
mod remote;
mod rules;
pub(crate) mod sync;
mod table;
mod tiers;

use std::time::Duration;

use ipnet::IpNet;
use pintle_view::View;
use tokio::sync::{mpsc, oneshot, watch};

use super::NetworkError;
use crate::service::DataPath;
use sync::Synchroniser;

pub(crate) use cluster::{Exposure, Lease, Leases};
pub(crate) use explain::isolating;
pub use explain::{Explainer, Opinion};
pub use rules::Direction;
pub(crate) use tiers::Ruling;

/// When writes that failed are tried again, if nothing changes before. Nobody tells when a map has
/// room.
const RETRY: Duration = Duration::from_secs(10);

/// The task that enforces policies; [`run`](Self::run) it.
#[derive(Debug)]
pub struct Policies {
    data_path: DataPath,
    pod_cidrs: Vec<IpNet>,
    asked: mpsc::UnboundedReceiver<oneshot::Sender<()>>,
    waiting: Vec<oneshot::Sender<()>>,
    problem: watch::Sender<Option<String>>,
    leases: watch::Receiver<Leases>,
}

/// Tells whether policies are enforced. Cheap to clone.
#[derive(Clone, Debug)]
pub struct PolicyHandle {
    ask: mpsc::UnboundedSender<oneshot::Sender<()>>,
    problem: watch::Receiver<Option<String>>,
    leases: watch::Sender<Leases>,
}

impl Policies {
    /// For the pods of a data path that are connected already, and those to come.
    pub fn new(data_path: DataPath, pod_cidrs: Vec<IpNet>) -> (Self, PolicyHandle) {
        let (ask, asked) = mpsc::unbounded_channel();
        let (sender, problem) = watch::channel(None);
        let leases = watch::Sender::new(Leases::new());
        let policies = Self {
            data_path,
            pod_cidrs,
            asked,
            waiting: Vec::new(),
            problem: sender,
            leases: leases.subscribe(),
        };
        (
            policies,
            PolicyHandle {
                ask,
                problem,
                leases,
            },
        )
    }

    /// Adopts the maps, and applies changes until it is dropped; what is enforced stays so.
    pub async fn run(&mut self, view: &View) {
        let mut synchroniser = Synchroniser::new(self.data_path.clone(), self.pod_cidrs.clone());
        let mut changes = view.state.subscribe_policies();
        loop {
            let has_failed = self.problem.borrow().is_some();
            let mut batch = tokio::select! {
                () = tokio::time::sleep(RETRY), if has_failed => Vec::new(),
                Some(asker) = self.asked.recv() => {
                    self.waiting.push(asker);
                    Vec::new()
                }
                Ok(()) = self.leases.changed() => Vec::new(),
                Some(batch) = changes.recv() => batch,
            };
            // Who asks means everything that was told before.
            while let Ok(more) = changes.try_recv() {
                batch.extend(more);
            }
            let has_new_leases = synchroniser.set_leases(&self.leases.borrow_and_update());
            if has_failed || has_new_leases || !batch.is_empty() {
                self.report(synchroniser.apply(batch), view);
            }
            if synchroniser.is_synced() {
                for asker in self.waiting.drain(..) {
                    if asker.send(()).is_err() {
                        tracing::debug!(
                            "pod network setup was cancelled before the policy sync finished"
                        );
                    }
                }
            }
        }
    }

    fn report(&self, problem: Option<String>, view: &View) {
        self.problem.send_if_modified(|known| {
            if *known == problem {
                return false;
            }
            if let Some(problem) = &problem {
                tracing::error!(problem, "NetworkPolicies are not fully enforced");
                let message = format!("NetworkPolicies are not fully enforced: {problem}");
                view.warn("NetworkPolicyNotEnforced", message);
            }
            *known = problem;
            true
        });
    }
}

impl PolicyHandle {
    /// Waits until the policies are enforced as far as they are known, so that a pod that is
    /// connected then is isolated from its first packet. While nothing is known, that is for ever.
    pub async fn enforced(&self) -> Result<(), NetworkError> {
        let (done, wait) = oneshot::channel();
        if self.ask.send(done).is_err() || wait.await.is_err() {
            return Err(NetworkError::PoliciesStopped);
        }
        Ok(())
    }

    /// Reads the leases under the channel's lock, so that older ones never replace newer ones.
    pub(super) fn set_leases(&self, read: &dyn Fn() -> Leases) {
        self.leases.send_if_modified(|known| {
            let before = std::mem::replace(known, read());
            before != *known
        });
    }

    /// What is wrong, in one line for people.
    pub(super) fn problem(&self) -> Option<String> {
        let problem = self.problem.borrow().clone()?;
        Some(format!("NetworkPolicies are not fully enforced: {problem}"))
    }
}
