//! Translates the address pools and BGP peers of MetalLB and Cilium.

use std::net::IpAddr;

use ipnet::IpNet;
use pintle_kube_types::lookup::{at, entries, items, text};
use pintle_kube_types::{Object, cidr};
use serde_json::{Value, json};

use crate::inventory::Inventory;
use crate::keys::UNKNOWN;
use crate::object::{self, kind, name, pruned, selects, subject, unknown_field};
use crate::report::{Outcome, Sheet, append};

pub(crate) const POOLS: &str = "loadBalancerPools";
/// The Secret that a translated neighbor with a password names.
const PASSWORD: &str = "bgp";

/// The fields that [`pool`] reads.
const POOL_FIELDS: [&str; 9] = [
    "addresses",
    "autoAssign",
    "avoidBuggyIPs",
    "serviceAllocation",
    "allowFirstLastIPs",
    "blocks",
    "cidrs",
    "serviceSelector",
    "disabled",
];

/// The CIDRs of an entry of a pool.
pub(crate) fn networks(entry: &str) -> Option<Vec<IpNet>> {
    let whole = entry.parse::<IpNet>().ok().map(|it| vec![it.trunc()]);
    whole.or_else(|| cidr::parse_range(entry))
}

fn normalized(entry: &str) -> String {
    entry
        .parse::<IpNet>()
        .map_or_else(|_| entry.replace(' ', ""), |it| it.trunc().to_string())
}

fn cilium_block(block: &Value, has_ends: bool) -> String {
    let (start, whole) = (text(&block["start"]), text(&block["cidr"]));
    if whole.is_empty() {
        return format!("{start}-{}", block["stop"].as_str().unwrap_or(start));
    }
    let inner = || {
        let net = whole.parse::<IpNet>().ok()?.trunc();
        let last = cidr::size(net)
            .checked_sub(2)
            .filter(|it| !has_ends && *it > 0)?;
        Some(format!("{}-{}", cidr::nth(net, 1)?, cidr::nth(net, last)?))
    };
    inner().unwrap_or_else(|| normalized(whole))
}

fn pool(source: &Object) -> Value {
    let spec = at(source, "/spec");
    if source.kind() == "IPAddressPool" {
        let allocation = &spec["serviceAllocation"];
        let addresses = items(&spec["addresses"])
            .iter()
            .map(|it| normalized(text(it)));
        return pruned(json!({
            "name": name(source), "addresses": addresses.collect::<Vec<_>>(),
            "autoAssign": spec["autoAssign"], "avoidBuggyIPs": spec["avoidBuggyIPs"],
            "priority": allocation["priority"], "namespaces": allocation["namespaces"],
            "namespaceSelectors": allocation["namespaceSelectors"], "serviceSelectors": allocation["serviceSelectors"],
        }));
    }
    let has_ends = spec["allowFirstLastIPs"] != "No" && spec["allowFirstLastIPs"] != false;
    let blocks = items(&spec["blocks"]).iter().chain(items(&spec["cidrs"]));
    let selectors = Vec::from_iter(Some(&spec["serviceSelector"]).filter(|it| it.is_object()));
    pruned(json!({
        "name": name(source), "addresses": blocks.map(|it| cilium_block(it, has_ends)).collect::<Vec<_>>(),
        "disabled": spec["disabled"], "serviceSelectors": selectors,
    }))
}

/// The CIDRs of translated pools.
pub(crate) fn pool_networks(pools: &Value) -> Vec<IpNet> {
    let entries = items(pools).iter().flat_map(|it| items(&it["addresses"]));
    entries
        .filter_map(|it| networks(text(it)))
        .flatten()
        .collect()
}

/// The pools of kube-vip's cloud provider: `cidr-` or `range-`, and a namespace or `global`.
fn kube_vip(map: &Object, sheet: &mut Sheet) {
    let data = at(map, "/data");
    for (key, value) in entries(data) {
        let subject = format!("{}/{key}", subject(map));
        match key.split_once('-') {
            Some(("cidr" | "range", scope)) => {
                let skips_ends = data["skip-end-ips-in-cidr"] == "true";
                let entry = |word: &str| match word.trim() {
                    cidr if cidr.contains('/') => cilium_block(&json!({"cidr": cidr}), !skips_ends),
                    range => normalized(range),
                };
                let addresses: Vec<_> = text(value).split(',').map(entry).collect();
                let namespaces = Vec::from_iter((scope != "global").then_some(scope));
                // kube-vip allocates no address that ends in .0 or .255.
                let pool = json!({"name": key, "addresses": addresses, "namespaces": namespaces, "avoidBuggyIPs": true});
                add_pool(&subject, pruned(pool), sheet);
            }
            _ if key == "skip-end-ips-in-cidr" => {}
            Some(("search" | "interface", _)) => {
                sheet.add(
                    Outcome::Note,
                    &subject,
                    "Pintle chooses the order of addresses and their interface itself",
                );
            }
            _ => sheet.block(&subject, UNKNOWN),
        }
    }
}

