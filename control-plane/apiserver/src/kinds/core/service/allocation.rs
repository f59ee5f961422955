//! Services: cluster IPs and node ports, each owned by one Service.
//!
//! Ownership is a key of the store (see [`key::service_ip`], [`key::node_port`]) that is
//! written and deleted in the transaction of the Service itself, so neither a crash nor a
//! race can leak one or give it away twice.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use pintle_api::storage::key;
use pintle_api::storage::persist::{Effects, Storage, store_failed};
use pintle_datastore::Datastore;
use pintle_kube_types::external::{API_SERVICE, Reserved, published_endpoints};
use pintle_kube_types::status::Status;
use pintle_kube_types::{ErrorList, FieldError, GroupKind, Object, Path};
use pintle_store::{Compare, Op};
use pintle_util::sort::CollectTree as _;
use rand::RngExt;
use serde_json::{Value, json};

use self::cluster_ips::{Allocator, ServiceRange};
use crate::kinds::networking::ip_address;

mod cluster_ips;
mod families;

fn family(ip: IpAddr) -> &'static str {
    if ip.is_ipv4() { "IPv4" } else { "IPv6" }
}

/// Pools a Service takes from.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pools {
    pub(crate) ips: ServiceRange,
    /// Where the cluster has both families.
    pub(crate) second_ips: Option<ServiceRange>,
    pub(crate) ports: (u16, u16),
}

impl Pools {
    /// Kubernetes' usual ranges.
    pub(crate) const USUAL: Self = Self {
        ips: ServiceRange(IpNet::V4(Ipv4Net::new_assert(
            Ipv4Addr::new(10, 96, 0, 0),
            16,
        ))),
        second_ips: None,
        ports: (30000, 32767),
    };

    /// The pools that `10.96.0.0/16` or `10.96.0.0/16,fd00:96::/108` are.
    pub(crate) fn parse(cidrs: &str, ports: (u16, u16)) -> Option<Self> {
        let mut ranges = cidrs.split(',').map(ServiceRange::parse);
        let ips = ranges.next()??;
        let second_ips = match ranges.next() {
            Some(second) => Some(second.filter(|second| second.family() != ips.family())?),
            None => None,
        };
        ranges.next().is_none().then_some(Self {
            ips,
            second_ips,
            ports,
        })
    }

    fn of_family(self, wanted: &str) -> Option<ServiceRange> {
        let mut ranges = [self.ips].into_iter().chain(self.second_ips);
        ranges.find(|range| range.family() == wanted)
    }
}

fn service_type(service: &Object) -> &str {
    service.str_at(&["spec", "type"]).unwrap_or("ClusterIP")
}

fn cluster_ips(service: &Object) -> Vec<String> {
    match service.get_path(&["spec", "clusterIPs"]) {
        Some(Value::Array(list)) => list
            .iter()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect(),
        _ => service
            .str_at(&["spec", "clusterIP"])
            .filter(|ip| !ip.is_empty())
            .map_or_default(|ip| vec![ip.to_owned()]),
    }
}

/// The single-valued field and the list mean the same.
fn normalise_cluster_ips(service: &mut Object) {
    let single = service
        .str_at(&["spec", "clusterIP"])
        .unwrap_or_default()
        .to_owned();
    let listed = service.get_path(&["spec", "clusterIPs"]).is_some();
    if !single.is_empty() && !listed {
        service.set_path(&["spec", "clusterIPs"], json!([single]));
    }
}

pub(super) fn prepare_create(service: &mut Object) {
    normalise_cluster_ips(service);
}

