//! What an object consumes of a ResourceQuota. Shared by admission and the quota controller.
//!
//! API resources are named as in `count/NAME`: `pods`, `deployments.apps`.

use std::collections::HashMap;

use jiff::{SignedDuration, Timestamp};
use pintle_util::sort::Tree as _;
use serde_json::Value;

use crate::access::{controller_in, is_terminal};
use crate::device_claims::{CLASS_PREFIX, EXTENDED_ANNOTATION, extended_name};
use crate::lookup::{at, entries, items, text};
use crate::quantity::Format;
use crate::resize::held;
use crate::resource_list::{self, ResourceList, is_native};
use crate::time::parse_time;
use crate::{Object, Quantity};

const CLAIMS: &str = "persistentvolumeclaims";
/// Joins a storage class and the resource that is limited for that class.
const BY_CLASS: &str = ".storageclass.storage.k8s.io/";
/// The resource of ResourceClaims.
pub const DEVICE_CLAIMS: &str = "resourceclaims.resource.k8s.io";
/// Follows the name of a DeviceClass.
const DEVICES: &str = ".deviceclass.resource.k8s.io/devices";
/// The most devices that one request can be allocated.
const MAX_DEVICES: i64 = 32;

/// The API resource whose objects consume `name`, a key of `spec.hard`.
pub fn consumer(name: &str) -> Option<&str> {
    let request = name.strip_prefix("requests.").unwrap_or(name);
    let compute = name.strip_prefix("limits.").unwrap_or(request);
    match name {
        // Kubernetes never counts Events.
        "count/events" | "count/events.events.k8s.io" => None,
        "configmaps"
        | "persistentvolumeclaims"
        | "pods"
        | "replicationcontrollers"
        | "resourcequotas"
        | "secrets"
        | "services" => Some(name),
        "services.loadbalancers" | "services.nodeports" => Some("services"),
        _ if name == "requests.storage" || name.contains(BY_CLASS) => Some(CLAIMS),
        _ if name.ends_with(DEVICES) => Some(DEVICE_CLAIMS),
        _ if matches!(compute, "cpu" | "memory" | "ephemeral-storage")
            || request.starts_with("hugepages-")
            || extended_resource(name).is_some() =>
        {
            Some("pods")
        }
        _ => name.strip_prefix("count/"),
    }
}

/// The extended resource that a key of `spec.hard` limits. Pods consume it, and so do [claims](claimed).
pub fn extended_resource(name: &str) -> Option<&str> {
    let resource = name.strip_prefix("requests.")?;
    (!is_native(resource) || resource.starts_with(CLASS_PREFIX)).then_some(resource)
}

/// Whether a quota limits an [`extended_resource`] for ResourceClaims.
pub fn limits_extended(quota: &Object) -> bool {
    let mut hard = entries(at(quota, "/spec/hard"));
    hard.any(|(name, _)| extended_resource(name).is_some())
        && in_scope(quota, DEVICE_CLAIMS, &Object::default())
}

/// What a ResourceClaim consumes of a quota's extended resources: its devices of the DeviceClasses that have such a
/// name. `payer` is the pod that [was charged](is_paid_by) for them already.
pub fn claimed(
    quota: &Object,
    claim: &Object,
    classes: &[Object],
    payer: Option<&Object>,
    now: Timestamp,
) -> ResourceList {
    let mut devices = ResourceList::new();
    device_usage(at(claim, "/spec"), &mut devices);
    let mut total = ResourceList::new();
    for (key, count) in devices {
        let class = key.strip_suffix(DEVICES).unwrap_or(&key);
        let found = classes.iter().find(|it| it.name() == Some(class));
        let named = found.and_then(|it| it.str_at(&["spec", "extendedResourceName"]));
        let implicit = format!("{CLASS_PREFIX}{class}");
        for name in named.into_iter().chain([implicit.as_str()]) {
            let sum = total.entry(format!("requests.{name}")).or_default();
            *sum = sum.add(&count);
        }
    }
    let paid = payer.map_or_default(|pod| usage("pods", pod, now));
    total.retain(|name, amount| {
        *amount = amount.sub(&paid.get(name).copied().unwrap_or_default());
        *amount > Quantity::ZERO && !at(quota, "/spec/hard")[name].is_null()
    });
    total
}

/// The name of the pod whose extended resources a claim says that it serves.
pub fn extended_owner(claim: &Object) -> Option<&str> {
    let is_marked = at(claim, "/metadata/annotations")[EXTENDED_ANNOTATION] == "true";
    let owner = controller_in(at(claim, "/metadata"));
    let owner = owner.filter(|owner| is_marked && owner["kind"] == "Pod")?;
    owner["name"].as_str()
}

