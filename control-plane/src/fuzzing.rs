//! What the fuzz targets call: one function per kind of thing that clients and nodes send.
//!
//! Watches and changes nothing. Each takes any bytes and panics where a server must not: on a
//! panic of its own, or when what it accepted does not hold together. The targets are in `fuzz/`;
//! the unit test below calls the same functions with the corpus kept there. The store has its own.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use pintle_api::registry::Resource;
use pintle_api::registry::strategy::Change;
pub use pintle_cel::fuzzing::expression as cel;
pub use pintle_etcd::fuzzing::etcd;
use pintle_kube_types::object::Object;
use pintle_kube_types::patch::apply::{self, Write};
use pintle_kube_types::patch::{json as json_patch, merge, strategic};
use pintle_kube_types::quantity::Quantity;
use pintle_kube_types::selector::{FieldSelector, LabelSelector};
use pintle_kube_types::{json, schema};
use pintle_proto::node::{JoinRequest, JoinServerRequest, RenewRequest};
use pintle_proto::token::split_credential;
use pintle_session::version_skew;
pub use pintle_structural::fuzzing::schema;
use prost::Message as _;
use rcgen::CertificateSigningRequestParams;

use crate::cidr::ClusterCidr;
use crate::config::is_dns_subdomain;

static KINDS: LazyLock<Vec<Arc<Resource>>> =
    LazyLock::new(|| pintle_apiserver::registry().resources().cloned().collect());

/// Bodies and queries of the Kubernetes API: objects of any kind, patches of them, selectors. The
/// first byte picks a kind; a zero byte ends the object and begins a patch.
pub fn kubernetes(input: &[u8]) {
    let Some((kind, body)) = input.split_first() else {
        return;
    };
    if let Ok(text) = std::str::from_utf8(body) {
        drop(LabelSelector::parse(text));
        drop(FieldSelector::parse(text));
        Quantity::parse(text).ok();
    }
    let resource = &KINDS[usize::from(*kind) % KINDS.len()];
    let mut parts = body.splitn(2, |byte| *byte == 0);
    let Some(Ok((mut value, _))) = parts.next().map(json::parse) else {
        return;
    };
    let schema = resource.schema.get();
    drop(schema::check(schema, &value));
    schema::normalise(schema, &mut value);
    let Some(mut object) = Object::from_value(value) else {
        return;
    };
    object.set_gvk(&resource.gvk());
    resource.apply_defaults(&mut object);
    drop(resource.validate(&object, Change::Create));
    if let Some(patch) = parts.next() {
        patched(resource, &object, patch);
    }
}

fn patched(resource: &Resource, object: &Object, patch: &[u8]) {
    let schema = resource.schema.get();
    let value = object.to_value();
    drop(json_patch::apply_json_patch(&value, patch));
    let Ok((patch, _)) = json::parse(patch) else {
        return;
    };
    drop(merge::merge_patch(&value, &patch));
    if let Ok(new) = strategic::strategic_merge(&value, &patch, schema)
        && let Some(new) = Object::from_value(new)
    {
        drop(resource.validate(&new, Change::Update(object)));
        drop(resource.validate(&new, Change::Status(object)));
    }
    if let Some(config) = Object::from_value(patch) {
        let write = Write {
            manager: "fuzz",
            api_version: config.api_version(),
            subresource: "",
            ignored: &[],
            time: "2026-01-01T00:00:00Z",
        };
        drop(apply::apply(Some(object), &config, schema, &write, true));
        drop(apply::apply(None, &config, schema, &write, false));
    }
}

/// Where no server may be: a range of either family, as the cluster's settings have them.
const PODS: &str = "10.244.0.0/16,fd00:10:244::/56";

/// A message from another machine: the first byte says whether it asks to join as a node (0) or as
/// a server (2), for a new certificate (3), or has a session.
pub fn nodes(input: &[u8]) {
    match input.split_first() {
        Some((0, body)) => {
            if let Ok(request) = JoinRequest::decode(body) {
                introduced(&request.token, &request.node_name, &request.agent_version);
                CertificateSigningRequestParams::from_pem(&request.csr_pem).ok();
            }
        }
        Some((2, body)) => {
            if let Ok(request) = JoinServerRequest::decode(body) {
                introduced(&request.token, &request.node_name, &request.version);
                let address = request.raft_address.parse::<SocketAddr>();
                if let (Ok(address), Ok(pods)) = (address, PODS.parse::<ClusterCidr>()) {
                    pods.contains(address.ip());
                }
            }
        }
        Some((3, body)) => {
            if let Ok(request) = RenewRequest::decode(body) {
                CertificateSigningRequestParams::from_pem(&request.csr_pem).ok();
            }
        }
        Some((_, body)) => pintle_session::fuzzing::agent_message(body),
        None => {}
    }
}

/// What every machine says of itself when it joins.
fn introduced(token: &str, node: &str, version: &str) {
    split_credential(token);
    is_dns_subdomain(node);
    version_skew::check(version).ok();
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Everything in `fuzz/corpus`: seeds, and every input that was a finding once.
    #[test]
    fn the_corpus_finds_nothing() {
        let fuzz = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz");
        for target in std::fs::read_dir(fuzz.join("targets")).unwrap() {
            let target = target.unwrap().path();
            let name = target.file_stem().unwrap().to_str().unwrap();
            let attempt: fn(&[u8]) = match name {
                "cel" => cel,
                "etcd" => etcd,
                "kubernetes" => kubernetes,
                "nodes" => nodes,
                "schema" => schema,
                _ => panic!("{name} is a new target, whose corpus is to be tried here"),
            };
            let mut inputs = 0;
            for file in std::fs::read_dir(fuzz.join("corpus").join(name)).unwrap() {
                attempt(&std::fs::read(file.unwrap().path()).unwrap());
                inputs += 1;
            }
            assert!(inputs > 0, "{name} has a corpus");
        }
    }
}
