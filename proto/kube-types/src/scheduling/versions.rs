//! Converts PodGroups and Workloads between `v1alpha2`, in which they are stored, and `v1beta1`, in which they are
//! served.

mod managed_fields;

use serde_json::{Value, json};

use super::{INITIALLY_SCHEDULED, SCHEDULED};
use crate::Object;
use crate::lookup::entries;

/// The `apiVersion` of stored objects, which Kubernetes v1.37 no longer has.
pub const V1ALPHA2: &str = "scheduling.k8s.io/v1alpha2";
/// The served `apiVersion`.
pub const V1BETA1: &str = "scheduling.k8s.io/v1beta1";

/// Each `disruptionMode` of `v1alpha2`, and its member in `v1beta1`.
const MODES: [(&str, &str); 2] = [("Pod", "single"), ("PodGroup", "all")];

/// Converts an object of `v1alpha2` with its `managedFields`, and leaves any other as it is.
pub fn to_v1beta1(object: &mut Object) {
    if object.api_version() != V1ALPHA2 {
        return;
    }
    object.set_path(&["apiVersion"], V1BETA1.into());
    convert_modes(object, |mode| {
        let known = MODES.iter().find(|(name, _)| mode == name);
        known.map_or_else(|| json!({}), |(_, member)| json!({*member: {}}))
    });
    if let Some(reference) = object.remove_path(&["spec", "podGroupTemplateRef"]) {
        let workload = &reference["workload"];
        let reference = json!({
            "workloadName": workload["workloadName"],
            "templateName": workload["podGroupTemplateName"],
        });
        object.set_path(&["spec", "workloadRef"], reference);
    }
    if let Some(conditions) = list(object, "/status/conditions")
        && !conditions
            .iter()
            .any(|condition| condition["type"] == INITIALLY_SCHEDULED)
    {
        conditions.extend(implied_condition(conditions));
    }
    managed_fields::to_v1beta1(object);
}

/// Converts an object of `v1beta1`, and leaves any other as it is. Each entry of `managedFields` names its own version,
/// and stays in it.
pub fn to_v1alpha2(object: &mut Object) {
    if object.api_version() != V1BETA1 {
        return;
    }
    object.set_path(&["apiVersion"], V1ALPHA2.into());
    convert_modes(object, |mode| {
        let members = || entries(mode).map(|(member, _)| member);
        let known = MODES.iter().find(|(_, member)| members().eq([*member]));
        known.map_or("", |(name, _)| *name).into()
    });
    if let Some(reference) = object.remove_path(&["spec", "workloadRef"]) {
        let reference = json!({"workload": {
            "workloadName": reference["workloadName"],
            "podGroupTemplateName": reference["templateName"],
        }});
        object.set_path(&["spec", "podGroupTemplateRef"], reference);
    }
    if let Some(conditions) = list(object, "/status/conditions")
        && let Some(implied) = implied_condition(conditions)
    {
        conditions.retain(|condition| *condition != implied);
    }
}

/// Converts the `disruptionMode` of a PodGroup, or those of a Workload's templates.
fn convert_modes(object: &mut Object, convert: fn(&Value) -> Value) {
    let convert_in = |fields: &mut Value| {
        if let Some(mode) = fields.get_mut("disruptionMode") {
            *mode = convert(mode);
        }
    };
    object.0.get_mut("spec").into_iter().for_each(convert_in);
    let templates = list(object, "/spec/podGroupTemplates");
    templates.into_iter().flatten().for_each(convert_in);
}

fn list<'a>(object: &'a mut Object, pointer: &str) -> Option<&'a mut Vec<Value>> {
    object.pointer_mut(pointer)?.as_array_mut()
}

/// [`INITIALLY_SCHEDULED`] is stored only once it differs from [`SCHEDULED`]. So a group that was stored without it
/// has it too.
fn implied_condition(conditions: &[Value]) -> Option<Value> {
    let mut conditions = conditions.iter();
    let mut implied = conditions
        .find(|condition| condition["type"] == SCHEDULED)?
        .clone();
    implied["type"] = INITIALLY_SCHEDULED.into();
    Some(implied)
}
