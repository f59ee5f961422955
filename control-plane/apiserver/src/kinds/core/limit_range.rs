//! The LimitRange kind.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::LimitRange;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy};
use pintle_kube_types::defaults::{each, str_of};
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::invalid_each;
use pintle_kube_types::{ErrorList, FieldError, Object, Path, Quantity, names, resource_list};
use serde_json::{Map, Value};

use crate::admission::limit_ranger::ratio;
use crate::kinds::resource_names;

const LISTS: [&str; 5] = [
    "max",
    "min",
    "default",
    "defaultRequest",
    "maxLimitRequestRatio",
];

pub(crate) fn resource() -> Resource {
    Resource::of::<LimitRange>(LimitRangeStrategy, &pintle_api::table::DEFAULT)
        .short_name("limits")
        .create_on_update()
}

struct LimitRangeStrategy;

impl Strategy for LimitRangeStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        for item in each(object_entry(root, "spec"), "limits") {
            item.values_mut().for_each(resource_list::round_up);
            if str_of(item, "type") != "Container" {
                continue;
            }
            for (from, to) in [
                ("max", "default"),
                ("default", "defaultRequest"),
                ("min", "defaultRequest"),
            ] {
                let source = item.get(from).cloned().unwrap_or_default();
                for (name, amount) in entries(&source) {
                    object_entry(item, to)
                        .entry(name)
                        .or_insert_with(|| amount.clone());
                }
            }
        }
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        // In Kubernetes, this kind needs no name.
        if object.name().is_none() {
            object.set_name(&uuid::Uuid::new_v4().to_string());
        }
    }

    fn validate(&self, new: &Object, _: Change<'_>, errors: &mut ErrorList) {
        let mut types = BTreeSet::new();
        for (index, item) in items(at(new, "/spec/limits")).iter().enumerate() {
            let path = Path::new("spec").child("limits").index(index);
            let type_ = text(&item["type"]);
            let mut faults = names::qualified_name(type_);
            let is_standard = matches!(type_, "Pod" | "Container" | "PersistentVolumeClaim");
            if faults.is_empty() && !type_.contains('/') && !is_standard {
                faults.push("must be a standard limit type or fully qualified".to_owned());
            }
            invalid_each(errors, &path.child("type"), type_, faults);
            if !types.insert(type_) {
                errors.push(FieldError::duplicate(&path.child("type"), type_));
            }
            validate_item(type_, item.clone(), &path, errors);
        }
    }
}

fn validate_item(type_: &str, mut item: Value, path: &Path, errors: &mut ErrorList) {
    let mut resources = BTreeSet::new();
    for list in LISTS {
        let path = path.child(list);
        if type_ == "Pod" && list.starts_with("default") && entries(&item[list]).next().is_some() {
            errors.push(FieldError::forbidden(
                &path,
                "may not be specified when `type` is 'Pod'",
            ));
            item[list] = Value::Null;
        }
        for (name, _) in entries(&item[list]) {
            let faults = match type_ {
                "Pod" | "Container" => resource_names::for_container(name),
                _ => resource_names::general(name),
            };
            invalid_each(errors, &path.key(name), name, faults);
            resources.insert(name.to_owned());
        }
    }
    if type_ == "PersistentVolumeClaim"
        && item["min"]["storage"].is_null()
        && item["max"]["storage"].is_null()
    {
        errors.push(FieldError::required(
            &path.child("limits"),
            "either minimum or maximum storage value is required, but neither was provided",
        ));
    }
    for name in &resources {
        validate_bounds(&item, name, path, errors);
    }
}

/// Requires min ≤ default request ≤ default limit ≤ max, and a ratio that these allow.
fn validate_bounds(item: &Value, name: &str, path: &Path, errors: &mut ErrorList) {
    let [max, min, limit, request, max_ratio] =
        LISTS.map(|list| Quantity::parse(text(&item[list][name])).ok());
    let mut invalid = |list: &str, value: Option<Quantity>, detail: String| {
        errors.push(FieldError::invalid(
            &path.child(list).key(name),
            value,
            detail,
        ));
    };
    for (list, shown, lower, upper) in [
        ("min", min, ("min", min), ("max", max)),
        (
            "defaultRequest",
            request,
            ("min", min),
            ("default request", request),
        ),
        (
            "defaultRequest",
            request,
            ("default request", request),
            ("max", max),
        ),
        (
            "defaultRequest",
            request,
            ("default request", request),
            ("default limit", limit),
        ),
        ("default", min, ("min", min), ("default", limit)),
        ("default", max, ("default", limit), ("max", max)),
    ] {
        if let ((lower, Some(low)), (upper, Some(high))) = (lower, upper)
            && low > high
        {
            invalid(
                list,
                shown,
                format!("{lower} value {low} is greater than {upper} value {high}"),
            );
        }
    }
    if let Some(given) = max_ratio {
        let one = Quantity::from_milli(1000);
        if given < one {
            invalid(
                "maxLimitRequestRatio",
                max_ratio,
                format!("ratio {given} is less than 1"),
            );
        }
        if let Some(widest) = max.zip(min).map(|(max, min)| ratio(max, min))
            && ratio(given, one) > widest
        {
            let detail = format!("ratio {given} is greater than max/min = {widest:.6}");
            invalid("maxLimitRequestRatio", max_ratio, detail);
        }
    }
    let may_overcommit = resource_list::is_native(name) && !name.starts_with("hugepages-");
    if let Some((limit, request)) = limit.zip(request)
        && limit != request
        && !may_overcommit
    {
        let detail =
            format!("default value {limit} must equal to defaultRequest value {request} in {name}");
        invalid("defaultRequest", Some(request), detail);
    }
}
