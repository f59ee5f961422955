//! Validation of Services.
//!
//! The data path relies on them: every port has a number, every address is one.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use pintle_api::registry::strategy::Rules;
use pintle_kube_types::balancing::Balancing;
use pintle_kube_types::validation::{
    cidr, endpoint_ip, invalid_each, ip_address, is_one_per_family, meta, one_of, one_of_if_set,
    port_number_or_name,
};
use pintle_kube_types::{ErrorList, FieldError, Path, names};
use serde_json::json;

pub(crate) const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];
/// A day: the longest session affinity.
const MAX_AFFINITY_SECONDS: i32 = 86_400;
/// Where source ranges stood before there was a field for them.
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
/// Whether endpoints are shared out among the zones; the second one is its name of before.
const TOPOLOGY_MODES: [&str; 2] = [
    "service.kubernetes.io/topology-mode",
    "service.kubernetes.io/topology-aware-hints",
];

/// Services.
pub(super) const SERVICE: Rules<Service> = Rules {
    create: |new, errors| service(new, errors),
    update: |new, old, errors| {
        cluster_ip_update(new, old, errors);
        load_balancer_update(new, old, errors);
        service(new, errors);
    },
    status: |new, _, errors| load_balancer_status(new, errors),
};

fn kind(spec: &ServiceSpec) -> &str {
    spec.type_.as_deref().unwrap_or("")
}

fn is_headless(spec: &ServiceSpec) -> bool {
    spec.cluster_ip.as_deref() == Some("None")
        || spec
            .cluster_ips
            .as_ref()
            .and_then(|ips| ips.first())
            .is_some_and(|ip| ip == "None")
}

fn service(service: &Service, errors: &mut ErrorList) {
    topology_modes(service, errors);
    balancing(service, errors);
    let none = ServiceSpec::default();
    let spec = service.spec.as_ref().unwrap_or(&none);
    let path = Path::new("spec");
    let external_name = kind(spec) == "ExternalName";
    let ports = spec.ports.as_deref().unwrap_or_default();
    if ports.is_empty() && !is_headless(spec) && !external_name {
        errors.push(FieldError::required(&path.child("ports"), ""));
    }
    match kind(spec) {
        "LoadBalancer" | "NodePort" if is_headless(spec) => {
            errors.push(FieldError::invalid(
                &path.child("clusterIPs").index(0),
                "None",
                format!("may not be set to 'None' for {} services", kind(spec)),
            ));
        }
        "ExternalName" => external_name_rules(spec, &path, errors),
        _ => {}
    }
    let names_required = ports.len() > 1;
    let (mut names, mut numbers, mut node_ports) = (HashSet::new(), HashSet::new(), HashSet::new());
    for (i, port) in ports.iter().enumerate() {
        let port_path = path.child("ports").index(i);
        service_port(spec, port, names_required, &port_path, errors);

        if let Some(name) = port.name.as_deref().filter(|n| !n.is_empty())
            && !names.insert(name)
        {
            errors.push(FieldError::duplicate(&port_path.child("name"), name));
        }
        if !numbers.insert((port.port, &port.protocol)) {
            errors.push(FieldError::duplicate(
                &port_path,
                json!({"port": port.port, "protocol": port.protocol}),
            ));
        }
        if let Some(node_port) = port.node_port.filter(|p| *p != 0)
            && !node_ports.insert((node_port, &port.protocol))
        {
            errors.push(FieldError::duplicate(
                &port_path.child("nodePort"),
                node_port,
            ));
        }
    }
    if let Some(selector) = &spec.selector {
        meta::validate_labels(selector, &path.child("selector"), errors);
    }
    session_affinity(spec, &path, errors);
    one_of(
        errors,
        &path.child("type"),
        spec.type_.as_deref(),
        &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"],
    );
    if !external_name {
        cluster_ips(spec, &path, errors);
    }
    for (i, ip) in spec.external_ips.iter().flatten().enumerate() {
        invalid_each(
            errors,
            &path.child("externalIPs").index(i),
            ip,
            endpoint_ip(ip),
        );
    }
    source_ranges(service, spec, &path, errors);
    traffic_policies(spec, &path, errors);
    if spec.load_balancer_class.is_some() && kind(spec) != "LoadBalancer" {
        errors.push(FieldError::forbidden(
            &path.child("loadBalancerClass"),
            "may only be used when `type` is 'LoadBalancer'",
        ));
    }
    if let Some(class) = &spec.load_balancer_class
        && kind(spec) == "LoadBalancer"
    {
        invalid_each(
            errors,
            &path.child("loadBalancerClass"),
            class,
            names::qualified_name(class),
        );
    }
    if spec.allocate_load_balancer_node_ports.is_some() && kind(spec) != "LoadBalancer" {
        errors.push(FieldError::forbidden(
            &path.child("allocateLoadBalancerNodePorts"),
            "may only be used when `type` is 'LoadBalancer'",
        ));
    }
    let distribution = spec.traffic_distribution.as_deref();
    let supported = &["PreferClose", "PreferSameNode", "PreferSameZone"];
    one_of_if_set(
        errors,
        &path.child("trafficDistribution"),
        distribution,
        supported,
    );
}

