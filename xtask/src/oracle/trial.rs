//! One pod of the table on one node.

use std::time::Duration;

use anyhow::{Result, ensure};
use pintle_lab::{Api, Request, Wait};
use serde_json::{Value, json};

use super::facts::{Facts, matches};
use super::table::{Case, Step, Table};
use crate::command::output;
use crate::single::{NODE, Single, TIMEOUT};

const NAMESPACE: &str = "/api/v1/namespaces/default";

pub(super) struct Trial<'a> {
    node: &'a Single,
    table: &'a Table,
    name: &'a str,
    case: &'a Case,
    path: String,
    /// The output of the `exec` steps.
    executed: Facts,
    /// The conditions of the latest `wait` step.
    conditions: &'a str,
}

impl<'a> Trial<'a> {
    /// Creates the pod.
    pub(super) fn begin(
        node: &'a Single,
        table: &'a Table,
        name: &'a str,
        case: &'a Case,
    ) -> Result<Self> {
        let pod = table.pod(name, case, &node.machine().dir().to_string_lossy())?;
        node.connect()?
            .call(&Request::post(&format!("{NAMESPACE}/pods"), &pod))?;
        Ok(Self {
            node,
            table,
            name,
            case,
            path: format!("{NAMESPACE}/pods/{name}"),
            executed: Facts::default(),
            conditions: "",
        })
    }

    pub(super) fn follow_steps(&mut self) -> Result<()> {
        for step in &self.case.steps {
            match step {
                Step::Wait(conditions) => {
                    self.conditions = conditions;
                    self.wait(conditions.contains("logs."))?;
                }
                Step::Sleep(time) => std::thread::sleep(*time),
                Step::Delete => self.call(&Request::delete(&self.path))?,
                Step::Patch(patch) => self.call(&Request::patch(&self.path, patch))?,
                Step::Exec(script) => {
                    self.exec(script.as_ref().unwrap_or(&self.table.inspect), &[])?;
                }
                Step::InspectNode => self.inspect_node()?,
            }
        }
        Ok(())
    }

    fn exec(&mut self, script: &str, arguments: &[&str]) -> Result<()> {
        let mut kubectl = self.node.kubectl()?;
        kubectl.args(["exec", self.name, "--", "sh", "-c", script, "sh"]);
        self.executed
            .add_lines("exec", &output(kubectl.args(arguments))?);
        Ok(())
    }

    fn inspect_node(&mut self) -> Result<()> {
        let dir = self.node.machine().dir().to_string_lossy();
        let pod = self.table.later_pod(self.name, self.case, &dir)?;
        self.call(&Request::post(&format!("{NAMESPACE}/pods"), &pod))?;
        let path = format!("{}-later", self.path);
        let pod = Wait::up_to(TIMEOUT).retry("the later pod", || {
            let pod = self.node.connect()?.get(&path)?;
            ensure!(
                pod["status"]["containerStatuses"][0]["ready"] == true,
                "{pod}"
            );
            Ok(pod)
        })?;
        let [uid, container] = ["/metadata/uid", "/status/containerStatuses/0/containerID"]
            .map(|it| pod.pointer(it).and_then(Value::as_str).unwrap_or_default());
        self.exec(&self.table.inspect_node, &[uid, container])?;
        self.call(&Request::delete(&path))
    }

    /// The stable facts, at a time when the last `wait` step holds.
    pub(super) fn observe(&self) -> Result<Facts> {
        let mut facts = self.wait(true)?;
        facts
            .0
            .retain(|key, _| !self.case.unstable.iter().any(|it| matches(it, key)));
        Ok(facts)
    }

    /// Removes the pod.
    pub(super) fn end(self) -> Result<()> {
        self.call(&Request::delete(&self.path))?;
        let release = json!({"metadata": {"finalizers": null}});
        self.call(&Request::patch(&self.path, &release))
    }

    /// A connection is not kept: the server would close it while the other node takes its time.
    fn call(&self, request: &Request) -> Result<()> {
        self.node.connect()?.call(request).map(drop)
    }

    fn wait(&self, with_logs: bool) -> Result<Facts> {
        let (conditions, mut api) = (self.conditions, self.node.connect()?);
        Wait::up_to(TIMEOUT)
            .every(Duration::from_secs(1))
            .retry(conditions, || {
                let facts = self.facts(&mut api, with_logs)?;
                ensure!(facts.satisfy(conditions), "{:?}", facts.0);
                Ok(facts)
            })
    }

    fn facts(&self, api: &mut Api, with_logs: bool) -> Result<Facts> {
        let mut facts = self.executed.clone();
        let pod = api.get(&self.path)?;
        let text = |pointer| {
            pod.pointer(pointer)
                .and_then(Value::as_str)
                .unwrap_or_default()
        };
        let items = |list| pod["spec"][list].as_array().into_iter().flatten();
        let name = |item: &Value| item["name"].as_str().unwrap_or_default().to_owned();
        facts.add_json("status", &pod["status"]);
        let uid = text("/metadata/uid");
        facts.add_events(&api.get(&format!(
            "{NAMESPACE}/events?fieldSelector=involvedObject.uid%3D{uid}"
        ))?);
        // The kubelet removes the logs of a deleted pod at some time.
        let has_logs =
            !text("/spec/nodeName").is_empty() && text("/metadata/deletionTimestamp").is_empty();
        let containers = items("initContainers").chain(items("containers"));
        for container in containers.filter(|_| with_logs && has_logs).map(name) {
            let request =
                Request::get(format!("{}/log?container={container}", self.path)).accept("*/*");
            let key = format!("logs.{container}");
            match api.exchange(&request)? {
                (200, log) => facts.add_lines(&key, &String::from_utf8_lossy(&log)),
                (_, status) => {
                    facts.add_json(&key, &serde_json::from_slice::<Value>(&status)?["message"]);
                }
            }
        }
        let token = items("volumes")
            .map(name)
            .find(|it| it.starts_with("kube-api-access-"));
        facts.mask(&[
            (uid, "UID"),
            (text("/status/hostIP"), "HOST-IP"),
            (text("/status/podIP"), "POD-IP"),
            (&token.unwrap_or_default(), "TOKEN-VOLUME"),
            (&self.node.machine().dir().to_string_lossy(), "DIR"),
        ]);
        Ok(facts)
    }
}

/// The Node object and its Events. Images go by their tags, since their order depends on how a runtime counts bytes.
pub(super) fn node_facts(node: &Single) -> Result<Facts> {
    let mut api = node.connect()?;
    let mut object = api.get(NODE)?;
    let images = object["status"]["images"].take();
    let mut facts = Facts::default();
    for field in ["labels", "annotations"] {
        facts.add_json(&format!("metadata.{field}"), &object["metadata"][field]);
    }
    for part in ["spec", "status"] {
        facts.add_json(part, &object[part]);
    }
    let names = images
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|it| it["names"].as_array());
    for tag in names
        .flatten()
        .filter_map(Value::as_str)
        .filter(|it| !it.contains('@'))
    {
        facts.add_json(&format!("status.images.{tag}"), &true.into());
    }
    facts.add_events(&api.get(&format!(
        "{NAMESPACE}/events?fieldSelector=involvedObject.kind%3DNode"
    ))?);
    Ok(facts)
}
