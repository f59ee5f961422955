//! The Service kind.

use k8s_openapi::api::core::v1::Service;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy};
use pintle_api::storage::persist::{Effects, Storage};
use pintle_api::table::format::{NONE, object_list, object_text, or, text};
use pintle_api::table::{AGE, NAME, PrinterColumn, column, wide};
use pintle_kube_types::defaults::{
    default, default_absent, each, is_unset, is_zero, object_at, str_of,
};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::validation::meta;
use pintle_kube_types::{ErrorList, Object, Status, names};
use serde_json::{Map, Value, json};

use crate::kinds::core::service::allocation::Pools;
use crate::kinds::warnings;

pub(crate) mod allocation;
mod kube_dns;
pub(crate) mod validation;

pub(crate) fn resource(pools: Pools) -> Resource {
    Resource::of::<Service>(ServiceStrategy(pools), TABLE)
        .short_name("svc")
        .category("all")
        .returns_deleted()
        .with_status()
        .with(super::proxy::to_service())
        .field("spec.clusterIP")
        .field("spec.type")
}

struct ServiceStrategy(Pools);

impl Strategy for ServiceStrategy {
    fn defaults(&self, root: &mut Map<String, Value>) {
        // Typed Rust clients need a time. Go's zero time is what a Go client reads for null.
        for condition in object_at(root, "status")
            .into_iter()
            .flat_map(|it| each(it, "conditions"))
        {
            default_absent(condition, "lastTransitionTime", "0001-01-01T00:00:00Z");
        }
        let spec = object_entry(root, "spec");
        default(spec, "sessionAffinity", "None");
        match str_of(spec, "sessionAffinity") {
            "None" => {
                spec.remove("sessionAffinityConfig");
            }
            "ClientIP" => {
                let config = object_entry(object_entry(spec, "sessionAffinityConfig"), "clientIP");
                default(config, "timeoutSeconds", 10_800);
            }
            _ => {}
        }
        default(spec, "type", "ClusterIP");
        for port in each(spec, "ports") {
            default(port, "protocol", "TCP");
            let target_unset = is_zero(port, "targetPort");
            if target_unset && let Some(number) = port.get("port").cloned() {
                port.insert("targetPort".to_owned(), number);
            }
        }
        let kind = str_of(spec, "type").to_owned();
        if is_external(spec) {
            default(spec, "externalTrafficPolicy", "Cluster");
        }
        if kind == "NodePort" || kind == "LoadBalancer" || kind == "ClusterIP" {
            default_absent(spec, "internalTrafficPolicy", "Cluster");
        }
        if kind == "LoadBalancer" {
            default(spec, "allocateLoadBalancerNodePorts", true);
            if let Some(status) = object_at(root, "status")
                && let Some(balancer) = object_at(status, "loadBalancer")
            {
                for ingress in each(balancer, "ingress") {
                    if !is_unset(ingress, "ip") {
                        default_absent(ingress, "ipMode", "VIP");
                    }
                }
            }
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        validation::SERVICE.validate(new, change, errors);
        kube_dns::validate(new, change, errors);
    }

    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        meta::name_or_prefix(names::dns1123_label, name, prefix)
    }

    fn warnings(&self, object: &Object) -> Vec<String> {
        warnings::service(object)
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        object.set_path(&["status"], json!({"loadBalancer": {}}));
        kube_dns::prepare(object, None, self.0.ips.dns_address());
        allocation::prepare_create(object);
    }

    fn prepare_update(&self, new: &mut Object, old: &Object, _: Caller<'_>) {
        allocation::prepare_update(new, old);
        kube_dns::prepare(new, Some(old), self.0.ips.dns_address());
    }

    fn replaces_default(&self, storage: &Storage, new: &Object) -> Result<bool, Status> {
        let is_named = new.name() == Some(pintle_kube_types::cluster_dns::SERVICE);
        Ok(is_named && kube_dns::displaced_by(storage, new)?.is_some())
    }

    fn allocate(
        &self,
        storage: &Storage,
        new: &mut Object,
        old: Option<&Object>,
    ) -> Result<Effects, Status> {
        allocation::allocate(storage, self.0, new, old)
    }

