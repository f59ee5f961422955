//! `pintle why` on the everyday mistakes of `tests/manifests/mistakes.yaml`, most of which leave their pods ready.

use std::collections::BTreeMap;
use std::time::Duration;

use pintle_lab::Wait;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::harness::node::{Node, run, text, workspace};

/// The manifest's header describes the fields.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Mistake {
    container: Option<Map<String, Value>>,
    pod: Map<String, Value>,
    backend: bool,
    note: bool,
    objects: Vec<Value>,
    then: Vec<String>,
    ask: Option<String>,
    expect: Vec<String>,
}

fn deployment(name: &str, container: &Value, pod: &Map<String, Value>) -> Value {
    let mut own = json!({"name": "c", "image": "busybox:1.36", "command": ["sleep", "9000"]});
    own.as_object_mut()
        .unwrap()
        .extend(container.as_object().cloned().unwrap_or_default());
    let mut spec = json!({"terminationGracePeriodSeconds": 0, "containers": [own]});
    spec.as_object_mut().unwrap().extend(pod.clone());
    let labels = json!({"app": name});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}}})
}

impl Mistake {
    fn objects(&self, namespace: &str) -> Vec<Value> {
        let mut all = self.objects.clone();
        if self.backend {
            let server = json!({"command": ["httpd", "-f", "-p", "8080", "-h", "/etc"]});
            all.push(deployment("db", &server, &Map::new()));
            all.push(
                json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "db"},
                "spec": {"selector": {"app": "db"}, "ports": [{"port": 80, "targetPort": 8080}]}}),
            );
        }
        if self.container.is_some() || !self.pod.is_empty() {
            all.push(deployment("app", &json!(self.container), &self.pod));
        }
        for object in all
            .iter_mut()
            .filter(|it| it["metadata"]["namespace"].is_null())
        {
            object["metadata"]["namespace"] = namespace.into();
        }
        all.insert(
            0,
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}),
        );
        all
    }
}

#[test]
#[ignore = "full: waits for three runs of a CronJob"]
fn each_everyday_mistake_is_named() {
    let Some(node) = Node::start() else { return };
    node.import_busybox();
    let source =
        std::fs::read_to_string(workspace().join("tests/manifests/mistakes.yaml")).unwrap();
    let mistakes: BTreeMap<String, Mistake> = pintle_yaml::from_str(&source).unwrap();
    let objects: Vec<_> = mistakes
        .iter()
        .flat_map(|(name, it)| it.objects(name))
        .collect();
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    node.create(&list);

    let changed = || mistakes.iter().filter(|(_, it)| !it.then.is_empty());
    for (name, _) in changed() {
        node.kubectl(&format!(
            "-n {name} wait --for=condition=Available deployment/app --timeout=2m"
        ));
    }
    // Times in the API are whole seconds.
    std::thread::sleep(Duration::from_secs(2));
    for (name, mistake) in changed() {
        run(node
            .kubectl_command(&format!("-n {name}"))
            .args(&mistake.then));
    }

    let deadline = Wait::up_to(Duration::from_mins(4));
    let missed = mistakes.iter().filter_map(|(name, mistake)| {
        let named = deadline.retry(name, || {
            let mut why = node.pintle(&[
                "why",
                "-n",
                name,
                mistake.ask.as_deref().unwrap_or("deployment/app"),
            ]);
            let output = why
                .arg("--kubeconfig")
                .arg(node.path("kubeconfig"))
                .output()?;
            let said = text(&output.stdout);
            assert!(!said.contains("never-shown"), "{said}");
            anyhow::ensure!(
                output.status.code() == Some(if mistake.note { 0 } else { 3 })
                    && mistake.expect.iter().all(|it| said.contains(it)),
                "{said}"
            );
            Ok(())
        });
        named.err().map(|error| format!("{error:#}"))
    });
    let missed: Vec<_> = missed.collect();
    assert!(missed.is_empty(), "{}", missed.join("\n\n"));
}
