//! The addresses and ports of restored Services.
//!
//! A Service gets its own back while they are free. A copy in another namespace claims none of the original's.

use std::collections::BTreeSet;

use pintle_client::ListParams;
use pintle_kube_types::announce::ELECTED;
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::{ANNOUNCED_BY, GroupVersionResource as Gvr, Object, Status};
use serde_json::Value;

use super::Run;
use super::rules::remove_annotation;

/// Annotations that request a load balancer's address.
const REQUESTS: [&str; 4] = [
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
    "lbipam.cilium.io/ips",
    "io.cilium/lb-ipam-ips",
];

/// The ClusterIPs and NodePorts that are in use.
#[derive(Default)]
pub(super) struct Taken {
    addresses: BTreeSet<String>,
    ports: BTreeSet<u64>,
}

fn addresses(service: &Object) -> impl Iterator<Item = &str> {
    let all = items(at(service, "/spec/clusterIPs")).iter().map(text);
    all.filter(|it| *it != "None")
}

impl Taken {
    fn of(services: &[Object]) -> Self {
        let mut taken = Self::default();
        for service in services {
            let ports = items(at(service, "/spec/ports")).iter();
            let ports =
                (ports.map(|it| &it["nodePort"])).chain([at(service, "/spec/healthCheckNodePort")]);
            taken.ports.extend(ports.filter_map(Value::as_u64));
            taken
                .addresses
                .extend(addresses(service).map(str::to_owned));
        }
        taken
    }

    /// Removes what the Service cannot have, and returns what the user should know.
    fn release(&self, service: &mut Object, is_copy: bool) -> Vec<String> {
        let mut notes = Vec::new();
        let lost = addresses(service).find(|it| is_copy || self.addresses.contains(*it));
        if let Some(address) = lost {
            notes.push(format!("a new ClusterIP replaces {address}"));
            service.remove_path(&["spec", "clusterIP"]);
            service.remove_path(&["spec", "clusterIPs"]);
        }
        let mut release = |parent: &mut Value, field: &str| {
            if let Some(port) = parent[field].as_u64()
                && (is_copy || self.ports.contains(&port))
                && let Some(fields) = parent.as_object_mut()
            {
                notes.push(format!("a new NodePort replaces {port}"));
                fields.remove(field);
            }
        };
        if let Some(spec) = service.pointer_mut("/spec") {
            release(spec, "healthCheckNodePort");
            let ports = spec.get_mut("ports").and_then(Value::as_array_mut);
            for port in ports.into_iter().flatten() {
                release(port, "nodePort");
            }
        }
        if is_copy {
            let before = service.clone();
            service.remove_path(&["spec", "externalIPs"]);
            service.remove_path(&["spec", "loadBalancerIP"]);
            for key in REQUESTS {
                remove_annotation(service, key);
            }
            if *service != before {
                notes.push("without the external addresses of the original".to_owned());
            }
        }
        notes
    }
}

impl Run<'_> {
    pub(super) async fn adapt_service(
        &mut self,
        service: &mut Object,
    ) -> Result<Vec<String>, Status> {
        if self.taken.is_none() {
            let (gvr, all) = (Gvr::of("", "v1", "services"), ListParams::default());
            let (services, _) = self.server.client.dyn_list(&gvr, None, &all).await?;
            self.taken = Some(Taken::of(&services));
        }
        for key in [ANNOUNCED_BY, ELECTED, "pintle.io/allocated-for"] {
            remove_annotation(service, key);
        }
        let taken = self.taken.get_or_insert_default();
        let mut notes = taken.release(service, self.scope.is_renamed());
        if at(service, "/spec/type") == "LoadBalancer" {
            notes.push("its load balancer address is allocated again".to_owned());
        }
        Ok(notes)
    }
}
