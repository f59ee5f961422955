//! The format of `rows.yaml`.
//!
//! In a step, `$NS` is the trial's namespace, `$N` its size, and `$I` the index of a loop. `$CORE` and `$APPS` are the
//! paths of those API groups in the namespace. A *pattern* is a part of an object; see [`matches`].

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

/// The directory of the table and its shell functions.
pub(super) fn directory(workspace: &Path) -> PathBuf {
    workspace.join("xtask/src/bench/features")
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    /// Holds the YAML anchors of objects that several rows use.
    #[serde(rename = "shared")]
    _shared: IgnoredAny,
    rows: Vec<Row>,
}

/// One feature, with one or more measurements.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Row {
    pub(super) name: String,
    /// The usual size.
    size: usize,
    /// What the size counts.
    pub(super) unit: String,
    /// The sizes at which the stock cluster runs the same steps.
    pub(super) stock: Option<StockSizes>,
    /// Nodes beside `server1`, named from `node2`. Pods then run only on these.
    #[serde(default)]
    pub(super) workers: u8,
    /// Lines for the server's config file.
    #[serde(default)]
    pub(super) config: String,
    /// A BGP router of AS 64512 at 198.18.0.254, which accepts all nodes as AS 64513.
    pub(super) router: Option<RouterKind>,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum StockSizes {
    /// Where its rate limits, or its cost, would make the large size take too long.
    Usual,
    Both,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum RouterKind {
    Bird,
    Frr,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Size {
    Usual,
    Tenfold,
}

impl Size {
    pub(super) const BOTH: [Self; 2] = [Self::Usual, Self::Tenfold];
}

impl Row {
    pub(super) fn count(&self, size: Size) -> usize {
        match size {
            Size::Usual => self.size,
            Size::Tenfold => 10 * self.size,
        }
    }

    pub(super) fn stock_sizes(&self) -> &'static [Size] {
        match self.stock {
            None => &[],
            Some(StockSizes::Usual) => &[Size::Usual],
            Some(StockSizes::Both) => &Size::BOTH,
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Step {
    /// Creates an object. One with `$NS` in its name is cluster-scoped.
    Create(Value),
    /// Reads a path, whose response must match a pattern.
    Get(String, Value),
    /// Posts a body, and the response must match a pattern.
    Post(String, Value, Value),
    /// A JSON merge patch.
    Patch(String, Value),
    /// A server-side apply.
    Apply(String, Value),
    Delete(String),
    /// Watches a collection until so many of its objects have matched a pattern.
    Await(String, Value, Value),
    /// Polls a collection until it is empty.
    AwaitEmpty(String),
    /// Runs steps for each index below the size, on several connections at once.
    Each(Vec<Step>),
    /// The same, one index after the other.
    InTurn(Vec<Step>),
    /// A Bash script on the server's network, with kubectl and the functions of `prelude.sh`.
    Sh(String),
    Measure(Measure),
    Read(Reading),
}

/// Steps whose time and CPU time count.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Measure {
    pub(super) name: String,
    pub(super) steps: Vec<Step>,
    /// A script that does the same job with a plain tool, for a row without `stock`.
    pub(super) plain: Option<String>,
    /// For the CPU time at the large size over that at the usual one. The limit defaults to 20.
    #[serde(default)]
    pub(super) growth: Bounds,
    /// For the CPU time over the peer's, at the largest size that both ran.
    #[serde(default)]
    pub(super) peer: Bounds,
    /// For the time at the large size.
    #[serde(default)]
    pub(super) seconds: Bounds,
}

/// A figure of Pintle that a script prints.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Reading {
    pub(super) name: String,
    pub(super) unit: Unit,
    pub(super) sh: String,
    /// For the figure at the large size.
    #[serde(default)]
    pub(super) value: Bounds,
}

#[derive(Clone, Copy, Deserialize)]
pub(super) enum Unit {
    #[serde(rename = "s")]
    Seconds,
    KiB,
    MiB,
}

impl Unit {
    pub(super) fn symbol(self) -> &'static str {
        match self {
            Self::Seconds => "s",
            Self::KiB => "KiB",
            Self::MiB => "MiB",
        }
    }
}

/// Upper bounds. Only a missed limit fails the command.
#[derive(Clone, Copy, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Bounds {
    pub(super) target: Option<f64>,
    pub(super) limit: Option<f64>,
}

