//! The faults of a seed. Pure.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use fastrand::Rng;

/// Longer than a server may take to notice a fault.
const MEDIUM: Duration = Duration::from_secs(25);
/// Longer than the default `nodeMonitorGracePeriod`.
const LONG: Duration = Duration::from_mins(1);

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
    /// The time of day jumps, and later back
    ClockJump,
    /// A member is removed, and its machine joins again with an empty store
    Replace,
    /// All servers go back to a snapshot
    Restore,
    /// A rolling upgrade from the last release
    Upgrade,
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
    /// The seconds of a clock jump. If negative, a one-way partition drops the inbound packets.
    pub(crate) offset: i64,
    pub(crate) duration: Duration,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.kind)?;
        match self.kind {
            Kind::Upgrade | Kind::Restore => return Ok(()),
            Kind::ClockJump => write!(f, " by {:+}s", self.offset)?,
            Kind::OneWay if self.offset < 0 => write!(f, " (inbound dropped)")?,
            Kind::OneWay => write!(f, " (outbound dropped)")?,
            _ => {}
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
            _ => &[Leader, Leader, Follower, Worker],
        };
        faults.push(Fault {
            kind,
            target: targets[rng.usize(..targets.len())],
            pick: rng.usize(..2),
            offset: [-86_400, -3600, -120, 120, 3600, 86_400][rng.usize(..6)],
            duration: match (kind, rng.u8(..20)) {
                (Kind::Restore | Kind::Upgrade, _) => Duration::ZERO,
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
            let faults = generate(seed, 15, &[]);
            assert_eq!(faults[..4], generate(seed, 4, &[]));
            assert_ne!(faults, generate(seed + 2, 15, &[]));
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
