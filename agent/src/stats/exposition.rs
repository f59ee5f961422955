//! Writes Prometheus' text format, version 0.0.4. Pure.
//!
//! `prometheus-client` writes only OpenMetrics, and no timestamps, which metrics-server requires.

use std::fmt;

/// The value of a sample.
#[derive(Clone, Copy, Debug)]
pub(super) enum Number {
    Integer(u64),
    /// Written as seconds.
    Nanos(u64),
}

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SECOND: u64 = 1_000_000_000;
        match self {
            Self::Integer(value) => write!(f, "{value}"),
            Self::Nanos(nanos) => write!(f, "{}.{:09}", nanos / SECOND, nanos % SECOND),
        }
    }
}

/// A time in nanoseconds since the epoch.
pub(super) fn time(nanos: i64) -> Option<Number> {
    nanos.try_into().ok().map(Number::Nanos)
}

/// A page as it is written.
#[derive(Debug, Default)]
pub(super) struct Exposition {
    text: String,
    name: &'static str,
    /// The current family's help, until its first sample.
    help: Option<&'static str>,
}

impl Exposition {
    /// Begins a family: a counter if its name ends in `_total`, else a gauge. One without samples is left out.
    pub(super) fn family(&mut self, name: &'static str, help: &'static str) {
        (self.name, self.help) = (name, Some(help));
    }

    /// Adds a sample to the current family, unless its value is unknown.
    pub(super) fn sample(&mut self, labels: &[(&str, &str)], value: Option<Number>) {
        self.sample_at(labels, value, None);
    }

    /// As [`sample`](Self::sample), with a time in nanoseconds since the epoch.
    pub(super) fn sample_at(
        &mut self,
        labels: &[(&str, &str)],
        value: Option<Number>,
        time: Option<i64>,
    ) {
        let (Some(value), name, text) = (value, self.name, &mut self.text) else {
            return;
        };
        if let Some(help) = self.help.take() {
            let is_counter = name.ends_with("_total");
            let kind = if is_counter { "counter" } else { "gauge" };
            text.extend(["# HELP ", name, " ", help, "\n"]);
            text.extend(["# TYPE ", name, " ", kind, "\n"]);
        }
        text.push_str(name);
        for (i, (label, value)) in labels.iter().enumerate() {
            text.extend([if i == 0 { "{" } else { "," }, label, "=\""]);
            for character in value.chars() {
                match character {
                    '\n' => text.push_str("\\n"),
                    '"' | '\\' => text.extend(['\\', character]),
                    _ => text.push(character),
                }
            }
            text.push('"');
        }
        text.push_str(if labels.is_empty() { " " } else { "} " });
        text.push_str(&value.to_string());
        if let Some(nanos) = time {
            text.push(' ');
            text.push_str(&(nanos / 1_000_000).to_string());
        }
        text.push('\n');
    }

    pub(super) fn finish(self) -> String {
        self.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_and_unknown_values_left_out() {
        let mut page = Exposition::default();
        page.family("unknown", "Left out.");
        page.sample(&[], None);
        page.family("a_total", "Help.");
        page.sample(&[("x", "\"\\\né"), ("y", "")], Some(Number::Integer(1)));
        page.sample_at(&[], Some(Number::Nanos(1_000_000_020)), Some(7_000_000));
        let expected = "# HELP a_total Help.\n# TYPE a_total counter\n\
                        a_total{x=\"\\\"\\\\\\né\",y=\"\"} 1\na_total 1.000000020 7\n";
        assert_eq!(page.finish(), expected);
    }
}
