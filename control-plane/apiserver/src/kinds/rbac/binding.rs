//! The RoleBinding and ClusterRoleBinding kinds.

use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding};
use pintle_api::auth::rbac::GROUP;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Strategy};
use pintle_api::table::format::{object_list, object_text, text};
use pintle_api::table::{AGE, NAME, PrinterColumn, column, wide};
use pintle_kube_types::defaults::{default, each, str_of};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::invalid_each;
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::{Map, Value, json};

pub(crate) fn resource() -> Resource {
    Resource::of::<RoleBinding>(BindingStrategy { namespaced: true }, TABLE).create_on_update()
}

pub(crate) fn cluster_resource() -> Resource {
    Resource::of::<ClusterRoleBinding>(BindingStrategy { namespaced: false }, TABLE)
        .create_on_update()
}

struct BindingStrategy {
    namespaced: bool,
}

impl Strategy for BindingStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        default(object_entry(root, "roleRef"), "apiGroup", GROUP);
        for subject in each(root, "subjects") {
            if matches!(str_of(subject, "kind"), "User" | "Group") {
                default(subject, "apiGroup", GROUP);
            }
        }
    }

    fn validate_name(&self, name: &str, _: bool) -> Vec<String> {
        names::path_segment(name)
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        let path = Path::new("roleRef");
        let [group, kind, role] = role_ref(new);
        supported(errors, &path.child("apiGroup"), group, &[GROUP]);
        let kinds: &[&str] = if self.namespaced {
            &["Role", "ClusterRole"]
        } else {
            &["ClusterRole"]
        };
        supported(errors, &path.child("kind"), kind, kinds);
        if role.is_empty() {
            errors.push(FieldError::required(&path.child("name"), ""));
        }
        invalid_each(errors, &path.child("name"), role, names::path_segment(role));
        for (index, subject) in object_list(new, "/subjects").iter().enumerate() {
            self.subject(subject, &Path::new("subjects").index(index), errors);
        }
        if matches!(change, Change::Update(old) if role_ref(old) != role_ref(new)) {
            let value = json!({"APIGroup": group, "Kind": kind, "Name": role});
            errors.push(FieldError::invalid(&path, value, "cannot change roleRef"));
        }
    }
}

impl BindingStrategy {
    fn subject(&self, subject: &Value, path: &Path, errors: &mut ErrorList) {
        let (name, group) = (text(subject, "/name"), text(subject, "/apiGroup"));
        if name.is_empty() {
            errors.push(FieldError::required(&path.child("name"), ""));
        }
        match text(subject, "/kind") {
            "ServiceAccount" => {
                if !name.is_empty() {
                    invalid_each(
                        errors,
                        &path.child("name"),
                        name,
                        names::dns1123_subdomain(name),
                    );
                }
                supported(errors, &path.child("apiGroup"), group, &[""]);
                if !self.namespaced && text(subject, "/namespace").is_empty() {
                    errors.push(FieldError::required(&path.child("namespace"), ""));
                }
            }
            "User" | "Group" => supported(errors, &path.child("apiGroup"), group, &[GROUP]),
            kind => supported(
                errors,
                &path.child("kind"),
                kind,
                &["ServiceAccount", "User", "Group"],
            ),
        }
    }
}

fn role_ref(binding: &Object) -> [&str; 3] {
    ["/roleRef/apiGroup", "/roleRef/kind", "/roleRef/name"].map(|field| object_text(binding, field))
}

fn supported(errors: &mut ErrorList, path: &Path, value: &str, values: &[&str]) {
    if !values.contains(&value) {
        errors.push(FieldError::not_supported(path, value, values));
    }
}

fn subjects(binding: &Object, kind: &str) -> Value {
    let names: Vec<String> = object_list(binding, "/subjects")
        .iter()
        .filter(|subject| subject["kind"] == kind)
        .map(|subject| match kind {
            "ServiceAccount" => {
                format!("{}/{}", text(subject, "/namespace"), text(subject, "/name"))
            }
            _ => text(subject, "/name").to_owned(),
        })
        .collect();
    names.join(", ").into()
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Role", "string", "The granted role.").with(|it| role_ref(it)[1..].join("/").into()),
    AGE,
    wide("Users", "string", "The bound users.").with(|it| subjects(it, "User")),
    wide("Groups", "string", "The bound groups.").with(|it| subjects(it, "Group")),
    wide("ServiceAccounts", "string", "The bound service accounts.")
        .with(|it| subjects(it, "ServiceAccount")),
];
