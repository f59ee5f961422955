//! The Role and ClusterRole kinds.

use k8s_openapi::api::rbac::v1::{ClusterRole, Role};
use pintle_api::auth::rbac::rule::Rule;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Strategy, decode};
use pintle_api::table::DEFAULT;
use pintle_kube_types::validation::meta;
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::Value;

pub(crate) fn resource() -> Resource {
    Resource::of::<Role>(RoleStrategy { namespaced: true }, &DEFAULT).create_on_update()
}

pub(crate) fn cluster_resource() -> Resource {
    Resource::of::<ClusterRole>(RoleStrategy { namespaced: false }, &DEFAULT).create_on_update()
}

struct RoleStrategy {
    namespaced: bool,
}

impl Strategy for RoleStrategy {
    fn validate_name(&self, name: &str, _: bool) -> Vec<String> {
        names::path_segment(name)
    }

    fn validate(&self, new: &Object, _: Change<'_>, errors: &mut ErrorList) {
        for (index, rule) in Rule::of_role(new).iter().enumerate() {
            self.rule(rule, &Path::new("rules").index(index), errors);
        }
        if !self.namespaced
            && let Some(role) = decode::<ClusterRole>(new, errors)
            && let Some(aggregation) = role.aggregation_rule
        {
            let path = Path::new("aggregationRule.clusterRoleSelectors");
            let selectors = aggregation.cluster_role_selectors.unwrap_or_default();
            if selectors.is_empty() {
                let why = "at least one clusterRoleSelector required if aggregationRule is non-nil";
                errors.push(FieldError::required(&path, why));
            }
            for (index, selector) in selectors.iter().enumerate() {
                let (path, before) = (path.index(index), errors.len());
                meta::label_selector(selector, &path, errors);
                if errors.len() > before {
                    errors.push(FieldError::invalid(
                        &path,
                        Value::Null,
                        "invalid label selector.",
                    ));
                }
            }
        }
    }
}

impl RoleStrategy {
    fn rule(&self, rule: &Rule, path: &Path, errors: &mut ErrorList) {
        let mut require = |field: &str, list: &[String], why: &str| {
            if list.is_empty() {
                errors.push(FieldError::required(&path.child(field), why));
            }
        };
        require(
            "verbs",
            &rule.verbs,
            "verbs must contain at least one value",
        );
        if rule.urls.is_empty() {
            require(
                "apiGroups",
                &rule.api_groups,
                "resource rules must supply at least one api group",
            );
            require(
                "resources",
                &rule.resources,
                "resource rules must supply at least one resource",
            );
            return;
        }
        let mut invalid = |why: &str| {
            errors.push(FieldError::invalid(
                &path.child("nonResourceURLs"),
                &rule.urls,
                why,
            ));
        };
        if self.namespaced {
            invalid("namespaced rules cannot apply to non-resource URLs");
        }
        if !(rule.api_groups.is_empty()
            && rule.resources.is_empty()
            && rule.resource_names.is_empty())
        {
            invalid("rules cannot apply to both regular resources and non-resource URLs");
        }
    }
}
