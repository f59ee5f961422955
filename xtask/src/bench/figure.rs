//! Figures beside their targets and limits, as a table and as JSON.

use std::fmt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::stats::{Average, Ratio, number, quotients};

/// The unit of a figure whose samples are per-round ratios.
pub(super) const RATIO: &str = "×";

/// One measured figure. Its target `aim` and its limit `must` are upper bounds.
pub(super) struct Figure {
    pub(super) name: String,
    pub(super) unit: &'static str,
    pub(super) samples: Vec<f64>,
    pub(super) average: Average,
    pub(super) aim: Option<f64>,
    pub(super) must: Option<f64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Within,
    /// A ratio is over its limit by less than its spread.
    Undecided,
    Missed,
}

impl Figure {
    /// The median of samples that are compared with no others.
    pub(super) fn new(name: &str, unit: &'static str, samples: Vec<f64>) -> Self {
        Self {
            name: name.to_owned(),
            unit,
            samples,
            average: Average::Median,
            aim: None,
            must: None,
        }
    }

    /// The geometric mean of one sample per round.
    pub(super) fn of_rounds(name: &str, unit: &'static str, samples: Vec<f64>) -> Self {
        Self {
            average: Average::Geometric,
            ..Self::new(name, unit, samples)
        }
    }

    /// Two contenders' figures from the same rounds, and their ratio, which has the target and the limit.
    pub(super) fn compared(
        name: &str,
        unit: &'static str,
        [(first, samples), (second, baseline)]: [(&str, Vec<f64>); 2],
        [aim, must]: [Option<f64>; 2],
    ) -> [Self; 3] {
        let ratios = quotients(&samples, &baseline);
        [
            Self::of_rounds(&format!("{name}, {first}"), unit, samples),
            Self::of_rounds(&format!("{name}, {second}"), unit, baseline),
            Self {
                aim,
                must,
                ..Self::of_rounds(&format!("{name}, {first} / {second}"), RATIO, ratios)
            },
        ]
    }

    /// NaN without valid samples.
    pub(super) fn value(&self) -> f64 {
        let value = match self.unit {
            RATIO => self.ratio().map(|it| it.value),
            _ => self.average.of(&self.samples),
        };
        value.unwrap_or(f64::NAN)
    }

    fn ratio(&self) -> Option<Ratio> {
        Ratio::of(&self.samples).filter(|_| self.unit == RATIO)
    }

    /// A ratio misses its limit if its whole interval does, or every round.
    fn verdict(&self) -> Option<Verdict> {
        let must = self.must?;
        let interval = self.ratio().and_then(|it| it.interval);
        Some(if self.value() <= must {
            Verdict::Within
        } else if interval.is_some_and(|[low, _]| low <= must)
            && self.samples.iter().any(|it| *it <= must)
        {
            Verdict::Undecided
        } else {
            Verdict::Missed
        })
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let samples = || self.samples.iter().copied();
        let [min, max, aim, must] = [
            samples().reduce(f64::min),
            samples().reduce(f64::max),
            self.aim,
            self.must,
        ]
        .map(|it| it.map_or_else(|| "-".to_owned(), number));
        let (value, unit) = (number(self.value()), self.unit);
        write!(
            out,
            "{value:>10}  {min:>9}  {max:>9}  {aim:>6}  {must:>6}  {unit}"
        )?;
        if let Some([low, high]) = self.ratio().and_then(|it| it.interval) {
            write!(out, " ({}–{})", number(low), number(high))?;
        }
        match self.verdict() {
            Some(Verdict::Missed) => out.write_str("  MISSED"),
            Some(Verdict::Undecided) => out.write_str("  UNDECIDED"),
            _ => Ok(()),
        }
    }
}

/// Joins the samples of several rounds, each of which returns the same figures.
pub(super) fn in_rounds(
    rounds: u8,
    mut measure: impl FnMut(usize) -> Result<Vec<Figure>>,
) -> Result<Vec<Figure>> {
    let mut figures = measure(0)?;
    for round in 1..rounds.into() {
        for (figure, more) in figures.iter_mut().zip(measure(round)?) {
            figure.samples.extend(more.samples);
        }
    }
    Ok(figures)
}

