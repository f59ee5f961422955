//! The ResourceClaim and ResourceClaimTemplate kinds.

use ipnet::IpNet;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta};
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy, keep_metadata};
use pintle_api::table::format::or;
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_codec::Codec;
use pintle_kube_types::defaults::{each, object_at};
use pintle_kube_types::device_claims::{FINALIZER, MAX_CONSUMERS};
use pintle_kube_types::lookup::{at, items};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::{claim, meta};
use pintle_kube_types::{ErrorList, Object, names};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::class::NAME_AND_AGE;
use super::field::{self, Field};
use super::request::{self, MAX_ITEMS};

const RESULTS: &str = "/status/allocation/devices/results";
const MAX_CONDITIONS: usize = 8;
const MAX_ADDRESSES: usize = 16;
/// The fields that identify an allocated device.
const DEVICE: [&str; 4] = ["driver", "pool", "device", "shareID"];

pub(crate) fn resource() -> Resource {
    Resource::of::<ResourceClaim>(Claims, TABLE)
        .with_status()
        .returns_deleted()
}

pub(crate) fn template_resource() -> Resource {
    Resource::of::<ResourceClaimTemplate>(Templates, NAME_AND_AGE).returns_deleted()
}

struct Claims;

impl Strategy for Claims {
    fn defaults(&self, root: &mut Map<String, Value>) {
        request::defaults(object_entry(root, "spec"));
        let allocation = object_at(object_entry(root, "status"), "allocation");
        if let Some(devices) = allocation.and_then(|it| object_at(it, "devices")) {
            each(devices, "results").for_each(request::toleration_defaults);
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        match change {
            Change::Create => field::validate(new, "spec", errors, request::spec),
            Change::Update(old) => {
                field::validate(new, "spec", errors, |it| it.immutable(at(old, "/spec")));
            }
            Change::Status(old) => field::validate(new, "status", errors, |it| status(it, old)),
        }
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        object.set_path(&["status"], json!({}));
    }

    fn prepare_status(&self, new: &mut Object, old: &Object, _: Caller<'_>) {
        let finalizers = |claim: &Object| items(at(claim, "/metadata/finalizers")).to_vec();
        let is_protected = |claim: &Object| finalizers(claim).contains(&FINALIZER.into());
        let is_allocated = |claim: &Object| !at(claim, "/status/allocation").is_null();
        // Unlike in Kubernetes, an allocation may bring its finalizer, so that the scheduler commits both at once.
        let protects = is_allocated(new) && !is_allocated(old) && is_protected(new);
        for field in ["annotations", "finalizers", "labels", "ownerReferences"] {
            keep_metadata(new, old, field);
        }
        if protects && !is_protected(old) && old.deletion_timestamp().is_none() {
            let all = finalizers(old).into_iter().chain([FINALIZER.into()]);
            new.set_path(&["metadata", "finalizers"], all.collect());
        }
        // A scheduler that deallocates a claim need not know the status that drivers have added.
        let (before, after) = (items(at(old, RESULTS)), items(at(new, RESULTS)).to_vec());
        let status = object_entry(&mut new.0, "status");
        if let Some(Value::Array(devices)) = status.get_mut("devices") {
            devices.retain(|it| is_among(it, &after) || !is_among(it, before));
            if devices.is_empty() {
                status.remove("devices");
            }
        }
    }

    fn reset_by_subresources(&self) -> &'static [&'static [&'static str]] {
        &[&["metadata"], &["spec"]]
    }
}

struct Templates;

impl Strategy for Templates {
    fn defaults(&self, root: &mut Map<String, Value>) {
        request::defaults(object_entry(object_entry(root, "spec"), "spec"));
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        field::validate(new, "spec", errors, |spec| {
            let metadata = spec.get("metadata");
            let typed = ObjectMeta::from_json_value(metadata.value).ok();
            metadata.with(|path, errors| claim::template_metadata(typed.as_ref(), path, errors));
            request::spec(&spec.get("spec"));
            if let Change::Update(old) = change {
                spec.immutable(at(old, "/spec"));
            }
        });
    }
}

fn is_among(device: &Value, results: &[Value]) -> bool {
    let mut results = results.iter().take(MAX_ITEMS);
    results.any(|result| DEVICE.iter().all(|key| result[*key] == device[*key]))
}

fn status(status: &Field<'_>, old: &Object) {
    let (reserved, allocation) = (status.get("reservedFor"), status.get("allocation"));
    let consumers = reserved.set(MAX_CONSUMERS, &["uid"]);
    for consumer in &consumers {
        for field in ["resource", "name", "uid"] {
            consumer.get(field).required_name(|_| Vec::new());
        }
    }
    let known = items(at(old, "/status/reservedFor"));
    if !consumers.is_empty() && allocation.value.is_null() {
        reserved.forbidden("may not be specified when `allocated` is not set");
    } else if old.deletion_timestamp().is_some()
        && consumers.iter().any(|it| !known.contains(it.value))
    {
        reserved.forbidden(
            "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set",
        );
    }
    for device in status.get("devices").set(MAX_ITEMS, &DEVICE) {
        if !is_among(device.value, items(&allocation.value["devices"]["results"])) {
            device.inconsistent("must be an allocated device in the claim");
        }
        device_status(&device);
    }
    match (allocation.value, at(old, "/status/allocation")) {
        (Value::Null, _) => {}
        (_, Value::Null) => new_allocation(&allocation, at(old, "/spec")),
        (_, before) => allocation.immutable(before),
    }
}

fn identity(device: &Field<'_>) {
    device.get("driver").driver();
    device.get("pool").pool();
    device.get("device").name(names::dns1123_label);
    if let Some(share) = device.given("shareID")
        && !uuid::Uuid::parse_str(share.text()).is_ok_and(|id| id.to_string() == share.text())
    {
        share.invalid("uid must be in RFC 4122 normalized form");
    }
}

fn new_allocation(allocation: &Field<'_>, spec: &Value) {
    let devices = allocation.get("devices");
    for result in devices.get("results").list(MAX_ITEMS) {
        request::reference(&result.get("request"), spec);
        identity(&result);
        result.binding_conditions();
        request::tolerations(&result);
    }
    for config in devices.get("config").list(2 * MAX_ITEMS) {
        config.get("source").one_of(&["FromClaim", "FromClass"]);
        request::references(&config, spec);
        request::configuration(&config);
    }
    if let Some(selector) = allocation.given("nodeSelector") {
        selector.node_selector();
    }
}

fn device_status(device: &Field<'_>) {
    identity(device);
    let conditions = device.get("conditions");
    let typed = conditions
        .list(MAX_CONDITIONS)
        .into_iter()
        .filter_map(|it| {
            // The time is the only field without which a condition does not decode.
            let time = it.get("lastTransitionTime");
            Condition::deserialize(it.value)
                .inspect_err(|_| time.required(""))
                .ok()
        });
    let typed: Vec<_> = typed.collect();
    conditions.with(|path, errors| meta::conditions(&typed, path, errors));
    if let Some(data) = device.given("data") {
        data.raw();
    }
    let network = device.get("networkData");
    network.get("interfaceName").at_most(256);
    network.get("hardwareAddress").at_most(128);
    for address in network.get("ips").set(MAX_ADDRESSES, &[]) {
        let parsed = address.text().parse::<IpNet>();
        if !parsed.is_ok_and(|it| it.to_string() == address.text()) {
            address.invalid(
                "must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)",
            );
        }
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("State", "string", "Whether it is allocated and reserved.").with(state_cell),
    AGE,
];

fn state_cell(claim: &Object) -> Value {
    let states = [
        ("/metadata/deletionTimestamp", "deleted"),
        ("/status/allocation", "allocated"),
        ("/status/reservedFor", "reserved"),
    ];
    let states = states.into_iter().filter(|it| !at(claim, it.0).is_null());
    let state = states.map(|it| it.1).collect::<Vec<_>>().join(",");
    or(&state, "pending").into()
}