/// What a client left out of an update stays as it was allocated.
pub(super) fn prepare_update(new: &mut Object, old: &Object) {
    let (now, before) = (service_type(new).to_owned(), service_type(old).to_owned());
    if now == "ExternalName" {
        if before != "ExternalName" {
            if cluster_ips(new) == cluster_ips(old) {
                new.remove_path(&["spec", "clusterIP"]);
                new.remove_path(&["spec", "clusterIPs"]);
            }
            drop_unchanged(new, old, &["ipFamilies", "ipFamilyPolicy"]);
        }
    } else if before != "ExternalName" {
        let unset = new
            .str_at(&["spec", "clusterIP"])
            .unwrap_or_default()
            .is_empty();
        if unset && let Some(ip) = old.get_path(&["spec", "clusterIP"]) {
            new.set_path(&["spec", "clusterIP"], ip.clone());
        }
        // Who sets only the single field means both; whether it may change is for validation.
        let single = ["spec", "clusterIP"];
        if new.get_path(&single) != old.get_path(&single) && cluster_ips(new) == cluster_ips(old) {
            new.remove_path(&["spec", "clusterIPs"]);
            normalise_cluster_ips(new);
        }
        for field in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
            if new.get_path(&["spec", field]).is_none()
                && let Some(value) = old.get_path(&["spec", field])
            {
                new.set_path(&["spec", field], value.clone());
            }
        }
    }
    normalise_cluster_ips(new);
    if wants_node_ports(&now, new) {
        // Kubernetes matches ports by name (`patchAllocatedValues`). A renamed one keeps its own too.
        keep_node_ports(new, old, port_name);
        keep_node_ports(new, old, port_key);
    } else if has_node_ports(&before) && !has_node_ports(&now) {
        drop_node_ports(new, old);
    }
    let health = ["spec", "healthCheckNodePort"];
    if wants_health_check(old) {
        if !wants_health_check(new) {
            drop_unchanged(new, old, &["healthCheckNodePort"]);
        } else if health_check_port(new).is_none()
            && let Some(port) = old.get_path(&health)
        {
            new.set_path(&health, port.clone());
        }
    }
    // What only the old type takes goes with it, unless the client set it anew.
    let external = |service: &Object| {
        let spec = service.0.get("spec").and_then(Value::as_object);
        spec.is_some_and(super::is_external)
    };
    if external(old) && !external(new) {
        drop_unchanged(new, old, &["externalTrafficPolicy", "healthCheckNodePort"]);
    }
    if before == "LoadBalancer" && now != "LoadBalancer" {
        let fields = ["allocateLoadBalancerNodePorts", "loadBalancerClass"];
        drop_unchanged(new, old, &fields);
    }
    // As `dropTypeDependentFields` does: nodes would otherwise go on serving the address.
    if now != "LoadBalancer" {
        new.remove_path(&["status", "loadBalancer", "ingress"]);
    }
}

fn drop_unchanged(new: &mut Object, old: &Object, fields: &[&str]) {
    for field in fields {
        if new.get_path(&["spec", field]) == old.get_path(&["spec", field]) {
            new.remove_path(&["spec", field]);
        }
    }
}

fn has_node_ports(kind: &str) -> bool {
    matches!(kind, "NodePort" | "LoadBalancer")
}

/// Whether ports without a node port are given one.
fn wants_node_ports(kind: &str, service: &Object) -> bool {
    match kind {
        "NodePort" => true,
        "LoadBalancer" => {
            service
                .get_path(&["spec", "allocateLoadBalancerNodePorts"])
                .and_then(Value::as_bool)
                != Some(false)
        }
        _ => false,
    }
}

/// Whether a load balancer asks each node if it has endpoints of its own.
fn wants_health_check(service: &Object) -> bool {
    service_type(service) == "LoadBalancer"
        && service.str_at(&["spec", "externalTrafficPolicy"]) == Some("Local")
}

fn health_check_port(service: &Object) -> Option<u16> {
    let port = service.get_path(&["spec", "healthCheckNodePort"])?;
    let port = u16::try_from(port.as_u64()?).ok()?;
    (port > 0).then_some(port)
}

fn ports(service: &Object) -> Vec<Value> {
    match service.get_path(&["spec", "ports"]) {
        Some(Value::Array(list)) => list.clone(),
        _ => Vec::new(),
    }
}

fn port_name(port: &Value) -> String {
    port["name"].as_str().unwrap_or_default().to_owned()
}

fn port_key(port: &Value) -> (String, i64) {
    (
        port["protocol"].as_str().unwrap_or("TCP").to_owned(),
        port["port"].as_i64().unwrap_or_default(),
    )
}

fn node_port_of(port: &Value) -> Option<u16> {
    port["nodePort"]
        .as_u64()
        .and_then(|port| u16::try_from(port).ok())
        .filter(|port| *port > 0)
}

fn keep_node_ports<K: Ord>(new: &mut Object, old: &Object, key: fn(&Value) -> K) {
    let taken: BTreeSet<u16> = ports(new).iter().filter_map(node_port_of).collect_tree();
    let before: BTreeMap<_, _> = ports(old)
        .iter()
        .rev()
        .map(|old| (key(old), node_port_of(old)))
        .collect_tree();
    let mut list = ports(new);
    for port in &mut list {
        if node_port_of(port).is_some() {
            continue;
        }
        let same = before.get(&key(port)).copied().flatten();
        if let Some(number) = same.filter(|number| !taken.contains(number)) {
            port["nodePort"] = json!(number);
        }
    }
    if !list.is_empty() {
        new.set_path(&["spec", "ports"], Value::Array(list));
    }
}

