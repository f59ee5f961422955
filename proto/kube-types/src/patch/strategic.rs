//! Strategic merge patch, `application/strategic-merge-patch+json`.
//!
//! Like a merge patch, but lists with a merge key merge by that key, and `$patch`, `$retainKeys`,
//! `$deleteFromPrimitiveList/…` and `$setElementOrder/…` steer it. Pure; the result goes through
//! defaults and validation like an update.

use std::collections::{HashMap, HashSet};

use pintle_util::sort::{CollectTree as _, Order as _};
use serde_json::{Map, Value};

use super::PatchError;
use crate::json::json_type;
use crate::schema::{Field, Schema};

const DIRECTIVE: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const DELETE_PRIMITIVES: &str = "$deleteFromPrimitiveList/";
const ELEMENT_ORDER: &str = "$setElementOrder/";
/// Each item with the same merge key visits the merged item again.
const MAX_REPEATS: usize = 100;

/// Applies a strategic merge patch with the merge keys of `schema`.
pub fn strategic_merge(
    current: &Value,
    patch: &Value,
    schema: &Schema,
) -> Result<Value, PatchError> {
    merge_owned(
        current.as_object().cloned().unwrap_or_default(),
        patch,
        schema,
    )
}

/// As [`strategic_merge`], without copying the object.
pub fn merge_owned(
    current: Map<String, Value>,
    patch: &Value,
    schema: &Schema,
) -> Result<Value, PatchError> {
    let Value::Object(patch) = patch else {
        return Err(PatchError::NotAnObject {
            found: json_type(patch),
        });
    };
    Ok(Value::Object(merge_map(current, patch, Some(schema), "")?))
}

/// How a member of a map merges.
#[derive(Clone, Copy)]
struct Member<'a> {
    schema: Option<&'a Schema>,
    field: Option<&'a Field>,
}

impl<'a> Member<'a> {
    fn of(schema: Option<&'a Schema>, name: &str) -> Self {
        Self {
            schema: schema.and_then(|s| s.member(name)),
            field: schema.and_then(|s| s.field(name)),
        }
    }

    fn merges(self) -> bool {
        self.field.is_some_and(|f| f.patch.merge)
    }

    fn merge_key(self) -> Option<&'a str> {
        self.field?.patch.merge_key.as_deref()
    }

    fn items(self) -> Option<&'a Schema> {
        self.schema?.items()
    }
}

fn merge_map(
    mut current: Map<String, Value>,
    patch: &Map<String, Value>,
    schema: Option<&Schema>,
    path: &str,
) -> Result<Map<String, Value>, PatchError> {
    if let Some(directive) = patch.get(DIRECTIVE) {
        return match directive.as_str() {
            Some("replace") => Ok(strip_map(patch)),
            Some("delete") => Ok(Map::new()),
            Some("merge") => {
                let mut rest = patch.clone();
                rest.remove(DIRECTIVE);
                merge_map(current, &rest, schema, path)
            }
            _ => Err(PatchError::Directive {
                path: path.to_owned(),
                directive: directive.to_string(),
            }),
        };
    }
    if let Some(keys) = patch.get(RETAIN_KEYS) {
        retain_keys(&mut current, patch, keys, path)?;
    }
    for (name, value) in patch {
        if let Some(field) = name.strip_prefix(ELEMENT_ORDER)
            && !patch.contains_key(field)
            && let Some(Value::Array(list)) = current.get_mut(field)
        {
            let member = Member::of(schema, field);
            let order = check_order(&[], value, member, field)?;
            *list = reorder(std::mem::take(list), usize::MAX, order, member);
        }
        if is_directive(name) {
            continue;
        }
        let member = Member::of(schema, name);
        let replaces = member.field.is_some_and(|field| field.patch.replace);
        let merged = match (current.remove(name), value) {
            (_, Value::Null) => continue,
            (Some(Value::Object(old)), Value::Object(inner)) if !replaces => {
                merge_map(old, inner, member.schema, name)?.into()
            }
            _ if value[DIRECTIVE] == "delete" => continue,
            (_, Value::Object(inner)) => merge_map(Map::new(), inner, member.schema, name)?.into(),
            (old, Value::Array(list)) => {
                let order = patch.get(&format!("{ELEMENT_ORDER}{name}"));
                merge_list(old, list, order, member, name)?.into()
            }
            (_, scalar) => scalar.clone(),
        };
        current.insert(name.clone(), merged);
    }
    for (name, values) in patch {
        if let Some(field) = name.strip_prefix(DELETE_PRIMITIVES) {
            delete_primitives(&mut current, field, values);
        }
    }
    Ok(current)
}

