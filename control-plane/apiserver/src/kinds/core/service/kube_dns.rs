//! How the default `kube-dns` Service yields its name and its ClusterIP to a user's Service, how it returns, and which edits
//! of it are refused.

use std::net::IpAddr;

use pintle_api::registry::strategy::Change;
use pintle_api::storage::key;
use pintle_api::storage::persist::{Current, Storage};
use pintle_kube_types::cluster_dns::{NAMESPACE, PROXY, PROXY_LABEL, SERVICE};
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, Status};

const LABEL: [&str; 3] = ["metadata", "labels", PROXY_LABEL];

const CLUSTER_IP: [&str; 2] = ["spec", "clusterIP"];
const NO_ALIAS: &str = "kube-dns must keep the address of the pods' nameserver; to forward queries, set dns.upstreams or \
    dns.stubDomains";
const NO_PODS: &str = "kube-dns has no selector, and the nodes' own DNS servers serve only pods and nodes; to serve other \
    machines, run a DNS forwarder in a pod and expose that pod";

fn is_kube_dns(service: &Object) -> bool {
    service.namespace() == Some(NAMESPACE) && service.name() == Some(SERVICE)
}

fn is_default(service: &Object) -> bool {
    is_kube_dns(service) && service.str_at(&LABEL) == Some(PROXY)
}

fn service_type(service: &Object) -> &str {
    text(at(service, "/spec/type"))
}

fn selects(service: &Object) -> bool {
    entries(at(service, "/spec/selector")).next().is_some()
}

fn has_default_form(service: &Object) -> bool {
    !selects(service) && service_type(service) == "ClusterIP"
}

/// The default Service, if creating `new` removes it.
pub(super) fn displaced_by(storage: &Storage, new: &Object) -> Result<Option<Current>, Status> {
    if new.namespace() != Some(NAMESPACE) || is_default(new) {
        return Ok(None);
    }
    let key = key::object(&key::resource("", "services"), Some(NAMESPACE), SERVICE);
    let Some(current) = storage.read(&key)? else {
        return Ok(None);
    };
    let old = current.object()?;
    let wanted = new
        .get_path(&["spec", "clusterIPs"])
        .and_then(|it| it.as_array());
    let address = old.get_path(&["spec", "clusterIP"]);
    let collides =
        new.name() == Some(SERVICE) || wanted.into_iter().flatten().any(|it| Some(it) == address);
    Ok((collides && is_default(&old)).then_some(current))
}

/// With a selector it is the user's, and nodes load-balance it like any other. The edit that undoes this makes it the
/// default again, with the address `dns`.
pub(super) fn prepare(new: &mut Object, old: Option<&Object>, dns: Option<IpAddr>) {
    let Some(dns) = dns.filter(|_| is_kube_dns(new)).map(|it| it.to_string()) else {
        return;
    };
    if !has_default_form(new) {
        if is_default(new) {
            new.remove_path(&LABEL);
        }
        return;
    }
    let returns = old.is_some_and(|old| !has_default_form(old));
    if new.str_at(&CLUSTER_IP).is_none() && (returns || old.is_none() && is_default(new)) {
        new.set_path(&CLUSTER_IP, dns.as_str().into());
        new.set_path(&["spec", "clusterIPs"], [dns.as_str()].into());
    }
    if returns && new.str_at(&CLUSTER_IP) == Some(&dns) && new.str_at(&LABEL).is_none() {
        new.set_label(PROXY_LABEL, PROXY);
    }
}

/// The field that would have no effect, and why.
fn futile(service: &Object) -> Option<(&'static str, &'static str)> {
    match service_type(service) {
        _ if !is_kube_dns(service) => None,
        "ExternalName" => Some(("type", NO_ALIAS)),
        _ if selects(service) => None,
        "NodePort" | "LoadBalancer" => Some(("type", NO_PODS)),
        _ if !items(at(service, "/spec/externalIPs")).is_empty() => Some(("externalIPs", NO_PODS)),
        _ => None,
    }
}

/// An update is refused only for what it adds.
pub(super) fn validate(new: &Object, change: Change<'_>, errors: &mut ErrorList) {
    let stored = match change {
        Change::Create => None,
        Change::Update(old) | Change::Status(old) => futile(old),
    };
    if let Some((field, why)) = futile(new).filter(|it| Some(*it) != stored) {
        errors.push(FieldError::forbidden(&Path::new("spec").child(field), why));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn service(spec: &Value) -> Object {
        let metadata = json!({"namespace": NAMESPACE, "name": SERVICE});
        Object::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    #[test]
    fn a_stored_edit_that_is_refused_today_can_be_kept_and_undone() {
        for (stored, undone) in [
            (
                json!({"type": "NodePort", "clusterIP": "10.96.0.10"}),
                json!({"type": "ClusterIP", "clusterIP": "10.96.0.10"}),
            ),
            (
                json!({"type": "ExternalName"}),
                json!({"type": "ClusterIP"}),
            ),
        ] {
            let (old, mut new) = (service(&stored), service(&undone));
            let mut errors = ErrorList::new();
            validate(&old, Change::Update(&old), &mut errors);
            prepare(&mut new, Some(&old), "10.96.0.10".parse().ok());
            validate(&new, Change::Update(&old), &mut errors);
            assert!(errors.is_empty() && is_default(&new));
            assert_eq!(new.str_at(&CLUSTER_IP), Some("10.96.0.10"));
            validate(&old, Change::Create, &mut errors);
            assert_eq!(errors.len(), 1);
        }
    }

    #[test]
    fn a_default_that_is_created_without_an_address_gets_that_of_cluster_dns() {
        let mut new = service(&json!({"type": "ClusterIP"}));
        new.set_label(PROXY_LABEL, PROXY);
        prepare(&mut new, None, "10.96.0.10".parse().ok());
        assert_eq!(new.str_at(&CLUSTER_IP), Some("10.96.0.10"));
    }
}
