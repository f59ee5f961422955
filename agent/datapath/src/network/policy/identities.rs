//! The identities of pods and nodes: two addresses have the same one if no rule of this node tells them apart. Pure.
//!
//! An identity is a list of the [`Trait`]s that an address has, so a label that no rule selects makes no difference.
//! An address without any trait is anonymous, and takes no room.

use std::collections::BTreeMap;
use std::net::IpAddr;

use foldhash::HashMap;
use ipnet::IpNet;
use pintle_ebpf_abi::identity::FIRST_IDENTITY;
use pintle_kube_types::selector::LabelSelector;

use super::cluster::{Cluster, Member};
use super::rules::{NamedPort, Namespaces, Peer, Rule};

/// Something that a rule asks about its peer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Trait {
    Pod(Namespaces, LabelSelector),
    /// The number of a pod's named port.
    Port(NamedPort),
    Node(LabelSelector),
    /// Whether any pod or node has the address, and whether the pod's namespace is known.
    Known,
}

impl Trait {
    pub(super) fn of(rule: &Rule) -> impl Iterator<Item = Self> {
        let pods = rule.peers.iter().filter_map(|peer| match peer {
            Peer::Pods { namespaces, pods } => Some(Self::Pod(namespaces.clone(), pods.clone())),
            Peer::Block(_) => None,
        });
        pods.chain(rule.named.iter().cloned().map(Self::Port))
    }

    fn concerns(&self, cluster: &Cluster, namespace: &str) -> bool {
        match self {
            Self::Pod(namespaces, _) => cluster.is_among(namespace, namespaces),
            Self::Port(_) | Self::Known => true,
            Self::Node(_) => false,
        }
    }

    /// Its value for a pod of a namespace that it [`concerns`](Self::concerns).
    fn of_pod(&self, cluster: &Cluster, pod: &Member) -> Option<u16> {
        match self {
            Self::Pod(_, pods) => pods.matches_labels(Some(&pod.labels)).then_some(0),
            Self::Port(name) => pod.ports.get(name).copied(),
            Self::Known => Some(cluster.namespace(&pod.namespace).is_some().into()),
            Self::Node(_) => None,
        }
    }
}

/// A trait that an address has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Mark {
    /// Which of the pods at the address has it; `None` for a node.
    pod: Option<usize>,
    /// Its position among the traits.
    pub(super) index: usize,
    value: u16,
}

/// All that the rules can learn about an address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Signature {
    /// The number of pods at the address: one or none, and for a moment two.
    pub(super) pods: usize,
    pub(super) marks: Vec<Mark>,
}

#[derive(Debug)]
pub(super) struct Identity {
    pub(super) number: u32,
    pub(super) signature: Signature,
    /// An address that had it when it was issued.
    pub(super) example: IpAddr,
}

/// The identities for a fixed list of traits. A number keeps its meaning, also while no address has it.
#[derive(Debug, Default)]
pub(super) struct Identities {
    traits: Vec<Trait>,
    numbers: HashMap<Signature, u32>,
    issued: Vec<Identity>,
    addresses: BTreeMap<IpAddr, u32>,
    /// How many of them are IPv4 addresses.
    ipv4: usize,
}

impl Identities {
    pub(super) fn new(traits: Vec<Trait>) -> Self {
        Self {
            traits,
            ..Self::default()
        }
    }

    /// Classifies these addresses, and returns those whose identity has changed.
    pub(super) fn update(
        &mut self,
        cluster: &Cluster,
        addresses: &mut dyn Iterator<Item = IpAddr>,
    ) -> Vec<(IpAddr, Option<u32>)> {
        let mut by_namespace = HashMap::default();
        let mut changed = Vec::new();
        for address in addresses {
            let signature = self.signature(cluster, address, &mut by_namespace);
            let number = (!signature.marks.is_empty()).then(|| self.issue(signature, address));
            let before = match number {
                Some(number) => self.addresses.insert(address, number),
                None => self.addresses.remove(&address),
            };
            if address.is_ipv4() {
                self.ipv4 += usize::from(number.is_some());
                self.ipv4 -= usize::from(before.is_some());
            }
            if before != number {
                changed.push((address, number));
            }
        }
        changed
    }

    /// `by_namespace` caches the traits that concern each namespace, so that a pod is not tested against all.
    fn signature<'a>(
        &self,
        cluster: &'a Cluster,
        address: IpAddr,
        by_namespace: &mut HashMap<&'a str, Vec<usize>>,
    ) -> Signature {
        let mut signature = Signature::default();
        for pod in cluster.at(address) {
            let concerning = by_namespace.entry(&pod.namespace).or_insert_with(|| {
                let concerns =
                    |index: &usize| self.traits[*index].concerns(cluster, &pod.namespace);
                (0..self.traits.len()).filter(concerns).collect()
            });
            for &index in &*concerning {
                if let Some(value) = self.traits[index].of_pod(cluster, pod) {
                    let pod = Some(signature.pods);
                    signature.marks.push(Mark { pod, index, value });
                }
            }
            signature.pods += 1;
        }
        let nodes: Vec<_> = cluster.nodes.at(address).collect();
        if nodes.is_empty() {
            return signature;
        }
        for (index, asked) in self.traits.iter().enumerate() {
            let has_trait = match asked {
                Trait::Node(selector) => nodes
                    .iter()
                    .any(|labels| selector.matches_labels(Some(labels))),
                Trait::Known => true,
                Trait::Pod(..) | Trait::Port(_) => false,
            };
            if has_trait {
                signature.marks.push(Mark {
                    pod: None,
                    index,
                    value: 0,
                });
            }
        }
        signature
    }

    fn issue(&mut self, signature: Signature, example: IpAddr) -> u32 {
        if let Some(number) = self.numbers.get(&signature) {
            return *number;
        }
        let number = self
            .issued
            .last()
            .map_or(FIRST_IDENTITY, |last| last.number + 1);
        self.numbers.insert(signature.clone(), number);
        self.issued.push(Identity {
            number,
            signature,
            example,
        });
        number
    }

    /// In the order of their numbers.
    pub(super) fn issued(&self) -> &[Identity] {
        &self.issued
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = (IpAddr, u32)> {
        self.addresses
            .iter()
            .map(|(address, number)| (*address, *number))
    }

    /// How many IPv4 and IPv6 addresses have an identity.
    pub(super) fn counts(&self) -> [usize; 2] {
        [self.ipv4, self.addresses.len() - self.ipv4]
    }

    pub(super) fn has_any_in(&self, cidr: IpNet) -> bool {
        let mut within = self.addresses.range(cidr.network()..=cidr.broadcast());
        within.next().is_some()
    }

    /// The position of the trait that most addresses have.
    pub(super) fn widest(&self) -> Option<usize> {
        let mut counts = vec![0_usize; self.traits.len()];
        for number in self.addresses.values() {
            let identity = &self.issued[(number - FIRST_IDENTITY) as usize];
            for mark in &identity.signature.marks {
                counts[mark.index] += 1;
            }
        }
        (0..counts.len()).max_by_key(|index| counts[*index])
    }
}
