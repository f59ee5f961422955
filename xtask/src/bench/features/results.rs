//! The samples of a run, and their table and figures.

use std::collections::HashMap;

use super::table::{Bounds, Measure, Reading, Row, Size, Step};
use crate::bench::figure::{Figure, RATIO};
use crate::bench::stats::{number, quotients};

/// Ten times the size may cost this many times the CPU time.
const GROWTH_LIMIT: f64 = 20.0;
const HEADER: [&str; 10] = [
    "row",
    "size",
    "CPU ms",
    "at 10×",
    "growth",
    "s at 10×",
    "/ peer",
    "at 10×",
    "/ baseline at 10×",
    "",
];

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Side {
    Pintle,
    Baseline,
    /// The stock cluster or the plain tool.
    Peer,
}

impl Side {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Pintle => "Pintle",
            Self::Baseline => "the baseline",
            Self::Peer => "the peer",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Quantity {
    Cpu,
    Time,
    Reading,
}

/// What gets one sample in each round.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Series {
    line: String,
    side: Side,
    size: Size,
    quantity: Quantity,
}

impl Series {
    pub(super) fn new(row: &Row, name: &str, side: Side, size: Size, quantity: Quantity) -> Self {
        Self {
            line: format!("{}: {name}", row.name),
            side,
            size,
            quantity,
        }
    }
}

#[derive(Default)]
pub(super) struct Results(HashMap<Series, Vec<f64>>);

/// All figures of a run, and the main ones as cells.
#[derive(Default)]
pub(super) struct Summary {
    pub(super) figures: Vec<Figure>,
    lines: Vec<Vec<String>>,
}

impl Results {
    pub(super) fn add(&mut self, series: Series, sample: f64) {
        self.0.entry(series).or_default().push(sample);
    }

    pub(super) fn summarize(&self, rows: &[Row]) -> Summary {
        let mut summary = Summary::default();
        for row in rows {
            for step in &row.steps {
                let line = |name| Line {
                    results: self,
                    row,
                    name,
                    figures: Vec::new(),
                };
                match step {
                    Step::Measure(measure) => line(&measure.name).measure(measure, &mut summary),
                    Step::Read(reading) => line(&reading.name).reading(reading, &mut summary),
                    _ => {}
                }
            }
        }
        summary
    }
}

/// One line of the table, while its figures are collected.
struct Line<'a> {
    results: &'a Results,
    row: &'a Row,
    name: &'a str,
    figures: Vec<Figure>,
}

impl Line<'_> {
    fn samples(&self, side: Side, size: Size, quantity: Quantity) -> Vec<f64> {
        let series = Series::new(self.row, self.name, side, size, quantity);
        self.results.0.get(&series).cloned().unwrap_or_default()
    }

    /// Adds a figure if there are samples, and returns its value.
    fn figure(
        &mut self,
        what: &str,
        unit: &'static str,
        samples: Vec<f64>,
        bounds: Bounds,
    ) -> Option<f64> {
        samples.first()?;
        let name = format!("{}: {}, {what}", self.row.name, self.name);
        let figure = Figure {
            aim: bounds.target,
            must: bounds.limit,
            ..Figure::of_rounds(&name, unit, samples)
        };
        Some(self.figures.push_mut(figure).value())
    }

    /// Adds the figures of all sides and sizes, and returns Pintle's. The bounds are for its large size.
    fn values(
        &mut self,
        quantity: Quantity,
        unit: &'static str,
        bounds: Bounds,
    ) -> [Option<f64>; 2] {
        let what = match quantity {
            Quantity::Cpu => "CPU time",
            Quantity::Time => "time",
            Quantity::Reading => "value",
        };
        let [pintle, ..] = [Side::Pintle, Side::Baseline, Side::Peer].map(|side| {
            Size::BOTH.map(|size| {
                let what = format!("{what} of {} at {}", side.name(), self.row.count(size));
                let bounds = bounds.only_if(side == Side::Pintle && size == Size::Tenfold);
                self.figure(&what, unit, self.samples(side, size, quantity), bounds)
            })
        });
        pintle
    }

    /// Adds Pintle's samples over another side's.
    fn ratio(
        &mut self,
        other: Side,
        size: Size,
        quantity: Quantity,
        bounds: Bounds,
    ) -> Option<f64> {
        let [own, others] = [Side::Pintle, other].map(|side| self.samples(side, size, quantity));
        let what = format!("over {} at {}", other.name(), self.row.count(size));
        self.figure(&what, RATIO, quotients(&own, &others), bounds)
    }

    fn measure(mut self, measure: &Measure, summary: &mut Summary) {
        let none = Bounds::default();
        let cpu = self.values(Quantity::Cpu, "s", none);
        let [usual_ms, tenfold_ms] = cpu.map(|seconds| Some(seconds? * 1000.0));
        let [usual, tenfold] =
            Size::BOTH.map(|size| self.samples(Side::Pintle, size, Quantity::Cpu));
        let growth = Bounds {
            limit: measure.growth.limit.or(Some(GROWTH_LIMIT)),
            ..measure.growth
        };
        let growth = self.figure("growth", RATIO, quotients(&tenfold, &usual), growth);
        let [_, seconds] = self.values(Quantity::Time, "s", measure.seconds);
        let largest = self.row.stock_sizes().last().unwrap_or(&Size::Tenfold);
        let [usual_peer, tenfold_peer] = Size::BOTH.map(|size| {
            let bounds = measure.peer.only_if(size == *largest);
            self.ratio(Side::Peer, size, Quantity::Cpu, bounds)
        });
        let baseline = self.ratio(Side::Baseline, Size::Tenfold, Quantity::Cpu, none);
        let cells = [
            usual_ms,
            tenfold_ms,
            growth,
            seconds,
            usual_peer,
            tenfold_peer,
            baseline,
        ];
        self.finish(cells.map(cell), summary);
    }

    fn reading(mut self, reading: &Reading, summary: &mut Summary) {
        let unit = reading.unit.symbol();
        let values = self.values(Quantity::Reading, unit, reading.value);
        let baseline = self.ratio(
            Side::Baseline,
            Size::Tenfold,
            Quantity::Reading,
            Bounds::default(),
        );
        let [usual, tenfold] = values.map(|value| format!("{} {unit}", cell(value)));
        let [growth, seconds, usual_peer, tenfold_peer] = [None; 4].map(cell);
        let cells = [
            usual,
            tenfold,
            growth,
            seconds,
            usual_peer,
            tenfold_peer,
            cell(baseline),
        ];
        self.finish(cells, summary);
    }

    fn finish(self, cells: [String; 7], summary: &mut Summary) {
        let name = format!("{}: {}", self.row.name, self.name);
        let remarks = self.figures.iter().filter_map(|figure| {
            let exceeded = |bound: Option<f64>| bound.filter(|bound| figure.value() > *bound);
            let (kind, bound) = match (exceeded(figure.must), exceeded(figure.aim)) {
                (Some(limit), _) => ("LIMIT", limit),
                (None, target) => ("target", target?),
            };
            let what = figure.name.strip_prefix(&format!("{name}, "))?;
            Some(format!("{what}: {kind} {bound} missed"))
        });
        let remarks = remarks.collect::<Vec<_>>().join("; ");
        let size = format!("{} {}", self.row.count(Size::Usual), self.row.unit);
        let line = [name, size].into_iter().chain(cells).chain([remarks]);
        summary.lines.push(line.collect());
        summary.figures.extend(self.figures);
    }
}

