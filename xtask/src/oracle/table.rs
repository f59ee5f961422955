//! The pods of `tests/oracle/pods`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use serde_json::{Value, json};

pub(super) struct Table {
    pub(super) cases: BTreeMap<String, Case>,
    /// The script that prints what a container sees.
    pub(super) inspect: String,
    /// The one that prints what a node agent sees of another pod.
    pub(super) inspect_node: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Case {
    #[serde(default)]
    metadata: Value,
    spec: Value,
    /// The spec of a second pod, which the step `inspect-node` creates.
    #[serde(default)]
    later: Value,
    #[serde(default = "default_steps")]
    pub(super) steps: Vec<Step>,
    /// Patterns of the facts that depend on timing or chance, even between two runs of the kubelet.
    #[serde(default)]
    pub(super) unstable: Vec<String>,
}

#[derive(Deserialize)]
#[serde(try_from = "String")]
pub(super) enum Step {
    /// Until the facts satisfy these conditions.
    Wait(String),
    Sleep(Duration),
    /// The pod keeps a finalizer, so its last status stays.
    Delete,
    Patch(Value),
    /// A script, or else the one that inspects the container. Its output becomes facts.
    Exec(Option<String>),
    /// Starts the case's later pod, and prints what this one sees of it.
    InspectNode,
}

const READY: &str = "status.conditions.Ready.status=True";

fn inspected() -> Step {
    Step::Wait(format!("logs.c.inspected=yes {READY}"))
}

fn default_steps() -> Vec<Step> {
    vec![inspected()]
}

impl TryFrom<String> for Step {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        Ok(match text.split_once(' ').unwrap_or((&text, "")) {
            ("inspected", "") => inspected(),
            ("ready", "") => Self::Wait(READY.to_owned()),
            ("finished", "") => Self::Wait(
                "status.phase=*ed status.conditions.PodReadyToStartContainers.status=False"
                    .to_owned(),
            ),
            ("wait", conditions) => Self::Wait(conditions.to_owned()),
            ("sleep", seconds) => Self::Sleep(Duration::from_secs(seconds.parse()?)),
            ("delete", "") => Self::Delete,
            ("patch", patch) => Self::Patch(serde_json::from_str(patch)?),
            ("inspect-exec", "") => Self::Exec(None),
            ("inspect-node", "") => Self::InspectNode,
            ("exec", script) => Self::Exec(Some(script.to_owned())),
            _ => bail!("invalid step {text:?}"),
        })
    }
}

impl Table {
    pub(super) fn read(dir: &Path) -> Result<Self> {
        let mut cases = BTreeMap::new();
        for entry in fs::read_dir(dir.join("pods"))? {
            let path = entry?.path();
            let more: BTreeMap<String, Case> =
                pintle_yaml::from_str(&fs::read_to_string(&path)?)
                    .with_context(|| format!("invalid {}", path.display()))?;
            for (name, case) in more {
                ensure!(
                    cases.insert(name.clone(), case).is_none(),
                    "two pods are named {name}"
                );
            }
        }
        let inspect = fs::read_to_string(dir.join("inspect.sh"))?;
        let inspect_node = fs::read_to_string(dir.join("inspect-node.sh"))?;
        Ok(Self {
            cases,
            inspect,
            inspect_node,
        })
    }

    /// The later Pod of a case, which has no finalizer.
    pub(super) fn later_pod(&self, name: &str, case: &Case, dir: &str) -> Result<Value> {
        self.pod_of(&format!("{name}-later"), &case.later, dir)
    }

    /// The Pod of a case.
    pub(super) fn pod(&self, name: &str, case: &Case, dir: &str) -> Result<Value> {
        let mut pod = self.pod_of(name, &case.spec, dir)?;
        pod["metadata"] = case.metadata.clone();
        pod["metadata"]["name"] = name.into();
        pod["metadata"]["finalizers"] = json!(["example.com/oracle"]);
        Ok(pod)
    }

    /// By default a container is named `c`, and inspects itself in busybox. `{{DIR}}` becomes `dir`.
    fn pod_of(&self, name: &str, spec: &Value, dir: &str) -> Result<Value> {
        let mut spec: Value = serde_json::from_str(&spec.to_string().replace("{{DIR}}", dir))?;
        let default = |object: &mut Value, field: &str, value: Value| {
            if object[field].is_null() {
                object[field] = value;
            }
        };
        default(&mut spec, "terminationGracePeriodSeconds", 1.into());
        let script = format!("{}exec sleep 999", self.inspect.replace('$', "$$"));
        for list in ["initContainers", "containers"] {
            for container in spec
                .get_mut(list)
                .and_then(Value::as_array_mut)
                .into_iter()
                .flatten()
            {
                default(container, "name", "c".into());
                default(container, "image", "busybox:1.36".into());
                default(container, "command", json!(["sh", "-c", script]));
            }
        }
        Ok(json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}))
    }
}

#[cfg(test)]
mod tests {
    use super::super::differences::Accepted;
    use super::*;

    #[test]
    fn the_table_and_its_differences_are_valid() {
        let dir = crate::workspace().join("tests/oracle");
        let table = Table::read(&dir).unwrap();
        Accepted::read(&dir).unwrap();
        assert!(table.cases.len() >= 40);
        for (name, case) in &table.cases {
            let pod = table.pod(name, case, "/d").unwrap();
            assert!(pod["spec"]["containers"][0]["command"].is_array(), "{name}");
            assert!(
                case.steps.iter().any(|it| matches!(it, Step::Wait(_))),
                "{name}"
            );
        }
    }
}