/// The ConfigMap of MetalLB before 0.13.
pub(crate) fn metallb_map(map: &Object, sheet: &mut Sheet) {
    let documents = match pintle_yaml::manifests(text(at(map, "/data/config"))) {
        Ok(documents) => documents,
        Err(error) => {
            let reason = format!(
                "its `config` is {}, so its pools are left out",
                error.redacted()
            );
            return sheet.block(&subject(map), &reason);
        }
    };
    for (key, pools) in documents.iter().flat_map(entries) {
        let subject = format!("{}/{key}", subject(map));
        if key != "address-pools" {
            sheet.block(
                &subject,
                "it is not translated, and is left out; create a BGPNeighbor",
            );
            continue;
        }
        for old in items(pools) {
            let subject = format!("{subject}/{}", text(&old["name"]));
            let known = [
                "name",
                "protocol",
                "addresses",
                "auto-assign",
                "avoid-buggy-ips",
            ];
            if let Some(field) = unknown_field(old, &known) {
                sheet.block(&subject, format!("its `{field}` is left out"));
            }
            let addresses: Vec<_> = items(&old["addresses"])
                .iter()
                .map(|entry| normalized(text(entry)))
                .collect();
            let pool = json!({"name": old["name"], "addresses": addresses, "autoAssign": old["auto-assign"], "avoidBuggyIPs": old["avoid-buggy-ips"]});
            add_pool(&subject, pruned(pool), sheet);
        }
    }
}

fn add_pool(subject: &str, pool: Value, sheet: &mut Sheet) {
    let addresses = items(&pool["addresses"]);
    if addresses.is_empty() || addresses.iter().any(|it| networks(text(it)).is_none()) {
        return sheet.add(
            Outcome::NotJudged,
            subject,
            "its addresses are missing, invalid or variables",
        );
    }
    let known = sheet.cluster.get(POOLS).cloned().unwrap_or_default();
    let (own, others) = (pool_networks(&json!([pool])), pool_networks(&known));
    let clashes = items(&known).iter().any(|it| it["name"] == pool["name"])
        || own
            .iter()
            .any(|a| others.iter().any(|b| cidr::overlaps(*a, *b)));
    if clashes && !items(&known).contains(&pool) {
        return sheet.block(
            subject,
            "another pool has its name or addresses, so it is left out",
        );
    }
    append(&mut sheet.cluster, &[POOLS], pool);
    sheet.translated(subject, format!("into the setting `{POOLS}`"));
}

/// Adds a BGPNeighbor, or says why the peer has none.
fn neighbor(source: &Object, name: &str, spec: Value, has_password: bool, sheet: &mut Sheet) {
    let (subject, mut spec) = (subject(source), pruned(spec));
    if text(&spec["address"]).parse::<IpAddr>().is_err()
        || !spec["peerASN"].is_u64()
        || !spec["localASN"].is_u64()
    {
        return sheet.block(
            &subject,
            "a peer lacks a fixed address or AS number, and is left out",
        );
    }
    if spec["announce"].is_null() {
        return sheet.block(
            &subject,
            "no translated advertisement applies to one of its peers, so that peer is left out",
        );
    }
    if has_password {
        spec["passwordSecret"] = PASSWORD.into();
        sheet.block(&subject, format!("its password is not copied: create the Secret kube-system/{PASSWORD} with the key `password`"));
    }
    let name = name
        .to_lowercase()
        .replace(|it: char| !it.is_ascii_alphanumeric(), "-");
    let mut neighbor = object::new("config.pintle.io/v1alpha1", "BGPNeighbor", "", &name);
    neighbor.set_path(&["spec"], spec);
    sheet.objects.push(neighbor);
    sheet.translated(&subject, format!("into BGPNeighbor {name}"));
}

