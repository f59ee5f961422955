//! A load-balancer address is allocated once.

use super::settings::{set, start};
use super::storage::{merge, until_event};
use super::*;

fn service(name: &str, port: u16, annotations: &Value) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "default", "annotations": annotations},
        "spec": {"type": "LoadBalancer", "ports": [{"port": port}]},
    })
}

fn address(service: &Service) -> Option<String> {
    service.status.clone()?.load_balancer?.ingress?.pop()?.ip
}

async fn until_address(cluster: &Cluster, name: &str, expected: &str) {
    let found = || address(cluster.get::<Service>(&format!("default/{name}"))?.as_ref());
    cluster
        .until(&format!("{expected} for {name}"), || {
            found().as_deref() == Some(expected)
        })
        .await;
}

#[tokio::test]
async fn no_address_changes_or_doubles_while_leaders_change() {
    const COUNT: usize = 150;
    let mut cluster = start(json!({"loadBalancerRanges": ["192.0.2.0/24"]})).await;
    let mut seen = BTreeSet::new();
    let mut look = |cluster: &Cluster| {
        let all = cluster.all::<Service>().into_iter();
        seen.extend(all.filter_map(|it| Some((address(&it)?, it.metadata.name.clone()))));
    };
    // A new leader meets the pending Services first.
    for index in (0..COUNT).rev() {
        cluster
            .create::<Service>(service(&format!("s{index:03}"), 80, &json!({})))
            .await;
        look(&cluster);
        if index % 40 == 1 {
            cluster.restart_controllers();
        }
    }
    let all = || -> BTreeSet<_> {
        cluster
            .all::<Service>()
            .iter()
            .filter_map(|it| address(it))
            .collect()
    };
    cluster
        .until("distinct addresses", || all().len() == COUNT)
        .await;
    look(&cluster);
    assert_eq!(seen.len(), COUNT, "{seen:?}");
    cluster.stop().await;
}