fn is_directive(name: &str) -> bool {
    matches!(name, DIRECTIVE | RETAIN_KEYS)
        || name.starts_with(DELETE_PRIMITIVES)
        || name.starts_with(ELEMENT_ORDER)
}

/// Removes directives and nulls from what is taken over as a whole.
fn strip(value: &Value) -> Value {
    match value {
        Value::Object(map) => strip_map(map).into(),
        Value::Array(list) => strip_list(list).into(),
        other => other.clone(),
    }
}

fn strip_list(list: &[Value]) -> Vec<Value> {
    let items = list.iter().filter(|item| item.get(DIRECTIVE).is_none());
    items.map(strip).collect()
}

fn strip_map(map: &Map<String, Value>) -> Map<String, Value> {
    map.iter()
        .filter(|(name, value)| {
            !(is_directive(name) || value.is_null() || value[DIRECTIVE] == "delete")
        })
        .map(|(name, value)| (name.clone(), strip(value)))
        .collect_tree()
}

fn retain_keys(
    current: &mut Map<String, Value>,
    patch: &Map<String, Value>,
    keys: &Value,
    path: &str,
) -> Result<(), PatchError> {
    let error = |why| PatchError::RetainKeys {
        path: path.to_owned(),
        why,
    };
    let keys: Option<HashSet<&str>> = keys
        .as_array()
        .and_then(|list| list.iter().map(Value::as_str).collect());
    let keys = keys.ok_or_else(|| error("it must be a list of field names"))?;
    let all_listed = patch.iter().all(|(name, value)| {
        is_directive(name) || value.is_null() || keys.contains(&name.as_str())
    });
    if !all_listed {
        return Err(error("it must hold every field of the patch"));
    }
    current.retain(|name, _| keys.contains(&name.as_str()));
    Ok(())
}

fn delete_primitives(current: &mut Map<String, Value>, field: &str, values: &Value) {
    if let (Some(Value::Array(list)), Value::Array(values)) = (current.get_mut(field), values) {
        let values: HashSet<_> = values.iter().collect();
        list.retain(|item| !values.contains(item));
    }
}

fn merge_list(
    current: Option<Value>,
    patch: &[Value],
    order: Option<&Value>,
    member: Member<'_>,
    path: &str,
) -> Result<Vec<Value>, PatchError> {
    let order = order
        .map(|order| check_order(patch, order, member, path))
        .transpose()?;
    let ordered = |list| match order {
        Some(order) => reorder(list, 0, order, member),
        None => list,
    };
    let Some(Value::Array(mut list)) = current else {
        // A new list keeps items with equal merge keys, such as one port over TCP and UDP.
        return Ok(ordered(strip_list(patch)));
    };
    if !member.merges() {
        // A directive means nothing here, and is reported as an unknown field.
        return Ok(ordered(patch.to_vec()));
    }
    let mut stored = list.len();
    if let Some(key) = member.merge_key() {
        let Some(deleted) = deletions(patch, key, path)? else {
            return Ok(ordered(strip_list(patch)));
        };
        list.retain(|item| key_of(item, key).is_none_or(|id| !deleted.contains(id)));
        // With an explicit order, Kubernetes ranks one new item per deleted one as if it had been stored.
        if order.is_none() {
            stored = list.len();
        }
        merge_by_key(&mut list, patch, key, member, path)?;
    } else {
        let mut seen = HashSet::new();
        list.retain(|item| seen.insert(item.clone()));
        stored = list.len();
        list.extend(
            patch
                .iter()
                .filter(|&item| seen.insert(item.clone()))
                .cloned(),
        );
    }
    Ok(reorder(list, stored, order.unwrap_or(patch), member))
}

