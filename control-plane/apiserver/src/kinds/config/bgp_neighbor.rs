//! The BGPNeighbor kind of `config.pintle.io`, which has no protobuf encoding.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use k8s_openapi::ClusterResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::{Caller, Change, Strategy};
use pintle_api::table::format::{NONE, object_number, or};
use pintle_api::table::{AGE, NAME, PrinterColumn, column, wide};
use pintle_kube_codec::Codec as _;
use pintle_kube_types::bgp::{self, Community};
use pintle_kube_types::defaults::default_absent;
use pintle_kube_types::lookup::{at, items, text};
use pintle_kube_types::object::object_entry;
use pintle_kube_types::schema::Defined;
use pintle_kube_types::validation::{self, invalid_each, meta, one_of, required_name};
use pintle_kube_types::{ErrorList, FieldError, Object, Path, cidr, cluster_config, names};
use serde_json::{Map, Value, json};

use super::schema::{integer, list, object, string};

/// Of rules, and of the CIDRs and of the communities of all rules together. A route has the communities of every rule
/// that matches it, and must fit in one message.
const MAX_ITEMS: usize = 128;
/// RFC 6793 reserves it as a placeholder for four-octet numbers.
const AS_TRANS: i64 = 23_456;

pub(crate) fn resource() -> Resource {
    Resource::of::<BgpNeighbor>(BgpNeighbor, TABLE)
        .with_generation()
        .with_status()
}

struct BgpNeighbor;

impl k8s_openapi::Resource for BgpNeighbor {
    const API_VERSION: &'static str = "config.pintle.io/v1alpha1";
    const GROUP: &'static str = cluster_config::GROUP;
    const KIND: &'static str = bgp::KIND;
    const VERSION: &'static str = cluster_config::VERSION;
    const URL_PATH_SEGMENT: &'static str = bgp::PLURAL;
    type Scope = ClusterResourceScope;
}

impl Defined for BgpNeighbor {
    const NAME: &'static str = "io.pintle.config.v1alpha1.BGPNeighbor";

    fn definition() -> Value {
        let strings = |about: &str| list(about, &json!({"type": "string"}));
        let rule = json!({
            "type": string("LoadBalancer, APIAddress or PodCIDR."),
            "cidrs": strings("For LoadBalancer and PodCIDR: only routes within these CIDRs or ranges FIRST-LAST. For LoadBalancer, defaults to the cluster's loadBalancerRanges and loadBalancerPools."),
            "communities": strings("Standard (A:B) or large (A:B:C) communities, no-export or no-advertise."),
            "localPreference": integer("LOCAL_PREF, for iBGP only. Defaults to 100."),
        });
        let spec = json!({
            "address": string("The router's IPv4 or IPv6 address. Required."),
            "port": integer("Its TCP port. Defaults to 179."),
            "peerASN": integer("The router's AS number. Required."),
            "localASN": integer("The nodes' AS number; equal to peerASN for iBGP. Required."),
            "nodeSelector": {"$ref": "#/components/schemas/io.k8s.apimachinery.pkg.apis.meta.v1.LabelSelector"},
            "passwordSecret": string("A Secret in kube-system, with the TCP MD5 password under the key password."),
            "holdTimeSeconds": integer("The hold time that nodes propose. Defaults to 9."),
            "restartTimeSeconds": integer("How long the router keeps the routes of a stopped agent; 0 disables graceful restart. Defaults to 120."),
            "announce": list("The routes. Defaults to LoadBalancer and APIAddress.", &object("Routes of one type, and their attributes.", &rule)),
        });
        let failure =
            json!({"node": string("The node's name."), "message": string("Its error or warning.")});
        let status = json!({
            "nodes": integer("The number of selected nodes."),
            "established": integer("Those that are Ready and report an established session."),
            "failures": list("The first ten sessions with an error or a warning.", &object("One session.", &failure)),
        });
        object(
            "BGPNeighbor is a router to which nodes announce routes.",
            &json!({
                "apiVersion": string("The versioned schema of this object."),
                "kind": string("The REST resource that this object represents."),
                "metadata": ObjectMeta::reference(),
                "spec": object("The router and its routes. nodeSelector selects the nodes that connect, and defaults to all.", &spec),
                "status": object("The nodes' sessions. Read-only.", &status),
            }),
        )
    }
}

impl Strategy for BgpNeighbor {
    fn defaults(&self, root: &mut Map<String, Value>) {
        let spec = object_entry(root, "spec");
        object_entry(spec, "nodeSelector");
        default_absent(spec, "port", 179);
        default_absent(spec, "holdTimeSeconds", 9);
        default_absent(spec, "restartTimeSeconds", 120);
        default_absent(
            spec,
            "announce",
            json!([{"type": "LoadBalancer"}, {"type": "APIAddress"}]),
        );
        let rules = spec.get_mut("announce").and_then(Value::as_array_mut);
        for rule in rules.into_iter().flatten() {
            super::ranges::expand(rule.get_mut("cidrs"));
        }
    }

