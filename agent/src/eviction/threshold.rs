//! Eviction signals and their thresholds, parsed from settings with the kubelet's names. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use pintle_kube_types::quantity::{Format, Quantity};
use pintle_util::sort::{CollectTree as _, Tree as _};

/// What the node can run out of. Memory is reclaimed first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// Bytes of memory.
    Memory,
    /// Bytes of disk space.
    Storage,
    /// Inodes.
    Inodes,
    /// Process IDs.
    Pids,
}

impl Resource {
    /// Its name in requests and messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Storage => "ephemeral-storage",
            Self::Inodes => "inodes",
            Self::Pids => "pids",
        }
    }

    /// An amount as the kubelet prints it.
    pub fn quantity(self, amount: u64) -> Quantity {
        let format = match self {
            Self::Memory | Self::Storage => Format::BinarySi,
            Self::Inodes | Self::Pids => Format::DecimalSi,
        };
        Quantity::from_units(i64::try_from(amount).unwrap_or(i64::MAX), format)
    }
}

/// A figure of the node that has thresholds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// `MemAvailable`.
    Memory,
    /// What is left of the memory limit of all pods together.
    AllocatableMemory,
    /// Space on the file system of the data directory.
    NodeFs,
    /// Its inodes.
    NodeFsInodes,
    /// Space on the file system of images and containers' writable layers.
    ImageFs,
    /// Its inodes.
    ImageFsInodes,
    /// Process IDs.
    Pids,
}

impl Signal {
    /// Those that settings may name.
    const CONFIGURABLE: [Self; 6] = [
        Self::Memory,
        Self::NodeFs,
        Self::NodeFsInodes,
        Self::ImageFs,
        Self::ImageFsInodes,
        Self::Pids,
    ];

    /// The kubelet's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory.available",
            Self::AllocatableMemory => "allocatableMemory.available",
            Self::NodeFs => "nodefs.available",
            Self::NodeFsInodes => "nodefs.inodesFree",
            Self::ImageFs => "imagefs.available",
            Self::ImageFsInodes => "imagefs.inodesFree",
            Self::Pids => "pid.available",
        }
    }

    /// What it measures.
    pub fn resource(self) -> Resource {
        match self {
            Self::Memory | Self::AllocatableMemory => Resource::Memory,
            Self::NodeFs | Self::ImageFs => Resource::Storage,
            Self::NodeFsInodes | Self::ImageFsInodes => Resource::Inodes,
            Self::Pids => Resource::Pids,
        }
    }
}

/// A quantity, or a percentage of the capacity.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Amount {
    /// Bytes, inodes or process IDs.
    Units(u64),
    /// From 0 to 100.
    Percent(f64),
}

impl Amount {
    /// In units.
    pub fn of(self, capacity: u64) -> u64 {
        match self {
            Self::Units(units) => units,
            #[expect(
                clippy::cast_precision_loss,
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "between 0 and the capacity; the last byte does not matter"
            )]
            Self::Percent(percent) => (capacity as f64 * percent / 100.0) as u64,
        }
    }

    fn parse(text: &str) -> Option<Self> {
        // The kubelet's other spelling of a disabled threshold.
        if text == "100%" {
            return Some(Self::Units(0));
        }
        if let Some(percent) = text.strip_suffix('%') {
            let percent = percent.parse::<f64>().ok()?;
            return (0.0..100.0)
                .contains(&percent)
                .then_some(Self::Percent(percent));
        }
        let units = Quantity::parse(text).ok()?.value();
        u64::try_from(units).ok().map(Self::Units)
    }
}

/// Pods are evicted while a signal is below this.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Threshold {
    /// The signal.
    pub signal: Signal,
    /// What must stay available.
    pub amount: Amount,
    /// How long the signal may be below it; zero makes the threshold hard.
    pub grace: Duration,
    /// Once it has begun, eviction continues until this much more is available.
    pub min_reclaim: Amount,
}

/// The settings as the user wrote them, by signal name.
#[derive(Clone, Debug, Default)]
pub struct EvictionSettings {
    /// `evictionHard`; merged with the defaults.
    pub hard: BTreeMap<String, String>,
    /// `evictionSoft`.
    pub soft: BTreeMap<String, String>,
    /// `evictionSoftGracePeriod`.
    pub soft_grace: BTreeMap<String, Duration>,
    /// `evictionMinimumReclaim`.
    pub min_reclaim: BTreeMap<String, String>,
    /// `evictionMaxPodGracePeriod`.
    pub max_pod_grace: Duration,
    /// `evictionPressureTransitionPeriod`.
    pub transition: Option<Duration>,
}