/// The rows with these names, or all, with their sizes scaled.
pub(super) fn read(workspace: &Path, names: &[String], percent: u16) -> Result<Vec<Row>> {
    let path = directory(workspace).join("rows.yaml");
    let read = || parse(&std::fs::read_to_string(&path)?);
    let mut rows = read().with_context(|| format!("failed to read {}", path.display()))?;
    let known: Vec<_> = rows.iter().map(|row| row.name.as_str()).collect();
    for name in names {
        ensure!(
            known.contains(&name.as_str()),
            "invalid row {name}: expected one of {}",
            known.join(", ")
        );
    }
    rows.retain(|row| names.is_empty() || names.contains(&row.name));
    for row in &mut rows {
        row.size = (row.size * usize::from(percent)).div_ceil(100);
    }
    Ok(rows)
}

pub(super) fn parse(text: &str) -> Result<Vec<Row>> {
    // As JSON, an enum is a map with one key.
    let Table { rows, .. } = serde_json::from_value(pintle_yaml::from_str(text)?)?;
    let mut figures = std::collections::HashSet::new();
    for row in &rows {
        for step in &row.steps {
            let name = match step {
                Step::Measure(Measure { name, plain, .. }) => {
                    ensure!(
                        plain.is_none() || row.stock.is_none(),
                        "invalid row {}: expected only one of stock and plain",
                        row.name
                    );
                    name
                }
                Step::Read(Reading { name, .. }) => name,
                _ => continue,
            };
            ensure!(
                figures.insert((&row.name, name)),
                "invalid row {}: expected only one figure named {name}",
                row.name
            );
        }
    }
    Ok(rows)
}

/// Whether a value has each field of a pattern, and for each of its elements one that matches. `{}` matches all but null.
pub(super) fn matches(value: &Value, pattern: &Value) -> bool {
    match pattern {
        Value::Object(fields) => {
            !value.is_null() && (fields.iter()).all(|(key, field)| matches(&value[key], field))
        }
        Value::Array(elements) => elements.iter().all(|element| {
            let mut candidates = crate::objects::items(value).iter();
            candidates.any(|candidate| matches(candidate, element))
        }),
        _ => value == pattern,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rows_are_selected_and_scaled() {
        let workspace = crate::workspace();
        let names = ["exec".to_owned()];
        let [whole, half] = [100, 50].map(|percent| read(&workspace, &names, percent).unwrap());
        assert_eq!(whole.len(), 1);
        assert_eq!(
            whole[0].count(Size::Tenfold),
            20 * half[0].count(Size::Usual)
        );
        let unknown = read(&workspace, &["exe".to_owned()], 100).err().unwrap();
        assert!(unknown.to_string().starts_with("invalid row exe: "));
    }

    #[test]
    fn a_row_whose_samples_would_mix_is_refused() {
        let is_valid = |rest: &str| {
            parse(&format!(
                "{{shared: [], rows: [{{name: a, size: 1, unit: b, {rest}}}]}}"
            ))
            .is_ok()
        };
        let step = "{measure: {name: c, steps: [], plain: d}}";
        assert!(is_valid(&format!("steps: [{step}]")));
        assert!(!is_valid(&format!("steps: [{step}, {step}]")));
        assert!(!is_valid(&format!("steps: [{step}], stock: both")));
    }

    #[test]
    fn a_pattern_is_a_part_of_the_value() {
        let value = json!({"phase": "Running", "conditions": [{"type": "A", "status": "False"}, {"type": "B", "status": "True"}]});
        for (pattern, expected) in [
            (json!({"phase": "Running"}), true),
            (json!({"phase": "Pending"}), false),
            (json!({"phase": {}}), true),
            (json!({"reason": {}}), false),
            (
                json!({"conditions": [{"type": "B", "status": "True"}]}),
                true,
            ),
            (
                json!({"conditions": [{"type": "A", "status": "True"}]}),
                false,
            ),
        ] {
            assert_eq!(matches(&value, &pattern), expected, "{pattern}");
        }
    }
}