fn drop_node_ports(new: &mut Object, old: &Object) {
    let before: BTreeSet<u16> = ports(old).iter().filter_map(node_port_of).collect_tree();
    let mut list = ports(new);
    for port in &mut list {
        if node_port_of(port).is_some_and(|number| before.contains(&number))
            && let Some(port) = port.as_object_mut()
        {
            port.remove("nodePort");
        }
    }
    if !list.is_empty() {
        new.set_path(&["spec", "ports"], Value::Array(list));
    }
}

/// What a Service owns.
fn owned(service: &Object) -> (BTreeSet<IpAddr>, BTreeSet<u16>) {
    let ips = if service_type(service) == "ExternalName" {
        BTreeSet::new()
    } else {
        cluster_ips(service)
            .iter()
            .filter_map(|ip| ip.parse().ok())
            .collect_tree()
    };
    let mut numbers: BTreeSet<u16> = ports(service)
        .iter()
        .filter_map(node_port_of)
        .collect_tree();
    numbers.extend(health_check_port(service));
    (ips, numbers)
}

/// Gives back what a deleted Service owned.
pub(crate) fn release(service: &Object) -> Effects {
    let (ips, numbers) = owned(service);
    let mut effects = Effects::default();
    effects
        .ops
        .extend(ips.into_iter().flat_map(ip_keys).map(Op::delete));
    effects.ops.extend(
        numbers
            .into_iter()
            .map(|port| Op::delete(key::node_port(port))),
    );
    effects
}

/// Fills in the cluster IP and node ports a Service needs, and answers the conditions and
/// writes by which it comes to own them.
pub(crate) fn allocate(
    storage: &Storage,
    pools: Pools,
    new: &mut Object,
    old: Option<&Object>,
) -> Result<Effects, Status> {
    let store = storage.store();
    let (mut old_ips, old_ports) = old.map_or_default(owned);
    let owner = new.key();
    let invalid = |service: &Object, error: FieldError| {
        Status::invalid(
            &GroupKind::new("", "Service"),
            service.name().unwrap_or_default(),
            &ErrorList(vec![error]),
        )
    };
    families::settle(pools, new, old).map_err(|error| invalid(new, error))?;
    let reserved = &reserved(storage, pools, new)?;
    let allocator = Allocator {
        storage,
        reserved,
        owner: &owner,
    };

    let mut effects = Effects::default();
    if old.is_none()
        && let Some(displaced) = super::kube_dns::displaced_by(storage, new)?
    {
        let default = displaced.object()?;
        old_ips = owned(&default).0;
        effects.compares.push(Compare::mod_revision(
            displaced.key.clone(),
            displaced.revision,
        ));
        if default.name() != new.name() {
            effects.ops.push(Op::delete(displaced.key));
            for ip in old_ips.intersection(&owned(new).0) {
                effects
                    .ops
                    .push(Op::put(key::service_ip(*ip), owner.clone()));
                effects
                    .ops
                    .push(ip_address::put(*ip, &owner, storage.now()));
            }
        }
    }
    let headless = cluster_ips(new).iter().any(|ip| ip == "None");
    if service_type(new) != "ExternalName" && !headless {
        let mut ips = cluster_ips(new);
        for family in families::of(new).iter().skip(ips.len()) {
            let Some(range) = pools.of_family(family) else {
                continue;
            };
            ips.push(allocator.next(range, &mut effects)?.to_string());
        }
        let given: BTreeSet<IpAddr> = cluster_ips(new)
            .iter()
            .filter_map(|ip| ip.parse().ok())
            .collect_tree();
        for ip in given.difference(&old_ips) {
            let range = pools.of_family(family(*ip));
            let Some(why) = allocator.take(range, *ip, &mut effects)? else {
                continue;
            };
            return Err(invalid(
                new,
                FieldError::invalid(
                    &Path::new("spec").child("clusterIPs"),
                    cluster_ips(new),
                    format!("failed to allocate IP {ip}: {why}"),
                ),
            ));
        }
        new.set_path(&["spec", "clusterIP"], json!(ips.first()));
        new.set_path(&["spec", "clusterIPs"], json!(ips));
    }
    if has_node_ports(service_type(new)) {
        let before = old.map(|_| &old_ports);
        node_ports(store, reserved, pools, new, before, &owner, &mut effects).map_err(|error| {
            match error {
                PortError::Field(error) => invalid(new, *error),
                PortError::Status(status) => status,
            }
        })?;
    }
    if wants_health_check(new) {
        let path = Path::new("spec").child("healthCheckNodePort");
        let others = ports(new).iter().filter_map(node_port_of).collect_tree();
        match health_check_port(new) {
            Some(port) if old_ports.contains(&port) => {}
            Some(port) => match refusal(store, reserved, pools.ports, port)? {
                Some(why) => return Err(invalid(new, FieldError::invalid(&path, port, why))),
                None => claim(&mut effects, key::node_port(port), &owner),
            },
            None => {
                let port = free_port(store, reserved, pools.ports, &others)?;
                claim(&mut effects, key::node_port(port), &owner);
                new.set_path(&["spec", "healthCheckNodePort"], json!(port));
            }
        }
    }
    let (new_ips, new_ports) = owned(new);
    for ip in old_ips.difference(&new_ips) {
        effects.ops.extend(ip_keys(*ip).map(Op::delete));
    }
    for port in old_ports.difference(&new_ports) {
        effects.ops.push(Op::delete(key::node_port(*port)));
    }
    Ok(effects)
}

