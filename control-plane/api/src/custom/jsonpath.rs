//! JSONPath in the dialect of `k8s.io/client-go/util/jsonpath`, for printer columns.
//!
//! It predates RFC 9535 and differs from it: a name ends only at punctuation that is not escaped, as in
//! `.metadata.labels.example\.com/tier`, and an index out of range or a comparison of two types fails the whole path.

use std::cmp::Ordering;

use serde_json::Value;

/// Most values that one evaluation visits; unions and `..` multiply them.
const BUDGET: usize = 100_000;

#[derive(Debug)]
pub(super) struct JsonPath(Vec<Step>);

#[derive(Debug)]
enum Step {
    Field(String),
    Wildcard,
    /// The value and all objects and lists in it.
    Descendants,
    Index(i64),
    Slice([Option<i64>; 3]),
    Union(Vec<JsonPath>),
    /// The items for which a path exists, or compares with another in one of these ways.
    Filter(JsonPath, Option<(&'static [Ordering], JsonPath)>),
    Literal(Value),
}

impl JsonPath {
    pub(super) fn parse(text: &str) -> Option<Self> {
        parse(text, true)
    }

    /// The first match; `None` also if the evaluation fails.
    pub(super) fn first<'a>(&'a self, root: &'a Value) -> Option<&'a Value> {
        let mut budget = BUDGET;
        self.evaluate(vec![root], &mut budget)?.first().copied()
    }

    fn evaluate<'a>(
        &'a self,
        mut values: Vec<&'a Value>,
        budget: &mut usize,
    ) -> Option<Vec<&'a Value>> {
        for step in &self.0 {
            let mut next = Vec::new();
            for value in values {
                let before = next.len();
                step.select(value, &mut next, budget)?;
                *budget = budget.checked_sub(1 + next.len() - before)?;
            }
            values = next;
        }
        Some(values)
    }
}

impl Step {
    fn select<'a>(
        &'a self,
        value: &'a Value,
        out: &mut Vec<&'a Value>,
        budget: &mut usize,
    ) -> Option<()> {
        match self {
            Self::Field(name) => out.extend(value.get(name)),
            Self::Literal(literal) => out.push(literal),
            Self::Wildcard => out.extend(children(value)),
            Self::Descendants => {
                if children(value).next().is_some() {
                    out.push(value);
                }
                for child in children(value) {
                    *budget = budget.checked_sub(1)?;
                    self.select(child, out, budget)?;
                }
            }
            Self::Index(_) | Self::Slice(_) if value.is_null() => {}
            Self::Index(index) => {
                let items = value.as_array()?;
                out.push(items.get(position(*index, items)?)?);
            }
            Self::Slice([start, end, step]) => {
                let items = value.as_array()?;
                let start = position(start.unwrap_or(0), items)?;
                let end = end.map_or(Some(items.len()), |end| position(end, items))?;
                let step = usize::try_from(step.unwrap_or(1))
                    .ok()
                    .filter(|step| *step > 0)?;
                out.extend(items.get(start..end)?.iter().step_by(step));
            }
            Self::Union(paths) => {
                for path in paths {
                    out.extend(path.evaluate(vec![value], budget)?);
                }
            }
            Self::Filter(left, comparison) => {
                for item in value.as_array()? {
                    *budget = budget.checked_sub(1)?;
                    let left = left.evaluate(vec![item], budget);
                    let passes = match comparison {
                        None => left.is_some_and(|found| !found.is_empty()),
                        Some((wanted, right)) => {
                            compare(&left?, wanted, &right.evaluate(vec![item], budget)?)?
                        }
                    };
                    out.extend(passes.then_some(item));
                }
            }
        }
        Some(())
    }
}

fn children(value: &Value) -> impl Iterator<Item = &Value> {
    let members = value.as_object().into_iter().flat_map(|map| map.values());
    members.chain(value.as_array().into_iter().flatten())
}

/// A negative index counts from the end.
fn position(index: i64, items: &[Value]) -> Option<usize> {
    let distance = usize::try_from(index.unsigned_abs()).ok()?;
    if index < 0 {
        items.len().checked_sub(distance)
    } else {
        Some(distance)
    }
}