#[tokio::test]
async fn a_pending_service_gets_an_address_once_it_is_shared_or_released() {
    let cluster = start(json!({"apiAddress": "192.0.2.253"})).await;
    let mut foreign = service("foreign", 80, &json!({}));
    foreign["spec"]["loadBalancerClass"] = "example.com/lb".into();
    cluster.create::<Service>(foreign).await;
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.252"}]}}});
    merge::<Service>(&cluster, "foreign", status).await;
    let shared = json!({"metallb.io/allow-shared-ip": "key"});
    let fixed = json!({"lbipam.cilium.io/ips": "192.0.2.254"});
    for service in [
        service("a", 80, &json!({})),
        service("b", 81, &shared),
        service("fixed", 80, &fixed),
    ] {
        cluster.create::<Service>(service).await;
    }
    cluster
        .until("three pending Services", || {
            cluster.messages("AllocationFailed").len() >= 3
        })
        .await;
    set(&cluster, json!({"loadBalancerRanges": ["192.0.2.252/30"]})).await;
    until_address(&cluster, "fixed", "192.0.2.254").await;
    until_event(&cluster, "AllocationFailed", "all usable IPv4").await;

    merge::<Service>(
        &cluster,
        "fixed",
        json!({"metadata": {"annotations": shared}}),
    )
    .await;
    until_address(&cluster, "b", "192.0.2.254").await;
    assert_eq!(address(&cluster.get::<Service>("default/a").unwrap()), None);
    cluster.delete::<Service>("default/foreign").await;
    until_address(&cluster, "a", "192.0.2.252").await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_node_that_withholds_its_report_does_not_end_an_election() {
    use pintle_kube_types::announce::{ANNOUNCES, ELECTED};

    let cluster = start(json!({"loadBalancerRanges": ["192.0.2.40/32"]})).await;
    cluster.add_node("node2").await;
    let report = async |node, text: Option<&str>| {
        let patch = json!({"metadata": {"annotations": {ANNOUNCES: text}}});
        merge::<Node>(&cluster, node, patch).await;
    };
    report("node1", Some("192.0.2.1/24,192.0.2.40=1")).await;
    cluster
        .create::<Service>(service("a", 80, &json!({})))
        .await;
    for (text, holder) in [
        (Some("192.0.2.2/24,192.0.2.40=9"), "192.0.2.40@node2"),
        (None, "192.0.2.40@node1"),
    ] {
        report("node2", text).await;
        let elected = || {
            let service = cluster.get::<Service>("default/a")?;
            service.metadata.annotations.as_ref()?.get(ELECTED).cloned()
        };
        let is_elected = || elected().as_deref() == Some(holder);
        cluster.until(holder, is_elected).await;
    }
    cluster.stop().await;
}

/// Admission checks neither the ranges of a config file nor what an administrator writes to a Node.
#[tokio::test]
async fn a_node_inside_a_range_keeps_its_address() {
    let cluster = start(json!({"loadBalancerRanges": ["192.0.2.40/30"]})).await;
    cluster
        .create::<Service>(service("early", 80, &json!({})))
        .await;
    until_address(&cluster, "early", "192.0.2.40").await;
    let addresses =
        ["192.0.2.40", "192.0.2.41"].map(|it| json!({"type": "InternalIP", "address": it}));
    merge::<Node>(
        &cluster,
        "node1",
        json!({"status": {"addresses": addresses}}),
    )
    .await;
    until_event(&cluster, "AllocationFailed", "192.0.2.40 is unusable").await;
    cluster
        .create::<Service>(service("late", 80, &json!({})))
        .await;
    until_address(&cluster, "late", "192.0.2.42").await;
    let fixed = json!({"metallb.io/loadBalancerIPs": "192.0.2.41"});
    cluster
        .create::<Service>(service("fixed", 80, &fixed))
        .await;
    until_event(&cluster, "AllocationFailed", "192.0.2.41 is unusable").await;
    cluster.stop().await;
}

#[tokio::test]
async fn an_annotation_moves_an_address_only_when_it_changes() {
    let cluster = start(json!({})).await;
    let request = |address| json!({"metallb.io/loadBalancerIPs": address});
    // As 0.2.0 leaves it, which ignores the annotation.
    cluster
        .create::<Service>(service("old", 80, &request("192.0.2.42")))
        .await;
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.40"}]}}});
    merge::<Service>(&cluster, "old", status).await;
    set(&cluster, json!({"loadBalancerRanges": ["192.0.2.40/30"]})).await;
    until_event(&cluster, "AllocationFailed", "keeps 192.0.2.40").await;
    let record = || {
        cluster
            .get::<Service>("default/old")?
            .metadata
            .annotations
            .clone()?
            .remove("pintle.io/allocated-for")
    };
    cluster.until("the record", || record().is_some()).await;
    until_address(&cluster, "old", "192.0.2.40").await;

    let edit = json!({"metadata": {"annotations": request("192.0.2.43")}});
    merge::<Service>(&cluster, "old", edit).await;
    until_address(&cluster, "old", "192.0.2.43").await;
    cluster.stop().await;
}

async fn until_pending(cluster: &Cluster, name: &str) {
    let key = format!("default/{name}");
    let is_pending = || {
        cluster
            .get::<Service>(&key)
            .is_some_and(|it| address(&it).is_none())
    };
    cluster
        .until(&format!("no address for {name}"), is_pending)
        .await;
}

#[tokio::test]
async fn a_service_follows_the_classes_and_the_labels_of_its_namespace() {
    let pool = json!({"name": "a", "addresses": ["192.0.2.40/30"], "namespaceSelectors": [{"matchLabels": {"team": "a"}}]});
    let cluster = start(json!({"loadBalancerPools": [pool]})).await;
    let mut classed = service("web", 80, &json!({"lbipam.cilium.io/ips": "192.0.2.42"}));
    classed["spec"]["loadBalancerClass"] = "io.cilium/l2-announcer".into();
    cluster.create::<Service>(classed).await;
    set(
        &cluster,
        json!({"loadBalancerClasses": ["io.cilium/l2-announcer"]}),
    )
    .await;
    until_event(&cluster, "AllocationFailed", "the pool a is limited").await;
    let labels = json!({"metadata": {"labels": {"team": "a"}}});
    merge::<k8s_openapi::api::core::v1::Namespace>(&cluster, "default", labels).await;
    until_address(&cluster, "web", "192.0.2.42").await;
    let hold = |value| json!({"metadata": {"annotations": {"pintle.io/hold-address": value}}});
    merge::<Service>(&cluster, "web", hold("true")).await;
    until_pending(&cluster, "web").await;
    merge::<Service>(&cluster, "web", hold("false")).await;
    until_address(&cluster, "web", "192.0.2.42").await;
    set(&cluster, json!({"loadBalancerClasses": null})).await;
    until_pending(&cluster, "web").await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_nodes_address_is_published_but_never_announced() {
    let mut cluster = start(json!({"loadBalancerNodeAddresses": true})).await;
    let status = json!({"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]});
    merge::<Node>(&cluster, "node1", json!({"status": status})).await;
    let report = json!({"metadata": {"annotations": {"pintle.io/host-ports": "22/TCP"}}});
    merge::<Node>(&cluster, "node1", report).await;
    let mut older = service("older", 80, &json!({}));
    older["spec"] = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 32400}]});
    let mut git = service("git", 80, &json!({}));
    git["spec"]["ports"] = json!([{"name": "ssh", "port": 22}, {"name": "web", "port": 80}]);
    for service in [older, git, service("media", 32400, &json!({}))] {
        cluster.create::<Service>(service).await;
    }
    until_event(&cluster, "HostPortInUse", "22/TCP").await;
    until_event(&cluster, "AllocationFailed", "as its NodePort").await;
    until_address(&cluster, "git", "192.0.2.1").await;
    let git = serde_json::to_value(&*cluster.get::<Service>("default/git").unwrap()).unwrap();
    let ports = json!([{"port": 22, "protocol": "TCP", "error": "pintle.io/HostPortInUse"}, {"port": 80, "protocol": "TCP"}]);
    let ingress = json!([{"ip": "192.0.2.1", "ipMode": "Proxy", "ports": ports}]);
    assert_eq!(git["status"]["loadBalancer"]["ingress"], ingress);
    assert!(git["metadata"]["annotations"][pintle_kube_types::ANNOUNCED_BY].is_null());
    let params = DeleteParams::default();
    let deleted = cluster
        .client
        .delete::<Service>(Some("default"), "older", &params);
    deleted.await.unwrap();
    until_address(&cluster, "media", "192.0.2.1").await;
    cluster.restart_controllers();
    set(&cluster, json!({"loadBalancerNodeAddresses": null})).await;
    until_pending(&cluster, "git").await;
    cluster.stop().await;
}

