//! One round of churn: an application is installed, used, updated and removed. No name is used twice.
//!
//! Even rounds delete their own namespace. Odd ones delete each object from the namespace `default`, where their Events stay.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pintle_lab::{Api, Node, PROTOBUF, Request, Wait};
use serde_json::{Value, json};

use crate::objects::{name, ready};

/// Of every name.
pub(super) const PREFIX: &str = "churn-";
const REPLICAS: u64 = 3;
const COMPLETIONS: u64 = 8;
/// Of the ConfigMap, and of the custom resource.
const UPDATES: u32 = 20;
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
const MERGE: &str = "application/merge-patch+json";

struct Round<'a> {
    node: &'a Node,
    api: Api,
    name: String,
    namespace: String,
    /// The paths of the objects that it has to delete.
    created: Vec<String>,
}

/// Returns once its objects and pods are gone.
pub(super) fn run(node: &Node, number: u32) -> Result<()> {
    let name = format!("{PREFIX}{number}");
    let has_namespace = number.is_multiple_of(2);
    let mut round = Round {
        node,
        api: node.api()?.timeout(Duration::from_mins(1)),
        namespace: if has_namespace { &name } else { "default" }.to_owned(),
        name,
        created: Vec::new(),
    };
    if has_namespace {
        round.create("/api/v1/namespaces", json!({}))?;
    }
    // It is dropped while events still arrive.
    let mut watch = node.api()?;
    watch.send(&Request::get(format!(
        "{}?watch=1",
        round.path("v1", "pods")
    )))?;
    let deployment = round.install()?;
    round.run_job()?;
    round.read()?;
    round.update(&deployment)?;
    drop(watch);
    if has_namespace {
        round.created.truncate(1);
    }
    round.use_custom_resource()?;
    round.remove()
}

fn wait() -> Wait {
    Wait::up_to(Duration::from_mins(5)).every(Duration::from_millis(250))
}

