//! Names this server's slow disk, link or CPU from the store's observations.

use pintle_proto::admin::{Check, Health};
use pintle_store::Timing;
use pintle_util::duration;
use pintle_util::slow::{Part, Slow};

/// The parts whose figures are no longer harmless.
pub(crate) fn parts(timing: &Timing) -> Vec<Slow> {
    let figures = [
        (Part::Disk, timing.typical_sync),
        (Part::Link, timing.typical_round_trip),
        (Part::Cpu, timing.pause),
    ];
    let slow = figures.map(|(part, figure)| Slow::of(part, figure));
    slow.into_iter().flatten().collect()
}

/// The line of `pintle status`, while something is slow. It never fails, because the server works.
pub(crate) fn check(timing: &Timing, members: usize) -> Option<Check> {
    let parts = parts(timing);
    let mut detail: Vec<_> = parts.iter().map(ToString::to_string).collect();
    if members > 1 {
        let timeout = duration::go(timing.election_timeout);
        detail.push(format!("election timeout {timeout}"));
    }
    let hints: Vec<_> = parts.iter().map(|it| it.part.advice()).collect();
    (!parts.is_empty()).then(|| Check {
        component: "control plane".to_owned(),
        name: "store latency".to_owned(),
        health: Health::Degraded.into(),
        detail: detail.join(", "),
        hint: hints.join("; "),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn each_slow_part_is_named_with_its_figure_and_one_slow_sync_is_not() {
        let mut timing = Timing {
            sync: Duration::from_millis(900),
            typical_sync: Duration::from_millis(2),
            election_timeout: Duration::from_secs(3),
            ..Timing::default()
        };
        assert_eq!(check(&timing, 3), None);
        timing.typical_sync = Duration::from_millis(160);
        let alone = check(&timing, 1).unwrap();
        assert_eq!(alone.detail, "slow disk (a sync takes 160ms)");
        assert_eq!(alone.health(), Health::Degraded);
        timing.typical_round_trip = Duration::from_millis(140);
        timing.pause = Duration::from_millis(500);
        assert_eq!(
            check(&timing, 3).unwrap().detail,
            "slow disk (a sync takes 160ms), slow link (a round trip to another server takes 140ms), \
             slow CPU (paused for at least 500ms), election timeout 3s"
        );
    }
}
