//! The Endpoints kind.

use k8s_openapi::api::core::v1::Endpoints;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Change, Rules, Strategy};
use pintle_api::table::format::{NONE, first_three, object_list, text};
use pintle_api::table::{AGE, NAME, PrinterColumn, column};
use pintle_kube_types::defaults::{default, each};
use pintle_kube_types::lookup::items;
use pintle_kube_types::validation::{endpoint_ip, invalid_each, ip_address, one_of};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, names};
use serde_json::{Map, Value};

use crate::kinds::core::service::validation::PROTOCOLS;

pub(crate) fn resource() -> Resource {
    Resource::of::<Endpoints>(EndpointsStrategy, TABLE)
        .short_name("ep")
        .deprecated("v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice")
        .create_on_update()
}

struct EndpointsStrategy;

impl Strategy for EndpointsStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        for subset in each(root, "subsets") {
            for port in each(subset, "ports") {
                default(port, "protocol", "TCP");
            }
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        RULES.validate(new, change, errors);
    }
}

const RULES: Rules<Endpoints> = Rules {
    create: |new, errors| endpoints(new, errors),
    update: |new, _, errors| endpoints(new, errors),
    status: |_, _, _| {},
};

/// The rule for the addresses of an Endpoints or EndpointSlice. Only the API server's own may be loopback
/// addresses, because it listens there by default.
pub(crate) fn address_rule(metadata: &ObjectMeta) -> fn(&str) -> Vec<String> {
    match (metadata.namespace.as_deref(), metadata.name.as_deref()) {
        (Some("default"), Some("kubernetes")) => ip_address,
        _ => endpoint_ip,
    }
}

fn endpoints(endpoints: &Endpoints, errors: &mut ErrorList) {
    let address_rule = address_rule(&endpoints.metadata);
    for (i, subset) in endpoints.subsets.iter().flatten().enumerate() {
        let path = Path::new("subsets").index(i);
        let ready = subset.addresses.as_deref().unwrap_or_default();
        let not_ready = subset.not_ready_addresses.as_deref().unwrap_or_default();
        if ready.is_empty() && not_ready.is_empty() {
            errors.push(FieldError::required(
                &path,
                "must specify `addresses` or `notReadyAddresses`",
            ));
        }
        for (field, addresses) in [("addresses", ready), ("notReadyAddresses", not_ready)] {
            for (j, address) in addresses.iter().enumerate() {
                let path = path.child(field).index(j);
                invalid_each(
                    errors,
                    &path.child("ip"),
                    &address.ip,
                    address_rule(&address.ip),
                );
                if let Some(node) = &address.node_name {
                    let messages = names::dns1123_subdomain(node);
                    invalid_each(errors, &path.child("nodeName"), node, messages);
                }
                if let Some(host) = address.hostname.as_deref().filter(|h| !h.is_empty()) {
                    let messages = names::dns1123_label(host);
                    invalid_each(errors, &path.child("hostname"), host, messages);
                }
            }
        }
        let ports = subset.ports.as_deref().unwrap_or_default();
        for (j, port) in ports.iter().enumerate() {
            let path = path.child("ports").index(j);
            match port.name.as_deref().unwrap_or("") {
                "" if ports.len() > 1 => {
                    errors.push(FieldError::required(&path.child("name"), ""));
                }
                "" => {}
                name => {
                    let messages = names::dns1123_label(name);
                    invalid_each(errors, &path.child("name"), name, messages);
                }
            }
            invalid_each(
                errors,
                &path.child("port"),
                port.port,
                names::port_number(port.port.into()),
            );
            one_of(
                errors,
                &path.child("protocol"),
                port.protocol.as_deref(),
                PROTOCOLS,
            );
            if let Some(protocol) = &port.app_protocol {
                let messages = names::qualified_name(protocol);
                invalid_each(errors, &path.child("appProtocol"), protocol, messages);
            }
        }
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column(
        "Endpoints",
        "string",
        "Addresses and ports of the ready pods.",
    )
    .with(endpoints_cell),
    AGE,
];

fn endpoints_cell(object: &Object) -> Value {
    let mut all = Vec::new();
    for subset in object_list(object, "/subsets") {
        let list = |field: &str| items(&subset[field]);
        let addresses = || list("addresses").iter().map(|address| text(address, "/ip"));
        if list("ports").is_empty() {
            all.extend(addresses().map(str::to_owned));
        }
        for port in list("ports") {
            let port = port.get("port").and_then(Value::as_i64).unwrap_or_default();
            all.extend(addresses().map(|ip| host_port(ip, port)));
        }
    }
    first_three(&all, NONE).into()
}

fn host_port(ip: &str, port: i64) -> String {
    if ip.contains(':') {
        format!("[{ip}]:{port}")
    } else {
        format!("{ip}:{port}")
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use pintle_api::table::Table as _;

    use super::*;
    use serde_json::json;

    fn object(value: Value) -> Object {
        Object::from_value(value).unwrap()
    }

    #[test]
    fn endpoints_are_addresses_with_ports() {
        let endpoints_object = object(json!({"metadata": {"name": "e"}, "subsets": [
            {"addresses": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}],
             "ports": [{"port": 80}, {"port": 443}]}]}));
        assert_eq!(
            TABLE.cells(&endpoints_object, Timestamp::UNIX_EPOCH)[1],
            "10.0.0.1:80,10.0.0.2:80,10.0.0.1:443 + 1 more..."
        );
        let slice = object(json!({"metadata": {"name": "e"}, "addressType": "IPv4",
            "ports": [{"port": 80}], "endpoints": [{"addresses": ["10.0.0.1"]}]}));
        let slices = crate::kinds::discovery::endpoint_slice::resource().table;
        let cells = slices.cells(&slice, Timestamp::UNIX_EPOCH);
        assert_eq!(cells[1..4], [json!("IPv4"), json!("80"), json!("10.0.0.1")]);
        let empty = object(json!({"metadata": {"name": "e"}}));
        assert_eq!(slices.cells(&empty, Timestamp::UNIX_EPOCH)[3], "<unset>");
        assert_eq!(TABLE.cells(&empty, Timestamp::UNIX_EPOCH)[1], "<none>");
    }
}
