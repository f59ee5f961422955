//! Running controllers and the scheduler follow the ClusterConfig.

use pintle_kube_types::cluster_config::{NAME, RESOURCE};
use pintle_kube_types::{ANNOUNCED_BY, Object};

use super::storage::{merge, until_event};
use super::*;

pub(super) async fn start(spec: Value) -> Cluster {
    let cluster = Cluster::start().await;
    let config = json!({
        "apiVersion": "config.pintle.io/v1alpha1", "kind": "ClusterConfig",
        "metadata": {"name": NAME}, "spec": spec,
    });
    let config = Object::from_value(config).unwrap();
    let created = cluster
        .client
        .dyn_create(&RESOURCE, None, None, None, config)
        .await;
    created.unwrap();
    cluster
}

pub(super) async fn set(cluster: &Cluster, spec: Value) {
    let informer = cluster.client.dyn_informer(&RESOURCE);
    let mut events = informer.subscribe();
    let patch = Patch::Merge(json!({"spec": spec}));
    let patched = cluster
        .client
        .dyn_patch(&RESOURCE, None, NAME, &patch, None)
        .await;
    let generation = patched.unwrap().generation();
    while informer.get(NAME).and_then(|it| it.metadata.generation) != Some(generation) {
        events.next().await;
    }
}

/// Waits until the Services `a` and `b` have these `ADDRESS@NODE`.
async fn until_announced(cluster: &Cluster, expected: [&str; 2]) {
    let announced = |key: &str| {
        let service = Arc::unwrap_or_clone(cluster.get::<Service>(key)?);
        let address = service.status?.load_balancer?.ingress?.pop()?.ip?;
        let node = service
            .metadata
            .annotations
            .unwrap_or_default()
            .remove(ANNOUNCED_BY);
        Some(format!("{address}@{}", node.unwrap_or_default()))
    };
    let all = || ["default/a", "default/b"].map(|key| announced(key).unwrap_or_default());
    cluster
        .until(&expected.join(" and "), || all() == expected)
        .await;
}

#[tokio::test]
async fn load_balancer_addresses_follow_the_ranges() {
    let mut cluster = start(json!({})).await;
    let ranges = |all: &[u8]| {
        let all: Vec<_> = all.iter().map(|it| format!("192.0.2.{it}/32")).collect();
        json!({"loadBalancerRanges": all})
    };
    let service = |name: &str| {
        json!({
            "metadata": {"name": name, "namespace": "default"},
            "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]},
        })
    };
    cluster.create::<Service>(service("b")).await;
    until_event(&cluster, "AllocationFailed", "kubectl edit clusterconfig").await;
    set(&cluster, ranges(&[1])).await;
    until_announced(&cluster, ["", "192.0.2.1@node1"]).await;

    // Without ranges an address stays, and still fails over.
    set(&cluster, ranges(&[])).await;
    cluster.restart_controllers();
    cluster.create::<Service>(service("a")).await;
    cluster.add_node("node2").await;
    let excluded = json!({"node.kubernetes.io/exclude-from-external-load-balancers": ""});
    merge::<Node>(&cluster, "node1", json!({"metadata": {"labels": excluded}})).await;
    until_announced(&cluster, ["", "192.0.2.1@node2"]).await;

    for (all, expected) in [
        (&[1, 2][..], ["192.0.2.2@node2", "192.0.2.1@node2"]),
        (&[2, 3], ["192.0.2.2@node2", "192.0.2.3@node2"]),
        (&[3], ["", "192.0.2.3@node2"]),
    ] {
        set(&cluster, ranges(all)).await;
        until_announced(&cluster, expected).await;
    }
    cluster.stop().await;
}

#[tokio::test]
async fn the_scoring_strategy_and_the_pod_gc_threshold_change_at_once() {
    let cluster = start(json!({"terminatedPodGcThreshold": 0})).await;
    cluster.add_node("node2").await;
    let is_open = |node: &Arc<Node>| node.spec.as_ref().is_some_and(|it| it.taints.is_none());
    let open = || cluster.all::<Node>().into_iter().filter(is_open).count();
    cluster.until("two nodes", || open() == 2).await;
    let place = async |name: &str| {
        let requests = json!({"cpu": "500m", "memory": "1Gi"});
        let container = json!({"name": "c", "image": "c", "resources": {"requests": requests}});
        let metadata = json!({"name": name, "namespace": "default"});
        cluster
            .create::<Pod>(json!({"metadata": metadata, "spec": {"containers": [container]}}))
            .await;
        let node = || {
            let pod = Arc::unwrap_or_clone(cluster.get::<Pod>(&format!("default/{name}"))?);
            pod.status?.pod_ip.and(pod.spec?.node_name)
        };
        cluster.until("a running pod", || node().is_some()).await;
        node()
    };
    let first = place("a").await;
    set(
        &cluster,
        json!({"schedulerScoringStrategy": "MostAllocated"}),
    )
    .await;
    assert_eq!(place("b").await, first);
    set(&cluster, json!({"schedulerScoringStrategy": null})).await;
    assert_ne!(place("c").await, first);

    for name in ["a", "b", "c"] {
        merge::<Pod>(&cluster, name, json!({"status": {"phase": "Succeeded"}})).await;
    }
    set(&cluster, json!({"terminatedPodGcThreshold": 1})).await;
    cluster
        .until("one pod", || cluster.all::<Pod>().len() == 1)
        .await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_node_that_waits_for_eviction_gets_the_new_rate() {
    let longest = format!("{}s", u64::MAX);
    let mut cluster = start(json!({"nodeMonitorGracePeriod": longest})).await;
    set(&cluster, json!({"nodeEvictionRate": 0})).await;
    cluster.restart_controllers();
    cluster.add_node("node2").await;
    let conditions =
        json!([{"type": "Ready", "status": "False"}, {"type": "DiskPressure", "status": "True"}]);
    merge::<Node>(
        &cluster,
        "node2",
        json!({"status": {"conditions": conditions}}),
    )
    .await;
    let effects = || {
        let taints = cluster
            .get::<Node>("node2")
            .and_then(|it| it.spec.clone()?.taints);
        taints
            .into_iter()
            .flatten()
            .map(|it| it.effect)
            .collect::<Vec<_>>()
    };
    cluster
        .until("no eviction", || effects() == ["NoSchedule"; 2])
        .await;
    set(&cluster, json!({"nodeEvictionRate": 100})).await;
    cluster
        .until("the eviction", || {
            effects().iter().any(|it| it == "NoExecute")
        })
        .await;
    cluster.stop().await;
}