/// Writes a file of results into `target/bench`.
pub(super) fn save(workspace: &Path, name: &str, text: &str) -> Result<()> {
    let dir = crate::target_dir(workspace).join("bench");
    let path = dir.join(name);
    std::fs::create_dir_all(&dir)
        .and_then(|()| std::fs::write(&path, text))
        .with_context(|| format!("failed to write {}", path.display()))?;
    println!("bench: wrote {}", path.display());
    Ok(())
}

/// Prints and stores the figures. The error names every missed limit.
pub(super) fn report(workspace: &Path, name: &str, figures: &[Figure]) -> Result<()> {
    let width = figures
        .iter()
        .map(|it| it.name.chars().count())
        .max()
        .unwrap_or(0);
    println!(
        "\n{:width$}      result        min        max  target   limit  unit (95 % interval)",
        "figure"
    );
    for figure in figures {
        println!("{:width$}  {figure}", figure.name);
    }
    conclude(workspace, name, figures)
}

/// Stores the figures, and prints how many limits they meet. The error names every missed limit.
pub(super) fn conclude(workspace: &Path, name: &str, figures: &[Figure]) -> Result<()> {
    let rows = figures.iter().map(|it| {
        json!({
            "name": it.name, "unit": it.unit, "value": it.value(), "interval": it.ratio().map(|it| it.interval),
            "median": Average::Median.of(&it.samples), "samples": it.samples, "aim": it.aim, "must": it.must,
        })
    });
    save(
        workspace,
        &format!("{name}.json"),
        &format!("{:#}\n", rows.collect::<Value>()),
    )?;
    let [within, undecided, missed] =
        [Verdict::Within, Verdict::Undecided, Verdict::Missed].map(|verdict| {
            let figures = figures.iter().filter(|it| it.verdict() == Some(verdict));
            figures.map(|it| it.name.as_str()).collect::<Vec<_>>()
        });
    for name in &undecided {
        println!("over its limit by less than its spread: {name}");
    }
    let limits = within.len() + undecided.len() + missed.len();
    if limits > 0 {
        println!("bench {name}: {} of {limits} limits met", within.len());
    }
    ensure!(missed.is_empty(), "missed: {}", missed.join("; "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::stats::tests::assert_consistent;

    #[test]
    fn a_printed_ratio_agrees_with_its_printed_figures() {
        assert_consistent(|[a, b]| {
            let figures = in_rounds(a.len().try_into().unwrap(), |round| {
                let pair = [("a", vec![a[round]]), ("b", vec![b[round]])];
                Ok(Figure::compared("time", "ms", pair, [None; 2]).into())
            });
            let figures = figures.unwrap();
            [0, 1, 2].map(|at| {
                figures[at]
                    .to_string()
                    .trim()
                    .split("  ")
                    .next()
                    .unwrap()
                    .to_owned()
            })
        });
    }

    #[test]
    fn only_a_ratio_within_its_spread_of_the_limit_is_undecided() {
        for (unit, samples, verdict) in [
            (RATIO, &[0.8, 1.2][..], Verdict::Within),
            (RATIO, &[0.8, 1.3, 1.7], Verdict::Undecided),
            (RATIO, &[1.2, 3.0], Verdict::Missed),
            (RATIO, &[1.1, 1.5, 1.5, 1.5, 1.5, 1.5], Verdict::Missed),
            (RATIO, &[1.2], Verdict::Missed),
            (RATIO, &[0.5, 0.5, f64::NAN], Verdict::Missed),
            ("ms", &[0.8, 1.3, 1.7], Verdict::Missed),
            ("ms", &[], Verdict::Missed),
        ] {
            let figure = Figure {
                must: Some(1.1),
                ..Figure::new("", unit, samples.to_vec())
            };
            assert_eq!(figure.verdict(), Some(verdict), "{samples:?}");
        }
    }
}