fn topology_modes(service: &Service, errors: &mut ErrorList) {
    let annotations = service.metadata.annotations.as_ref();
    let [name, old_name] = TOPOLOGY_MODES;
    let [mode, old_mode] = TOPOLOGY_MODES.map(|name| annotations?.get(name));
    if let (Some(mode), Some(old_mode)) = (mode, old_mode)
        && mode != old_mode
    {
        let path = Path::new("metadata").child("annotations").key(name);
        let message = format!("must match annotations[{old_name}] when both are specified");
        errors.push(FieldError::invalid(&path, mode, message));
    }
}

/// Nodes would ignore an invalid value, and so send a canary its default share.
fn balancing(service: &Service, errors: &mut ErrorList) {
    let annotations = service.metadata.annotations.as_ref();
    let (_, invalid) = Balancing::read(|name| Some(annotations?.get(name)?.as_str()));
    for value in invalid {
        let path = Path::new("metadata").child("annotations");
        let error = FieldError::invalid_omitted(&path.key(value.annotation), value.to_string());
        errors.push(error);
    }
}

/// Ranges may have spaces around them, and the field's name is written as Kubernetes writes it here.
fn source_ranges(service: &Service, spec: &ServiceSpec, path: &Path, errors: &mut ErrorList) {
    let ranges = spec.load_balancer_source_ranges.as_deref();
    let ranges = ranges.unwrap_or_default();
    let annotations = service.metadata.annotations.as_ref();
    let annotation = annotations.and_then(|all| all.get(SOURCE_RANGES));
    let (path, ranges): (Path, Vec<(Path, &str)>) = if !ranges.is_empty() {
        let path = path.child("LoadBalancerSourceRanges");
        let ranges = ranges.iter().enumerate();
        let ranges = ranges.map(|(i, range)| (path.index(i), range.trim()));
        let ranges = ranges.collect();
        (path, ranges)
    } else if let Some(text) = annotation {
        let path = Path::new("metadata")
            .child("annotations")
            .key(SOURCE_RANGES);
        let listed = text.split(',').filter(|_| !text.trim().is_empty());
        let ranges = listed.map(|range| (path.clone(), range.trim())).collect();
        (path, ranges)
    } else {
        return;
    };
    if kind(spec) != "LoadBalancer" {
        errors.push(FieldError::forbidden(
            &path,
            "may only be used when `type` is 'LoadBalancer'",
        ));
    }
    for (path, range) in ranges {
        invalid_each(errors, &path, range, cidr(range));
    }
}

fn external_name_rules(spec: &ServiceSpec, path: &Path, errors: &mut ErrorList) {
    for (field, is_set) in [
        ("clusterIPs", !all_cluster_ips(spec).is_empty()),
        ("ipFamilies", spec.ip_families.is_some()),
        ("ipFamilyPolicy", spec.ip_family_policy.is_some()),
    ] {
        if is_set {
            errors.push(FieldError::forbidden(
                &path.child(field),
                "may not be set for ExternalName services",
            ));
        }
    }
    let path = path.child("externalName");
    match spec
        .external_name
        .as_deref()
        .map(|n| n.trim_end_matches('.'))
    {
        None | Some("") => errors.push(FieldError::required(&path, "")),
        Some(name) => invalid_each(errors, &path, name, names::dns1123_subdomain(name)),
    }
}

