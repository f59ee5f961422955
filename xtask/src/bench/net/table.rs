//! The results, as Markdown and JSON.

use std::fmt;
use std::ops::Range;

use serde_json::{Value, json};

use super::trial::{Trial, Work};
use crate::bench::stats::{Average, Ratio, number, quotients};

/// A column and its baseline.
type Pair = (usize, usize);

pub(super) struct Table {
    pub(super) title: &'static str,
    pub(super) columns: Vec<String>,
    /// The pairs of columns whose ratio is shown.
    pub(super) ratios: Vec<Pair>,
    pub(super) rows: Vec<Row>,
}

pub(super) struct Row {
    /// What is measured, with its unit.
    pub(super) figure: &'static str,
    pub(super) case: String,
    pub(super) cells: Vec<Cell>,
    pub(super) targets: Vec<Target>,
    /// A second line for the worst sample: its name, and the function that picks it.
    pub(super) worst: Option<(&'static str, Pick)>,
}

type Pick = fn(f64, f64) -> f64;

/// A bound on the least favourable of these ratios of the table, which is that to the fastest baseline.
pub(super) type Target = (Bound, Range<usize>);

#[derive(Clone, Copy)]
pub(super) enum Bound {
    AtLeast(f64),
    AtMost(f64),
    /// A lower bound on the work per CPU-second.
    PerCpuSecond(f64),
    /// An upper bound on the CPU time per unit of work.
    Cost(f64),
}

/// Has no samples if its proxy did not load the Services in time, or its pods have no BIG TCP.
#[derive(Default)]
pub(super) struct Cell {
    /// Adds a sample in each round. Without one, the samples were taken beforehand.
    pub(super) trial: Option<Trial>,
    pub(super) samples: Vec<f64>,
    /// The CPU time per unit of work in each round.
    pub(super) costs: Vec<f64>,
    pub(super) average: Average,
}

impl Cell {
    pub(super) fn value(&self) -> Option<f64> {
        self.average.of(&self.samples)
    }
}

impl Row {
    pub(super) fn new(figure: &'static str, case: &str, cells: Vec<Cell>) -> Self {
        Self {
            figure,
            case: case.to_owned(),
            cells,
            targets: Vec::new(),
            worst: None,
        }
    }

    pub(super) fn of_trials(
        work: Work,
        case: &str,
        trials: impl IntoIterator<Item = Option<Trial>>,
    ) -> Self {
        let cells = trials.into_iter().map(|trial| Cell {
            trial,
            ..Cell::default()
        });
        let mut row = Self::new(work.figure(), case, cells.collect());
        if work == Work::Throughput {
            row.worst = Some(("lowest round", f64::min));
        }
        row
    }

    pub(super) fn ratio(&self, (column, baseline): Pair) -> Option<Ratio> {
        Ratio::paired(&self.cells[column].samples, &self.cells[baseline].samples)
    }

    /// The CPU time per unit of work, as a row of its own.
    fn costs(&self) -> Option<Self> {
        let trial = self.cells.iter().find_map(|cell| cell.trial.as_ref())?;
        let cells = self.cells.iter().map(|cell| Cell {
            samples: cell.costs.clone(),
            ..Cell::default()
        });
        Some(Self::new(trial.work.cost(), &self.case, cells.collect()))
    }
}

impl Table {
    /// A table that compares its first column with each of the others.
    pub(super) fn new(title: &'static str, columns: &[&str]) -> Self {
        Self {
            title,
            columns: columns.iter().map(ToString::to_string).collect(),
            ratios: (1..columns.len()).map(|baseline| (0, baseline)).collect(),
            rows: Vec::new(),
        }
    }

    fn name(&self, (column, baseline): Pair) -> String {
        format!("{} / {}", self.columns[column], self.columns[baseline])
    }

    /// One line for each target that was measured.
    pub(super) fn verdicts(&self) -> Vec<String> {
        let rows = self.rows.iter();
        rows.flat_map(|row| row.targets.iter().filter_map(|it| self.verdict(row, it)))
            .collect()
    }

    fn verdict(&self, row: &Row, (bound, ratios): &Target) -> Option<String> {
        let (limit, sign, measure) = match *bound {
            Bound::AtLeast(limit) => (limit, 1.0, ""),
            Bound::AtMost(limit) => (limit, -1.0, ""),
            Bound::PerCpuSecond(limit) => (limit, 1.0, " per CPU-second"),
            Bound::Cost(limit) => (limit, -1.0, " in CPU time"),
        };
        let ratios = self.ratios[ratios.clone()].iter().filter_map(|&pair| {
            let (own, other) = (&row.cells[pair.0].costs, &row.cells[pair.1].costs);
            let ratio = match bound {
                Bound::AtLeast(_) | Bound::AtMost(_) => row.ratio(pair),
                Bound::PerCpuSecond(_) => Ratio::paired(other, own),
                Bound::Cost(_) => Ratio::paired(own, other),
            };
            Some((pair, ratio?))
        });
        let margin = |ratio: &Ratio| sign * (ratio.value - limit);
        let (pair, ratio) = ratios.min_by(|a, b| margin(&a.1).total_cmp(&margin(&b.1)))?;
        Some(format!(
            "{}: {} {}, {}: {}{measure} is {ratio}, the target {limit}×",
            if margin(&ratio) >= 0.0 {
                "met"
            } else {
                "missed"
            },
            row.figure,
            self.title,
            row.case,
            self.name(pair),
        ))
    }