impl Bounds {
    fn only_if(self, applies: bool) -> Self {
        if applies { self } else { Self::default() }
    }
}

fn cell(value: Option<f64>) -> String {
    value.map_or_else(|| "-".to_owned(), number)
}

impl Summary {
    pub(super) fn table(&self) -> String {
        let header = Vec::from(HEADER.map(str::to_owned));
        let lines = || std::iter::once(&header).chain(&self.lines);
        let width = |column: usize| lines().map(|line| line[column].chars().count()).max();
        let widths: Vec<_> = (0..HEADER.len()).filter_map(width).collect();
        let render = |line: &Vec<String>| {
            let cells = line.iter().zip(widths.iter().copied()).enumerate();
            let cells = cells.map(|(column, (text, width))| {
                let is_text = column < 2 || column == HEADER.len() - 1;
                if is_text {
                    format!("{text:width$}  ")
                } else {
                    format!("{text:>width$}  ")
                }
            });
            cells.collect::<String>().trim_end().to_owned() + "\n"
        };
        lines().map(render).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::features::table::parse;

    /// The figures over their limits, for a measurement with these further fields and CPU times.
    fn missed(fields: &str, pintle: [f64; 2], peer: [f64; 2]) -> Vec<String> {
        let measure = format!("{{measure: {{name: job, steps: [], {fields}}}}}");
        let table =
            format!("{{shared: [], rows: [{{name: a, size: 5, unit: b, steps: [{measure}]}}]}}");
        let rows = parse(&table).unwrap();
        let mut results = Results::default();
        for (side, samples) in [(Side::Pintle, pintle), (Side::Peer, peer)] {
            for (size, sample) in Size::BOTH.into_iter().zip(samples) {
                results.add(
                    Series::new(&rows[0], "job", side, size, Quantity::Cpu),
                    sample,
                );
            }
        }
        let summary = results.summarize(&rows);
        let is_missed = |figure: &&Figure| figure.must.is_some_and(|limit| figure.value() > limit);
        let names = summary.figures.iter().filter(is_missed);
        let names: Vec<_> = names.map(|figure| figure.name.clone()).collect();
        assert_eq!(summary.table().matches("LIMIT").count(), names.len());
        names
    }

    #[test]
    fn ten_times_the_size_may_cost_twenty_times_the_cpu_unless_the_row_allows_more() {
        assert!(missed("", [1.0, 20.0], [1.0, 1.0]).is_empty());
        assert_eq!(missed("", [1.0, 21.0], [1.0, 99.0]), ["a: job, growth"]);
        assert_eq!(
            missed("growth: {target: 12}", [1.0, 21.0], [1.0, 1.0]),
            ["a: job, growth"]
        );
        assert!(missed("growth: {limit: 100}", [1.0, 21.0], [1.0, 1.0]).is_empty());
    }

    #[test]
    fn the_limit_beside_a_plain_tool_is_for_the_large_size() {
        let fields = "plain: tool, peer: {limit: 3}";
        assert!(missed(fields, [4.0, 6.0], [1.0, 2.0]).is_empty());
        assert_eq!(
            missed(fields, [1.0, 7.0], [1.0, 2.0]),
            ["a: job, over the peer at 50"]
        );
    }
}
