//! The ResourceSlice kind.

use k8s_openapi::api::resource::v1::ResourceSlice;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy};
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::defaults::{default, each, object_at};
use pintle_kube_types::lookup::{at, entries, items};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::time::format_time;
use pintle_kube_types::{ErrorList, FieldError, Object, names};
use serde_json::{Map, Value};

use super::field::{self, Field};

/// Half as many if a device has taints or consumes counters.
const MAX_DEVICES: usize = 128;
const MAX_PROPERTIES: usize = 32;
const MAX_VALUE_BYTES: usize = 64;
const MAX_TAINTS: usize = 16;
const MAX_COUNTER_SETS: usize = 8;
const MAX_CONSUMPTIONS: usize = 2;
const MAX_COUNTERS: usize = 32;
const MAX_VALID_VALUES: usize = 10;
const PER_DEVICE: &str = "perDeviceNodeSelection";
/// A slice has one of these, and a device one of the first three if its slice has the last.
const PLACEMENTS: [&str; 4] = ["nodeName", "nodeSelector", "allNodes", PER_DEVICE];

pub(crate) fn resource() -> Resource {
    Resource::of::<ResourceSlice>(Slices, TABLE)
        .indexed_field("spec.nodeName")
        .field("spec.driver")
        .field("spec.pool.name")
        .with_generation()
        .returns_deleted()
}

struct Slices;

