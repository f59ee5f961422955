//! `pods/resize`: changes the CPU and memory of a pod and its containers (KEP-1287, KEP-5419).

use pintle_api::registry::Part;
use pintle_api::registry::strategy::Caller;
use pintle_kube_types::defaults::each;
use pintle_kube_types::defaults::pod::pod_level_resources;
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::resource_list::parse;
use pintle_kube_types::{ErrorList, FieldError, Object, Path};
use serde_json::{Map, Value};

use super::status::qos_class;
use super::{changed_spec, static_pod, whole_pod};

const LISTS: [&str; 2] = ["containers", "initContainers"];
const FIELDS: [&str; 2] = ["requests", "limits"];

pub(super) const PART: Part = Part { prepare, validate };

pub(super) fn reduce(spec: &mut Map<String, Value>) {
    spec.retain(|name, _| name == "resources" || LISTS.contains(&name.as_str()));
    for list in LISTS {
        for container in each(spec, list) {
            container.retain(|name, _| matches!(&**name, "name" | "resources" | "resizePolicy"));
        }
    }
}

/// Keeps only the changes of resources and resize policies. A list with other containers is left for validation.
fn prepare(new: &mut Object, old: &Object, _: Caller<'_>) {
    let mut sent = std::mem::replace(new, old.clone());
    let (spec, sent) = (
        object_entry(&mut new.0, "spec"),
        object_entry(&mut sent.0, "spec"),
    );
    // A client that does not know pod-level resources omits them.
    spec.extend(sent.remove_entry("resources"));
    for list in LISTS {
        if names(spec.get(list)) != names(sent.get(list)) {
            take(spec, sent, list);
            continue;
        }
        for (container, sent) in each(spec, list).zip(each(sent, list)) {
            take(container, sent, "resources");
            take(container, sent, "resizePolicy");
        }
    }
    pod_level_resources(spec);
}

fn take(to: &mut Map<String, Value>, from: &mut Map<String, Value>, field: &str) {
    to.remove(field);
    to.extend(from.remove_entry(field));
}

fn names(list: Option<&Value>) -> Vec<&str> {
    let list = list.map_or_default(items);
    list.iter().map(|it| text(&it["name"])).collect()
}

fn validate(new: &Object, old: &Object, errors: &mut ErrorList) {
    if let Some(error) = static_pod(old, "static pods cannot be resized") {
        return errors.push(error);
    }
    if at(old, "/spec/os/name") == "windows" {
        return errors.push(whole_pod("windows pods cannot be resized"));
    }
    changed_spec(new, old, errors);
    let path = Path::new("spec");
    let class = old.str_at(&["status", "qosClass"]);
    let class = class.unwrap_or_else(|| qos_class(old));
    if qos_class(new) != class {
        let detail = "Pod QOS Class may not change as a result of resizing";
        errors.push(FieldError::invalid(&path, class, detail));
    }
    let statuses = items(at(old, "/status/containerStatuses"));
    let running = statuses
        .iter()
        .find(|it| it["state"]["running"].is_object());
    if running.is_some_and(|it| it["resources"].is_null()) {
        let detail = "Pod running on node without support for resize";
        errors.push(FieldError::forbidden(&path, detail));
    }
    let (new, old) = (at(new, "/spec"), at(old, "/spec"));
    pod_level(&new["resources"], &old["resources"], errors);
    let before = errors.len();
    for list in LISTS {
        order(list, &names(new.get(list)), &names(old.get(list)), errors);
    }
    if errors.len() > before {
        return;
    }
    for list in LISTS {
        for (i, (new, old)) in items(&new[list]).iter().zip(items(&old[list])).enumerate() {
            container(new, old, list, &path.child(list).index(i), errors);
        }
    }
}

fn order(list: &str, new: &[&str], old: &[&str], errors: &mut ErrorList) {
    let path = Path::new("spec").child(list);
    if new.len() != old.len() {
        let detail = format!("{list} may not be added or removed on resize");
        return errors.push(FieldError::forbidden(&path, detail));
    }
    for i in (0..new.len()).filter(|i| new[*i] != old[*i]) {
        let detail = format!("{list} may not be renamed or reordered on resize");
        errors.push(FieldError::forbidden(&path.index(i).child("name"), detail));
    }
}

fn pod_level(new: &Value, old: &Value, errors: &mut ErrorList) {
    let path = Path::new("spec.resources");
    removals(new, old, "pod-level resource", &path, errors);
    if !only_cpu_and_memory_differ(new, old) {
        let detail = "only cpu and memory resources are mutable at pod-level";
        errors.push(FieldError::forbidden(&Path::new("spec"), detail));
    }
}

fn container(new: &Value, old: &Value, list: &str, path: &Path, errors: &mut ErrorList) {
    let (wanted, stored) = (&new["resources"], &old["resources"]);
    removals(wanted, stored, "resource", &path.child("resources"), errors);
    if only_cpu_and_memory_differ(wanted, stored) && new["resizePolicy"] == old["resizePolicy"] {
        return;
    }
    errors.push(if list == "containers" {
        let detail = "only cpu and memory resources are mutable";
        FieldError::forbidden(&Path::new("spec"), detail)
    } else {
        let detail = "only cpu and memory resources for init or sidecar containers are mutable";
        FieldError::forbidden(path, detail)
    });
}

fn removals(new: &Value, old: &Value, what: &str, path: &Path, errors: &mut ErrorList) {
    for field in FIELDS {
        if entries(&old[field]).any(|(name, _)| new[field][name].is_null()) {
            let detail = format!("{what} {field} cannot be removed");
            errors.push(FieldError::forbidden(&path.child(field), detail));
        }
    }
}

fn only_cpu_and_memory_differ(new: &Value, old: &Value) -> bool {
    let others = |resources: &Value| {
        FIELDS.map(|field| {
            let mut list = parse(&resources[field]);
            list.retain(|name, _| name != "cpu" && name != "memory");
            list
        })
    };
    others(new) == others(old) && new["claims"] == old["claims"]
}
