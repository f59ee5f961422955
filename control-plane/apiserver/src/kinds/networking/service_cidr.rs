//! The ServiceCIDR kind, and which of the objects are ready.

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Strategy};
use pintle_api::storage::key;
use pintle_api::storage::persist::Storage;
use pintle_api::table::format::object_list;
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::service_cidr::DEFAULT;
use pintle_kube_types::validation::{immutable, invalid_each};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, Status};
use pintle_store::Compare;
use serde_json::{Value, json};

use crate::admission::service_addresses::{GROUP, PLURAL, parsed};

pub(crate) fn resource() -> Resource {
    Resource::of::<ServiceCIDR>(ServiceCidrStrategy, TABLE).with_status()
}

struct ServiceCidrStrategy;

impl Strategy for ServiceCidrStrategy {
    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        let path = Path::new("spec.cidrs");
        let new = cidrs(new);
        if let Change::Update(old) = change {
            // A second IP family may be appended.
            let old = cidrs(old);
            if new.len() < old.len() {
                return immutable(errors, &path, &new, &old);
            }
            for (index, (new, old)) in new.iter().zip(&old).enumerate() {
                immutable(errors, &path.index(index), new, old);
            }
        }
        if new.is_empty() {
            errors.push(FieldError::required(&path, "at least one CIDR required"));
        } else if new.len() > 2 {
            return errors.push(FieldError::invalid(
                &path,
                json!({"CIDRs": new}),
                "may only hold up to 2 values",
            ));
        }
        for (index, cidr) in new.iter().enumerate() {
            invalid_each(errors, &path.index(index), cidr, canonical(cidr));
        }
        if errors.is_empty()
            && matches!(new[..], [first, second] if first.contains(':') == second.contains(':'))
        {
            errors.push(FieldError::invalid(&path, &new, "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64"));
        }
    }
}

/// The added CIDRs from which ClusterIPs may be allocated, each with the condition that its object is unchanged. So no Service
/// gets an address after a deletion has begun. As in Kubernetes, an object is ready until a condition says otherwise.
pub(crate) fn ready(storage: &Storage) -> Result<Vec<(IpNet, Compare)>, Status> {
    let prefix = key::resource(GROUP, PLURAL);
    let mut ready = Vec::new();
    for entry in storage.hub().resource(&prefix).snapshot(&prefix).entries {
        if entry.object_key() == DEFAULT {
            continue;
        }
        // The watch cache may lag, and the condition would then fail.
        let Some(current) = storage.read(entry.store_key())? else {
            continue;
        };
        let object = current.object()?;

        if object.pointer("/metadata/deletionTimestamp").is_none()
            && object.condition("Ready").is_none_or(Value::is_true)
        {
            for cidr in parsed(&object) {
                let unchanged = Compare::mod_revision(current.key.clone(), current.revision);
                ready.push((cidr, unchanged));
            }
        }
    }
    Ok(ready)
}

fn cidrs(object: &Object) -> Vec<&str> {
    object_list(object, "/spec/cidrs")
        .iter()
        .filter_map(Value::as_str)
        .collect()
}

fn canonical(text: &str) -> Vec<String> {
    vec![match text.parse::<IpNet>() {
        Err(_) => "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)".to_owned(),
        Ok(cidr) if cidr != cidr.trunc() => {
            "must not have bits set beyond the prefix length".to_owned()
        }
        Ok(cidr) if cidr.to_string() != text => format!("must be in canonical form (\"{cidr}\")"),
        Ok(_) => return Vec::new(),
    }]
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("CIDRs", "string", "CIDRs of ClusterIPs.").with(|it| cidrs(it).join(",").into()),
    AGE,
];