/// The checked settings.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EvictionConfig {
    /// Hard and soft thresholds.
    pub thresholds: Vec<Threshold>,
    /// Caps a pod's grace period under a soft threshold.
    pub max_pod_grace: Duration,
    /// How long a condition outlasts its cause.
    pub transition: Duration,
}

/// An invalid eviction setting.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{setting}: {reason}")]
pub struct ThresholdError {
    /// Its name in the config file.
    pub setting: &'static str,
    /// What was expected.
    pub reason: String,
}

/// The disk thresholds are below the kubelet's 10 and 15 %, so that upgrading a node of Pintle 0.1.0
/// that had no pressure evicts nothing.
const DEFAULT_HARD: [(Signal, Amount); 4] = [
    (Signal::Memory, Amount::Units(100 << 20)),
    (Signal::NodeFs, Amount::Percent(5.0)),
    (Signal::NodeFsInodes, Amount::Percent(5.0)),
    (Signal::Pids, Amount::Percent(5.0)),
];
const DEFAULT_TRANSITION: Duration = Duration::from_mins(5);

impl EvictionSettings {
    /// Checks them and applies the defaults.
    pub fn parse(&self) -> Result<EvictionConfig, ThresholdError> {
        let mut hard = BTreeMap::from_items(DEFAULT_HARD);
        hard.extend(amounts("evictionHard", &self.hard)?);
        let mut min_reclaim = amounts("evictionMinimumReclaim", &self.min_reclaim)?;
        for (signal, like) in [
            (Signal::AllocatableMemory, Signal::Memory),
            (Signal::ImageFs, Signal::NodeFs),
            (Signal::ImageFsInodes, Signal::NodeFsInodes),
        ] {
            for amounts in [&mut hard, &mut min_reclaim] {
                if let Some(&amount) = amounts.get(&like) {
                    amounts.entry(signal).or_insert(amount);
                }
            }
        }
        let threshold = |signal: Signal, amount, grace| Threshold {
            signal,
            amount,
            grace,
            min_reclaim: *min_reclaim.get(&signal).unwrap_or(&Amount::Units(0)),
        };
        let mut thresholds: Vec<Threshold> = hard
            .into_iter()
            .map(|(signal, amount)| threshold(signal, amount, Duration::ZERO))
            .collect();
        let unpaired = |reason| ThresholdError {
            setting: "evictionSoftGracePeriod",
            reason,
        };
        for (signal, amount) in amounts("evictionSoft", &self.soft)? {
            let name = signal.name();
            let grace = self.soft_grace.get(name).ok_or_else(|| {
                unpaired(format!(
                    "missing {name}: a soft threshold needs a grace period"
                ))
            })?;
            thresholds.push(threshold(signal, amount, *grace));
        }
        let mut with_grace = self.soft_grace.keys();
        if let Some(name) = with_grace.find(|name| !self.soft.contains_key(*name)) {
            let reason = format!("invalid signal {name:?}: expected one that evictionSoft has");
            return Err(unpaired(reason));
        }
        Ok(EvictionConfig {
            thresholds,
            max_pod_grace: self.max_pod_grace,
            transition: self.transition.unwrap_or(DEFAULT_TRANSITION),
        })
    }
}

impl EvictionConfig {
    /// What the hard threshold of a signal keeps from pods.
    pub fn withheld(&self, signal: Signal, capacity: u64) -> u64 {
        let mut hard = self.thresholds.iter().filter(|it| it.grace.is_zero());
        let threshold = hard.find(|it| it.signal == signal);
        threshold.map_or(0, |it| it.amount.of(capacity))
    }
}

fn amounts(
    setting: &'static str,
    given: &BTreeMap<String, String>,
) -> Result<BTreeMap<Signal, Amount>, ThresholdError> {
    let parse = |(name, value): (&String, &String)| -> Result<_, String> {
        let mut signals = Signal::CONFIGURABLE.into_iter();
        let signal = signals.find(|it| it.name() == name).ok_or_else(|| {
            let known = Signal::CONFIGURABLE.map(Signal::name).join(", ");
            format!("invalid signal {name:?}: expected one of {known}")
        })?;
        let amount = Amount::parse(value).ok_or_else(|| {
            format!("invalid {name} {value:?}: expected a quantity such as 1Gi, or a percentage")
        })?;
        Ok((signal, amount))
    };
    let parsed: Result<_, String> = given.iter().map(parse).collect_tree();
    parsed.map_err(|reason| ThresholdError { setting, reason })
}
