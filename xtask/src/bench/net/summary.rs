//! The rows by which the data path is judged, each as a ratio to kube-proxy's fastest mode. Pure.

use super::loaded::{self, Verdict};
use super::plan::{CLUSTER_IP, EGRESS};
use super::table::{Row, Table};
use super::trial::Work;
use crate::bench::stats::Ratio;

/// A table, a figure, a part of the case, the required ratio and the target. A target below 1 is an upper bound.
type Goal = (&'static str, &'static str, &'static str, Option<f64>, f64);

fn goals() -> [Goal; 8] {
    let (new, throughput) = (Work::Connections.figure(), Work::Throughput.figure());
    [
        (CLUSTER_IP, new, ", 10 Services", Some(1.2), 1.6),
        (loaded::TITLE, new, "held, backend", Some(1.1), 1.5),
        (loaded::TITLE, new, "churn", None, 1.5),
        (EGRESS, new, "", Some(1.0), 1.3),
        (EGRESS, throughput, "", Some(1.0), 1.3),
        (CLUSTER_IP, throughput, "", Some(1.15), 1.5),
        (loaded::TITLE, loaded::CONNECTION_P99, "flood", None, 0.8),
        (loaded::TITLE, loaded::MEMORY, "", None, 0.5),
    ]
}

/// A requirement fails only if the whole confidence interval misses it, and so never after a single round.
pub(super) fn verdicts(tables: &[Table]) -> Vec<Verdict> {
    let mut verdicts = Vec::new();
    for (title, figure, case, required, target) in goals() {
        let name = |row: &Row| format!("{figure} {title}, {}", row.case);
        let rows = tables
            .iter()
            .filter(|it| it.title == title)
            .flat_map(|it| &it.rows);
        let rows: Vec<_> = rows
            .filter(|it| it.figure == figure && name(it).contains(case))
            .collect();
        if rows.is_empty() {
            verdicts.push(Verdict::Required(
                false,
                format!("{figure} {title}: not measured"),
            ));
        }
        verdicts.extend(
            rows.iter()
                .map(|row| judge(&name(row), row, required, target)),
        );
    }
    verdicts
}

fn judge(name: &str, row: &Row, required: Option<f64>, target: f64) -> Verdict {
    let margin = |ratio: &Ratio| (ratio.value - target) * (target - 1.0).signum();
    let ratios = (1..row.cells.len()).filter_map(|mode| row.ratio((0, mode)));
    let Some(ratio) = ratios.min_by(|a, b| margin(a).total_cmp(&margin(b))) else {
        return Verdict::Required(false, format!("{name}: not measured"));
    };
    let Some(required) = required else {
        return Verdict::Target(
            margin(&ratio) >= 0.0,
            format!("{name}: {ratio}, the target {target}×"),
        );
    };
    let text = format!("{name}: {ratio}, required {required}× (the target is {target}×)");
    match ratio.interval {
        Some([_, high]) => Verdict::Required(high >= required, text),
        None => Verdict::Note(text),
    }
}

#[cfg(test)]
mod tests {
    use super::super::table::Cell;
    use super::*;

    #[test]
    fn a_row_fails_if_its_whole_interval_misses_the_fastest_mode_or_it_is_absent() {
        let fails = |own: [f64; 3]| {
            let cells = [own, [50.0; 3], [100.0; 3]].map(|it| Cell {
                samples: it.into(),
                ..Cell::default()
            });
            judge("rate", &Row::new("rate", "", cells.into()), Some(1.2), 1.6).is_failure()
        };
        assert!(fails([109.0, 110.0, 111.0]));
        assert!(!fails([100.0, 110.0, 120.0]));
        assert_eq!(
            verdicts(&[]).iter().filter(|it| it.is_failure()).count(),
            goals().len()
        );
    }
}
