//! The results, as Markdown and JSON.

use std::fmt;

use serde_json::{Value, json};

use super::trial::{Trial, Work};

/// A column and its baseline.
type Ratio = (usize, usize);

pub(super) struct Table {
    pub(super) title: &'static str,
    pub(super) columns: Vec<String>,
    /// The pairs of columns whose ratio is shown.
    pub(super) ratios: Vec<Ratio>,
    pub(super) rows: Vec<Row>,
}

pub(super) struct Row {
    /// What is measured, with its unit.
    pub(super) figure: &'static str,
    pub(super) case: String,
    pub(super) cells: Vec<Cell>,
    pub(super) target: Option<Target>,
    /// A second line for the worst sample: its name, and the function that picks it.
    pub(super) worst: Option<(&'static str, Pick)>,
}

type Pick = fn(f64, f64) -> f64;

/// A bound on the table's first `ratios`: an upper bound for round trips, and otherwise a lower one.
#[derive(Clone, Copy)]
pub(super) struct Target {
    pub(super) bound: f64,
    pub(super) ratios: usize,
}

/// Has no samples if its proxy did not load the Services in time, or its pods have no BIG TCP.
#[derive(Default)]
pub(super) struct Cell {
    /// Adds a sample in each round. Without one, the samples were taken beforehand.
    pub(super) trial: Option<Trial>,
    pub(super) samples: Vec<f64>,
}

impl Cell {
    pub(super) fn median(&self) -> Option<f64> {
        median(self.samples.clone())
    }
}

impl Row {
    pub(super) fn new(figure: &'static str, case: &str, cells: Vec<Cell>) -> Self {
        Self {
            figure,
            case: case.to_owned(),
            cells,
            target: None,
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
            samples: Vec::new(),
        });
        let mut row = Self::new(work.figure(), case, cells.collect());
        if work == Work::Throughput {
            row.worst = Some(("lowest round", f64::min));
        }
        row
    }

    /// The median of the per-round ratios.
    fn ratio(&self, (column, baseline): Ratio) -> Option<f64> {
        let [column, baseline] = [column, baseline].map(|at| &self.cells[at].samples);
        median(column.iter().zip(baseline).map(|(a, b)| a / b).collect())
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

    fn name(&self, (column, baseline): Ratio) -> String {
        format!("{} / {}", self.columns[column], self.columns[baseline])
    }

    /// One line for each target and ratio.
    pub(super) fn verdicts(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for row in &self.rows {
            let Some(Target { bound, ratios }) = row.target else {
                continue;
            };
            for &pair in &self.ratios[..ratios] {
                let Some(ratio) = row.ratio(pair) else {
                    continue;
                };
                let met = if row.figure == Work::RoundTrip.figure() {
                    ratio <= bound
                } else {
                    ratio >= bound
                };
                lines.push(format!(
                    "{}: {} {}, {}: {} is {ratio:.2}×, the target {bound}×",
                    if met { "met" } else { "missed" },
                    row.figure,
                    self.title,
                    row.case,
                    self.name(pair),
                ));
            }
        }
        lines
    }

    pub(super) fn to_json(&self) -> Value {
        let row = |row: &Row| {
            let cells = self.columns.iter().zip(&row.cells);
            let cells = cells.map(|(name, cell)| json!({"name": name, "median": cell.median(), "samples": cell.samples}));
            let ratios = self.ratios.iter();
            let ratios =
                ratios.map(|&pair| json!({"name": self.name(pair), "median": row.ratio(pair)}));
            let (cells, ratios): (Value, Value) = (cells.collect(), ratios.collect());
            json!({"figure": row.figure, "case": row.case, "cells": cells, "ratios": ratios})
        };
        json!({"title": self.title, "rows": self.rows.iter().map(row).collect::<Value>()})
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
        for row in &self.rows {
            let medians = row.cells.iter().map(|cell| text(cell.median()));
            let ratios = self.ratios.iter().map(|&pair| row.ratio(pair));
            let ratios =
                ratios.map(|ratio| ratio.map(|it| format!("{it:.2}×")).unwrap_or_default());
            line(
                &format!("{}, {}", row.figure, row.case),
                medians.chain(ratios).collect(),
            )?;
            if let Some((name, pick)) = row.worst {
                let worst = |cell: &Cell| text(cell.samples.iter().copied().reduce(pick));
                line(&format!("… {name}"), row.cells.iter().map(worst).collect())?;
            }
        }
        Ok(())
    }
}

fn median(mut samples: Vec<f64>) -> Option<f64> {
    samples.sort_by(f64::total_cmp);
    let upper = samples.get(samples.len() / 2)?;
    Some(upper.midpoint(samples[(samples.len() - 1) / 2]))
}

/// Three significant digits, in groups of thousands.
pub(super) fn number(value: f64) -> String {
    match value {
        ..9.995 => format!("{value:.2}"),
        ..99.95 => format!("{value:.1}"),
        _ => {
            let unit = 10_f64.powf(value.log10().floor() - 2.0);
            grouped(&format!("{:.0}", (value / unit).round() * unit))
        }
    }
}

pub(super) fn grouped(digits: &str) -> String {
    if digits.len() <= 3 {
        return digits.to_owned();
    }
    let (high, low) = digits.split_at(digits.len() - 3);
    format!("{} {low}", grouped(high))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(target: f64, cells: [&[f64]; 3]) -> Table {
        let cells = cells.map(|samples| Cell {
            trial: None,
            samples: samples.to_vec(),
        });
        let mut row = Row::new("rate", "small", cells.into());
        row.worst = Some(("lowest", f64::min));
        row.target = Some(Target {
            bound: target,
            ratios: 1,
        });
        let mut table = Table::new("via X", &["Pintle", "a", "b"]);
        table.rows.push(row);
        table
    }

    #[test]
    fn a_target_is_judged_by_the_ratios_within_rounds() {
        // The quotient of the medians is 2.
        let cells: [&[f64]; 3] = [&[10.0, 20.0, 30.0], &[10.0, 20.0, 5.0], &[]];
        let missed = "missed: rate via X, small: Pintle / a is 1.00×, the target 1.5×";
        assert_eq!(table(1.5, cells).verdicts(), [missed]);
        for (cells, verdict) in [(cells, "missed"), ([&[6.0], &[10.0], &[]], "met")] {
            let mut latency = table(0.65, cells);
            latency.rows[0].figure = Work::RoundTrip.figure();
            assert!(latency.verdicts()[0].starts_with(verdict));
        }
        assert!(table(1.5, [&[16.0], &[10.0], &[]]).verdicts()[0].starts_with("met"));
    }

    #[test]
    fn a_table_is_markdown_with_three_digits() {
        let table = table(
            1.5,
            [&[999.7, 13_949.0, 20_000.0], &[0.204, 25.04, 2_000.0], &[]],
        );
        let expected = "| via X | Pintle | a | b | Pintle / a | Pintle / b |\n\
                        | --- | --- | --- | --- | --- | --- |\n\
                        | rate, small | 13 900 | 25.0 | not measured | 557.07× |  |\n\
                        | … lowest | 1 000 | 0.20 | not measured |  |  |\n";
        assert_eq!(table.to_string(), expected);
    }
}
