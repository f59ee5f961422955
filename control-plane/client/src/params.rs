//! Parameters of requests.

use pintle_kube_types::GroupVersionResource;
use serde_json::Value;

/// What a list (or watch) selects.
#[derive(Debug, Clone, Default)]
pub struct ListParams {
    /// Label selector as in the query: `app=web,tier in (a,b)`.
    pub label_selector: Option<String>,
    /// Field selector as in the query: `spec.nodeName=n1`.
    pub field_selector: Option<String>,
    /// Largest number of objects in one page.
    pub limit: Option<usize>,
    /// Token of the page before.
    pub continue_token: Option<String>,
    /// For a watch: events after this revision; unset starts with the present objects.
    pub resource_version: Option<u64>,
    /// Large ConfigMaps and Secrets may come as [outlines](crate::transport::OUTLINE_END), which saves reading them.
    pub omits_large_data: bool,
}

impl ListParams {
    /// Everything, for a caller that does not look at the data of ConfigMaps and Secrets.
    pub fn without_data() -> Self {
        Self {
            omits_large_data: true,
            ..Self::default()
        }
    }

    /// Selects by labels.
    #[must_use]
    pub fn labels(mut self, selector: impl Into<String>) -> Self {
        self.label_selector = Some(selector.into());
        self
    }

    /// Selects by fields.
    #[must_use]
    pub fn fields(mut self, selector: impl Into<String>) -> Self {
        self.field_selector = Some(selector.into());
        self
    }
}

/// A patch and its format.
#[derive(Debug, Clone)]
pub enum Patch {
    /// RFC 6902.
    Json(Value),
    /// RFC 7396.
    Merge(Value),
    /// Kubernetes' strategic merge.
    Strategic(Value),
    /// Server-side apply. It takes over conflicting fields and refuses unknown ones.
    Apply {
        /// The field manager.
        manager: &'static str,
        /// The fields that it wants.
        configuration: Value,
    },
}

/// What happens to dependents of a deleted object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PropagationPolicy {
    /// They stay, without the owner reference.
    Orphan,
    /// The garbage collector deletes them afterwards.
    Background,
    /// They are deleted first.
    Foreground,
}

/// How an object is deleted.
#[derive(Debug, Clone, Default)]
pub struct DeleteParams {
    /// Seconds the object has to end; unset takes the kind's default.
    pub grace_period_seconds: Option<i64>,
    /// What happens to dependents; unset takes the kind's default.
    pub propagation_policy: Option<PropagationPolicy>,
    /// Refused with Conflict unless the object has this uid.
    pub precondition_uid: Option<String>,
    /// Refused with Conflict unless the object is at this resourceVersion.
    pub precondition_resource_version: Option<String>,
}

/// One served resource, for the garbage collector and the namespace controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResourceInfo {
    /// Group, version and plural name.
    pub gvr: GroupVersionResource,
    /// The kind.
    pub kind: String,
    /// Whether objects live in a namespace.
    pub namespaced: bool,
    /// Verbs it supports: `list`, `watch`, `delete`, `deletecollection`, …
    pub verbs: Vec<&'static str>,
}
