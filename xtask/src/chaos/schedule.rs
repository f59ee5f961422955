//! The faults of a seed. Pure.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use fastrand::Rng;
use pintle_lab::Pressure;

/// Longer than a server may take to notice a fault.
const MEDIUM: Duration = Duration::from_secs(25);
/// Longer than the default `nodeMonitorGracePeriod`, and than fencing takes.
pub(super) const LONG: Duration = Duration::from_mins(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// SIGKILL for the pintle process
    Kill,
    /// All processes of the machine are frozen
    Pause,
    /// No packets to or from the other machines
    Partition,
    /// No packets in one of the two directions
    OneWay,
    /// No packets between two servers, which both reach the third
    PartialPartition,
    /// Processes, kernel state and unsynced data are lost
    PowerLoss,
    /// The data directory's disk has no free space
    FullDisk,
    /// Writes to that disk block
    StalledDisk,
    /// Each sync of the pintle process takes up to 2 s
    SlowDisk,
    /// A round trip to the other machines takes up to 1 s
    Delay,
    /// The link to the other machines carries as little as 1 Mbit/s
    NarrowLink,
    /// All processes of the machine are frozen again and again, for up to 1 s
    CpuPauses,
    /// The time of day jumps, and later back
    ClockJump,
    /// A member is removed, and its machine joins again with an empty store
    Replace,
    /// All servers go back to a snapshot
    Restore,
    /// A rolling upgrade from the last release
    Upgrade,
    /// A firewall drops what other machines send to the API port or the Raft port. Only the operator meets it.
    #[value(skip)]
    ClosedPort,
}

impl Kind {
    /// One of the figures of a kind that makes machines merely slow.
    fn pressure(self, rng: &mut Rng) -> Option<Pressure> {
        let (ms, level) = (Duration::from_millis, rng.usize(..5));
        Some(match self {
            Self::SlowDisk => Pressure::Sync(ms([160, 600, 1000, 2000, 2000][level])),
            Self::Delay => Pressure::Delay(ms([140, 300, 600, 1000, 1000][level])),
            Self::NarrowLink => Pressure::Bandwidth([10_000, 4000, 2000, 1000, 1000][level]),
            Self::CpuPauses => Pressure::Pauses(ms([250, 500, 500, 500, 1000][level])),
            _ => return None,
        })
    }
}

/// Machines by their role when the fault begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Leader,
    Follower,
    Worker,
    /// The leader and a follower.
    Majority,
    Servers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) kind: Kind,
    pub(crate) target: Target,
    /// Which of the two followers or workers.
    pub(crate) pick: usize,
    /// The seconds of a clock jump. If negative, a one-way partition drops the inbound packets, and a closed port is the API's.
    pub(crate) offset: i64,
    /// Set if the machines are merely slow.
    pub(crate) pressure: Option<Pressure>,
    pub(crate) duration: Duration,
}

impl Fault {
    pub(crate) fn closed_port(&self) -> u16 {
        if self.offset < 0 { 6443 } else { 2380 }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.kind)?;
        match self.kind {
            Kind::Upgrade | Kind::Restore => return Ok(()),
            Kind::ClockJump => write!(f, " by {:+}s", self.offset)?,
            Kind::ClosedPort => write!(f, " {}", self.closed_port())?,
            Kind::OneWay if self.offset < 0 => write!(f, " (inbound dropped)")?,
            Kind::OneWay => write!(f, " (outbound dropped)")?,
            _ => {}
        }
        if let Some(pressure) = self.pressure {
            write!(f, " ({pressure})")?;
        }
        write!(f, " of {:?} for {:.1?}", self.target, self.duration)
    }
}

/// No kind repeats before all have occurred. An upgrade can only be the first fault, and is that of even seeds.
pub(crate) fn generate(seed: u64, count: usize, only: &[Kind]) -> Vec<Fault> {
    use Target::{Follower, Leader, Majority, Servers, Worker};
    let mut rng = Rng::with_seed(seed);
    let mut kinds = if only.is_empty() {
        Kind::value_variants()
    } else {
        only
    }
    .to_vec();
    kinds.retain(|it| *it != Kind::Upgrade);
    let upgrades = only.contains(&Kind::Upgrade) || only.is_empty() && seed.is_multiple_of(2);
    let mut deck = Vec::from_iter(upgrades.then_some(Kind::Upgrade));
    let mut faults = Vec::new();
    while faults.len() < count {
        if deck.is_empty() {
            deck.clone_from(&kinds);
            rng.shuffle(&mut deck);
        }
        let Some(kind) = deck.pop() else { break };
        let targets: &[Target] = match kind {
            Kind::Restore | Kind::Upgrade => &[Servers],
            Kind::Replace | Kind::PartialPartition => &[Leader, Follower],
            // So that the shortest schedule has bystanders.
            _ if faults.is_empty() => &[Leader, Follower],
            Kind::Kill | Kind::Pause | Kind::Partition | Kind::PowerLoss => {
                &[Leader, Leader, Follower, Worker, Majority, Servers]
            }
            Kind::SlowDisk | Kind::CpuPauses => &[Leader, Follower, Majority, Servers, Servers],
            Kind::Delay | Kind::NarrowLink => {
                &[Leader, Follower, Worker, Majority, Servers, Servers]
            }
            _ => &[Leader, Leader, Follower, Worker],
        };
        let pressure = kind.pressure(&mut rng);
        faults.push(Fault {
            kind,
            target: targets[rng.usize(..targets.len())],
            pick: rng.usize(..2),
            offset: [-86_400, -3600, -120, 120, 3600, 86_400][rng.usize(..6)],
            pressure,
            duration: match (kind, rng.u8(..20)) {
                (Kind::Restore | Kind::Upgrade, _) => Duration::ZERO,
                (Kind::PowerLoss | Kind::Partition, 7..) => LONG,
                (_, 0..11) if pressure.is_some() => Duration::from_millis(rng.u64(4000..8000)),
                (Kind::Replace, _) | (_, 0..11) => Duration::from_millis(rng.u64(200..8000)),
                (_, 11..17) => MEDIUM,
                _ => LONG,
            },
        });
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_has_every_kind_and_fewer_faults_are_a_prefix() {
        for seed in 0..50 {
            let faults = generate(seed, 16, &[]);
            assert_eq!(faults[..4], generate(seed, 4, &[]));
            assert_ne!(faults, generate(seed + 2, 16, &[]));
            for kind in Kind::value_variants() {
                let last = faults.iter().rposition(|it| it.kind == *kind);
                match kind {
                    Kind::Upgrade => assert_eq!(last, (seed % 2 == 0).then_some(0)),
                    _ => assert!(last.is_some(), "{kind:?}"),
                }
            }
        }
        assert_eq!(generate(1, 15, &[Kind::Upgrade]).len(), 1);
    }
}
