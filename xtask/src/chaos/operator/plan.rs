//! The operator's rounds of a seed. Pure.

use std::fmt;
use std::time::Duration;

use fastrand::Rng;

use crate::chaos::schedule::{self, Fault, Kind, Target};

/// A procedure of the manual.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Procedure {
    MoveVolume,
    /// Starts a move, and cancels it.
    CancelMove,
    /// Retires a machine, resets it, and joins it as a new one.
    Retire,
    /// Resets a machine that was not retired, and joins it as a new one.
    Reset,
    /// Demotes a server, and promotes it again.
    Demote,
    /// Promotes a worker, and demotes it again.
    Promote,
    /// Removes a member, and rejoins it with an empty store.
    RemoveMember,
    Drain,
    /// Gives up a machine without volumes that has lost power, as `pintle why` advises, and joins a new one.
    GiveUp,
}

const PROCEDURES: [Procedure; 9] = [
    Procedure::MoveVolume,
    Procedure::CancelMove,
    Procedure::Retire,
    Procedure::Reset,
    Procedure::Demote,
    Procedure::Promote,
    Procedure::RemoveMember,
    Procedure::Drain,
    Procedure::GiveUp,
];
const KINDS: [Kind; 8] = [
    Kind::Kill,
    Kind::Pause,
    Kind::Partition,
    Kind::OneWay,
    Kind::PowerLoss,
    Kind::StalledDisk,
    Kind::CpuPauses,
    Kind::PowerLoss,
];

/// How the operator runs a procedure's first command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Manner {
    Correctly,
    /// In two terminals at once.
    Twice,
    Interrupted,
    /// On the machine that it names. A reset hits a machine with volumes.
    OnTheWrongMachine,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Round {
    pub(crate) procedure: Procedure,
    pub(crate) manner: Manner,
    /// It hits one machine.
    pub(crate) fault: Fault,
    /// Whether the command meets the fault, or the fault the command.
    pub(crate) is_fault_first: bool,
    /// From the command's start to its interruption, or to the fault.
    pub(crate) delay: Duration,
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let order = if self.is_fault_first {
            "during"
        } else {
            "before"
        };
        write!(
            f,
            "{:?} ({:?}) {order} {}",
            self.procedure, self.manner, self.fault
        )
    }
}

/// No procedure repeats before all have occurred.
pub(crate) fn generate(seed: u64, count: usize) -> Vec<Round> {
    let (mut rng, mut procedures) = (Rng::with_seed(!seed), PROCEDURES);
    let mut manners = [
        Manner::Correctly,
        Manner::Twice,
        Manner::Interrupted,
        Manner::OnTheWrongMachine,
    ];
    let mut rounds = Vec::new();
    for (at, mut fault) in schedule::generate(seed, count, &KINDS)
        .into_iter()
        .enumerate()
    {
        if at.is_multiple_of(procedures.len()) {
            rng.shuffle(&mut procedures);
            rng.shuffle(&mut manners);
        }
        match fault.target {
            Target::Worker | Target::Servers => (fault.target, fault.pick) = (Target::Worker, 0),
            Target::Majority => fault.target = Target::Follower,
            Target::Leader | Target::Follower => {}
        }
        let procedure = procedures[at % procedures.len()];
        if procedure == Procedure::GiveUp {
            (fault.kind, fault.pressure, fault.duration) = (Kind::PowerLoss, None, schedule::LONG);
        }
        rounds.push(Round {
            procedure,
            manner: manners[at % manners.len()],
            fault,
            is_fault_first: rng.bool() || procedure == Procedure::GiveUp,
            delay: Duration::from_millis(rng.u64(100..4000) >> rng.u8(..4)),
        });
    }
    rounds
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_has_every_procedure_and_fewer_rounds_are_a_prefix() {
        for seed in 0..20 {
            let rounds = generate(seed, 9);
            assert_eq!(rounds[..3], generate(seed, 3));
            assert!(
                PROCEDURES
                    .iter()
                    .all(|it| rounds.iter().any(|round| round.procedure == *it))
            );
        }
    }
}