/// Whether that is true. A tenant can write all of a claim's metadata, so only one name counts for each pod.
pub fn is_paid_by(claim: &Object, pod: &Object) -> bool {
    let [name, uid] = ["/metadata/name", "/metadata/uid"].map(|it| text(at(pod, it)));
    let expected = match at(pod, "/status/extendedResourceClaimStatus/resourceClaimName") {
        Value::String(recorded) => recorded.clone(),
        _ if text(at(pod, "/spec/nodeName")).is_empty() => extended_name(name, uid),
        _ => return false,
    };
    claim.name() == Some(&expected)
}

/// The total that the `claims` of a namespace have [`claimed`].
pub fn all_claimed(
    quota: &Object,
    claims: &[Object],
    classes: &[Object],
    pods: &[Object],
    now: Timestamp,
) -> ResourceList {
    let mut total = ResourceList::new();
    if !limits_extended(quota) {
        return total;
    }
    let pods: HashMap<_, _> = pods
        .iter()
        .filter_map(|it| Some((it.name()?, it)))
        .collect();
    for claim in claims {
        let owner = extended_owner(claim).and_then(|name| pods.get(name).copied());
        let payer = owner.filter(|pod| is_paid_by(claim, pod));
        resource_list::add(&mut total, &claimed(quota, claim, classes, payer, now));
    }
    total
}

/// The part of a quota's `spec.hard` that objects of `resource` consume.
pub fn limits(quota: &Object, resource: &str) -> ResourceList {
    let mut hard = resource_list::parse(at(quota, "/spec/hard"));
    hard.retain(|name, _| consumer(name) == Some(resource));
    hard
}

/// The total that `objects` consume of each of the quota's [`limits`].
pub fn used(quota: &Object, resource: &str, objects: &[Object], now: Timestamp) -> ResourceList {
    let mut total = ResourceList::new();
    for object in objects
        .iter()
        .filter(|object| in_scope(quota, resource, object))
    {
        resource_list::add(&mut total, &usage(resource, object, now));
    }
    let mut used = limits(quota, resource);
    for (name, amount) in &mut used {
        *amount = total.remove(name).unwrap_or_default();
    }
    used
}

fn usage(resource: &str, object: &Object, now: Timestamp) -> ResourceList {
    let count =
        |n: usize| Quantity::from_units(n.try_into().unwrap_or(i64::MAX), Format::DecimalSi);
    let spec = at(object, "/spec");
    let mut usage = ResourceList::from_items([(format!("count/{resource}"), count(1))]);
    match resource {
        "pods" if is_finished(object) || expiry(object).is_some_and(|end| end <= now) => {
            return usage;
        }
        "pods" => compute_usage(object, &mut usage),
        CLAIMS => claim_usage(object, count(1), &mut usage),
        DEVICE_CLAIMS => device_usage(spec, &mut usage),
        "services" if matches!(text(&spec["type"]), "NodePort" | "LoadBalancer") => {
            let is_balancer = spec["type"] == "LoadBalancer";
            let allocates = !is_balancer || spec["allocateLoadBalancerNodePorts"] != false;
            let ports = items(&spec["ports"]).iter();
            let ports = ports.filter(|port| allocates || port["nodePort"].as_i64() > Some(0));
            usage.insert("services.nodeports".to_owned(), count(ports.count()));
            usage.insert(
                "services.loadbalancers".to_owned(),
                count(is_balancer.into()),
            );
        }
        _ => {}
    }
    usage.insert(resource.to_owned(), count(1));
    usage
}

fn claim_usage(claim: &Object, one: Quantity, usage: &mut ResourceList) {
    let size = |list: &str| resource_list::parse(at(claim, list)).remove("storage");
    let size = size("/spec/resources/requests").max(size("/status/allocatedResources"));
    let size = size.unwrap_or_default();
    // Whole bytes.
    let size = Quantity::from_units(size.value(), size.format()).max(size);
    usage.insert("requests.storage".to_owned(), size);
    let class = storage_class(claim);
    if !class.is_empty() {
        usage.insert(format!("{class}{BY_CLASS}requests.storage"), size);
        usage.insert(format!("{class}{BY_CLASS}{CLAIMS}"), one);
    }
}

/// A request with alternatives is charged, in each class, the most that any of them could take.
fn device_usage(spec: &Value, usage: &mut ResourceList) {
    for request in items(&spec["devices"]["requests"]) {
        let mut most = ResourceList::new();
        let alternatives = items(&request["firstAvailable"]).iter();
        for choice in alternatives.chain(request.get("exactly")) {
            let count = choice["count"].as_i64().unwrap_or(MAX_DEVICES);
            let name = format!("{}{DEVICES}", text(&choice["deviceClassName"]));
            let amount = most.entry(name).or_default();
            *amount = Quantity::from_units(count, Format::DecimalSi).max(*amount);
        }
        resource_list::add(usage, &most);
    }
}

