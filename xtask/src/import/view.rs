//! What kubectl shows of one namespace of either cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use pintle_lab::Wait;
use serde_json::Value;

use super::Site;
use crate::command::output;
use crate::objects::{items, name, text};

pub(super) const WAIT: Duration = Duration::from_mins(5);
/// What a pod has read at its start, what the Service gives it, and its files.
const SHOW: &str = r#"set -e; echo "$REVISION $PASSWORD"; timeout 10 wget -qO- "$WEB_SERVICE_HOST"; [ -d /data ] || exit 0; cd /data
find . | sort | while read -r file; do stat -c '%N %F %a %u:%g' "$file"; [ ! -f "$file" ] || md5sum "$file"; done"#;

pub(super) struct View<'a> {
    pub(super) site: &'a Site,
    pub(super) kubeconfig: &'a Path,
    pub(super) namespace: &'a str,
}

fn app(pod: &Value) -> &str {
    text(&pod["metadata"]["labels"]["app"])
}

fn is_ready(pod: &Value) -> bool {
    crate::objects::ready(pod).is_some()
}

impl View<'_> {
    pub(super) fn kubectl(&self, line: &str) -> Command {
        let mut kubectl = self.site.client.command(&self.site.kubectl);
        kubectl.env("HOME", self.site.client.dir());
        kubectl
            .env("NO_PROXY", "*")
            .env("KUBECONFIG", self.kubeconfig);
        kubectl.args(["-n", self.namespace]).args(line.split(' '));
        kubectl
    }

    fn list(&self, kinds: &str) -> Result<Vec<Value>> {
        let list = output(&mut self.kubectl(&format!("get {kinds} -o json")))?;
        Ok(items(&serde_json::from_str::<Value>(&list)?["items"]).to_vec())
    }

    /// Every object but the Events, by its subject in a report, and whether it has an owner.
    pub(super) fn objects(&self) -> Result<BTreeMap<String, bool>> {
        let kinds = output(&mut self.kubectl("api-resources --namespaced --verbs watch -o name"))?;
        let kinds = kinds.lines().filter(|kind| !kind.starts_with("events"));
        let entry = |object: &Value| {
            let subject = format!(
                "{}/{}/{}",
                text(&object["kind"]),
                self.namespace,
                name(object)
            );
            (subject, object["metadata"]["ownerReferences"].is_array())
        };
        let objects = self.list(&kinds.collect::<Vec<_>>().join(","))?;
        Ok(objects.iter().map(entry).collect())
    }

    pub(super) fn pod_uids(&self) -> Result<BTreeSet<String>> {
        let uid = |pod: &Value| format!("{} {}", name(pod), pod["metadata"]["uid"]);
        Ok(self.list("pods")?.iter().map(uid).collect())
    }

    /// Waits until exactly these pods are ready, and no pod is being deleted. Returns the ready ones.
    pub(super) fn settle(&self, serving: &BTreeMap<String, usize>) -> Result<Vec<Value>> {
        let wait = Wait::up_to(WAIT).every(Duration::from_secs(2));
        wait.retry("the pods", || {
            let pods = self.list("pods")?;
            let is_ending = |pod: &Value| pod["metadata"]["deletionTimestamp"].is_string();
            ensure!(!pods.iter().any(is_ending), "a pod is being deleted");
            let mut found = BTreeMap::new();
            for pod in pods.iter().filter(|pod| is_ready(pod)) {
                *found.entry(app(pod).to_owned()).or_default() += 1;
            }
            // The new cluster has two nodes for the DaemonSet.
            if let Some(count) = found.get_mut("logs") {
                *count = 1;
            }
            ensure!(found == *serving, "{found:?} are ready, not {serving:?}");
            Ok(pods.into_iter().filter(is_ready).collect())
        })
    }

    /// The image and data of each app's ready pods.
    pub(super) fn served(&self, serving: &BTreeMap<String, usize>) -> Result<BTreeSet<String>> {
        let mut lines = BTreeSet::new();
        for pod in self.settle(serving)? {
            let image = text(&pod["spec"]["containers"][0]["image"]);
            lines.insert(format!("{}: {image}", app(&pod)));
            if image.starts_with("busybox") {
                let mut exec = self.kubectl(&format!("exec {} -- sh -c", name(&pod)));
                exec.arg(SHOW);
                let shown = Wait::up_to(WAIT).retry("the Service", || output(&mut exec))?;
                lines.extend(shown.lines().map(|line| format!("{}: {line}", app(&pod))));
            }
        }
        Ok(lines)
    }
}
