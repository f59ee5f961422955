//! Roles by name and bindings by subject, so that a lookup visits only the bindings of one user.

use std::collections::{BTreeMap, HashMap};

use pintle_kube_types::Object;

use super::rule::Rule;
use super::{GROUP, items};
use crate::auth::{SERVICE_ACCOUNT_PREFIX, UserInfo};

/// One subject of one binding.
pub(super) struct Grant {
    is_cluster_role: bool,
    role: String,
    /// The reason of a decision based on it.
    pub(super) reason: String,
}

impl Grant {
    /// The error for a role that does not exist.
    pub(super) fn missing_role(&self) -> String {
        let kind = if self.is_cluster_role {
            "clusterrole"
        } else {
            "role"
        };
        format!("{kind}.{GROUP} {:?} not found", self.role)
    }
}

/// The roles and bindings of a namespace or of the cluster. Grants are keyed by subject, then by binding.
#[derive(Default)]
struct Scope {
    roles: HashMap<String, Vec<Rule>>,
    users: HashMap<String, BTreeMap<String, Grant>>,
    groups: HashMap<String, BTreeMap<String, Grant>>,
}

/// Scopes by namespace; the cluster's is under the empty name.
#[derive(Default)]
pub(super) struct Index(HashMap<String, Scope>);

impl Index {
    /// Adds or removes a role or binding.
    pub(super) fn set(&mut self, object: &Object, present: bool) {
        let namespace = object.namespace().unwrap_or_default();
        let name = object.name().unwrap_or_default();
        let scope = self.0.entry(namespace.to_owned()).or_default();
        if object.kind().ends_with("Binding") {
            scope.set_binding(object, namespace, name, present);
        } else if present {
            scope.roles.insert(name.to_owned(), Rule::of_role(object));
        } else {
            scope.roles.remove(name);
        }
        if scope.roles.is_empty() && scope.users.is_empty() && scope.groups.is_empty() {
            self.0.remove(namespace);
        }
    }

    /// The grants that apply to a user in a namespace, each with its rules if the role exists.
    pub(super) fn grants<'a>(
        &'a self,
        user: &'a UserInfo,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = (&'a Grant, Option<&'a Vec<Rule>>)> {
        let cluster = self.0.get("");
        let local = namespace
            .filter(|name| !name.is_empty())
            .and_then(|name| self.0.get(name));
        cluster.into_iter().chain(local).flat_map(move |scope| {
            let groups = user
                .groups
                .iter()
                .filter_map(move |group| scope.groups.get(group));
            let subjects = scope.users.get(&user.name).into_iter().chain(groups);
            subjects.flat_map(BTreeMap::values).map(move |grant| {
                let owner = if grant.is_cluster_role {
                    cluster
                } else {
                    Some(scope)
                };
                (grant, owner.and_then(|owner| owner.roles.get(&grant.role)))
            })
        })
    }
}

impl Scope {
    fn set_binding(&mut self, binding: &Object, namespace: &str, name: &str, present: bool) {
        let [role_kind, role] =
            ["kind", "name"].map(|field| binding.str_at(&["roleRef", field]).unwrap_or_default());
        for subject in items(binding.0.get("subjects")) {
            let [kind, subject_name, home] = ["kind", "name", "namespace"]
                .map(|field| subject[field].as_str().unwrap_or_default());
            let home = if home.is_empty() { namespace } else { home };
            let (subjects, key, home) = match kind {
                "User" => (&mut self.users, subject_name.to_owned(), ""),
                "Group" => (&mut self.groups, subject_name.to_owned(), ""),
                "ServiceAccount" => (
                    &mut self.users,
                    format!("{SERVICE_ACCOUNT_PREFIX}{home}:{subject_name}"),
                    home,
                ),
                _ => continue,
            };
            if present {
                let grant = Grant {
                    is_cluster_role: role_kind == "ClusterRole",
                    role: role.to_owned(),
                    reason: format!(
                        "RBAC: allowed by {} {:?} of {role_kind} {role:?} to {kind} {:?}",
                        binding.kind(),
                        qualified(name, namespace),
                        qualified(subject_name, home),
                    ),
                };
                subjects
                    .entry(key)
                    .or_default()
                    .insert(name.to_owned(), grant);
            } else if let Some(grants) = subjects.get_mut(&key) {
                grants.remove(name);
                if grants.is_empty() {
                    subjects.remove(&key);
                }
            }
        }
    }
}

fn qualified(name: &str, namespace: &str) -> String {
    if namespace.is_empty() {
        name.to_owned()
    } else {
        format!("{name}/{namespace}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::rbac::defaults;

    #[test]
    fn a_lookup_visits_only_the_users_bindings_and_removal_leaks_nothing() {
        let (mut index, objects) = (Index::default(), defaults::objects());
        for object in &objects {
            index.set(object, true);
        }
        let user = UserInfo::new("system:kube-proxy", &["system:monitoring"]);
        let roles: Vec<_> = index
            .grants(&user, Some("kube-system"))
            .map(|(grant, _)| grant.role.clone())
            .collect();
        assert_eq!(roles, ["system:node-proxier", "system:monitoring"]);
        for object in &objects {
            index.set(object, false);
        }
        assert!(index.0.is_empty());
    }
}