/// The addresses and ports in the pools that belong to the cluster itself.
fn reserved(storage: &Storage, pools: Pools, service: &Object) -> Result<Reserved, Status> {
    let mut reserved = Reserved {
        api: Some(pools.ips.api_address()),
        dns: Some(pools.ips.at(10)),
        ..Reserved::default()
    };
    if has_node_ports(service_type(service)) {
        let key = key::object(&key::resource("", "services"), None, API_SERVICE);
        let api = storage.read(&key)?.map(|it| it.object()).transpose()?;
        reserved.endpoints = published_endpoints(api.as_ref());
    }
    Ok(reserved)
}

enum PortError {
    Field(Box<FieldError>),
    Status(Status),
}

fn node_ports(
    store: &Datastore,
    reserved: &Reserved,
    pools: Pools,
    service: &mut Object,
    old: Option<&BTreeSet<u16>>,
    owner: &str,
    effects: &mut Effects,
) -> Result<(), PortError> {
    let mut claimed: BTreeSet<u16> = BTreeSet::new();
    let allocates = wants_node_ports(service_type(service), service);
    let mut list = ports(service);
    let mut taken: BTreeSet<u16> = list.iter().filter_map(node_port_of).collect_tree();
    let mut by_port = BTreeMap::<_, BTreeSet<u16>>::new();
    for port in &list {
        by_port
            .entry(port["port"].as_i64())
            .or_default()
            .extend(node_port_of(port));
    }
    for (index, port) in list.iter_mut().enumerate() {
        // In a new Service, the protocols of one port share a NodePort.
        let same = by_port.entry(port["port"].as_i64()).or_default();
        if old.is_none()
            && allocates
            && node_port_of(port).is_none()
            && let Some(shared) = same.first()
        {
            port["nodePort"] = json!(shared);
        }
        let is_owned =
            |number| old.is_some_and(|old| old.contains(&number)) || claimed.contains(&number);
        let number = match node_port_of(port) {
            Some(number) if is_owned(number) => continue,
            Some(number) => {
                let why =
                    refusal(store, reserved, pools.ports, number).map_err(PortError::Status)?;
                let Some(why) = why else {
                    claimed.insert(number);
                    claim(effects, key::node_port(number), owner);
                    continue;
                };
                let path = Path::new("spec")
                    .child("ports")
                    .index(index)
                    .child("nodePort");
                return Err(PortError::Field(Box::new(FieldError::invalid(
                    &path, number, why,
                ))));
            }
            None if !allocates => continue,
            None => free_port(store, reserved, pools.ports, &taken).map_err(PortError::Status)?,
        };
        taken.insert(number);
        same.insert(number);
        claimed.insert(number);
        claim(effects, key::node_port(number), owner);
        port["nodePort"] = json!(number);
    }
    service.set_path(&["spec", "ports"], Value::Array(list));
    Ok(())
}

fn claim(effects: &mut Effects, key: bytes::Bytes, owner: &str) {
    effects.compares.push(Compare::absent(key.clone()));
    effects.ops.push(Op::put(key, owner.to_owned()));
}

fn taken(store: &Datastore, key: &[u8]) -> Result<bool, Status> {
    Ok(store.get(key).map_err(store_failed)?.is_some())
}

/// The keys of a ClusterIP's claim and of its IPAddress.
fn ip_keys(ip: IpAddr) -> [bytes::Bytes; 2] {
    [key::service_ip(ip), ip_address::store_key(ip)]
}