    pub(super) fn to_json(&self) -> Value {
        let rows = self.rows.iter().map(|row| self.row_to_json(row));
        json!({"title": self.title, "rows": rows.collect::<Value>()})
    }

    fn row_to_json(&self, row: &Row) -> Value {
        let cells = self.columns.iter().zip(&row.cells).map(|(name, cell)| {
            let median = Average::Median.of(&cell.samples);
            json!({"name": name, "value": cell.value(), "median": median, "samples": cell.samples})
        });
        let ratios = self.ratios.iter().map(|&pair| {
            let rounds = quotients(&row.cells[pair.0].samples, &row.cells[pair.1].samples);
            let median = Average::Median.of(&rounds);
            json!({"name": self.name(pair), "ratio": row.ratio(pair), "median": median})
        });
        let (cells, ratios): (Value, Value) = (cells.collect(), ratios.collect());
        let cpu = row.costs().map(|costs| self.row_to_json(&costs));
        json!({"figure": row.figure, "case": row.case, "cells": cells, "ratios": ratios, "cpu": cpu})
    }
}

impl fmt::Display for Table {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |value: Option<f64>| value.map_or_else(|| "not measured".to_owned(), number);
        let width = self.columns.len() + self.ratios.len();
        let mut line = |label: &str, mut cells: Vec<String>| {
            cells.resize(width, String::new());
            writeln!(out, "| {label} | {} |", cells.join(" | "))
        };
        let ratios = self.ratios.iter().map(|&pair| self.name(pair));
        line(
            self.title,
            self.columns.iter().cloned().chain(ratios).collect(),
        )?;
        line("---", vec!["---".to_owned(); width])?;
        let figures = |row: &Row| {
            let values = row.cells.iter().map(|cell| text(cell.value()));
            let ratios = self.ratios.iter().map(|&pair| row.ratio(pair));
            let ratios = ratios.map(|ratio| ratio.map_or_default(|it| it.to_string()));
            values.chain(ratios).collect()
        };
        for row in &self.rows {
            line(&format!("{}, {}", row.figure, row.case), figures(row))?;
            if let Some((name, pick)) = row.worst {
                let worst = |cell: &Cell| text(cell.samples.iter().copied().reduce(pick));
                line(&format!("… {name}"), row.cells.iter().map(worst).collect())?;
            }
            if let Some(costs) = row.costs() {
                line(&format!("… {}", costs.figure), figures(&costs))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(target: f64, cells: [&[f64]; 3]) -> Table {
        let cells = cells.map(|samples| Cell {
            samples: samples.to_vec(),
            ..Cell::default()
        });
        let mut row = Row::new("rate", "small", cells.into());
        row.worst = Some(("lowest", f64::min));
        row.targets = vec![(Bound::AtLeast(target), 0..2)];
        let mut table = Table::new("via X", &["Pintle", "a", "b"]);
        table.rows.push(row);
        table
    }

    #[test]
    fn a_target_is_judged_by_the_ratios_within_rounds() {
        let cells: [&[f64]; 3] = [&[10.0, 20.0, 30.0], &[10.0, 20.0, 30.0], &[]];
        let missed = "missed: rate via X, small: Pintle / a is 1.00× (1.00–1.00), the target 1.5×";
        assert_eq!(table(1.5, cells).verdicts(), [missed]);
        for (cells, verdict) in [(cells, "missed"), ([&[6.0], &[10.0], &[]], "met")] {
            let mut latency = table(0.65, cells);
            latency.rows[0].targets[0].0 = Bound::AtMost(0.65);
            assert!(latency.verdicts()[0].starts_with(verdict));
        }
        assert!(table(1.5, [&[16.0], &[10.0], &[]]).verdicts()[0].starts_with("met"));
    }

    #[test]
    fn a_table_is_markdown_with_three_digits() {
        let table = table(1.5, [&[1_000.0, 4_000.0], &[2.0, 8.0], &[]]);
        let expected = "| via X | Pintle | a | b | Pintle / a | Pintle / b |\n\
                        | --- | --- | --- | --- | --- | --- |\n\
                        | rate, small | 2 000 | 4.00 | not measured | 500× (500–500) |  |\n\
                        | … lowest | 1 000 | 2.00 | not measured |  |  |\n";
        assert_eq!(table.to_string(), expected);
    }

    #[test]
    fn a_printed_ratio_agrees_with_its_printed_figures() {
        crate::bench::stats::tests::assert_consistent(|[a, b]| {
            let text = table(1.0, [&a, &b, &[]]).to_string();
            let cells: Vec<_> = text.lines().nth(2).unwrap().split('|').collect();
            [2, 3, 5].map(|at| cells[at].to_owned())
        });
    }

    #[test]
    fn a_target_is_judged_against_the_fastest_baseline() {
        let mut table = table(1.5, [&[20.0], &[10.0], &[16.0]]);
        let row = &mut table.rows[0];
        for (cell, cost) in row.cells.iter_mut().zip([1.0, 2.0, 5.0]) {
            cell.costs = vec![cost];
        }
        row.targets
            .extend([(Bound::PerCpuSecond(1.4), 0..2), (Bound::Cost(0.25), 0..2)]);
        assert_eq!(
            table.verdicts(),
            [
                "missed: rate via X, small: Pintle / b is 1.25×, the target 1.5×",
                "met: rate via X, small: Pintle / a per CPU-second is 2.00×, the target 1.4×",
                "missed: rate via X, small: Pintle / a in CPU time is 0.500×, the target 0.25×",
            ]
        );
    }
}