fn service_port(
    spec: &ServiceSpec,
    port: &ServicePort,
    name_required: bool,
    path: &Path,
    errors: &mut ErrorList,
) {
    match port.name.as_deref().unwrap_or("") {
        "" if name_required => errors.push(FieldError::required(&path.child("name"), "")),
        "" => {}
        name => invalid_each(
            errors,
            &path.child("name"),
            name,
            names::dns1123_label(name),
        ),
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
    if let Some(target) = &port.target_port {
        port_number_or_name(target, &path.child("targetPort"), errors);
    }
    if let Some(protocol) = &port.app_protocol {
        let messages = names::qualified_name(protocol);
        invalid_each(errors, &path.child("appProtocol"), protocol, messages);
    }
    let node_port = port.node_port.unwrap_or(0);
    match kind(spec) {
        _ if node_port == 0 => {}
        "ClusterIP" | "ExternalName" => errors.push(FieldError::forbidden(
            &path.child("nodePort"),
            format!("may not be used when `type` is '{}'", kind(spec)),
        )),
        _ => invalid_each(
            errors,
            &path.child("nodePort"),
            node_port,
            names::port_number(node_port.into()),
        ),
    }
}

fn session_affinity(spec: &ServiceSpec, path: &Path, errors: &mut ErrorList) {
    one_of(
        errors,
        &path.child("sessionAffinity"),
        spec.session_affinity.as_deref(),
        &["ClientIP", "None"],
    );
    let config_path = path.child("sessionAffinityConfig");
    match spec.session_affinity.as_deref() {
        Some("ClientIP") => {
            let seconds = spec
                .session_affinity_config
                .as_ref()
                .and_then(|c| c.client_ip.as_ref())
                .and_then(|c| c.timeout_seconds);
            let path = config_path.child("clientIP.timeoutSeconds");
            match seconds {
                None => errors.push(FieldError::required(
                    &path,
                    "when session affinity type is ClientIP",
                )),
                Some(seconds) if seconds <= 0 || seconds > MAX_AFFINITY_SECONDS => {
                    errors.push(FieldError::invalid(
                        &path,
                        seconds,
                        format!("must be greater than 0 and less than {MAX_AFFINITY_SECONDS}"),
                    ));
                }
                Some(_) => {}
            }
        }
        Some("None") if spec.session_affinity_config.is_some() => {
            errors.push(FieldError::forbidden(
                &config_path,
                "must not be set when session affinity is None",
            ));
        }
        _ => {}
    }
}

fn cluster_ips(spec: &ServiceSpec, path: &Path, errors: &mut ErrorList) {
    let ips = spec.cluster_ips.as_deref().unwrap_or_default();
    let single = spec.cluster_ip.as_deref().unwrap_or("");
    if ips.is_empty() && !single.is_empty() && single != "None" {
        invalid_each(errors, &path.child("clusterIP"), single, ip_address(single));
    }
    let mismatch = match ips.first() {
        Some(_) if single.is_empty() => Some("must be empty when `clusterIP` is not specified"),
        Some(first) if first != single => Some("first value must match `clusterIP`"),
        _ if ips.len() > 2 => Some("may only hold up to 2 values"),
        _ if ips.iter().all(|ip| ip_address(ip).is_empty()) && !is_one_per_family(ips) => {
            Some("may specify no more than one IP for each IP family")
        }
        _ => None,
    };
    errors
        .0
        .extend(mismatch.map(|detail| FieldError::invalid(&path.child("clusterIPs"), ips, detail)));
    for (i, ip) in ips.iter().enumerate() {
        let path = path.child("clusterIPs").index(i);
        if ip == "None" {
            if ips.len() > 1 {
                errors.push(FieldError::invalid(
                    &path,
                    ip,
                    "'None' must be the first and only value",
                ));
            }
            continue;
        }
        invalid_each(errors, &path, ip, ip_address(ip));
    }
    let families = spec.ip_families.as_deref().unwrap_or_default();
    let mut seen = HashSet::new();
    for (i, family) in families.iter().enumerate() {
        if !seen.insert(family) {
            errors.push(FieldError::duplicate(
                &path.child("ipFamilies").index(i),
                family,
            ));
        }
        if !matches!(family.as_str(), "IPv4" | "IPv6") {
            errors.push(FieldError::not_supported(
                &path.child("ipFamilies").index(i),
                family,
                &["IPv4", "IPv6"],
            ));
        }
    }
    let policy = spec.ip_family_policy.as_deref();
    let supported = &["PreferDualStack", "RequireDualStack", "SingleStack"];
    one_of_if_set(errors, &path.child("ipFamilyPolicy"), policy, supported);
}

fn traffic_policies(spec: &ServiceSpec, path: &Path, errors: &mut ErrorList) {
    let external = matches!(kind(spec), "NodePort" | "LoadBalancer")
        || (kind(spec) == "ClusterIP"
            && spec
                .external_ips
                .as_ref()
                .is_some_and(|ips| !ips.is_empty()));
    let external_path = path.child("externalTrafficPolicy");
    match spec.external_traffic_policy.as_deref().unwrap_or("") {
        "" => {}
        _ if !external => errors.push(FieldError::invalid(
            &external_path,
            spec.external_traffic_policy.as_deref(),
            "may only be set for externally-accessible services",
        )),
        "Cluster" | "Local" => {}
        other => errors.push(FieldError::not_supported(
            &external_path,
            other,
            &["Cluster", "Local"],
        )),
    }
    if let Some(port) = spec.health_check_node_port.filter(|port| *port != 0) {
        let messages = if has_health_check(spec) {
            names::port_number(port.into())
        } else {
            vec!["may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'".to_owned()]
        };
        invalid_each(errors, &path.child("healthCheckNodePort"), port, messages);
    }
    one_of_if_set(
        errors,
        &path.child("internalTrafficPolicy"),
        spec.internal_traffic_policy.as_deref(),
        &["Cluster", "Local"],
    );
}

fn has_health_check(spec: &ServiceSpec) -> bool {
    kind(spec) == "LoadBalancer" && spec.external_traffic_policy.as_deref() == Some("Local")
}

/// A load balancer that exists keeps its class and its health check port.
fn load_balancer_update(new: &Service, old: &Service, errors: &mut ErrorList) {
    let (Some(new), Some(old)) = (&new.spec, &old.spec) else {
        return;
    };
    if has_health_check(new)
        && has_health_check(old)
        && new.health_check_node_port != old.health_check_node_port
    {
        errors.push(FieldError::forbidden(
            &Path::new("spec.healthCheckNodePort"),
            "field is immutable",
        ));
    }
    let class = &new.load_balancer_class;
    if kind(new) == "LoadBalancer"
        && kind(old) == "LoadBalancer"
        && *class != old.load_balancer_class
    {
        errors.push(FieldError::invalid(
            &Path::new("spec.loadBalancerClass"),
            class,
            "may not change once set",
        ));
    }
}

fn load_balancer_status(service: &Service, errors: &mut ErrorList) {
    let balancer = service
        .status
        .as_ref()
        .and_then(|it| it.load_balancer.as_ref());
    let Some(list) = balancer.and_then(|it| it.ingress.as_ref()) else {
        return;
    };
    let path = Path::new("status.loadBalancer.ingress");
    if service.spec.as_ref().map(kind) != Some("LoadBalancer") {
        return errors.push(FieldError::forbidden(
            &path,
            "may only be used when `spec.type` is 'LoadBalancer'",
        ));
    }
    for (i, ingress) in list.iter().enumerate() {
        let (path, mode) = (path.index(i), ingress.ip_mode.as_deref());
        if let Some(ip) = &ingress.ip {
            invalid_each(errors, &path.child("ip"), ip, ip_address(ip));
            one_of_if_set(errors, &path.child("ipMode"), mode, &["Proxy", "VIP"]);
        } else if mode.is_some() {
            errors.push(FieldError::forbidden(
                &path.child("ipMode"),
                "may not be specified when `ip` is not set",
            ));
        }
        if let Some(name) = &ingress.hostname {
            let mut messages = names::dns1123_subdomain(name);
            if ip_address(name).is_empty() {
                messages.push("must be a DNS name, not an IP address".to_owned());
            }
            invalid_each(errors, &path.child("hostname"), name, messages);
        }
    }
}

fn all_cluster_ips(spec: &ServiceSpec) -> Vec<String> {
    match spec.cluster_ips.as_deref() {
        Some(ips) if !ips.is_empty() => ips.to_vec(),
        _ => spec
            .cluster_ip
            .clone()
            .filter(|ip| !ip.is_empty())
            .into_iter()
            .collect(),
    }
}

/// A cluster IP may not change once it is there, as long as the type keeps it.
fn cluster_ip_update(new: &Service, old: &Service, errors: &mut ErrorList) {
    let (Some(new), Some(old)) = (&new.spec, &old.spec) else {
        return;
    };
    if kind(new) == "ExternalName" || kind(old) == "ExternalName" {
        return;
    }
    let (new_ips, old_ips) = (all_cluster_ips(new), all_cluster_ips(old));
    let path = Path::new("spec").child("clusterIPs").index(0);
    match (new_ips.first(), old_ips.first()) {
        (None, Some(_)) => errors.push(FieldError::invalid(
            &path,
            &new_ips,
            "primary clusterIP can not be unset",
        )),
        (Some(new), Some(old)) if new != old => {
            errors.push(FieldError::invalid(
                &path,
                &new_ips,
                "may not change once set",
            ));
        }
        _ => {}
    }
}