impl Strategy for Slices {
    fn defaults(&self, root: &mut Map<String, Value>) {
        // Go encodes an absent quantity as zero.
        let fill = |owner: &mut Map<String, Value>, field: &str| {
            let amounts = object_at(owner, field)
                .into_iter()
                .flat_map(Map::values_mut);
            for amount in amounts.filter_map(Value::as_object_mut) {
                default(amount, "value", "0");
            }
        };
        let spec = object_entry(root, "spec");
        each(spec, "sharedCounters").for_each(|set| fill(set, "counters"));
        for device in each(spec, "devices") {
            fill(device, "capacity");
            each(device, "consumesCounters").for_each(|set| fill(set, "counters"));
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        field::validate(new, "spec", errors, |spec| {
            validate_spec(spec);
            if let Change::Update(old) = change {
                for field in ["driver", "nodeName"] {
                    spec.get(field).immutable(&at(old, "/spec")[field]);
                }
                let pool = spec.get("pool").get("name");
                pool.immutable(at(old, "/spec/pool/name"));
            }
        });
    }

    fn prepare_create(&self, object: &mut Object, caller: Caller<'_>) {
        for device in each(object_entry(&mut object.0, "spec"), "devices") {
            for taint in each(device, "taints") {
                default(taint, "timeAdded", format_time(caller.now));
            }
        }
    }

    fn prepare_update(&self, new: &mut Object, _: &Object, caller: Caller<'_>) {
        self.prepare_create(new, caller);
    }
}

fn validate_spec(spec: &Field<'_>) {
    spec.get("driver").driver();
    let pool = spec.get("pool");
    pool.get("name").pool();
    for (field, least, detail) in [
        ("resourceSliceCount", 1, "must be greater than zero"),
        ("generation", 0, "must be greater than or equal to zero"),
    ] {
        if pool.value[field].as_i64().unwrap_or(0) < least {
            pool.get(field).invalid(detail);
        }
    }
    placement(spec, &PLACEMENTS);
    let (devices, sets) = (spec.get("devices"), spec.get("sharedCounters"));
    if !items(devices.value).is_empty() && !sets.value.is_null() {
        spec.inconsistent("only one of `sharedCounters` or `devices` is allowed");
    }
    let is_advanced = |it: &Value| it.get("taints").or(it.get("consumesCounters")).is_some();
    let halved = items(devices.value).iter().any(is_advanced);
    for item in devices.set(MAX_DEVICES >> u8::from(halved), &["name"]) {
        device(&item);
        if spec.value[PER_DEVICE] == true {
            placement(&item, &PLACEMENTS[..3]);
        } else if PLACEMENTS.iter().any(|it| item.given(it).is_some()) {
            item.inconsistent(
                "`nodeName`, `nodeSelector` and `allNodes` can only be set if \
                 `perDeviceNodeSelection` is set to true in the ResourceSlice spec",
            );
        }
    }
    counters(&sets, MAX_COUNTER_SETS, "name");
}

/// Exactly one of `fields` says which nodes can reach the devices.
fn placement(owner: &Field<'_>, fields: &[&str]) {
    let mut count = 0;
    for field in fields.iter().filter_map(|it| owner.given(it)) {
        match field.value {
            Value::Bool(false) => field.invalid("must be either unset or set to true"),
            Value::String(node) if node.is_empty() => {
                field.invalid("must be either unset or set to a non-empty string");
            }
            value => {
                count += 1;
                if value.is_string() {
                    field.name(names::dns1123_subdomain);
                } else if value.is_object() {
                    field.node_selector();
                    let terms = field.get("nodeSelectorTerms");
                    if items(terms.value).len() != 1 {
                        terms.inconsistent("must have exactly one node selector term");
                    }
                }
            }
        }
    }
    let rule = || format!("exactly one of `{}` is required", fields.join("`, `"));
    match count {
        0 => owner.required(&rule()),
        1 => {}
        _ => owner.inconsistent(rule() + ", but multiple fields are set"),
    }
}

/// A list of counter sets, or of a device's uses of them; `key` names the set.
fn counters(list: &Field<'_>, max: usize, key: &str) {
    for set in list.set(max, &[key]) {
        set.get(key).required_name(names::dns1123_label);
        let counters = set.get("counters");
        match entries(counters.value).count() {
            0 => counters.required(""),
            1..=MAX_COUNTERS => {}
            count => counters.with(|path, errors| {
                errors.push(FieldError::too_many(path, count, MAX_COUNTERS));
            }),
        }
        for (name, _) in entries(counters.value) {
            counters.part(name, names::dns1123_label);
        }
    }
}

fn device(device: &Field<'_>) {
    device.get("name").name(names::dns1123_label);
    let (attributes, capacities) = (device.get("attributes"), device.get("capacity"));
    if entries(attributes.value).count() + entries(capacities.value).count() > MAX_PROPERTIES {
        return device.inconsistent(format!(
            "the total number of attributes and capacities must not exceed {MAX_PROPERTIES}"
        ));
    }
    for (name, value) in attributes.entries() {
        attributes.attribute_name(name);
        attribute(&value);
    }
    for (name, capacity) in capacities.entries() {
        capacities.attribute_name(name);
        match capacity.given("requestPolicy") {
            Some(policy) if device.value["allowMultipleAllocations"] == true => {
                request_policy(&policy, &capacity.get("value"));
            }
            Some(policy) => policy.forbidden("allowMultipleAllocations must be true"),
            None => {}
        }
    }
    for taint in device.get("taints").list(MAX_TAINTS) {
        taint.taint();
    }
    let consumed = device.get("consumesCounters");
    counters(&consumed, MAX_CONSUMPTIONS, "counterSet");
    device.binding_conditions();
}

fn attribute(attribute: &Field<'_>) {
    if entries(attribute.value).count() != 1 {
        attribute.invalid("exactly one value must be specified");
    }
    for (name, _) in entries(attribute.value) {
        let value = attribute.get(name);
        value.at_most(MAX_VALUE_BYTES);
        if name == "version" && semver::Version::parse(value.text()).is_err() {
            value.invalid("must be a string compatible with semver.org spec 2.0.0");
        } else if value.value.is_array() {
            value.forbidden("the alpha feature DRAListTypeAttributes is not supported");
        }
    }
}

/// The amounts of a shared device's capacity that a claim may take.
fn request_policy(policy: &Field<'_>, capacity: &Field<'_>) {
    let within_capacity = |amount: &Field<'_>| {
        if amount.quantity() > capacity.quantity() {
            amount.invalid(format!(
                "is larger than capacity value: {}",
                capacity.text()
            ));
        }
    };
    let default = policy.get("default").quantity();
    match (policy.given("validValues"), policy.given("validRange")) {
        (None, None) => {}
        (Some(_), Some(_)) => policy.forbidden(
            r#"exactly one policy can be specified, cannot specify "validValues" and "validRange" at the same time"#,
        ),
        _ if policy.given("default").is_none() => {
            let detail = "required when validValues or validRange is defined";
            policy.get("default").required(detail);
        }
        (Some(list), None) => {
            let values = list.list(MAX_VALID_VALUES);
            values.iter().for_each(within_capacity);
            for (previous, value) in values.iter().zip(values.iter().skip(1)) {
                if previous.quantity() > value.quantity() {
                    value.invalid("values must be sorted in ascending order");
                } else if previous.quantity().value() == value.quantity().value() {
                    value.with(|path, errors| errors.push(FieldError::duplicate(path, value.value)));
                }
            }
            if !values.iter().any(|it| it.quantity() == default) {
                list.invalid("default value is not valid according to the requestPolicy");
            }
        }
        (None, Some(range)) => {
            let Some(min) = range.given("min") else {
                let detail = "required when validRange is defined";
                return range.get("min").required(detail);
            };
            within_capacity(&min);
            let (min, max) = (min.quantity(), range.given("max"));
            if default < min || max.as_ref().is_some_and(|max| default > max.quantity()) {
                let detail = "default must be between min and max";
                range.get("default").inconsistent(detail);
            }
            if let Some(max) = &max {
                within_capacity(max);
                if min > max.quantity() {
                    max.invalid(format!("is less than min: {min}"));
                }
            }
            let Some(step) = range.given("step") else {
                return;
            };
            let mut ends = max.iter().map(Field::quantity).chain([default]);
            let size = step.quantity().value();
            if size <= 0 {
                step.invalid("must be greater than zero");
            } else if min.add(&step.quantity()) > capacity.quantity() {
                step.invalid(format!("one step is larger than capacity value: {}", capacity.text()));
            } else if ends.any(|end| end.value().saturating_sub(min.value()) % size != 0) {
                step.invalid("default and max must be a multiple of the step from min");
            }
        }
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Node", "string", "The node that has the devices.").text("/spec/nodeName"),
    column("Driver", "string", "The driver that publishes them.").text("/spec/driver"),
    column("Pool", "string", "The pool that they belong to.").text("/spec/pool/name"),
    AGE,
];