impl Round<'_> {
    /// Of a resource in the round's namespace.
    fn path(&self, version: &str, plural: &str) -> String {
        let root = if version == "v1" { "api" } else { "apis" };
        format!("/{root}/{version}/namespaces/{}/{plural}", self.namespace)
    }

    /// Creates an object, by default with the round's name, and returns its path.
    fn create(&mut self, collection: &str, mut object: Value) -> Result<String> {
        if object["metadata"].is_null() {
            object["metadata"] = json!({"name": self.name});
        }
        let path = format!(
            "{collection}/{}",
            name(&self.api.create(collection, &object)?)
        );
        self.created.push(path.clone());
        Ok(path)
    }

    fn add(&mut self, version: &str, plural: &str, object: Value) -> Result<String> {
        self.create(&self.path(version, plural), object)
    }

    fn patch(&mut self, path: &str, patch: &Value) -> Result<()> {
        let request = Request::patch(path, patch).content_type(MERGE);
        self.api.call(&request).map(drop)
    }

    fn wait_for(&mut self, path: &str, holds: impl Fn(&Value) -> bool) -> Result<()> {
        wait().retry(path, || {
            let object = self.api.get(path)?;
            ensure!(holds(&object), "{}", object["status"]);
            Ok(())
        })
    }

    fn pods(&self) -> String {
        format!(
            "{}?labelSelector=round%3D{}",
            self.path("v1", "pods"),
            self.name
        )
    }

    /// A web server with all that usually surrounds one. Returns the path of its Deployment.
    fn install(&mut self) -> Result<String> {
        let name = self.name.clone();
        let labels = json!({"round": name, "role": "web"});
        let selector = json!({"matchLabels": labels});
        let rbac = "rbac.authorization.k8s.io/v1";
        self.add("v1", "serviceaccounts", json!({}))?;
        self.add(
            rbac,
            "roles",
            json!({"rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]}),
        )?;
        let binding = json!({
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": name},
            "subjects": [{"kind": "ServiceAccount", "name": name, "namespace": self.namespace}],
        });
        self.add(rbac, "rolebindings", binding)?;
        self.add(
            "v1",
            "configmaps",
            json!({"data": {"settings": name.repeat(200)}}),
        )?;
        self.add(
            "v1",
            "secrets",
            json!({"stringData": {"password": name.repeat(100)}}),
        )?;
        let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
        self.add("v1", "persistentvolumeclaims", json!({"spec": claim}))?;
        let service = json!({"type": "NodePort", "selector": labels, "ports": [{"port": 80}]});
        self.add("v1", "services", json!({"spec": service}))?;
        let clients = json!({"podSelector": {"matchLabels": {"round": name}}});
        let policy = json!({"podSelector": selector, "ingress": [{"from": [clients]}]});
        self.add(
            "networking.k8s.io/v1",
            "networkpolicies",
            json!({"spec": policy}),
        )?;
        self.add(
            "policy/v1",
            "poddisruptionbudgets",
            json!({"spec": {"selector": selector, "maxUnavailable": 1}}),
        )?;
        let mounts = ["settings", "secret", "data"]
            .map(|volume| json!({"name": volume, "mountPath": format!("/{volume}")}));
        let pod = json!({
            "serviceAccountName": name,
            "containers": [{
                "name": "web", "image": "nginx:1.27", "volumeMounts": mounts,
                "readinessProbe": {"httpGet": {"port": 80}, "periodSeconds": 1, "timeoutSeconds": 5},
            }],
            "volumes": [
                {"name": "settings", "configMap": {"name": name}},
                {"name": "secret", "secret": {"secretName": name}},
                {"name": "data", "persistentVolumeClaim": {"claimName": name}},
            ],
        });
        let spec = json!({
            "replicas": REPLICAS, "selector": selector, "strategy": {"rollingUpdate": {"maxSurge": REPLICAS}},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        });
        let deployment = self.add("apps/v1", "deployments", json!({"spec": spec}))?;
        self.wait_for(&deployment, is_rolled_out)?;
        Ok(deployment)
    }

    /// Its pods resolve the Service's name, and fetch a page through the NetworkPolicy.
    fn run_job(&mut self) -> Result<()> {
        let script = format!(
            "until timeout 5 wget -q -O - http://{}; do sleep 1; done",
            self.name
        );
        let pod = json!({
            "serviceAccountName": self.name, "restartPolicy": "Never",
            "containers": [{"name": "client", "image": "busybox:1.36", "command": ["sh", "-c", script]}],
        });
        let template = json!({"metadata": {"labels": {"round": self.name}}, "spec": pod});
        let spec = json!({"completions": COMPLETIONS, "parallelism": COMPLETIONS / 2, "template": template});
        let job = self.add("batch/v1", "jobs", json!({"spec": spec}))?;
        self.wait_for(&job, |job| job["status"]["succeeded"] == COMPLETIONS)
    }

    /// Lists in each format, the logs of running and finished pods, and an exec.
    fn read(&mut self) -> Result<()> {
        for format in [TABLE, PROTOBUF] {
            self.api.call(&Request::get(self.pods()).accept(format))?;
        }
        let pods = self.api.list(&self.pods())?;
        for pod in &pods {
            self.api
                .text(&format!("{}/{}/log", self.path("v1", "pods"), name(pod)))?;
        }
        let running = pods
            .iter()
            .find(|pod| pod["metadata"]["labels"]["role"] == "web" && ready(pod).is_some());
        let pod = name(running.context("no pod is ready")?);
        let exec = format!("exec -n {} {pod} -- cat /settings/settings", self.namespace);
        self.node.kubectl(&exec).map(drop)
    }

    fn update(&mut self, deployment: &str) -> Result<()> {
        let settings = format!("{}/{}", self.path("v1", "configmaps"), self.name);
        for version in 0..UPDATES {
            self.patch(
                &settings,
                &json!({"data": {"version": version.to_string()}}),
            )?;
        }
        let template = json!({"metadata": {"annotations": {"version": "2"}}});
        self.patch(deployment, &json!({"spec": {"template": template}}))?;
        self.wait_for(deployment, is_rolled_out)
    }

    fn use_custom_resource(&mut self) -> Result<()> {
        let group = format!("{}.example.com", self.name);
        let spec = json!({
            "type": "object", "properties": {"size": {"type": "integer"}},
            "x-kubernetes-validations": [{"rule": "self.size >= oldSelf.size"}],
        });
        let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
        let definition = json!({
            "metadata": {"name": format!("widgets.{group}")},
            "spec": {
                "group": group, "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
            },
        });
        self.create(
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
            definition,
        )?;
        let version = format!("{group}/v1");
        let widget = json!({"apiVersion": version, "kind": "Widget", "spec": {"size": 0}});
        let widget = wait().retry("the custom resource", || {
            self.add(&version, "widgets", widget.clone())
        })?;
        // It goes with its definition.
        self.created.pop();
        (1..=UPDATES).try_for_each(|size| self.patch(&widget, &json!({"spec": {"size": size}})))
    }

    fn remove(mut self) -> Result<()> {
        for path in self.created.iter().rev() {
            self.api.call(&Request::delete(&format!(
                "{path}?propagationPolicy=Background"
            )))?;
        }
        let pods = self.pods();
        wait().retry("the removal of a round", || {
            ensure!(self.api.list(&pods)?.is_empty(), "pods are left");
            while let Some(path) = self.created.last() {
                let (code, _) = self.api.exchange(&Request::get(path))?;
                ensure!(code == 404, "{path} is left");
                self.created.pop();
            }
            Ok(())
        })
    }
}

fn is_rolled_out(deployment: &Value) -> bool {
    let status = &deployment["status"];
    let counts = ["replicas", "updatedReplicas", "readyReplicas"];
    status["observedGeneration"] == deployment["metadata"]["generation"]
        && counts.iter().all(|count| status[count] == REPLICAS)
}