/// Why a node port that was asked for cannot be had.
fn refusal(
    store: &Datastore,
    reserved: &Reserved,
    (low, high): (u16, u16),
    port: u16,
) -> Result<Option<String>, Status> {
    if !(low..=high).contains(&port) {
        return Ok(Some(format!(
            "provided port is not in the valid range. The range of valid ports is {low}-{high}"
        )));
    }
    let taken = reserved.has_port(port) || taken(store, &key::node_port(port))?;
    Ok(taken.then(|| "provided port is already allocated".to_owned()))
}

fn free_port(
    store: &Datastore,
    reserved: &Reserved,
    (low, high): (u16, u16),
    claimed: &BTreeSet<u16>,
) -> Result<u16, Status> {
    let span = u32::from(high - low) + 1;
    let start = rand::rng().random_range(0..span);
    for step in 0..span {
        let offset = u16::try_from((start + step) % span).unwrap_or_default();
        let port = low + offset;
        if !claimed.contains(&port)
            && !reserved.has_port(port)
            && !taken(store, &key::node_port(port))?
        {
            return Ok(port);
        }
    }
    Err(Status::internal_error(
        "failed to allocate a nodePort: range is full",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_have_one_cidr_of_each_family() {
        assert!(Pools::parse("10.96.0.0/16,fd00:96::/108", (1, 2)).is_some());
        assert!(Pools::parse("10.96.0.0/16,10.97.0.0/16", (1, 2)).is_none());
    }

    #[test]
    fn an_update_keeps_what_was_allocated() {
        let old = Object::from_value(json!({"spec": {
            "type": "NodePort", "clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9"],
            "ports": [{"port": 80, "protocol": "TCP", "nodePort": 30080}],
        }}))
        .expect("an object");
        let mut new = Object::from_value(json!({"spec": {
            "type": "NodePort", "ports": [{"name": "a", "port": 80}, {"name": "b", "port": 81}],
        }}))
        .expect("an object");
        prepare_update(&mut new, &old);
        assert_eq!(new.pointer("/spec/clusterIP"), Some(&json!("10.96.0.9")));
        assert_eq!(new.pointer("/spec/ports/0/nodePort"), Some(&json!(30080)));
        assert_eq!(new.pointer("/spec/ports/1/nodePort"), None);
        new.set_path(&["spec", "type"], json!("ClusterIP"));
        prepare_update(&mut new, &old);
        assert_eq!(new.pointer("/spec/ports/0/nodePort"), None);
    }

    #[test]
    fn a_node_port_follows_the_name_of_its_port() {
        let with = |ports: Value| {
            Object::from_value(json!({"spec": {"type": "NodePort", "ports": ports}}))
                .expect("an object")
        };
        let old = with(json!([{"name": "web", "port": 80, "nodePort": 30080}]));
        let mut new = with(json!([{"name": "other", "port": 80}, {"name": "web", "port": 81}]));
        prepare_update(&mut new, &old);
        let kept: Vec<_> = ports(&new).iter().map(node_port_of).collect();
        assert_eq!(kept, [None, Some(30080)]);
    }

    #[test]
    fn only_a_load_balancer_keeps_its_ingress() {
        let balancer = json!({"ingress": [{"ip": "192.0.2.1"}]});
        let old = Object::from_value(json!({
            "spec": {"type": "LoadBalancer"}, "status": {"loadBalancer": balancer},
        }))
        .expect("an object");
        for kind in ["LoadBalancer", "NodePort", "ClusterIP", "ExternalName"] {
            let mut new = old.clone();
            new.set_path(&["spec", "type"], json!(kind));
            prepare_update(&mut new, &old);
            let expected = if kind == "LoadBalancer" {
                balancer.clone()
            } else {
                json!({})
            };
            assert_eq!(
                new.pointer("/status/loadBalancer"),
                Some(&expected),
                "{kind}"
            );
        }
    }

    #[test]
    fn changing_only_the_single_cluster_ip_changes_the_list() {
        let old = Object::from_value(json!({"spec": {
            "type": "ClusterIP", "clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9"],
        }}))
        .expect("an object");
        let mut new = old.clone();
        new.set_path(&["spec", "clusterIP"], json!("10.96.0.10"));
        prepare_update(&mut new, &old);
        assert_eq!(
            new.pointer("/spec/clusterIPs"),
            Some(&json!(["10.96.0.10"]))
        );
        new.set_path(&["spec", "clusterIPs"], json!(["10.96.0.11"]));
        prepare_update(&mut new, &old);
        assert_eq!(
            new.pointer("/spec/clusterIPs"),
            Some(&json!(["10.96.0.11"]))
        );
    }
}