fn compare(left: &[&Value], wanted: &[Ordering], right: &[&Value]) -> Option<bool> {
    let ordering = match (left, right) {
        ([], _) | ([_], []) => return Some(false),
        ([Value::String(a)], [Value::String(b)]) => a.cmp(b),
        ([Value::Bool(a)], [Value::Bool(b)]) => a.cmp(b),
        ([Value::Number(a)], [Value::Number(b)]) => match (a.as_i64(), b.as_i64()) {
            (Some(a), Some(b)) => a.cmp(&b),
            (None, None) => a.as_f64()?.total_cmp(&b.as_f64()?),
            _ => return None,
        },
        _ => return None,
    };
    Some(wanted.contains(&ordering))
}

/// Filters do not nest, which bounds the recursion.
fn parse(mut text: &str, may_filter: bool) -> Option<JsonPath> {
    let mut steps = Vec::new();
    loop {
        text = text.trim_start_matches([' ', '@', '$']);
        if text.is_empty() {
            return Some(JsonPath(steps));
        }
        text = if let Some(rest) = text.strip_prefix("[?(").filter(|_| may_filter) {
            let end = find_unquoted(rest, &[')'])?;
            steps.push(filter(&rest[..end])?);
            rest[end..].strip_prefix(")]")?
        } else if let Some(rest) = text.strip_prefix('[') {
            let (inner, rest) = rest.split_once(']')?;
            let paths = inner.split(',').map(|part| subscript(part.trim()));
            steps.push(Step::Union(paths.collect::<Option<_>>()?));
            rest
        } else if let Some(rest) = text.strip_prefix("..") {
            steps.push(Step::Descendants);
            if rest.starts_with(|c: char| c.is_alphanumeric() || c == '_') {
                &text[1..]
            } else {
                rest
            }
        } else if let Some(rest) = text.strip_prefix('.') {
            let (step, rest) = field(rest);
            steps.push(step);
            rest
        } else {
            steps.push(Step::Literal(literal(text.trim_end())?));
            ""
        };
    }
}

fn field(text: &str) -> (Step, &str) {
    let mut escaped = false;
    let end = text.find(|c| {
        let ends = !escaped && " \t\r\n.,[]$@{}".contains(c);
        escaped = !escaped && c == '\\';
        ends
    });
    let (name, rest) = text.split_at(end.unwrap_or(text.len()));
    match name {
        "*" => (Step::Wildcard, rest),
        _ => (Step::Field(name.replace('\\', "")), rest),
    }
}

/// What stands between brackets: `*`, `'name'`, an index or a slice.
fn subscript(text: &str) -> Option<JsonPath> {
    if let Some(name) = text.strip_prefix('\'').and_then(|it| it.strip_suffix('\'')) {
        return parse(&format!(".{name}"), false);
    }
    let step = if text == "*" {
        Step::Slice([None; 3])
    } else if text.contains(':') {
        let mut bounds = [None; 3];
        for (i, part) in text.split(':').enumerate() {
            *bounds.get_mut(i)? = if part.is_empty() {
                None
            } else {
                Some(part.parse().ok()?)
            };
        }
        Step::Slice(bounds)
    } else {
        Step::Index(if text.is_empty() {
            0
        } else {
            text.parse().ok()?
        })
    };
    Some(JsonPath(vec![step]))
}

fn filter(text: &str) -> Option<Step> {
    use Ordering::{Equal, Greater, Less};
    const OPERATOR: &[char] = &['!', '<', '>', '='];
    let Some(start) = find_unquoted(text, OPERATOR) else {
        return Some(Step::Filter(parse(text, false)?, None));
    };
    let (left, rest) = text.split_at(start);
    let right = rest.trim_start_matches(OPERATOR);
    let wanted: &[Ordering] = match &rest[..rest.len() - right.len()] {
        "==" => &[Equal],
        "!=" => &[Less, Greater],
        "<" => &[Less],
        "<=" => &[Less, Equal],
        ">" => &[Greater],
        ">=" => &[Greater, Equal],
        // Kubernetes keeps such a column, without values.
        _ => &[],
    };
    Some(Step::Filter(
        parse(left, false)?,
        Some((wanted, parse(right, false)?)),
    ))
}

