//! The IPAddress kind.
//!
//! A Service's transaction writes and deletes one for each ClusterIP, beside the claim at
//! [`key::service_ip`]. An IPAddress that a user creates keeps its address from being allocated.

use std::net::IpAddr;

use bytes::Bytes;
use jiff::Timestamp;
use k8s_openapi::api::networking::v1::IPAddress;
use pintle_api::clock::rfc3339;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Strategy};
use pintle_api::storage::key;
use pintle_api::storage::persist::{Effects, Storage, store_failed};
use pintle_api::storage::value::Encoded;
use pintle_api::table::format::text;
use pintle_api::table::{NAME, PrinterColumn, column};
use pintle_kube_types::service_cidr::{ALLOCATOR, MANAGED_BY};
use pintle_kube_types::validation::{immutable, ip_address};
use pintle_kube_types::{ErrorList, FieldError, GroupResource, Object, Path, Status, names};
use pintle_store::{Compare, Op};
use serde_json::{Value, json};

use super::reference;

const GROUP: &str = "networking.k8s.io";
const PLURAL: &str = "ipaddresses";

pub(crate) fn resource() -> Resource {
    Resource::of::<IPAddress>(IpAddressStrategy, TABLE).short_name("ip")
}

/// The prefix of the objects' keys.
pub(crate) fn prefix() -> String {
    key::resource(GROUP, PLURAL)
}

/// The key of an address's object.
pub(crate) fn store_key(ip: IpAddr) -> Bytes {
    key::object(&prefix(), None, &ip.to_string())
}

/// Writes the object for a ClusterIP of the Service `NAMESPACE/NAME`.
pub(crate) fn put(ip: IpAddr, service: &str, now: Timestamp) -> Op {
    let (namespace, name) = service.split_once('/').unwrap_or_default();
    let family = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
    let object = Object::from_value(json!({
        "kind": "IPAddress", "apiVersion": "networking.k8s.io/v1",
        "metadata": {
            "name": ip, "uid": uuid::Uuid::new_v4().to_string(), "creationTimestamp": rfc3339(now),
            "labels": {"ipaddress.kubernetes.io/ip-family": family, MANAGED_BY: ALLOCATOR},
        },
        "spec": {"parentRef": {"resource": "services", "namespace": namespace, "name": name}},
    }));
    Op::put(
        store_key(ip),
        Encoded::encode(&object.unwrap_or_default()).stored(),
    )
}

/// The Service `NAMESPACE/NAME` of an object that [`put`] wrote.
pub(crate) fn service(object: &Object) -> Option<String> {
    let (namespace, name) = (parent(object, "namespace")?, parent(object, "name")?);
    (object.label(MANAGED_BY) == Some(ALLOCATOR)).then(|| format!("{namespace}/{name}"))
}

fn parent<'a>(object: &'a Object, field: &str) -> Option<&'a str> {
    object.str_at(&["spec", "parentRef", field])
}

struct IpAddressStrategy;

impl Strategy for IpAddressStrategy {
    fn validate_name(&self, name: &str, _: bool) -> Vec<String> {
        match name
            .parse::<IpAddr>()
            .map(|ip| ip.to_canonical().to_string())
        {
            Ok(ip) if ip != name => vec![format!("must be in canonical form ({ip:?})")],
            _ => ip_address(name),
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        let path = Path::new("spec.parentRef");
        let parent = new.pointer("/spec/parentRef");
        if let Change::Update(old) = change {
            immutable(errors, &path, &parent, &old.pointer("/spec/parentRef"));
        }
        let Some(parent) = parent else {
            return errors.push(FieldError::required(&path, ""));
        };
        if !text(parent, "/group").is_empty() {
            reference::optional(parent, "group", names::dns1123_subdomain, &path, errors);
        }
        reference::required(parent, "resource", names::path_segment, &path, errors);
        reference::required(parent, "name", names::path_segment, &path, errors);
        reference::optional(parent, "namespace", names::path_segment, &path, errors);
    }

    /// A Service's claim decides who has an address, also if its IPAddress is missing.
    fn allocate(
        &self,
        storage: &Storage,
        new: &mut Object,
        old: Option<&Object>,
    ) -> Result<Effects, Status> {
        let mut effects = Effects::default();
        if old.is_none() {
            let name = new.name().unwrap_or_default();
            let claim = key::service_ip(name.parse().map_err(Status::internal_error)?);
            if storage.store().get(&claim).map_err(store_failed)?.is_some() {
                return Err(Status::already_exists(
                    &GroupResource::new(GROUP, PLURAL),
                    name,
                ));
            }
            effects.compares.push(Compare::absent(claim));
        }
        Ok(effects)
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("ParentRef", "string", "Object that uses the address.").with(parent_ref),
];

fn parent_ref(object: &Object) -> Value {
    let mut reference = String::new();
    for (separator, field) in [
        ("", "resource"),
        (".", "group"),
        ("/", "namespace"),
        ("/", "name"),
    ] {
        if let Some(part) = parent(object, field) {
            reference.extend([separator, part]);
        }
    }
    reference.into()
}
