//! The rounds of a seed.

use std::fmt;
use std::time::Duration;

/// In this many rounds, each resource is late after one kind of outage and absent after the other.
pub(super) const CYCLE: usize = 2 * Resource::ALL.len();

/// How a boot ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outage {
    Reboot,
    PowerCut,
}

/// Something that a machine expects to find when it boots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resource {
    Disk,
    Lease,
    Carrier,
    /// Without it, the RTC is reset and the NTP server does not respond.
    Clock,
    Servers,
}

impl Resource {
    const ALL: [Self; 5] = [
        Self::Disk,
        Self::Lease,
        Self::Carrier,
        Self::Clock,
        Self::Servers,
    ];
}

/// An outage, and the machine's return from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Round {
    pub(super) number: usize,
    pub(super) outage: Outage,
    /// Missing for a whole boot, which ends with a second outage.
    pub(super) absent: Option<Resource>,
    /// In the last boot, these arrive in order: the first this long after the rest of the machine is up, the next after the first.
    pub(super) late: Vec<(Resource, Duration)>,
}

impl Round {
    /// A round in which nothing is missing.
    pub(super) fn plain(outage: Outage) -> Self {
        Self {
            number: 1,
            outage,
            absent: None,
            late: Vec::new(),
        }
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "round {}: {:?}", self.number, self.outage)?;
        if let Some(resource) = self.absent {
            write!(f, ", {resource:?} absent")?;
        }
        self.late
            .iter()
            .try_for_each(|(resource, delay)| write!(f, ", {resource:?} {delay:?} late"))
    }
}

/// The round with this number, counted from 1.
pub(super) fn round(seed: u64, number: usize) -> Round {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut rounds = Vec::new();
    while rounds.len() < number {
        rounds.extend(cycle(&mut rng));
    }
    Round {
        number,
        ..rounds.swap_remove(number - 1)
    }
}

fn cycle(rng: &mut fastrand::Rng) -> Vec<Round> {
    let mut rounds = Vec::new();
    for resource in Resource::ALL {
        let mut outages = [Outage::Reboot, Outage::PowerCut];
        rng.shuffle(&mut outages);
        let [mut absent, mut late] = outages.map(Round::plain);
        absent.absent = Some(resource);
        let companion = rng
            .choice(Resource::ALL)
            .filter(|it| *it != resource && rng.bool());
        for resource in companion.into_iter().chain([resource]) {
            late.late
                .push((resource, Duration::from_secs(rng.u64(5..=20))));
        }
        rounds.extend([absent, late]);
    }
    rng.shuffle(&mut rounds);
    rounds
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ten(seed: u64, first: usize) -> Vec<Round> {
        (first..first + 10).map(|it| round(seed, it)).collect()
    }

    #[test]
    fn ten_rounds_have_each_resource_late_and_absent_after_different_outages() {
        for rounds in (0..50).flat_map(|seed| [ten(seed, 1), ten(seed, 11)]) {
            for resource in Resource::ALL {
                let absent = rounds.iter().find(|it| it.absent == Some(resource));
                let late = rounds
                    .iter()
                    .find(|it| it.late.last().is_some_and(|it| it.0 == resource));
                assert_ne!(absent.unwrap().outage, late.unwrap().outage);
            }
        }
    }

    #[test]
    fn the_seed_decides_the_rounds() {
        assert_eq!(ten(7, 1), ten(7, 1));
        assert_ne!(ten(7, 1), ten(8, 1));
    }
}