/// The value of the merge key; `null` never identifies.
fn key_of<'a>(item: &'a Value, key: &str) -> Option<&'a Value> {
    item.get(key).filter(|value| !value.is_null())
}

fn require_key<'a>(item: &'a Value, key: &str) -> Result<&'a Value, PatchError> {
    key_of(item, key).ok_or_else(|| PatchError::NoMergeKey {
        element: item.to_string(),
        key: key.to_owned(),
    })
}

/// The keys that a patch deletes, which happens before its other items merge; `None` if it replaces the list.
fn deletions<'a>(
    patch: &'a [Value],
    key: &str,
    path: &str,
) -> Result<Option<HashSet<&'a Value>>, PatchError> {
    let (mut deleted, mut replaces) = (HashSet::new(), false);
    for item in patch {
        if !item.is_object() {
            return Err(PatchError::ListElement {
                path: path.to_owned(),
                found: json_type(item),
            });
        }
        let Some(directive) = item.get(DIRECTIVE) else {
            continue;
        };
        match directive.as_str() {
            Some("delete") => {
                deleted.insert(require_key(item, key)?);
            }
            Some("replace") => replaces = true,
            Some("merge") => {}
            _ => {
                return Err(PatchError::Directive {
                    path: path.to_owned(),
                    directive: directive.to_string(),
                });
            }
        }
    }
    Ok((!replaces).then_some(deleted))
}

/// Merges each item into the first one with its key, or appends it.
fn merge_by_key(
    list: &mut Vec<Value>,
    patch: &[Value],
    key: &str,
    member: Member<'_>,
    path: &str,
) -> Result<(), PatchError> {
    let stored = positions(list, member).into_iter();
    let mut slots: HashMap<_, _> = stored.map(|(id, index)| (id.clone(), (index, 0))).collect();
    for item in patch.iter().filter(|item| item[DIRECTIVE] != "delete") {
        let Value::Object(fields) = item else {
            continue;
        };
        let id = require_key(item, key)?.clone();
        let (index, repeats) = slots.entry(id).or_insert_with(|| {
            list.push(Value::Null);
            (list.len() - 1, 0)
        });
        *repeats += 1;
        if *repeats > MAX_REPEATS {
            return Err(PatchError::RepeatedKey(MAX_REPEATS));
        }
        let old = list[*index].as_object_mut().map(std::mem::take);
        list[*index] = merge_map(old.unwrap_or_default(), fields, member.items(), path)?.into();
    }
    Ok(())
}

/// What identifies an element in `$setElementOrder`: its key, or the scalar itself.
fn identity<'a>(item: &'a Value, member: Member<'_>) -> Option<&'a Value> {
    match member.merge_key() {
        Some(key) => key_of(item, key),
        None => Some(item),
    }
}

fn check_order<'a>(
    patch: &[Value],
    order: &'a Value,
    member: Member<'_>,
    path: &str,
) -> Result<&'a [Value], PatchError> {
    let error = |why| PatchError::ElementOrder {
        path: path.to_owned(),
        why,
    };
    let order = order.as_array().ok_or_else(|| error("it must be a list"))?;
    let mut position = 0;
    for item in patch {
        if order.is_empty() || item.get(DIRECTIVE).is_some() {
            continue;
        }
        let Some(id) = identity(item, member) else {
            continue;
        };
        let found = order
            .iter()
            .skip(position)
            .position(|o| identity(o, member) == Some(id));
        match found {
            Some(step) => position += step + 1,
            None => {
                return Err(error(
                    "it must hold every element of the patch in the same order",
                ));
            }
        }
    }
    Ok(order)
}