/// The storage class of a claim or a volume. The old annotation takes precedence.
pub fn storage_class(object: &Object) -> &str {
    let annotation =
        &at(object, "/metadata/annotations")["volume.beta.kubernetes.io/storage-class"];
    let field = || text(at(object, "/spec/storageClassName"));
    annotation.as_str().unwrap_or_else(field)
}

fn compute_usage(pod: &Object, usage: &mut ResourceList) {
    let mut overhead = resource_list::parse(at(pod, "/spec/overhead"));
    let (mut requests, mut limits) = (held(pod, "requests"), held(pod, "limits"));
    resource_list::add(&mut requests, &overhead);
    overhead.retain(|name, _| limits.get(name).is_some_and(|limit| !limit.is_zero()));
    resource_list::add(&mut limits, &overhead);
    for (name, amount) in requests {
        usage.insert(format!("requests.{name}"), amount);
        // An extended resource may be named like an object count.
        if is_native(&name) {
            usage.insert(name, amount);
        }
    }
    for (name, amount) in limits {
        usage.insert(format!("limits.{name}"), amount);
    }
}

/// Whether a pod has succeeded or failed; only `count/pods` still counts it.
pub fn is_finished(pod: &Object) -> bool {
    is_terminal(text(at(pod, "/status/phase")))
}

/// The time from which a pod that is stuck terminating, as on a lost node, counts as finished.
pub fn expiry(pod: &Object) -> Option<Timestamp> {
    let grace = SignedDuration::from_secs(pod.deletion_grace_period_seconds()?);
    parse_time(pod.deletion_timestamp()?)?
        .checked_add(grace)
        .ok()
}

/// Whether an object matches every scope of a quota.
pub fn in_scope(quota: &Object, resource: &str, object: &Object) -> bool {
    let scopes = items(at(quota, "/spec/scopes")).iter();
    let terms = items(at(quota, "/spec/scopeSelector/matchExpressions")).iter();
    scopes
        .map(|scope| (scope, &Value::Null))
        .chain(terms.map(|term| (&term["scopeName"], term)))
        .all(|(scope, term)| match (resource, text(scope)) {
            ("pods", scope) => pod_in_scope(object, scope, term),
            (CLAIMS, "VolumeAttributesClass") => claim_in_scope(object, term),
            _ => false,
        })
}

/// While a volume is being modified, its claim counts for the old class and the new one.
fn claim_in_scope(claim: &Object, term: &Value) -> bool {
    let classes = [
        "/spec/volumeAttributesClassName",
        "/status/currentVolumeAttributesClassName",
        "/status/modifyVolumeStatus/targetVolumeAttributesClassName",
    ];
    let classes = classes.into_iter().map(|pointer| at(claim, pointer));
    let mut classes = classes.filter(|class| !text(class).is_empty()).peekable();
    if classes.peek().is_none() {
        return class_matches(&Value::Null, term);
    }
    classes.any(|class| class_matches(class, term))
}

fn class_matches(class: &Value, term: &Value) -> bool {
    match text(&term["operator"]) {
        "In" => items(&term["values"]).contains(class),
        "NotIn" => !items(&term["values"]).contains(class),
        "DoesNotExist" => text(class).is_empty(),
        _ => !text(class).is_empty(),
    }
}

fn pod_in_scope(pod: &Object, scope: &str, term: &Value) -> bool {
    let spec = at(pod, "/spec");
    match scope {
        "Terminating" => !spec["activeDeadlineSeconds"].is_null(),
        "NotTerminating" => spec["activeDeadlineSeconds"].is_null(),
        "BestEffort" => text(at(pod, "/status/qosClass")) == "BestEffort",
        "NotBestEffort" => text(at(pod, "/status/qosClass")) != "BestEffort",
        "PriorityClass" => class_matches(&spec["priorityClassName"], term),
        "CrossNamespacePodAffinity" => ["podAffinity", "podAntiAffinity"]
            .into_iter()
            .flat_map(|kind| entries(&spec["affinity"][kind]))
            .flat_map(|(_, terms)| items(terms))
            .map(|term| term.get("podAffinityTerm").unwrap_or(term))
            .any(|term| {
                !items(&term["namespaces"]).is_empty() || term["namespaceSelector"].is_object()
            }),
        _ => false,
    }
}
