//! The built-in filters and scores, with the results and weights of Kubernetes' default profile.

pub(crate) mod image_locality;
pub(crate) mod inter_pod_affinity;
pub(crate) mod node_resources;
pub(crate) mod node_rules;
pub(crate) mod pod_topology_spread;

use pintle_reason as reason;

/// The greatest score of a plugin for a node.
pub(crate) const MAX_SCORE: i64 = 100;

/// Why a filter rejects a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Unfit {
    /// The id belongs to no existing node.
    Absent,
    /// The pod names another node, as those of a DaemonSet do.
    NotNamed,
    Cordoned,
    Taint,
    NodeAffinity,
    Ports,
    /// `lacking` has a bit for each of [`node_resources::shortages`].
    Resources {
        lacking: u32,
        resolvable: bool,
    },
    SpreadLabel,
    Spread,
    Affinity,
    AntiAffinity,
    ExistingAntiAffinity,
    /// `index` is that of the rejection in the pod's [`Prepared`](crate::core::Prepared).
    Plugin {
        index: u32,
        resolvable: bool,
    },
}

/// Which kinds of filter rejected a pod, and so which changes can help it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Causes {
    /// Resources or host ports.
    pub(crate) capacity: bool,
    /// Spread constraints or pod affinity.
    pub(crate) topology: bool,
    pub(crate) plugin: bool,
}

impl Causes {
    pub(crate) fn add(&mut self, unfit: Unfit) {
        match unfit {
            Unfit::Ports | Unfit::Resources { .. } => self.capacity = true,
            Unfit::SpreadLabel
            | Unfit::Spread
            | Unfit::Affinity
            | Unfit::AntiAffinity
            | Unfit::ExistingAntiAffinity => self.topology = true,
            Unfit::Plugin { .. } => self.plugin = true,
            _ => {}
        }
    }
}

impl Unfit {
    /// Whether removing pods from the node could help.
    pub(crate) fn is_resolvable(self) -> bool {
        match self {
            Self::Ports | Self::Spread | Self::AntiAffinity | Self::ExistingAntiAffinity => true,
            Self::Resources { resolvable, .. } | Self::Plugin { resolvable, .. } => resolvable,
            _ => false,
        }
    }

    /// Kubernetes' message, where it depends on nothing else.
    pub(crate) fn message(self) -> Option<&'static str> {
        Some(match self {
            Self::Absent | Self::Resources { .. } | Self::Plugin { .. } => return None,
            Self::NotNamed => reason::NOT_NAMED.text(),
            Self::Cordoned => reason::CORDONED.text(),
            Self::Taint => reason::TAINT.text(),
            Self::NodeAffinity => reason::NODE_AFFINITY.text(),
            Self::Ports => reason::HOST_PORTS.text(),
            Self::SpreadLabel => {
                "node(s) didn't match pod topology spread constraints (missing required label)"
            }
            Self::Spread => "node(s) didn't match pod topology spread constraints",
            Self::Affinity => "node(s) didn't match pod affinity rules",
            Self::AntiAffinity => "node(s) didn't match pod anti-affinity rules",
            Self::ExistingAntiAffinity => {
                "node(s) didn't satisfy existing pods anti-affinity rules"
            }
        })
    }
}

/// Adds `score(raw)` to each total. Nodes share few raw values, so a small memo saves most divisions.
pub(crate) fn add_scores(totals: &mut [i64], raw: &[i64], score: impl Fn(i64) -> i64) {
    let mut memo = [(i64::MIN, 0); 64];
    for (total, raw) in totals.iter_mut().zip(raw) {
        let slot = &mut memo[usize::from(raw.to_le_bytes()[0] % 64)];
        if slot.0 != *raw {
            *slot = (*raw, score(*raw));
        }
        *total += slot.1;
    }
}
