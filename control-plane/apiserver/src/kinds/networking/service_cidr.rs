//! The ServiceCIDR kind. Admission accepts only CIDRs within `--service-cidr`, so each is ready at once.

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use pintle_api::clock::rfc3339;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy};
use pintle_api::table::format::object_list;
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::validation::{immutable, invalid_each};
use pintle_kube_types::{ErrorList, FieldError, Object, Path};
use serde_json::{Value, json};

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

    fn prepare_create(&self, object: &mut Object, caller: Caller<'_>) {
        let ready = json!({
            "type": "Ready", "status": "True", "reason": "",
            "message": "Kubernetes Service CIDR is ready", "lastTransitionTime": rfc3339(caller.now),
        });
        object.set_path(&["status"], json!({"conditions": [ready]}));
    }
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
