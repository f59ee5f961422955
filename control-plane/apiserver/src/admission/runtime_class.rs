//! `RuntimeClass`: gives a new pod the overhead and scheduling constraints of its class.
//!
//! The node decides whether it has the handler.

use pintle_api::admission::{Plugin, Review};
use pintle_api::storage::lister::Lister;
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::{Object, Status, resource_list};
use pintle_macros::async_trait;
use serde_json::Value;

pub(crate) struct RuntimeClass(pub(crate) Lister);

#[async_trait]
impl Plugin for RuntimeClass {
    fn handles(&self, review: &Review<'_>) -> bool {
        review.creates("", "pods")
    }

    async fn mutate(&self, review: &mut Review<'_>, pod: &mut Object) -> Result<(), Status> {
        let Some(class) = self.class_of(review, pod).await? else {
            return Ok(());
        };
        if at(pod, "/spec/overhead").is_null() && overhead(&class).is_object() {
            pod.set_path(&["spec", "overhead"], overhead(&class));
        }
        for (key, value) in entries(at(&class, "/scheduling/nodeSelector")) {
            let (path, value) = (["spec", "nodeSelector", key], text(value));
            if let Some(own) = pod.get_path(&path).map(text)
                && own != value
            {
                let why = format!(
                    "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {value}; \
                     pod.spec.nodeSelector[{key}] = {own}"
                );
                return Err(review.refuse(pod, &why));
            }
            pod.set_path(&path, value.into());
        }
        for added in items(at(&class, "/scheduling/tolerations")) {
            let own = items(at(pod, "/spec/tolerations"));
            if !own.iter().any(|own| covers(own, added)) {
                let kept = own.iter().filter(|own| !covers(added, own));
                let merged = kept.chain([added]).cloned().collect();
                pod.set_path(&["spec", "tolerations"], merged);
            }
        }
        Ok(())
    }

    async fn validate(&self, review: &mut Review<'_>, pod: Option<&Object>) -> Result<(), Status> {
        let Some(pod) = pod else { return Ok(()) };
        let class = self.class_of(review, pod).await?.unwrap_or_default();
        if resource_list::parse(at(pod, "/spec/overhead"))
            == resource_list::parse(&overhead(&class))
        {
            return Ok(());
        }
        let why = if at(&class, "/overhead").is_null() {
            "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead"
        } else {
            "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead"
        };
        Err(review.refuse(pod, why))
    }
}

impl RuntimeClass {
    /// The class that a pod names, which must exist.
    async fn class_of(&self, review: &Review<'_>, pod: &Object) -> Result<Option<Object>, Status> {
        let Some(name) = at(pod, "/spec/runtimeClassName").as_str() else {
            return Ok(None);
        };
        let class = self
            .0
            .get_or_catch_up("node.k8s.io", "runtimeclasses", name)
            .await?;
        let why = || format!("pod rejected: RuntimeClass {name:?} not found");
        class.map(Some).ok_or_else(|| review.refuse(pod, &why()))
    }
}

/// The overhead of a class, at the precision of a pod's resources.
fn overhead(class: &Object) -> Value {
    let mut overhead = at(class, "/overhead/podFixed").clone();
    resource_list::round_up(&mut overhead);
    overhead
}

/// Whether toleration `wide` makes `narrow` redundant.
fn covers(wide: &Value, narrow: &Value) -> bool {
    let includes = |field: &str| text(&wide[field]).is_empty() || wide[field] == narrow[field];
    let seconds = |toleration: &Value| toleration["tolerationSeconds"].as_i64().unwrap_or(i64::MAX);
    let value = match text(&wide["operator"]) {
        "Exists" => true,
        "Equal" | "" => narrow["operator"] == "Equal" && wide["value"] == narrow["value"],
        _ => false,
    };
    wide == narrow
        || (includes("key") && includes("effect") && value && seconds(wide) >= seconds(narrow))
}
