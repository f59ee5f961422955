//! Which rows are worse than the baseline.
//!
//! Among dozens of rows, some 95 % interval shows a loss by chance. So a row that shows one is measured again in new
//! rounds, and is worse only if those show it too. For an unchanged row the chance of that is under 1 in 1 600.

use std::fmt;
use std::path::PathBuf;

use anyhow::Result;
use serde_json::{Value, json};

use crate::bench::round::{Better, Round};
use crate::bench::stats::{Average, Ratio, number, turns};

/// A smaller factor is no change, however certain it is: memory has almost no spread.
const TOLERANCE: f64 = 1.02;
/// A row whose interval admits a loss by this factor does not count as unchanged.
const RESOLUTION: f64 = 1.25;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Better,
    Same,
    Noisy,
    /// Only the first rounds showed a loss.
    Unconfirmed,
    Worse,
}

impl Verdict {
    fn name(self) -> &'static str {
        match self {
            Self::Better => "better",
            Self::Same => "within the spread",
            Self::Noisy => "too noisy",
            Self::Unconfirmed => "unconfirmed loss",
            Self::Worse => "WORSE",
        }
    }
}

pub(super) struct Row {
    case: String,
    metric: String,
    better: Better,
    /// Of this build and of the baseline.
    samples: [Vec<f64>; 2],
    /// How many of them are from the first rounds.
    first: usize,
}

impl Row {
    pub(super) fn name(&self) -> String {
        format!("{}: {}", self.case, self.metric)
    }

    pub(super) fn verdict(&self) -> Verdict {
        let [ours, baseline] = self.samples.each_ref().map(|it| it.split_at(self.first));
        let loss = |ours, baseline| match self.better {
            Better::Lower => Ratio::paired(ours, baseline)?.interval,
            Better::Higher => Ratio::paired(baseline, ours)?.interval,
        };
        match (loss(ours.0, baseline.0), loss(ours.1, baseline.1)) {
            (_, Some([low, _])) if low > TOLERANCE => Verdict::Worse,
            (Some([low, _]), _) if low > TOLERANCE => Verdict::Unconfirmed,
            (Some([_, high]), _) if high < 1.0 / TOLERANCE => Verdict::Better,
            (Some([_, high]), _) if high < RESOLUTION => Verdict::Same,
            _ => Verdict::Noisy,
        }
    }

    fn ratio(&self) -> Option<Ratio> {
        Ratio::paired(&self.samples[0], &self.samples[1])
    }

    pub(super) fn to_json(&self) -> Value {
        json!({
            "name": self.name(), "samples": self.samples[0], "baseline": self.samples[1],
            "ratio": self.ratio(), "verdict": self.verdict().name(),
        })
    }
}

impl fmt::Display for Row {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [ours, baseline] = self
            .samples
            .each_ref()
            .map(|it| Average::Geometric.of(it).map_or_default(number));
        let ratio = self.ratio().map_or_default(|it| it.to_string());
        let (name, verdict) = (self.name(), self.verdict().name());
        write!(
            out,
            "| {name} | {ours} | {baseline} | {ratio} | {verdict} |"
        )
    }
}

/// Measures this build and the baseline in `rounds` rounds, and in as many again if any row shows a loss.
pub(super) fn judge(
    binaries: &[PathBuf; 2],
    rounds: u8,
    mut measure: impl FnMut(&mut Round) -> Result<()>,
) -> Result<Vec<Row>> {
    let mut series = |cases: Option<Vec<String>>| {
        let mut rows = Vec::new();
        for order in (0..rounds.into()).map(turns) {
            let mut round = Round {
                binaries: order.map(|at| binaries[at].clone()),
                cases: cases.clone(),
                ..Round::default()
            };
            measure(&mut round)?;
            for (at, sample) in round.samples.into_iter().enumerate() {
                if at == rows.len() {
                    rows.push(Row {
                        case: sample.case,
                        metric: sample.metric,
                        better: sample.better,
                        samples: Default::default(),
                        first: rounds.into(),
                    });
                }
                for (side, value) in order.into_iter().zip(sample.values) {
                    rows[at].samples[side].push(value);
                }
            }
        }
        anyhow::Ok(rows)
    };
    let mut rows = series(None)?;
    let mut suspects: Vec<_> = rows
        .iter_mut()
        .filter(|row| row.verdict() == Verdict::Unconfirmed)
        .collect();
    if !suspects.is_empty() {
        for again in series(Some(suspects.iter().map(|row| row.case.clone()).collect()))? {
            if let Some(row) = suspects.iter_mut().find(|row| row.name() == again.name()) {
                for (samples, more) in row.samples.iter_mut().zip(again.samples) {
                    samples.extend(more);
                }
            }
        }
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;
    use crate::bench::compare::ROUNDS;
    use crate::bench::stats::tests::{assert_consistent, noise};

    /// In how many of 200 runs any of `rows` rows gets the verdict, if this build's figures are `factor` times the
    /// baseline's. The machine's speed varies by 30 % between rounds, and by `deviation` between trials.
    fn runs_with(
        verdict: Verdict,
        rows: usize,
        better: Better,
        factor: f64,
        deviation: f64,
    ) -> usize {
        let (mut rng, binaries) = (Rng::with_seed(1), ["new", "old"].map(PathBuf::from));
        let mut measure = |round: &mut Round| {
            let speed = noise(&mut rng, 0.3);
            let factors = round
                .binaries
                .each_ref()
                .map(|it| if *it == binaries[0] { factor } else { 1.0 });
            for case in (0..rows).map(|row| row.to_string()) {
                if round.needs(&case) {
                    round.measure(&case, [("", better)], 1, |side, _| {
                        Ok([speed * factors[side] * noise(&mut rng, deviation)])
                    })?;
                }
            }
            Ok(())
        };
        let runs = (0..200).map(|_| judge(&binaries, ROUNDS, &mut measure).unwrap());
        runs.filter(|rows| rows.iter().any(|row| row.verdict() == verdict))
            .count()
    }

    #[test]
    fn an_unchanged_build_rarely_fails_in_any_row() {
        for deviation in [0.03, 0.1, 0.3] {
            let alarms = runs_with(Verdict::Worse, 70, Better::Lower, 1.0, deviation);
            assert!(alarms <= 10, "{alarms} false alarms at {deviation}");
        }
    }

    #[test]
    fn changes_are_found_in_both_directions() {
        for (verdict, better, factor, deviation) in [
            (Verdict::Worse, Better::Lower, 1.2, 0.05),
            (Verdict::Worse, Better::Higher, 0.8, 0.05),
            (Verdict::Worse, Better::Lower, 1.04, 0.005),
            (Verdict::Better, Better::Higher, 1.2, 0.05),
            (Verdict::Same, Better::Lower, 1.01, 0.001),
            (Verdict::Noisy, Better::Lower, 1.2, 0.8),
        ] {
            let runs = runs_with(verdict, 1, better, factor, deviation);
            assert!(runs >= 180, "{verdict:?} in {runs} runs at {factor}");
        }
    }

    #[test]
    fn a_printed_ratio_agrees_with_its_printed_figures() {
        assert_consistent(|samples| {
            let row = Row {
                case: String::new(),
                metric: String::new(),
                better: Better::Lower,
                samples,
                first: 1,
            };
            [2, 3, 4].map(|at| row.to_string().split('|').nth(at).unwrap().to_owned())
        });
    }
}
