//! `LimitRanger`: applies the defaults and bounds of a namespace's LimitRanges to new and resized pods,
//! and the bounds to claims.

use std::cmp::Ordering;
use std::collections::HashSet;

use pintle_api::admission::{Operation, Plugin, Review};
use pintle_api::storage::lister::Lister;
use pintle_kube_types::defaults::{each, str_of};
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::resource_list::{ResourceList, parse, pod_total};
use pintle_kube_types::{Object, Quantity, Status};
use pintle_macros::async_trait;
use serde_json::Value;

const CONTAINERS: [(&str, &str); 2] = [
    ("containers", "container"),
    ("initContainers", "init container"),
];

pub(crate) struct LimitRanger(pub(crate) Lister);

#[async_trait]
impl Plugin for LimitRanger {
    fn handles(&self, review: &Review<'_>) -> bool {
        review.creates("", "pods")
            || review.attributes.target() == ("", "pods", Some("resize"))
            || writes_claim(review)
    }

    async fn mutate(&self, review: &mut Review<'_>, pod: &mut Object) -> Result<(), Status> {
        self.0.catch_up_locally().await?;
        if writes_claim(review) {
            return Ok(());
        }
        for range in self.0.list_decoded("", "limitranges", pod.namespace())? {
            for item in items(at(&range, "/spec/limits")) {
                if item["type"] == "Container" {
                    apply_defaults(item, pod);
                }
            }
        }
        Ok(())
    }

    async fn validate(&self, review: &mut Review<'_>, pod: Option<&Object>) -> Result<(), Status> {
        let Some(pod) = pod else { return Ok(()) };
        for range in self.0.list_decoded("", "limitranges", pod.namespace())? {
            let spec = at(pod, "/spec");
            let found = if writes_claim(review) {
                claim_violations(&range, spec)
            } else {
                violations(&range, spec)
            };
            match found.as_slice() {
                [] => {}
                [one] => return Err(review.refuse(pod, one)),
                all => return Err(review.refuse(pod, &format!("[{}]", all.join(", ")))),
            }
        }
        Ok(())
    }
}

/// A claim that is being deleted is exempt, so that its finalizers can be removed.
fn writes_claim(review: &Review<'_>) -> bool {
    matches!(review.operation, Operation::Create | Operation::Update)
        && review.attributes.target() == ("", "persistentvolumeclaims", None)
        && review
            .old
            .is_none_or(|old| old.deletion_timestamp().is_none())
}

/// Both bounds apply to a claim's request.
fn claim_violations(range: &Object, spec: &Value) -> Vec<String> {
    let requests = parse(&spec["resources"]["requests"]);
    let mut found = Vec::new();
    for item in items(at(range, "/spec/limits")) {
        if item["type"] != "PersistentVolumeClaim" {
            continue;
        }
        for (field, bound, beyond) in [
            ("min", "minimum", Ordering::Less),
            ("max", "maximum", Ordering::Greater),
        ] {
            for (name, limit) in parse(&item[field]) {
                let fault = match requests.get(&name) {
                    None => ".  No request is specified".to_owned(),
                    Some(request) if request.cmp(&limit) == beyond => {
                        format!(", but request is {request}")
                    }
                    Some(_) => continue,
                };
                found.push(format!(
                    "{bound} {name} usage per PersistentVolumeClaim is {limit}{fault}"
                ));
            }
        }
    }
    found
}

fn apply_defaults(item: &Value, pod: &mut Object) {
    let mut notes = Vec::new();
    for (list, noun) in CONTAINERS {
        for container in each(object_entry(&mut pod.0, "spec"), list) {
            for (defaults, field, what) in [
                ("defaultRequest", "requests", "request"),
                ("default", "limits", "limit"),
            ] {
                let mut added = Vec::new();
                for (name, amount) in entries(&item[defaults]) {
                    let own = object_entry(object_entry(container, "resources"), field);
                    own.entry(name).or_insert_with(|| {
                        added.push(name);
                        amount.clone()
                    });
                }
                if !added.is_empty() {
                    let name = str_of(container, "name");
                    notes.push(format!("{} {what} for {noun} {name}", added.join(", ")));
                }
            }
        }
    }
    if !notes.is_empty() {
        let note = format!("LimitRanger plugin set: {}", notes.join("; "));
        pod.set_annotation("kubernetes.io/limit-ranger", &note);
    }
}

fn violations(range: &Object, spec: &Value) -> Vec<String> {
    let mut found = Vec::new();
    for item in items(at(range, "/spec/limits")) {
        if item["type"] == "Pod" {
            check(
                item,
                &pod_total(spec, "requests"),
                &pod_total(spec, "limits"),
                &mut found,
            );
        } else if item["type"] == "Container" {
            for container in CONTAINERS
                .into_iter()
                .flat_map(|(list, _)| items(&spec[list]))
            {
                let own = &container["resources"];
                check(
                    item,
                    &parse(&own["requests"]),
                    &parse(&own["limits"]),
                    &mut found,
                );
            }
        }
    }
    let mut seen = HashSet::new();
    found.retain(|message| seen.insert(message.clone()));
    found
}

fn check(item: &Value, requests: &ResourceList, limits: &ResourceList, found: &mut Vec<String>) {
    let per = text(&item["type"]);
    let of = |name: &str| (requests.get(name).copied(), limits.get(name).copied());
    for (name, min) in parse(&item["min"]) {
        let fault = match of(&name) {
            (None, _) => ".  No request is specified".to_owned(),
            (Some(request), _) if request < min => format!(", but request is {request}"),
            (_, Some(limit)) if limit < min => format!(", but limit is {limit}"),
            _ => continue,
        };
        found.push(format!("minimum {name} usage per {per} is {min}{fault}"));
    }
    for (name, max) in parse(&item["max"]) {
        let fault = match of(&name) {
            (_, None) => ".  No limit is specified".to_owned(),
            (_, Some(limit)) if limit > max => format!(", but limit is {limit}"),
            (Some(request), _) if request > max => format!(", but request is {request}"),
            _ => continue,
        };
        found.push(format!("maximum {name} usage per {per} is {max}{fault}"));
    }
    for (name, max) in parse(&item["maxLimitRequestRatio"]) {
        let (request, limit) = of(&name);
        let (request, limit) = (request.unwrap_or_default(), limit.unwrap_or_default());
        let fault = if request.is_zero() {
            "no request is specified or request is 0".to_owned()
        } else if limit.is_zero() {
            "no limit is specified or limit is 0".to_owned()
        } else if ratio(limit, request) > ratio(max, Quantity::from_milli(1000)) {
            format!("provided ratio is {:.6}", ratio(limit, request))
        } else {
            continue;
        };
        found.push(format!(
            "{name} max limit to request ratio per {per} is {max}, but {fault}"
        ));
    }
}

/// The quotient of two quantities.
#[expect(
    clippy::cast_precision_loss,
    reason = "Kubernetes compares ratios as floats too"
)]
pub(crate) fn ratio(dividend: Quantity, divisor: Quantity) -> f64 {
    match (dividend.milli_value(), divisor.milli_value()) {
        (i64::MAX, _) | (_, i64::MAX) => dividend.value() as f64 / divisor.value() as f64,
        (dividend, divisor) => dividend as f64 / divisor as f64,
    }
}