fn metallb_rule(advertisement: &Object, objects: &Inventory, sheet: &mut Sheet) -> Option<Value> {
    let spec = at(advertisement, "/spec");
    let (names, selectors) = (
        items(&spec["ipAddressPools"]),
        items(&spec["ipAddressPoolSelectors"]),
    );
    let pools = objects.all(("metallb.io", "IPAddressPool")).filter(|it| {
        names.iter().any(|named| named == name(it))
            || selectors
                .iter()
                .any(|selector| selects(selector, at(it, "/metadata/labels")))
    });
    let cidrs: Vec<String> = pool_networks(&pools.map(|source| pool(source)).collect())
        .iter()
        .map(IpNet::to_string)
        .collect();
    let known = [
        "ipAddressPools",
        "ipAddressPoolSelectors",
        "peers",
        "communities",
        "localPref",
        "aggregationLength",
        "aggregationLengthV6",
    ];
    let is_aggregated = [("aggregationLength", 32), ("aggregationLengthV6", 128)]
        .iter()
        .any(|(field, host)| spec[field].as_u64().is_some_and(|it| it != *host));
    let has_alias = items(&spec["communities"])
        .iter()
        .any(|it| !text(it).starts_with(|it: char| it.is_ascii_digit()));
    let field = unknown_field(spec, &known)
        .or(is_aggregated.then_some("aggregationLength"))
        .or(has_alias.then_some("communities"));
    if let Some(field) = field {
        sheet.block(
            &subject(advertisement),
            format!("a BGPNeighbor cannot express its `{field}`, so it is left out"),
        );
        return None;
    }
    // Without CIDRs a rule would announce all pools.
    (!cidrs.is_empty() || names.len() + selectors.len() == 0).then(|| {
        pruned(json!({"type": "LoadBalancer", "cidrs": cidrs, "communities": spec["communities"], "localPreference": spec["localPref"]}))
    })
}

fn metallb_peer(peer: &Object, objects: &Inventory, sheet: &mut Sheet) {
    let spec = at(peer, "/spec");
    let known = [
        "myASN",
        "peerASN",
        "peerAddress",
        "peerPort",
        "holdTime",
        "keepaliveTime",
        "connectTime",
        "nodeSelectors",
        "password",
        "passwordSecret",
        "routerID",
        "ebgpMultiHop",
        "enableGracefulRestart",
        "disableMP",
        "dualStackAddressFamily",
    ];
    if let Some(field) = unknown_field(spec, &known) {
        sheet.block(
            &subject(peer),
            format!("a BGPNeighbor has no `{field}`, which is left out"),
        );
    }
    let selectors = items(&spec["nodeSelectors"]);
    if selectors.len() > 1 {
        return sheet.block(
            &subject(peer),
            "a BGPNeighbor has one node selector, so the peer is left out",
        );
    }
    let advertisements = objects
        .all(("metallb.io", "BGPAdvertisement"))
        .filter(|it| {
            let peers = items(at(it, "/spec/peers"));
            peers.is_empty() || peers.iter().any(|it| it == name(peer))
        });
    let rules: Vec<_> = advertisements
        .filter_map(|it| metallb_rule(it, objects, sheet))
        .collect();
    let hold = text(&spec["holdTime"])
        .parse::<jiff::SignedDuration>()
        .ok()
        .map(|it| it.as_secs());
    let translated = json!({
        "address": spec["peerAddress"], "port": spec["peerPort"], "peerASN": spec["peerASN"], "localASN": spec["myASN"],
        "nodeSelector": selectors.first(), "holdTimeSeconds": hold.filter(|it| *it > 0), "announce": rules,
    });
    let has_password =
        !text(&spec["password"]).is_empty() || spec["passwordSecret"]["name"].is_string();
    neighbor(peer, name(peer), translated, has_password, sheet);
}

/// Whether a selector of Services is empty, or excludes only a value, which is Cilium's idiom for all.
fn is_broad(selector: &Value) -> bool {
    entries(&selector["matchLabels"]).next().is_none()
        && items(&selector["matchExpressions"])
            .iter()
            .all(|it| it["operator"] == "NotIn")
}

