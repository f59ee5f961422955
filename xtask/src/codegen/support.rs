//! Holds kube-types' `support.txt` to `k8s-openapi`: each kind and field that the served version adds to the
//! baseline or removes from it needs a verdict, and each verdict needs its kind or field.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};

use super::schemas::{KIND, Schemas, properties, referenced, short};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Works,
    Refused,
    Removed,
    Unserved,
}

pub(super) struct Support {
    /// A feature of `k8s-openapi`. Its kinds and fields need no verdict.
    pub(super) baseline: String,
    /// By `TYPE.FIELD`, or by `TYPE` for a kind.
    verdicts: BTreeMap<String, Verdict>,
}

impl Support {
    pub(super) fn read(file: &Path) -> Result<Self> {
        let parsed = std::fs::read_to_string(file).map_err(Into::into);
        let parsed = parsed.and_then(|text| Self::parse(&text));
        parsed.with_context(|| format!("failed to read {}", file.display()))
    }

    fn parse(text: &str) -> Result<Self> {
        let (mut baseline, mut verdicts) = (None, BTreeMap::new());
        for line in text.lines() {
            let (row, reason) = line.split_once('#').unwrap_or((line, ""));
            let words: Vec<&str> = row.split_whitespace().collect();
            let (verdict, name, fields) = match words[..] {
                [] => continue,
                ["baseline", version] => {
                    baseline = Some(version.to_owned());
                    continue;
                }
                ["unserved", name] => (Verdict::Unserved, name, &words[..0]),
                ["works", name, _, ..] => (Verdict::Works, name, &words[2..]),
                ["refused", name, _, ..] => (Verdict::Refused, name, &words[2..]),
                ["removed", name, _, ..] => (Verdict::Removed, name, &words[2..]),
                _ => bail!("invalid row {line:?}: expected VERDICT TYPE FIELD..."),
            };
            let needs_reason = matches!(verdict, Verdict::Refused | Verdict::Unserved);
            ensure!(
                !needs_reason || !reason.trim().is_empty(),
                "invalid row {line:?}: expected a reason after #"
            );
            let keys = fields.iter().map(|field| format!("{name}.{field}"));
            for key in keys.chain(fields.is_empty().then(|| name.to_owned())) {
                let earlier = verdicts.insert(key.clone(), verdict);
                ensure!(earlier.is_none(), "{key} has two verdicts");
            }
        }
        let baseline = baseline.context("no row names the baseline")?;
        Ok(Self { baseline, verdicts })
    }

    /// A line for each verdict that is missing or stale. `roots` are the served kinds.
    pub(super) fn faults(
        &self,
        roots: &[&str],
        served: &Schemas,
        baseline: &Schemas,
    ) -> Vec<String> {
        let mut faults = Vec::new();
        let mut used = BTreeSet::new();
        // Without a `fault`, the verdict is optional.
        let mut judge = |key: String, allowed: &[Verdict], fault: Option<&str>| {
            let verdict = self.verdicts.get(&key).filter(|it| allowed.contains(it));
            match verdict {
                Some(_) => drop(used.insert(key)),
                None => faults.extend(fault.map(|fault| format!("{key} {fault}"))),
            }
            verdict.copied()
        };
        for (name, schema) in served {
            if schema.get(KIND).is_some() && !roots.contains(&name.as_str()) {
                let fault = "is a new kind: add it to ROOTS and serve it, or mark it `unserved`";
                let fault = (!baseline.contains_key(name)).then_some(fault);
                judge(short(name).to_owned(), &[Verdict::Unserved], fault);
            }
        }
        let (mut pending, mut seen) = (roots.to_vec(), BTreeSet::new());
        while let Some(name) = pending.pop() {
            let Some(schema) = served.get(name).filter(|_| seen.insert(name)) else {
                continue;
            };
            let key = |field: &str| format!("{}.{field}", short(name));
            let before = baseline.get(name).unwrap_or_default();
            for (field, property) in properties(schema) {
                let is_common = schema.get(KIND).is_some()
                    && ["apiVersion", "kind", "metadata"].contains(&field.as_str());
                let is_new = !is_common && before["properties"].get(field).is_none();
                let fault =
                    "is a new field: implement it and mark it `works`, or mark it `refused`";
                let allowed = [Verdict::Refused, Verdict::Works];
                let allowed = if is_new { &allowed[..] } else { &allowed[..1] };
                if judge(key(field), allowed, is_new.then_some(fault)) != Some(Verdict::Refused) {
                    pending.extend(referenced(property));
                }
            }
            for (field, _) in properties(before) {
                if schema["properties"].get(field).is_none() {
                    let fault = "was removed from Kubernetes: name it in the changelog, and mark it `removed`";
                    judge(key(field), &[Verdict::Removed], Some(fault));
                }
            }
        }
        let stale = self.verdicts.keys().filter(|key| !used.contains(*key));
        faults.extend(stale.map(|key| format!("{key} has a verdict that does not apply")));
        faults
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const VERDICTS: &str = "baseline v1_1
        works Pod added # a comment
        refused Added alpha # it is alpha
        removed Pod gone
        unserved Other # it is alpha";

    fn versions() -> [Schemas; 2] {
        let to = |name: &str| json!({"items": {"$ref": format!("#/components/schemas/{name}")}});
        let served = json!({
            "Pod": {KIND: true, "properties": {"metadata": {}, "old": {}, "added": to("Added")}},
            "Added": {"properties": {"alpha": to("Alpha")}},
            "Alpha": {"properties": {"inner": {}}},
            "Other": {KIND: true},
        });
        let baseline = json!({"Pod": {"properties": {"old": {}, "gone": to("Gone")}}, "Gone": {}});
        [served, baseline].map(|schemas| serde_json::from_value(schemas).unwrap())
    }

    /// The kinds and fields that the faults name.
    fn faults(text: &str) -> Vec<String> {
        let [served, baseline] = versions();
        let faults = Support::parse(text)
            .unwrap()
            .faults(&["Pod"], &served, &baseline);
        let names = faults.iter().filter_map(|fault| fault.split(' ').next());
        names.map(str::to_owned).collect()
    }

    #[test]
    fn each_change_needs_a_verdict_and_each_verdict_a_change() {
        assert_eq!(
            faults("baseline v1_1"),
            [
                "Other",
                "Pod.added",
                "Pod.gone",
                "Added.alpha",
                "Alpha.inner"
            ]
        );
        assert_eq!(faults(VERDICTS), [""; 0]);
        assert_eq!(
            faults(&format!("{VERDICTS}\nrefused Pod old # why")),
            [""; 0]
        );
        let stale = format!("{VERDICTS}\nworks Pod old typo\nworks Alpha inner");
        assert_eq!(faults(&stale), ["Alpha.inner", "Pod.old", "Pod.typo"]);
    }

    #[test]
    fn malformed_rows_are_errors() {
        for row in [
            "refused Pod old",
            "works Pod",
            "fine Pod old",
            "works Pod added",
        ] {
            assert!(
                Support::parse(&format!("{VERDICTS}\n{row}")).is_err(),
                "{row}"
            );
        }
    }
}