async fn serve_at(cluster: &Cluster, node: &str, addresses: Value) {
    merge::<Node>(cluster, node, json!({"status": {"addresses": addresses}})).await;
    let report = json!({"metadata": {"annotations": {"pintle.io/host-ports": ""}}});
    merge::<Node>(cluster, node, report).await;
}

#[tokio::test]
async fn a_service_keeps_its_ports_when_older_ones_ask_for_them() {
    let mut cluster = start(json!({"loadBalancerNodeAddresses": true})).await;
    serve_at(
        &cluster,
        "node1",
        json!([{"type": "InternalIP", "address": "192.0.2.1"}]),
    )
    .await;
    let mut inner = service("a-inner", 80, &json!({}));
    inner["spec"]["type"] = "ClusterIP".into();
    let mut ingress = service("ingress", 80, &json!({}));
    ingress["spec"]["ports"] = json!([{"name": "a", "port": 80}, {"name": "b", "port": 443}]);
    for service in [inner, service("b-outer", 81, &json!({})), ingress] {
        cluster.create::<Service>(service).await;
    }
    until_address(&cluster, "ingress", "192.0.2.1").await;
    until_address(&cluster, "b-outer", "192.0.2.1").await;
    merge::<Service>(
        &cluster,
        "a-inner",
        json!({"spec": {"type": "LoadBalancer"}}),
    )
    .await;
    let ports = json!([{"name": "a", "port": 81}, {"name": "b", "port": 443}]);
    merge::<Service>(&cluster, "b-outer", json!({"spec": {"ports": ports}})).await;
    until_event(&cluster, "AllocationFailed", "ingress").await;
    let errors = |cluster: &Cluster, name: &str| {
        let service = cluster.get::<Service>(&format!("default/{name}")).unwrap();
        let ingress = service.status.clone()?.load_balancer?.ingress?.pop()?;
        let refused = ingress
            .ports
            .into_iter()
            .flatten()
            .filter(|port| port.error.is_some());
        Some(refused.map(|port| port.port).collect::<Vec<_>>())
    };
    cluster
        .until("a refused port", || {
            errors(&cluster, "b-outer") == Some(vec![443])
        })
        .await;

    // The new leader has looked at every Service once it has served a later one.
    cluster.restart_controllers();
    cluster
        .create::<Service>(service("z-later", 82, &json!({})))
        .await;
    until_address(&cluster, "z-later", "192.0.2.1").await;
    let all = ["a-inner", "b-outer", "ingress"].map(|name| errors(&cluster, name));
    assert_eq!(all, [None, Some(vec![443]), Some(Vec::new())]);

    cluster.delete::<Service>("default/ingress").await;
    until_address(&cluster, "a-inner", "192.0.2.1").await;
    cluster
        .until("both ports", || {
            errors(&cluster, "b-outer") == Some(Vec::new())
        })
        .await;
    cluster.stop().await;
}

#[tokio::test]
async fn an_external_ip_of_one_node_closes_nothing_on_another() {
    let cluster = start(json!({"loadBalancerNodeAddresses": true})).await;
    cluster.add_node("node2").await;
    let internal = |address| json!({"type": "InternalIP", "address": address});
    serve_at(&cluster, "node1", json!([internal("192.0.2.1")])).await;
    cluster
        .create::<Service>(service("web", 80, &json!({})))
        .await;
    until_address(&cluster, "web", "192.0.2.1").await;
    let external = json!({"type": "ExternalIP", "address": "203.0.113.2"});
    serve_at(&cluster, "node2", json!([internal("192.0.2.2"), external])).await;
    until_address(&cluster, "web", "203.0.113.2").await;
    let web = cluster.get::<Service>("default/web").unwrap();
    let served = pintle_kube_types::load_balancer::node_addresses(&web);
    assert!(
        served
            .keys()
            .map(ToString::to_string)
            .eq(["192.0.2.1", "192.0.2.2", "203.0.113.2"]),
        "{served:?}"
    );
    cluster.stop().await;
}
