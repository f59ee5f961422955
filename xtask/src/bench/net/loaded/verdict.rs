//! What the part `loaded` requires of Pintle. Pure. Each pair of counts is Pintle's, then kube-proxy's.

use std::fmt;

use super::{Conntrack, FULL};
use crate::bench::net::table::Row;
use crate::bench::stats::{Ratio, grouped};

pub(in crate::bench::net) enum Verdict {
    Required(bool, String),
    Target(bool, String),
    Note(String),
}

impl Verdict {
    pub(in crate::bench::net) fn is_failure(&self) -> bool {
        matches!(self, Self::Required(false, _))
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Required(true, text) | Self::Target(true, text) => write!(out, "met: {text}"),
            Self::Required(false, text) => write!(out, "FAILED: {text}"),
            Self::Target(false, text) => write!(out, "missed: {text}"),
            Self::Note(text) => write!(out, "note: {text}"),
        }
    }
}

fn exact(count: u32) -> String {
    grouped(&count.to_string())
}

/// Otherwise the rates would be compared at different loads.
pub(super) fn opened([own, peer]: [u32; 2], wanted: u32) -> Verdict {
    let [a, b, c] = [own, peer, wanted].map(exact);
    let text = format!("connections opened before timing: {a}, kube-proxy {b}, required {c}");
    Verdict::Required(own >= wanted, text)
}

pub(super) fn rate(row: &Row) -> Verdict {
    let ratio = Ratio::paired(&row.cells[0].samples, &row.cells[1].samples);
    let text = ratio.map_or_else(|| "not measured".to_owned(), |it| it.to_string());
    Verdict::Required(
        ratio.is_some_and(|it| it.value >= 1.0),
        format!("{}, {}: {text}, required 1×", row.figure, row.case),
    )
}

pub(super) fn lost(case: &str, [own, peer]: [u32; 2]) -> Verdict {
    let [a, b] = [own, peer].map(exact);
    let text = format!("established connections lost {case}: {a}, kube-proxy {b}, required 0");
    Verdict::Required(own == 0, text)
}

/// `most` were attempted. The larger of this machine's conntrack size and kube-proxy's default counts.
pub(super) fn held([own, peer]: [u32; 2], most: u32, conntrack: &Conntrack) -> Vec<Verdict> {
    let required = peer.max(conntrack.default.min(most));
    let text = format!("connections held: {}", exact(own));
    let mut verdicts = vec![Verdict::Required(
        own >= required,
        format!("{text}, required kube-proxy's {}", exact(required)),
    )];
    if most == FULL.most {
        let text = format!("{text}, the target {}", exact(most));
        verdicts.push(Verdict::Target(own >= most, text));
    }
    if conntrack.max != conntrack.default {
        verdicts.push(Verdict::Note(format!(
            "kube-proxy ran with this machine's nf_conntrack_max of {}; by default it would set {}",
            exact(conntrack.max),
            exact(conntrack.default)
        )));
    }
    verdicts
}

#[cfg(test)]
mod tests {
    use super::super::single;
    use super::*;

    #[test]
    fn one_lost_connection_or_a_lower_rate_fails() {
        assert!(lost("to churn", [1, 9]).is_failure());
        assert!(!lost("to churn", [0, 9]).is_failure());
        assert!(opened([99, 100], 100).is_failure());
        let fails = |own| rate(&single("rate", "loaded", [own, 100.0])).is_failure();
        assert_eq!([0.0, 99.0, 101.0].map(fails), [true, true, false]);
    }

    #[test]
    fn a_small_conntrack_table_does_not_lower_the_requirement() {
        let lines = |own, max| {
            let default = 131_072;
            let verdicts = held([own, max], FULL.most, &Conntrack { max, default });
            verdicts.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(
            lines(100_000, 65_536),
            [
                "FAILED: connections held: 100 000, required kube-proxy's 131 072",
                "missed: connections held: 100 000, the target 1 000 000",
                "note: kube-proxy ran with this machine's nf_conntrack_max of 65 536; by default it would set 131 072",
            ]
        );
        assert!(lines(200_000, 262_144)[0].starts_with("FAILED"));
        let met = lines(1_000_000, 131_072);
        assert!(met.iter().all(|it| it.starts_with("met")), "{met:?}");
    }
}
