//! The view of a pod or template that the checks search, and the wording of what they find.

use std::fmt;

use pintle_kube_types::Object;
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_util::sort::Order as _;
use serde_json::Value;

/// A failed check.
#[derive(Debug)]
pub(super) struct Violation {
    pub(super) reason: &'static str,
    pub(super) detail: String,
}

pub(super) struct Pod<'a> {
    pub(super) annotations: &'a Value,
    pub(super) spec: &'a Value,
    pub(super) containers: Vec<&'a Value>,
}

/// Returns the forbidden values in one part of a pod.
type Search<'s> = &'s dyn Fn(&Value) -> Vec<String>;

/// The parts of a pod that have forbidden values. Displays as `pod and containers "a", "b"`.
pub(super) struct Offenders {
    pod: bool,
    noun: &'static str,
    pub(super) names: Vec<String>,
    /// Sorted and distinct.
    pub(super) values: Vec<String>,
}

impl<'a> Pod<'a> {
    pub(super) fn new(object: &'a Object, pointer: &str) -> Self {
        let spec = at(object, &format!("{pointer}/spec"));
        Self {
            annotations: at(object, &format!("{pointer}/metadata/annotations")),
            spec,
            containers: ["initContainers", "containers", "ephemeralContainers"]
                .into_iter()
                .flat_map(|list| items(&spec[list]))
                .collect(),
        }
    }

    pub(super) fn images(&self) -> Vec<&str> {
        self.containers
            .iter()
            .map(|container| text(&container["image"]))
            .collect()
    }

    /// Whether the pod or a container sets any field of a security context.
    pub(super) fn has_contexts(&self) -> bool {
        let mut owners = self.containers.iter().chain([&self.spec]);
        owners.any(|owner| entries(&owner["securityContext"]).next().is_some())
    }

    pub(super) fn in_volumes(&self, search: Search<'_>) -> Option<Offenders> {
        let volumes: Vec<_> = items(&self.spec["volumes"]).iter().collect();
        Offenders::find(Vec::new(), "volume", &volumes, search)
    }

    pub(super) fn in_containers(&self, search: Search<'_>) -> Option<Offenders> {
        Offenders::find(Vec::new(), "container", &self.containers, search)
    }

    /// Searches the security contexts of the containers.
    pub(super) fn in_container_contexts(&self, search: Search<'_>) -> Option<Offenders> {
        self.in_containers(&|container| search(&container["securityContext"]))
    }

    /// Searches the security contexts of the pod and its containers.
    pub(super) fn in_contexts(&self, search: Search<'_>) -> Option<Offenders> {
        let search = |owner: &Value| search(&owner["securityContext"]);
        Offenders::find(search(self.spec), "container", &self.containers, &search)
    }

    /// The containers for which neither they nor the pod set a field of the security context.
    pub(super) fn lacking(&self, field: &str) -> Option<Offenders> {
        let inherited = &self.spec["securityContext"][field];
        self.in_container_contexts(&|context| flag(inherited.is_null() && context[field].is_null()))
    }
}

impl Offenders {
    fn find(
        mut values: Vec<String>,
        noun: &'static str,
        parts: &[&Value],
        search: Search<'_>,
    ) -> Option<Self> {
        let pod = !values.is_empty();
        let mut names = Vec::new();
        for part in parts {
            let found = search(part);
            if !found.is_empty() {
                names.push(text(&part["name"]).to_owned());
                values.extend(found);
            }
        }
        values.order();
        values.dedup();
        (!values.is_empty()).then_some(Self {
            pod,
            noun,
            names,
            values,
        })
    }

    /// The violation whose detail is the offenders followed by `predicate`.
    pub(super) fn violate(&self, reason: &'static str, predicate: &str) -> Violation {
        Violation {
            reason,
            detail: format!("{self} {predicate}"),
        }
    }

    /// The predicate `uses NOUN VALUES`, in singular or plural.
    pub(super) fn uses(&self, noun: &str, values: &str) -> String {
        let verb = if self.names.len() == 1 { "uses" } else { "use" };
        format!("{verb} {} {values}", plural(noun, &self.values))
    }
}

impl fmt::Display for Offenders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.names.is_empty() {
            return f.write_str("pod");
        }
        let pod = if self.pod { "pod and " } else { "" };
        write!(
            f,
            "{pod}{} {}",
            plural(self.noun, &self.names),
            quoted(&self.names)
        )
    }
}

/// The result of a search whose message shows no value.
pub(super) fn flag(forbidden: bool) -> Vec<String> {
    vec![String::new(); forbidden.into()]
}

/// The strings of `value`, a string or a list, that are not allowed.
pub(super) fn except(value: &Value, allowed: &[&str]) -> Vec<String> {
    items(value)
        .iter()
        .chain([value])
        .filter_map(Value::as_str)
        .filter(|value| !allowed.contains(value))
        .map(str::to_owned)
        .collect()
}

pub(super) fn plural(noun: &str, values: &[String]) -> String {
    format!("{noun}{}", if values.len() == 1 { "" } else { "s" })
}

pub(super) fn quoted(values: &[String]) -> String {
    format!("\"{}\"", values.join("\", \""))
}
