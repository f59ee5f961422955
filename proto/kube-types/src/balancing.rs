//! How a Service's connections are shared out among its endpoints, where its annotations say so.
//!
//! Pure. The API warns of values that mean nothing, the control plane records Events about them, and the
//! nodes follow the others: all of them read the annotations here.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// Annotation of a Service: one of [`Algorithm::ALL`].
pub const ALGORITHM: &str = "pintle.io/load-balancing";
/// Annotation of a Service: `NAME=WEIGHT,…`, see [`Weights`].
pub const WEIGHTS: &str = "pintle.io/weights";
/// Annotation of a Service: one of [`Forwarding::ALL`].
pub const FORWARDING: &str = "pintle.io/forwarding";
/// Annotation of the Service `default/kubernetes`, which the control plane keeps there for all nodes to
/// agree: the same for Services that do not say it.
pub const USUAL_FORWARDING: &str = "pintle.io/usual-forwarding";
/// The most that an endpoint can weigh.
pub const MAX_WEIGHT: u8 = 100;

/// Which endpoint a new connection gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Algorithm {
    /// Any.
    Random,
    /// One after the other.
    RoundRobin,
    /// Of two the one that has fewer connections from the client's node. Clients outside get any.
    LeastConnections,
    /// By a hash of the client's address and port that is the same on all nodes (Maglev). Clients in the
    /// cluster get any: their sockets have no port yet when they connect.
    Maglev,
}

impl Algorithm {
    /// With the names that they have in the annotation.
    pub const ALL: [(&'static str, Self); 4] = [
        ("random", Self::Random),
        ("round-robin", Self::RoundRobin),
        ("least-connections", Self::LeastConnections),
        ("maglev", Self::Maglev),
    ];
}

/// How clients outside the cluster reach an endpoint by way of another node than its own.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Forwarding {
    /// In that node's name; answers come back to it.
    #[default]
    Snat,
    /// In the client's name, whom the endpoint's node answers itself (direct server return). Where a
    /// router lies between the nodes it is as for the other one.
    Dsr,
}

impl Forwarding {
    /// With the names that they have in the annotation.
    pub const ALL: [(&'static str, Self); 2] = [("snat", Self::Snat), ("dsr", Self::Dsr)];

    /// Its name there.
    pub fn name(self) -> &'static str {
        match self {
            Self::Snat => "snat",
            Self::Dsr => "dsr",
        }
    }
}

impl FromStr for Forwarding {
    type Err = Meaningless;

    fn from_str(text: &str) -> Result<Self, Meaningless> {
        choice(FORWARDING, text, &Self::ALL)
    }
}

/// How many of a Service's new connections its endpoints get, in relation to each other. One is named by
/// its pod's name, by what comes before a `-` in it, which is a Deployment's name for instance, or by its
/// address; the longest name counts. What is not named weighs 1; what weighs 0 gets nothing, unless all do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Weights(BTreeMap<String, u8>);

impl Weights {
    /// Of the endpoint with that address, and of that pod if it is one.
    pub fn of(&self, pod: Option<&str>, address: &str) -> u8 {
        if let Some(weight) = self.0.get(address) {
            return *weight;
        }
        let mut name = pod.unwrap_or_default();
        loop {
            if let Some(weight) = self.0.get(name) {
                return *weight;
            }
            match name.rsplit_once('-') {
                Some((shorter, _)) => name = shorter,
                None => return 1,
            }
        }
    }

    /// Whether all weigh the same.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// What the annotations of a Service say.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Balancing {
    /// `None`: as is best for each kind of client.
    pub algorithm: Option<Algorithm>,
    /// Of its endpoints.
    pub weights: Weights,
    /// To endpoints on other nodes; `None`: as is usual in the cluster.
    pub forwarding: Option<Forwarding>,
}

/// An annotation that means nothing, and is as if it were not there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Meaningless {
    /// Its name.
    pub annotation: &'static str,
    value: String,
    wanted: String,
}

impl fmt::Display for Meaningless {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} is not {}", self.value, self.wanted)
    }
}

impl Balancing {
    /// How clients outside reach endpoints on other nodes, in a cluster where that is usual.
    pub fn forwarding_or(&self, usual: Forwarding) -> Forwarding {
        if self.is_alike() {
            self.forwarding.unwrap_or(usual)
        } else {
            Forwarding::Snat
        }
    }

    /// Whether all nodes choose the same endpoint for a connection, so that one can leave the answer to another.
    fn is_alike(&self) -> bool {
        matches!(self.algorithm, None | Some(Algorithm::Maglev))
    }