fn cilium_rules(config: &Value, objects: &Inventory, sheet: &mut Sheet) -> Vec<Value> {
    let mut rules = Vec::new();
    for source in objects.all(("cilium.io", "CiliumBGPAdvertisement")) {
        let mut families = items(&config["families"]).iter();
        if !families.any(|it| selects(&it["advertisements"], at(source, "/metadata/labels"))) {
            continue;
        }
        for entry in items(at(source, "/spec/advertisements")) {
            let (attributes, addresses) =
                (&entry["attributes"], items(&entry["service"]["addresses"]));
            let has_balancers =
                addresses.iter().any(|it| it == "LoadBalancerIP") && entry["selector"].is_object();
            let type_ = match text(&entry["advertisementType"]) {
                "PodCIDR" => Some("PodCIDR"),
                "Service" if has_balancers && is_broad(&entry["selector"]) => Some("LoadBalancer"),
                _ => None,
            };
            if type_.is_none() || addresses.len() > 1 {
                sheet.block(&subject(source), "a BGPNeighbor announces pod CIDRs and whole pools; its other routes and those of selected Services are left out");
            }
            let lists =
                ["standard", "large", "wellKnown"].map(|it| items(&attributes["communities"][it]));
            let rule = |type_| {
                pruned(
                    json!({"type": type_, "communities": lists.concat(), "localPreference": attributes["localPreference"]}),
                )
            };
            rules.extend(type_.map(rule));
        }
    }
    rules
}

fn cilium_peers(source: &Object, objects: &Inventory, sheet: &mut Sheet) {
    let spec = at(source, "/spec");
    for router in items(&spec["bgpInstances"])
        .iter()
        .chain(items(&spec["virtualRouters"]))
    {
        for peer in items(&router["peers"])
            .iter()
            .chain(items(&router["neighbors"]))
        {
            let config = objects.find(
                ("cilium.io", "CiliumBGPPeerConfig"),
                "",
                text(&peer["peerConfigRef"]["name"]),
            );
            let config = config.map_or(&Value::Null, |it| at(it, "/spec"));
            let mut rules = cilium_rules(config, objects, sheet);
            rules.extend((router["exportPodCIDR"] == true).then(|| json!({"type": "PodCIDR"})));
            match &router["serviceSelector"] {
                Value::Null => {}
                selector if is_broad(selector) => rules.push(json!({"type": "LoadBalancer"})),
                _ => sheet.block(&subject(source), "a BGPNeighbor announces whole pools; the routes of selected Services are left out"),
            }
            let either =
                |old: &str, section: &str| peer[old].as_u64().or(config[section][old].as_u64());
            let address = text(&peer["peerAddress"])
                .split('/')
                .next()
                .unwrap_or_default();
            let translated = json!({
                "address": address, "port": either("peerPort", "transport"), "peerASN": peer["peerASN"], "localASN": router["localASN"],
                "nodeSelector": spec["nodeSelector"], "holdTimeSeconds": either("holdTimeSeconds", "timers"), "announce": rules,
            });
            let has_password =
                peer["authSecretRef"].is_string() || config["authSecretRef"].is_string();
            neighbor(
                source,
                &format!("{}-{address}", name(source)),
                translated,
                has_password,
                sheet,
            );
        }
    }
}

pub(crate) fn translate(source: &Object, objects: &Inventory, sheet: &mut Sheet) {
    match kind(source).1 {
        "IPAddressPool" | "CiliumLoadBalancerIPPool" => {
            if let Some(field) = unknown_field(at(source, "/spec"), &POOL_FIELDS) {
                sheet.block(&format!("{}/{field}", subject(source)), UNKNOWN);
            }
            add_pool(&subject(source), pool(source), sheet);
        }
        "ConfigMap" => kube_vip(source, sheet),
        "BGPPeer" => metallb_peer(source, objects, sheet),
        "CiliumBGPClusterConfig" | "CiliumBGPPeeringPolicy" => cilium_peers(source, objects, sheet),
        "L2Advertisement" | "CiliumL2AnnouncementPolicy" => {
            let known = ["ipAddressPools", "loadBalancerIPs", "externalIPs"];
            let detail = "every node in an address's subnet may announce it";
            match unknown_field(at(source, "/spec"), &known) {
                Some(field) => sheet.add(
                    Outcome::Note,
                    &subject(source),
                    format!("its `{field}` is left out: {detail}"),
                ),
                None => sheet.add(Outcome::Replaced, &subject(source), detail),
            }
        }
        // The peers read the other kinds.
        _ => {}
    }
}