/// The first position of each identity in a list.
fn positions<'a>(list: &'a [Value], member: Member<'_>) -> HashMap<&'a Value, usize> {
    list.iter()
        .enumerate()
        .rev()
        .filter(|(_, item)| item[DIRECTIVE] != "delete")
        .filter_map(|(position, item)| Some((identity(item, member)?, position)))
        .collect()
}

/// Puts the elements named in `order` into that order; those only the server has keep their place
/// relative to their neighbours. The first `stored` elements are the server's, in its order.
fn reorder(
    mut merged: Vec<Value>,
    stored: usize,
    order: &[Value],
    member: Member<'_>,
) -> Vec<Value> {
    let (order, first) = (positions(order, member), positions(&merged, member));
    let (mut listed, mut unlisted) = (Vec::new(), Vec::new());
    for (index, item) in merged.iter().enumerate() {
        let id = identity(item, member);
        let position = id.and_then(|id| first.get(id)).copied().unwrap_or(index);
        match id.and_then(|id| order.get(id)) {
            Some(rank) => listed.push((*rank, position, index)),
            None => unlisted.push((position, index)),
        }
    }
    listed.order();
    unlisted.order();
    let mut result = Vec::with_capacity(merged.len());
    let mut unlisted = unlisted.into_iter().peekable();
    for (_, position, index) in listed {
        // An element of the server's goes before the first listed one it preceded there.
        while let Some((_, earlier)) =
            unlisted.next_if(|next| position < stored && next.0 < position)
        {
            result.push(merged[earlier].take());
        }
        result.push(merged[index].take());
    }
    result.extend(unlisted.map(|(_, index)| merged[index].take()));
    result
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use k8s_openapi::DeepMerge;
    use k8s_openapi::api::core::v1::Pod;
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn pod_schema() -> Arc<Schema> {
        crate::schema::of::<k8s_openapi::api::core::v1::Pod>()
    }

    fn patched(current: &Value, patch: &Value) -> Value {
        strategic_merge(current, patch, &pod_schema()).expect("applies")
    }

    #[expect(
        clippy::needless_pass_by_value,
        reason = "callers write the value in place"
    )]
    fn pod(containers: Value) -> Value {
        json!({"spec": {"containers": containers}})
    }

    #[test]
    fn lists_merge_by_key() {
        let current = pod(json!([
            {"name": "a", "image": "a:1", "env": [{"name": "X", "value": "1"}]},
            {"name": "b", "image": "b:1"},
        ]));
        let patch = pod(json!([
            {"name": "a", "env": [{"name": "Y", "value": "2"}, {"name": "X", "$patch": "delete"}]},
            {"name": "c", "image": "c:1"},
        ]));
        assert_eq!(
            patched(&current, &patch),
            pod(json!([
                {"name": "a", "image": "a:1", "env": [{"name": "Y", "value": "2"}]},
                {"name": "c", "image": "c:1"},
                {"name": "b", "image": "b:1"},
            ]))
        );
    }

    #[test]
    fn atomic_lists_and_arguments_are_replaced() {
        let current = json!({"spec": {"tolerations": [{"key": "a"}], "containers": [{"name": "a", "args": ["1"]}]}});
        let patch = json!({"spec": {"tolerations": [{"key": "b"}], "containers": [{"name": "a", "args": ["2"]}]}});
        assert_eq!(patched(&current, &patch), patch);
    }

    #[test]
    fn directives() {
        let current = pod(json!([{"name": "a"}, {"name": "b"}]));
        assert_eq!(
            patched(
                &current,
                &pod(json!([{"$patch": "replace"}, {"name": "c"}]))
            ),
            pod(json!([{"name": "c"}]))
        );
        assert_eq!(
            patched(&current, &pod(json!([{"name": "a", "$patch": "delete"}]))),
            pod(json!([{"name": "b"}]))
        );
        let current = json!({"metadata": {"labels": {"a": "1", "b": "2"}}});
        assert_eq!(
            patched(
                &current,
                &json!({"metadata": {"labels": {"$patch": "replace", "c": "3"}}})
            ),
            json!({"metadata": {"labels": {"c": "3"}}})
        );
        assert_eq!(
            patched(&current, &json!({"metadata": {"labels": {"a": null}}})),
            json!({"metadata": {"labels": {"b": "2"}}})
        );
        assert_eq!(
            patched(
                &current,
                &json!({"metadata": {"labels": {"$patch": "delete"}}})
            ),
            json!({"metadata": {"labels": {}}})
        );
        assert!(strategic_merge(&current, &json!({"$patch": "explode"}), &pod_schema()).is_err());
    }

    #[test]
    fn retain_keys_empties_unions() {
        let current = json!({"spec": {"volumes": [{"name": "v", "emptyDir": {}}]}});
        let patch = json!({"spec": {"volumes": [{"name": "v", "$retainKeys": ["name", "hostPath"], "hostPath": {"path": "/x"}}]}});
        assert_eq!(
            patched(&current, &patch),
            json!({"spec": {"volumes": [{"name": "v", "hostPath": {"path": "/x"}}]}})
        );
        let bad = json!({"spec": {"volumes": [{"name": "v", "$retainKeys": ["name"], "hostPath": {"path": "/x"}}]}});
        assert!(strategic_merge(&current, &bad, &pod_schema()).is_err());
    }

    #[test]
    fn primitive_lists_merge_as_sets() {
        let current = json!({"metadata": {"finalizers": ["a", "b"]}});
        assert_eq!(
            patched(
                &current,
                &json!({"metadata": {"finalizers": ["b", "c"], "$deleteFromPrimitiveList/finalizers": ["a"]}})
            ),
            json!({"metadata": {"finalizers": ["b", "c"]}})
        );
    }

    #[test]
    fn element_order() {
        let current = pod(json!([{"name": "a"}, {"name": "s"}, {"name": "b"}]));
        let patch = json!({"spec": {
            "$setElementOrder/containers": [{"name": "b"}, {"name": "n"}, {"name": "a"}],
            "containers": [{"name": "n", "image": "x"}],
        }});
        assert_eq!(
            patched(&current, &patch),
            pod(json!([{"name": "s"}, {"name": "b"}, {"name": "n", "image": "x"}, {"name": "a"}]))
        );
        let alone =
            json!({"spec": {"$setElementOrder/containers": [{"name": "b"}, {"name": "a"}]}});
        assert_eq!(
            patched(&current, &alone),
            pod(json!([{"name": "s"}, {"name": "b"}, {"name": "a"}]))
        );
        let wrong = json!({"spec": {
            "$setElementOrder/containers": [{"name": "b"}],
            "containers": [{"name": "n"}],
        }});
        assert!(strategic_merge(&current, &wrong, &pod_schema()).is_err());
    }

    #[test]
    fn deletions_apply_before_the_other_items() {
        let ports = |list| pod(json!([{"name": "a", "ports": list}]));
        let current = ports(json!([{"containerPort": 443, "protocol": "UDP"}]));
        let tcp = json!({"containerPort": 443, "name": "tcp"});
        let delete = json!({"containerPort": 443, "$patch": "delete"});
        for list in [json!([tcp, delete]), json!([delete, tcp])] {
            assert_eq!(patched(&current, &ports(list)), ports(json!([tcp])));
        }
    }

    #[test]
    fn deletions_affect_the_order_as_in_kubernetes() {
        // A capital deletes the item.
        let list = |names: &str| -> Value {
            let item = |name: char| {
                if name.is_uppercase() {
                    json!({"name": name.to_ascii_lowercase(), "$patch": "delete"})
                } else {
                    json!({"name": name})
                }
            };
            names.chars().map(item).collect()
        };
        for (current, items, order, expected) in [
            ("abc", "cC", None, "cab"),
            ("abc", "nC", None, "nab"),
            ("abc", "nC", Some("n"), "abn"),
            ("abc", "n", Some(""), "abcn"),
            ("abcb", "A", None, "bbc"),
        ] {
            let mut patch = pod(list(items));
            if let Some(order) = order {
                patch["spec"]["$setElementOrder/containers"] = list(order);
            }
            assert_eq!(patched(&pod(list(current)), &patch), pod(list(expected)));
        }
    }

    #[test]
    fn the_selector_of_a_disruption_budget_is_replaced() {
        let schema = crate::schema::of::<k8s_openapi::api::policy::v1::PodDisruptionBudget>();
        let [old, new] =
            ["a", "b"].map(|key| json!({"spec": {"selector": {"matchLabels": {key: "x"}}}}));
        assert_eq!(strategic_merge(&old, &new, &schema).unwrap(), new);
    }

    #[test]
    fn repeats_of_a_key_are_bounded() {
        let patch = pod(vec![json!({"name": "a"}); MAX_REPEATS + 1].into());
        let refused = strategic_merge(&pod(json!([])), &patch, &pod_schema());
        assert!(refused.unwrap_err().is_too_large());
    }

    #[test]
    fn elements_need_their_key() {
        let error = strategic_merge(
            &pod(json!([])),
            &pod(json!([{"image": "x"}])),
            &pod_schema(),
        )
        .expect_err("no name");
        assert_eq!(
            error.to_string(),
            r#"map: {"image":"x"} does not contain declared merge key: name"#
        );
    }

    fn containers() -> impl Strategy<Value = Value> {
        let env = proptest::collection::btree_map("[A-C]", "[0-9]", 0..3);
        let container = (proptest::option::of("[a-z]:[0-9]"), env).prop_map(|(image, env)| {
            let mut map = Map::new();
            if let Some(image) = image {
                map.insert("image".into(), image.into());
            }
            if !env.is_empty() {
                let env: Vec<Value> = env
                    .into_iter()
                    .map(|(name, value)| json!({"name": name, "value": value}))
                    .collect();
                map.insert("env".into(), env.into());
            }
            map
        });
        proptest::collection::btree_map("[a-d]", container, 1..4).prop_map(|map| {
            map.into_iter()
                .map(|(name, mut container)| {
                    container.insert("name".into(), name.into());
                    Value::Object(container)
                })
                .collect::<Vec<_>>()
                .into()
        })
    }

    fn sorted(mut pod: Pod) -> Pod {
        let containers = &mut pod.spec.as_mut().expect("a spec").containers;
        containers.sort_by(|a, b| a.name.cmp(&b.name));
        for env in containers
            .iter_mut()
            .filter_map(|container| container.env.as_mut())
        {
            env.sort_by(|a, b| a.name.cmp(&b.name));
        }
        pod
    }

    proptest! {
        #[test]
        fn merging_is_idempotent_and_agrees_with_deep_merge(a in containers(), b in containers()) {
            let (current, patch) = (pod(a), pod(b));
            let once = patched(&current, &patch);
            prop_assert_eq!(&patched(&once, &patch), &once);
            // A patch without directives is a deep merge of the typed objects.
            let mut oracle: Pod = serde_json::from_value(current).expect("a pod");
            oracle.merge_from(serde_json::from_value(patch).expect("a pod"));
            let ours: Pod = serde_json::from_value(once).expect("a pod");
            prop_assert_eq!(sorted(ours), sorted(oracle));
        }

        #[test]
        fn the_empty_patch_changes_nothing(a in containers()) {
            let current = pod(a);
            prop_assert_eq!(&patched(&current, &json!({})), &current);
        }
    }
}
