//! A pod's QoS class, on which the API and the node must agree.

use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};
use serde_json::Value;

use crate::Quantity;
use crate::access::containers_in;
use crate::access::prelude::*;
use crate::lookup::entries;

const RESOURCES: [&str; 2] = ["cpu", "memory"];

/// `status.qosClass`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QosClass {
    /// CPU and memory are limited throughout, and requests equal limits.
    Guaranteed,
    /// Neither of the others.
    Burstable,
    /// No request or limit of CPU or memory.
    BestEffort,
}

impl QosClass {
    /// The class of a pod. Pod-level resources, unless empty, replace the containers'.
    pub fn of(pod: &Pod) -> Self {
        let Some(spec) = &pod.spec else {
            return Self::BestEffort;
        };
        let amounts = |resources: Option<&ResourceRequirements>| {
            let lists =
                resources.map_or([None; 2], |it| [it.requests.as_ref(), it.limits.as_ref()]);
            RESOURCES.map(|name| lists.map(|list| list?.get(name)?.0.trim().parse().ok()))
        };
        let mut lists = (spec.resources.iter()).flat_map(|it| it.requests.iter().chain(&it.limits));
        if lists.any(|list| !list.is_empty()) {
            return Self::classify(amounts(spec.resources.as_ref()));
        }
        let containers = spec.all_containers();
        Self::classify(containers.flat_map(|it| amounts(it.resources.as_ref())))
    }

    /// The same from the JSON of a pod's spec.
    pub fn of_spec(spec: &Value) -> Self {
        const LISTS: [&str; 2] = ["requests", "limits"];
        let parse = |amount: &Value| match amount {
            Value::Number(number) => number.to_string().parse().ok(),
            other => other.as_str()?.parse().ok(),
        };
        let amounts = |it: &Value| {
            RESOURCES.map(|name| LISTS.map(|list| parse(&it["resources"][list][name])))
        };
        if LISTS
            .iter()
            .any(|list| entries(&spec["resources"][list]).count() > 0)
        {
            return Self::classify(amounts(spec));
        }
        Self::classify(containers_in(spec).flat_map(amounts))
    }

    /// From pairs of request and limit. A request defaults to its limit, and zero counts as unset.
    fn classify(pairs: impl IntoIterator<Item = [Option<Quantity>; 2]>) -> Self {
        let classes = pairs.into_iter().map(|[request, limit]| {
            match [request.or(limit), limit].map(|it| it.filter(|it| *it > Quantity::default())) {
                [None, None] => Self::BestEffort,
                [request, limit] if request == limit => Self::Guaranteed,
                _ => Self::Burstable,
            }
        });
        let common = classes.reduce(|a, b| if a == b { a } else { Self::Burstable });
        common.unwrap_or(Self::BestEffort)
    }

    /// The name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Guaranteed => "Guaranteed",
            Self::Burstable => "Burstable",
            Self::BestEffort => "BestEffort",
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn both_forms_of_a_pod_have_the_same_class() {
        let limits = json!({"cpu": "1", "memory": "1Gi"});
        let limited = &json!({"limits": limits});
        let equal = &json!({"limits": limits, "requests": {"cpu": "1000m"}});
        let zero = &json!({"limits": limits, "requests": {"cpu": "0"}});
        let cpu = &json!({"requests": {"cpu": "1"}});
        let (none, empty) = (&Value::Null, &json!({"limits": {}}));
        for (pod_level, init, main, class) in [
            (none, none, none, "BestEffort"),
            (&json!({}), none, cpu, "Burstable"),
            (none, limited, equal, "Guaranteed"),
            (none, none, limited, "Burstable"),
            (none, limited, none, "Burstable"),
            (none, limited, zero, "Burstable"),
            (empty, limited, limited, "Guaranteed"),
            (limited, none, cpu, "Guaranteed"),
        ] {
            let spec = json!({
                "resources": pod_level,
                "initContainers": [{"name": "a", "resources": init}],
                "containers": [{"name": "b", "resources": main}],
            });
            assert_eq!(QosClass::of_spec(&spec).as_str(), class, "{spec}");
            let pod = serde_json::from_value(json!({"spec": spec})).unwrap();
            assert_eq!(QosClass::of(&pod).as_str(), class, "{spec}");
        }
    }
}