    fn release(&self, object: &Object) -> Effects {
        allocation::release(object)
    }
}

/// Whether clients outside the cluster can reach a Service with this spec.
fn is_external(spec: &Map<String, Value>) -> bool {
    match str_of(spec, "type") {
        "NodePort" | "LoadBalancer" => true,
        kind => kind == "ClusterIP" && spec.contains_key("externalIPs"),
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Type", "string", "How the Service is exposed.").text("/spec/type"),
    column("Cluster-IP", "string", "ClusterIP of the Service.").with(cluster_ip_cell),
    column(
        "External-IP",
        "string",
        "External addresses of the Service.",
    )
    .with(|it| external_ip(it).into()),
    column(
        "Port(s)",
        "string",
        "Its ports, with NodePorts after a colon.",
    )
    .with(|it| or(&ports(it), NONE).into()),
    AGE,
    wide("Selector", "string", "Label selector of the Service.").labels("/spec/selector"),
];

fn cluster_ip_cell(object: &Object) -> Value {
    let cluster_ip = object_list(object, "/spec/clusterIPs")
        .first()
        .and_then(Value::as_str)
        .unwrap_or_else(|| object_text(object, "/spec/clusterIP"));
    or(cluster_ip, NONE).into()
}

fn external_ip(object: &Object) -> String {
    let external: Vec<&str> = object_list(object, "/spec/externalIPs")
        .iter()
        .filter_map(Value::as_str)
        .collect();
    match object_text(object, "/spec/type") {
        "ClusterIP" | "NodePort" => or(&external.join(","), NONE).to_owned(),
        "LoadBalancer" => {
            let mut all: Vec<&str> = object_list(object, "/status/loadBalancer/ingress")
                .iter()
                .map(|ingress| or(text(ingress, "/ip"), text(ingress, "/hostname")))
                .filter(|address| !address.is_empty())
                .collect();
            all.extend(external);
            or(&all.join(","), "<pending>").to_owned()
        }
        "ExternalName" => object_text(object, "/spec/externalName").to_owned(),
        _ => "<unknown>".to_owned(),
    }
}

fn ports(object: &Object) -> String {
    let shown: Vec<String> = object_list(object, "/spec/ports")
        .iter()
        .map(|port| {
            let number = |field: &str| port.get(field).and_then(Value::as_i64).unwrap_or_default();
            let protocol = or(text(port, "/protocol"), "TCP");
            match number("nodePort") {
                0 => format!("{}/{protocol}", number("port")),
                node_port => format!("{}:{node_port}/{protocol}", number("port")),
            }
        })
        .collect();
    shown.join(",")
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use pintle_api::table::Table as _;

    use super::*;

    fn object(value: Value) -> Object {
        Object::from_value(value).unwrap()
    }

    #[test]
    fn services_show_addresses_and_ports_by_type() {
        let shown = |spec: Value, status: Value| {
            let cells = TABLE.cells(
                &object(json!({"metadata": {"name": "s"}, "spec": spec, "status": status})),
                Timestamp::UNIX_EPOCH,
            );
            let cells: Vec<&str> = cells.iter().map(|c| c.as_str().unwrap()).collect();
            format!("{} | {}", cells[1..5].join(" "), cells[6])
        };
        assert_eq!(
            shown(
                json!({"type": "ClusterIP", "clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7"],
                    "selector": {"b": "2", "a": "1"},
                    "ports": [{"port": 80, "protocol": "TCP"}, {"port": 53, "protocol": "UDP"}]}),
                json!({})
            ),
            "ClusterIP 10.96.0.7 <none> 80/TCP,53/UDP | a=1,b=2"
        );
        assert_eq!(
            shown(
                json!({"type": "LoadBalancer", "clusterIP": "10.96.0.8",
                    "ports": [{"port": 80, "nodePort": 30080, "protocol": "TCP"}]}),
                json!({})
            ),
            "LoadBalancer 10.96.0.8 <pending> 80:30080/TCP | <none>"
        );
        assert_eq!(
            shown(
                json!({"type": "ExternalName", "externalName": "db.example"}),
                json!({})
            ),
            "ExternalName <none> db.example <none> | <none>"
        );
    }
}
