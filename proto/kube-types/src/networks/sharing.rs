//! Which namespaces may use a definition. The node authorizer, admission and the nodes decide with this.

use crate::Object;

/// Annotation of a definition: the other namespaces that may use it, separated by commas, or `*`.
pub const SHARED_WITH: &str = "pintle.io/shared-with";

/// Whether the pods of a Namespace may use a definition.
///
/// Without the annotation, a definition in `kube-system` is open to namespaces that enforce no Pod Security level: their
/// pods could use the host's network anyway.
pub fn may_use(definition: &Object, namespace: &Object) -> bool {
    let Some(user) = namespace.str_at(&["metadata", "name"]) else {
        return false;
    };
    let home = definition.str_at(&["metadata", "namespace"]);
    let is_shared = if let Some(list) = definition.annotation(SHARED_WITH) {
        list.split(',').any(|it| ["*", user].contains(&it.trim()))
    } else {
        let level = namespace.label("pod-security.kubernetes.io/enforce");
        home == Some("kube-system") && level.is_none_or(|it| it == "privileged")
    };
    is_shared || home == Some(user)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_tenant_needs_the_annotation() {
        for (home, list, level, expected) in [
            ("shop", Some(""), Some("restricted"), true),
            ("network", None, None, false),
            ("network", Some("home, shop"), Some("restricted"), true),
            ("network", Some("shopping,sho*"), None, false),
            ("network", Some("*"), Some("baseline"), true),
            ("kube-system", None, None, true),
            ("kube-system", None, Some("privileged"), true),
            ("kube-system", None, Some("baseline"), false),
            ("kube-system", None, Some("misspelt"), false),
            ("kube-system", Some(""), None, false),
        ] {
            let definition =
                json!({"metadata": {"namespace": home, "annotations": {SHARED_WITH: list}}});
            let labels = json!({"pod-security.kubernetes.io/enforce": level});
            let namespace = json!({"metadata": {"name": "shop", "labels": labels}});
            let [definition, namespace] =
                [definition, namespace].map(|it| Object::from_value(it).unwrap());
            let found = may_use(&definition, &namespace);
            assert_eq!(found, expected, "{home} {list:?} {level:?}");
        }
    }
}