    /// Reads them; `get` gives the value of an annotation.
    pub fn read<'a>(get: impl Fn(&str) -> Option<&'a str>) -> (Self, Vec<Meaningless>) {
        let mut balancing = Self::default();
        let mut meaningless = Vec::new();
        if let Some(value) = get(ALGORITHM) {
            match choice(ALGORITHM, value, &Algorithm::ALL) {
                Ok(algorithm) => balancing.algorithm = Some(algorithm),
                Err(error) => meaningless.push(error),
            }
        }
        if let Some(value) = get(FORWARDING) {
            match value.parse() {
                Ok(forwarding) => balancing.forwarding = Some(forwarding),
                Err(error) => meaningless.push(error),
            }
        }
        if balancing.forwarding == Some(Forwarding::Dsr) && !balancing.is_alike() {
            meaningless.push(Meaningless {
                annotation: FORWARDING,
                value: "dsr".to_owned(),
                wanted: format!("supported unless {ALGORITHM} is maglev or unset"),
            });
        }
        let entries = get(WEIGHTS).into_iter().flat_map(|value| value.split(','));
        for entry in entries.filter(|entry| !entry.trim().is_empty()) {
            match weight(entry) {
                Some((name, weight)) => {
                    balancing.weights.0.insert(name, weight);
                }
                None => meaningless.push(Meaningless {
                    annotation: WEIGHTS,
                    value: entry.trim().to_owned(),
                    wanted: format!("NAME=WEIGHT with a weight from 0 to {MAX_WEIGHT}"),
                }),
            }
        }
        (balancing, meaningless)
    }
}

fn choice<T: Copy>(
    annotation: &'static str,
    value: &str,
    choices: &[(&'static str, T)],
) -> Result<T, Meaningless> {
    let known = choices.iter().find(|(name, _)| *name == value);
    let names = || choices.iter().map(|(name, _)| *name).collect::<Vec<_>>();
    known.map(|(_, choice)| *choice).ok_or_else(|| Meaningless {
        annotation,
        value: value.to_owned(),
        wanted: format!("one of {}", names().join(", ")),
    })
}

fn weight(entry: &str) -> Option<(String, u8)> {
    let (name, weight) = entry.split_once('=')?;
    let name = name.trim();
    let weight = weight
        .trim()
        .parse()
        .ok()
        .filter(|weight| *weight <= MAX_WEIGHT)?;
    (!name.is_empty()).then(|| (name.to_owned(), weight))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(algorithm: &str, weights: &str) -> (Balancing, Vec<String>) {
        let (balancing, meaningless) = Balancing::read(|name| match name {
            ALGORITHM => Some(algorithm),
            WEIGHTS => Some(weights),
            _ => None,
        });
        let words = meaningless
            .iter()
            .map(|one| format!("{}: {one}", one.annotation));
        (balancing, words.collect())
    }

    #[test]
    fn what_means_nothing_is_named_with_the_choices() {
        let (balancing, words) = read("fastest", "web=3, db=lots,=4,web-canary=0,x=101");
        assert_eq!(balancing.algorithm, None);
        assert_eq!(
            words,
            [
                "pintle.io/load-balancing: \"fastest\" is not one of random, round-robin, \
                 least-connections, maglev",
                "pintle.io/weights: \"db=lots\" is not NAME=WEIGHT with a weight from 0 to 100",
                "pintle.io/weights: \"=4\" is not NAME=WEIGHT with a weight from 0 to 100",
                "pintle.io/weights: \"x=101\" is not NAME=WEIGHT with a weight from 0 to 100",
            ]
        );
        assert_eq!(balancing.weights.of(Some("web-5d7f-x2"), "10.0.0.1"), 3);
        assert_eq!(
            balancing.weights.of(Some("web-canary-5d7f-x2"), "10.0.0.1"),
            0
        );
        assert_eq!(balancing.weights.of(Some("website-1"), "10.0.0.1"), 1);
        assert_eq!(balancing.weights.of(None, "10.0.0.1"), 1);
    }

    #[test]
    fn only_nodes_that_choose_alike_can_leave_the_answer_to_each_other() {
        use Forwarding::{Dsr, Snat};
        let read = |algorithm: Option<&'static str>, forwarding: Option<&'static str>| {
            let (balancing, words) = Balancing::read(|name| match name {
                ALGORITHM => algorithm,
                FORWARDING => forwarding,
                _ => None,
            });
            let words: Vec<String> = words.iter().map(ToString::to_string).collect();
            (
                [Snat, Dsr].map(|usual| balancing.forwarding_or(usual)),
                words,
            )
        };
        for algorithm in [None, Some("maglev")] {
            assert_eq!(read(algorithm, None), ([Snat, Dsr], vec![]), "as is usual");
            assert_eq!(read(algorithm, Some("dsr")), ([Dsr, Dsr], vec![]));
            assert_eq!(read(algorithm, Some("snat")), ([Snat, Snat], vec![]));
        }
        assert_eq!(read(Some("random"), None), ([Snat, Snat], vec![]));
        let (forwarding, words) = read(Some("random"), Some("dsr"));
        assert_eq!(forwarding, [Snat, Snat]);
        assert_eq!(
            words,
            ["\"dsr\" is not supported unless pintle.io/load-balancing is maglev or unset"]
        );
        for (name, forwarding) in Forwarding::ALL {
            assert_eq!((forwarding.name(), name.parse()), (name, Ok(forwarding)));
        }
    }

    #[test]
    fn an_address_says_more_than_a_name() {
        let (balancing, words) = read("maglev", "web=3,10.0.0.1=7");
        assert_eq!(balancing.algorithm, Some(Algorithm::Maglev));
        assert!(words.is_empty());
        assert_eq!(balancing.weights.of(Some("web-1"), "10.0.0.1"), 7);
        assert_eq!(balancing.weights.of(Some("web-1"), "10.0.0.2"), 3);
    }
}