    fn validate(&self, new: &Object, change: Change<'_>, errors: &mut ErrorList) {
        if let Change::Status(_) = change {
            return;
        }
        let (spec, path) = (at(new, "/spec"), Path::new("spec"));
        required_name(
            errors,
            &path.child("address"),
            text(&spec["address"]),
            router_address,
        );
        for field in ["peerASN", "localASN"] {
            within(errors, &path.child(field), &spec[field], 1..=0xffff_fffe);
            if spec[field] == AS_TRANS {
                errors.push(FieldError::invalid(
                    &path.child(field),
                    AS_TRANS,
                    "is reserved as AS_TRANS",
                ));
            }
        }
        for (field, range) in [
            ("port", 1..=65_535),
            ("holdTimeSeconds", 3..=65_535),
            ("restartTimeSeconds", 0..=4095),
        ] {
            within(errors, &path.child(field), &spec[field], range);
        }
        if let Ok(selector) = LabelSelector::from_json_value(&spec["nodeSelector"]) {
            meta::label_selector(&selector, &path.child("nodeSelector"), errors);
        }
        if let Some(name) = spec["passwordSecret"].as_str() {
            invalid_each(
                errors,
                &path.child("passwordSecret"),
                name,
                names::dns1123_subdomain(name),
            );
        }
        let (rules, path) = (items(&spec["announce"]), path.child("announce"));
        let total = |field: &str| {
            rules
                .iter()
                .map(|it| items(&it[field]).len())
                .sum::<usize>()
        };
        if rules.len().max(total("cidrs")).max(total("communities")) > MAX_ITEMS {
            let why = format!(
                "must have at most {MAX_ITEMS} entries, and in all as many cidrs and as many communities"
            );
            errors.push(FieldError::invalid_omitted(&path, why));
            return;
        }
        for (index, rule) in rules.iter().enumerate() {
            validate_rule(
                rule,
                spec["peerASN"] == spec["localASN"],
                &path.index(index),
                errors,
            );
        }
    }

    fn prepare_create(&self, object: &mut Object, _: Caller<'_>) {
        object.set_path(&["status"], json!({}));
    }
}

fn router_address(text: &str) -> Vec<String> {
    match text.parse::<IpAddr>() {
        Ok(ip) if ip == Ipv4Addr::BROADCAST || cidr::unroutable(ip.into()).is_some() => {
            vec!["must be a unicast address, and neither loopback nor IPv6 link-local".to_owned()]
        }
        _ => validation::ip_address(text),
    }
}

fn within(errors: &mut ErrorList, path: &Path, value: &Value, range: RangeInclusive<i64>) {
    if value.is_null() {
        errors.push(FieldError::required(path, ""));
    } else if !value.as_i64().is_some_and(|it| range.contains(&it)) {
        let why = format!(
            "must be between {} and {}, inclusive",
            range.start(),
            range.end()
        );
        errors.push(FieldError::invalid(path, value, why));
    }
}

fn validate_rule(rule: &Value, is_internal: bool, path: &Path, errors: &mut ErrorList) {
    one_of(
        errors,
        &path.child("type"),
        rule["type"].as_str(),
        &["APIAddress", "LoadBalancer", "PodCIDR"],
    );
    let cidrs = items(&rule["cidrs"]);
    if !cidrs.is_empty() && rule["type"] == "APIAddress" {
        errors.push(FieldError::forbidden(
            &path.child("cidrs"),
            "requires type LoadBalancer or PodCIDR",
        ));
    }
    for (index, cidr) in cidrs.iter().enumerate() {
        invalid_each(
            errors,
            &path.child("cidrs").index(index),
            cidr,
            validation::cidr(text(cidr)),
        );
    }
    for (index, community) in items(&rule["communities"]).iter().enumerate() {
        if Community::parse(text(community)).is_none() {
            let why = "expected A:B with 16-bit numbers, A:B:C with 32-bit numbers, no-export or no-advertise";
            errors.push(FieldError::invalid(
                &path.child("communities").index(index),
                community,
                why,
            ));
        }
    }
    let path = path.child("localPreference");
    match &rule["localPreference"] {
        Value::Null => {}
        value if is_internal => within(errors, &path, value, 0..=0xffff_ffff),
        _ => errors.push(FieldError::forbidden(
            &path,
            "requires iBGP: localASN must equal peerASN",
        )),
    }
}

static TABLE: &[PrinterColumn] = &[
    NAME,
    column("Address", "string", "The router's address.").text("/spec/address"),
    column("Peer-ASN", "integer", "The router's AS number.").number("/spec/peerASN"),
    column("Local-ASN", "integer", "The nodes' AS number.").number("/spec/localASN"),
    column("Established", "string", "Sessions, of the selected nodes.").with(established),
    AGE,
    wide("Node-Selector", "string", "The nodes that connect.").selector("/spec/nodeSelector"),
    wide("Failure", "string", "The first session's error or warning.").with(first_failure),
];

fn established(object: &Object) -> Value {
    let number = |pointer: &str| object_number(object, pointer);
    format!(
        "{}/{}",
        number("/status/established"),
        number("/status/nodes")
    )
    .into()
}

fn first_failure(object: &Object) -> Value {
    let failure = items(at(object, "/status/failures")).first();
    let failure = failure.map(|it| format!("{}: {}", text(&it["node"]), text(&it["message"])));
    or(&failure.unwrap_or_default(), NONE).into()
}