fn find_unquoted(text: &str, wanted: &[char]) -> Option<usize> {
    let (mut quote, mut escaped) = (None, false);
    text.find(|c| {
        match quote {
            _ if escaped => {}
            None if wanted.contains(&c) => return true,
            None if matches!(c, '"' | '\'') => quote = Some(c),
            Some(open) if open == c => quote = None,
            _ => {}
        }
        escaped = !escaped && c == '\\';
        false
    })
}

fn literal(text: &str) -> Option<Value> {
    match text.strip_prefix('\'').and_then(|it| it.strip_suffix('\'')) {
        Some(quoted) => Some(quoted.replace("\\'", "'").into()),
        None => serde_json::from_str(text.trim_start_matches('+')).ok(),
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};
    use serde_json::json;

    use super::*;

    fn object() -> Value {
        json!({
            "labels": {"example.com/a-b": "x"},
            "list": [10, 20, 30],
            "conditions": [
                {"type": "Synced", "status": "False", "n": 1},
                {"type": "Ready", "status": "True", "n": 2, "reason": "a)=b"},
            ],
        })
    }

    #[test]
    fn paths_select_their_first_match() {
        for (path, expected) in [
            (r".labels.example\.com/a-b", json!("x")),
            (r".labels['example\.com/a-b']", json!("x")),
            (".labels.*", json!("x")),
            (".list", json!([10, 20, 30])),
            (".list[1]", json!(20)),
            (".list[-1]", json!(30)),
            (".list[-2:]", json!(20)),
            (".list[*]", json!(10)),
            (".list[2, 0]", json!(30)),
            (".list[3]", Value::Null),
            (".list[::0]", Value::Null),
            ("..reason", json!("a)=b")),
            (r#".conditions[?(@.type=="Ready")].status"#, json!("True")),
            (".conditions[?(@.type == 'Ready')].status", json!("True")),
            (".conditions[?(@.type!='Synced')].n", json!(2)),
            (".conditions[?(@.n>=2)].type", json!("Ready")),
            (".conditions[?(@.reason)].type", json!("Ready")),
            (r#".conditions[?(@.reason=="a)=b")].n"#, json!(2)),
            (r#".conditions[?(@.n=="1")].type"#, Value::Null),
            (".missing.field", Value::Null),
        ] {
            let found = JsonPath::parse(path).expect(path).first(&object()).cloned();
            assert_eq!(found.unwrap_or_default(), expected, "{path}");
        }
        for path in [".a[", ".a[x]", ".a[?(@.b]", ".a,b", ".a[1:2:3:4]"] {
            assert!(JsonPath::parse(path).is_none(), "{path}");
        }
    }

    #[test]
    fn a_path_that_multiplies_its_matches_runs_out_of_budget() {
        let nested = (0..60).fold(json!(1), |inner, _| json!([inner]));
        let first = |step: &str| {
            JsonPath::parse(&step.repeat(60))
                .unwrap()
                .first(&nested)
                .cloned()
        };
        assert_eq!((first("[0]"), first("[0,0]")), (Some(json!(1)), None));
    }

    #[test]
    fn random_paths_select_only_parts_of_the_object() {
        const PIECES: [&str; 16] = [
            ".list",
            ".conditions",
            "..",
            ".*",
            "[*]",
            "[-1]",
            "[1:]",
            "[0,1]",
            "[?(@.n",
            ">1",
            ")]",
            "[",
            "]",
            "\\",
            ".é",
            ":",
        ];
        let (mut rng, object) = (StdRng::seed_from_u64(0), object());
        let text = object.to_string();
        let mut matches = 0;
        for _ in 0..5000 {
            let length = rng.random_range(1..6);
            let path: String = (0..length)
                .map(|_| *PIECES.choose(&mut rng).unwrap())
                .collect();
            if let Some(found) = JsonPath::parse(&path).and_then(|it| it.first(&object).cloned()) {
                assert!(text.contains(&found.to_string()), "{path}");
                matches += 1;
            }
        }
        assert!(matches > 100, "{matches}");
    }
}
