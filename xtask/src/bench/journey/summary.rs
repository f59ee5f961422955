//! The table and the chart of docs/performance.md.

use crate::bench::Figure;
use crate::bench::stats::number;
use crate::bench::svg::{Svg, WIDTH};

/// The target of each ratio.
const TARGET: f64 = 0.1;
const NAMES: [&str; 2] = ["Pintle", "Kubernetes"];
/// The chart shows the first rows of each group.
const CHART_ROWS: usize = 3;

/// One column of the chart.
pub(super) struct Group {
    pub(super) title: String,
    pub(super) rows: Vec<Row>,
}

pub(super) struct Row {
    /// Its name in the table.
    name: String,
    /// Its name under the group's title.
    label: String,
    /// Pintle's, that of Kubernetes, and their ratio.
    pub(super) figures: [Figure; 3],
}

impl Row {
    /// `state` is that of an idle node, or empty.
    pub(super) fn new(
        state: &str,
        label: &str,
        unit: &'static str,
        [own, peer]: [Vec<f64>; 2],
    ) -> Self {
        let name = match state {
            "" => label.to_owned(),
            _ => format!("idle {state}: {label}"),
        };
        let samples = [(NAMES[0], own), (NAMES[1], peer)];
        Self {
            figures: Figure::compared(&name, unit, samples, [Some(TARGET), None]),
            name,
            label: label.to_owned(),
        }
    }

    fn text(&self, at: usize) -> String {
        let figure = &self.figures[at];
        format!("{} {}", number(figure.value()), figure.unit)
    }

    /// Unlike the third figure, it also exists if Pintle's is zero.
    fn ratio(&self) -> String {
        match self.figures[0].value() / self.figures[1].value() {
            ratio if ratio < 0.001 => "under 0.001".to_owned(),
            ratio if ratio < 0.1 => format!("{ratio:.3}"),
            ratio => format!("{ratio:.2}"),
        }
    }
}

/// In Markdown.
pub(super) fn table(groups: &[Group]) -> String {
    let [own, peer] = NAMES;
    let mut lines = vec![format!(
        "| figure | {own} | {peer} | ratio |\n|---|---|---|---|\n"
    )];
    for row in groups.iter().flat_map(|it| &it.rows) {
        let (own, peer, ratio) = (row.text(0), row.text(1), row.ratio());
        lines.push(format!("| {} | {own} | {peer} | {ratio} |\n", row.name));
    }
    lines.concat()
}

/// Two bars for each row, which has its own scale.
pub(super) fn chart(groups: &[Group]) -> String {
    const MARGIN: f64 = 20.0;
    const COLUMN: f64 = 268.0;
    const GAP: f64 = (WIDTH - 2.0 * MARGIN - 3.0 * COLUMN) / 2.0;
    const LONGEST: f64 = 160.0;
    const FIRST_ROW: f64 = 94.0;
    const ROW: f64 = 64.0;
    let mut svg = Svg::default();
    let title = "One node of Pintle and one of Kubernetes. Shorter bars are better.";
    svg.text("title", MARGIN, 28.0, title);
    for (at, x) in [(0, 710.0), (1, 790.0)] {
        svg.rect(&format!("c{at}"), x, 17.0, 12.0, 12.0);
        svg.text("row", x + 17.0, 28.0, NAMES[at]);
    }
    let mut left = MARGIN;
    for group in groups {
        svg.text("title", left, 64.0, &group.title);
        svg.text("ratio", left + COLUMN, 64.0, "ratio");
        svg.rect("axis", left, 71.0, COLUMN, 1.0);
        let mut top = FIRST_ROW;
        for row in group.rows.iter().take(CHART_ROWS) {
            svg.text("row", left, top, &row.label);
            svg.text("ratio", left + COLUMN, top, &row.ratio());
            let values = [0, 1].map(|at| row.figures[at].value());
            for (at, y) in [(0, top + 7.0), (1, top + 24.0)] {
                let length = (LONGEST * values[at] / values[0].max(values[1])).max(1.0);
                svg.rect(&format!("c{at}"), left, y, length, 14.0);
                svg.text("key", left + length + 6.0, y + 11.0, &row.text(at));
            }
            top += ROW;
        }
        left += COLUMN + GAP;
    }
    svg.finish(title, FIRST_ROW + CHART_ROWS as f64 * ROW - 8.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_and_the_bars_show_the_samples_also_if_one_is_zero() {
        let groups = [Group {
            title: "Time".to_owned(),
            rows: vec![
                Row::new("", "start", "s", [vec![0.5, 2.0], vec![4.0, 4.0]]),
                Row::new("with pods", "writes", "KiB/s", [vec![0.0], vec![30.0]]),
            ],
        }];
        assert_eq!(
            table(&groups).lines().skip(2).collect::<Vec<_>>(),
            [
                "| start | 1.00 s | 4.00 s | 0.25 |",
                "| idle with pods: writes | 0 KiB/s | 30.0 KiB/s | under 0.001 |"
            ]
        );
        let text = chart(&groups);
        let svg = roxmltree::Document::parse(&text).unwrap();
        let bars = svg
            .descendants()
            .filter(|it| it.attribute("height") == Some("14.0"));
        let lengths: Vec<_> = bars.filter_map(|it| it.attribute("width")).collect();
        assert_eq!(lengths, ["40.0", "160.0", "1.0", "160.0"]);
    }
}
