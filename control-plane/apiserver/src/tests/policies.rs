//! Admission policies and their bindings. Messages are kube-apiserver's.

use pintle_api::registry::Resource;
use pintle_api::registry::strategy::Plain;
use pintle_kube_types::GroupVersionKind;
use pintle_kube_types::patch::merge::merge_patch;
use pintle_kube_types::schema::KindSchema;

use super::rbac::{assert_refused, grant_everywhere};
use super::*;

mod kinds;
mod mutating;
mod validating;

const ROOT: &str = "/apis/admissionregistration.k8s.io/v1";
const VALIDATING: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
const VALIDATING_BINDINGS: &str =
    "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
const MUTATING: &str = "/apis/admissionregistration.k8s.io/v1/mutatingadmissionpolicies";
const MUTATING_BINDINGS: &str =
    "/apis/admissionregistration.k8s.io/v1/mutatingadmissionpolicybindings";
const WIDGETS: &str = "/apis/example.com/v1/widgets";

/// A cluster-scoped kind that is not built in.
fn widgets() -> Resource {
    let spec = json!({"type": "object", "properties": {
        "size": {"type": "integer"},
        "color": {"type": "string"},
        "extra": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
    }});
    let schema = KindSchema::custom(
        GroupVersionKind::of("example.com", "v1", "Widget"),
        json!({"type": "object", "properties": {"spec": spec}}),
    );
    let table = Box::new(&pintle_api::table::DEFAULT);
    Resource::new(schema, "widgets", false, Box::new(Plain), table)
}

fn widget(metadata: &Value, spec: &Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata, "spec": spec})
}

fn with(object: &Value, patch: &Value) -> Value {
    merge_patch(object, patch).unwrap()
}

/// A policy for all operations on `resource`, which is `PLURAL` or `PLURAL/SUBRESOURCE` in any group.
fn policy(name: &str, resource: &str, spec: &Value) -> Value {
    let rule = json!({
        "apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": [resource],
    });
    let spec = with(
        &json!({"matchConstraints": {"resourceRules": [rule]}}),
        spec,
    );
    json!({"metadata": {"name": name}, "spec": spec})
}

/// The binding of the policy with the same name.
fn binding(name: &str, spec: &Value) -> Value {
    json!({"metadata": {"name": name}, "spec": with(&json!({"policyName": name}), spec)})
}

fn checks(expression: &str) -> Value {
    json!({"validations": [{"expression": expression}]})
}

fn applies(expression: &str) -> Value {
    json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}})
}

fn patches(expression: &str) -> Value {
    json!({"patchType": "JSONPatch", "jsonPatch": {"expression": expression}})
}

impl Api {
    /// The response to a create that stores nothing.
    async fn dry_run(&self, path: &str, object: Value) -> Answer {
        self.post(&format!("{path}?dryRun=All"), object).await
    }

    /// Changes the spec of a policy or binding.
    async fn change_spec(&self, collection: &str, name: &str, spec: Value) {
        let path = format!("{collection}/{name}");
        let patch = json!({"spec": spec});
        let answer = self.patch(&path, "merge-patch+json", patch).await;
        assert_eq!(answer.code, 200, "{}", answer.body);
    }
}
