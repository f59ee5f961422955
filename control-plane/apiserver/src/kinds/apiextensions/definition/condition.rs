//! The conditions of a definition that the server owns.

use pintle_api::table::format::object_list;
use pintle_kube_types::Object;
use serde_json::{Value, json};

pub(super) const NAMES_ACCEPTED: &str = "NamesAccepted";
pub(super) const ESTABLISHED: &str = "Established";
pub(super) const APPROVED: &str = "KubernetesAPIApprovalPolicyConformant";
pub(super) const TERMINATING: &str = "Terminating";

const CONDITIONS: &str = "/status/conditions";

/// A condition without its transition time.
pub(super) struct Condition {
    type_: &'static str,
    status: bool,
    reason: &'static str,
    message: String,
}

impl Condition {
    pub(super) fn new(
        type_: &'static str,
        status: bool,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        Self {
            type_,
            status,
            reason,
            message: message.into(),
        }
    }

    /// Adds or replaces the condition. `now` becomes its transition time if its status changes.
    pub(super) fn set(&self, definition: &mut Object, now: &str) {
        let status = if self.status { "True" } else { "False" };
        let mut conditions = object_list(definition, CONDITIONS).to_vec();
        let mut new = json!({
            "type": self.type_, "status": status, "lastTransitionTime": now,
            "reason": self.reason, "message": self.message,
        });
        match conditions.iter_mut().find(|it| it["type"] == self.type_) {
            Some(old) => {
                if old["status"] == status {
                    new["lastTransitionTime"] = old["lastTransitionTime"].take();
                }
                *old = new;
            }
            None => conditions.push(new),
        }
        definition.set_path(&["status", "conditions"], conditions.into());
    }
}

/// Restores the server's conditions in a client's status update. Those of other types are the client's.
pub(super) fn keep_own(new: &mut Object, old: &Object) {
    let is_own = |condition: &Value| {
        [NAMES_ACCEPTED, ESTABLISHED, APPROVED, TERMINATING]
            .iter()
            .any(|type_| condition["type"] == *type_)
    };
    let old = object_list(old, CONDITIONS).iter();
    let mut own = old.filter(|it| is_own(it));
    // They keep their places, so that an unchanged list stays unchanged.
    let mut conditions: Vec<Value> = object_list(new, CONDITIONS)
        .iter()
        .filter_map(|it| if is_own(it) { own.next() } else { Some(it) })
        .cloned()
        .collect();
    conditions.extend(own.cloned());
    new.set_path(&["status", "conditions"], conditions.into());
}
