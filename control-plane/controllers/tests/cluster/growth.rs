//! One change costs one change, also among many related objects, and a pass over all of them is paced.
//!
//! The tests count syncs and listed objects. Their clock stands still while anything works, so changes that follow
//! each other at once arrive within one pause.

use std::ops::Range;

use futures_util::future::join_all;
use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicy;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, ResourceQuota};
use k8s_openapi::api::rbac::v1::ClusterRole;
use pintle_kube_types::ANNOUNCED_BY;
use pintle_kube_types::announce::ANNOUNCES;
use pintle_metrics::server::{QueueMetrics, count_listed};
use pintle_wait::count_only_idle_time;

use super::storage::merge;
use super::work::settle;
use super::*;

/// The related objects. It is above the size from which syncs are paced.
const MANY: usize = 80;
/// Enough to show a walk through all, where nothing is paced.
const FEW: usize = 12;
/// The changes that follow each other.
const BURST: usize = 20;

async fn start(settings: Value) -> Option<Cluster> {
    if !pintle_needs::own_process() {
        return None;
    }
    count_only_idle_time(&[]);
    Some(settings::start(settings).await)
}

#[derive(Debug)]
struct Cost {
    /// Of the controller.
    syncs: usize,
    /// By all controllers.
    listed: usize,
}

/// What `action` and all that follows from it cost.
async fn cost(
    cluster: &Cluster,
    controller: &'static str,
    action: impl Future<Output = ()>,
) -> Cost {
    const QUIET: Duration = Duration::from_millis(250);
    let queue = QueueMetrics::new(controller);
    let listed = settle(cluster, QUIET).await;
    let syncs = queue.adds();
    action.await;
    settle(cluster, QUIET).await;
    Cost {
        syncs: (queue.adds() - syncs).try_into().unwrap(),
        listed: (count_listed(0) - listed).try_into().unwrap(),
    }
}

async fn create_all<K: Kind>(
    cluster: &Cluster,
    numbers: Range<usize>,
    object: impl Fn(usize) -> Value,
) {
    join_all(numbers.map(|number| cluster.create::<K>(object(number)))).await;
}

fn named(number: usize) -> Value {
    json!({"namespace": "default", "name": format!("x{number}")})
}

fn balancer(number: usize) -> Value {
    json!({"metadata": named(number), "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}})
}

fn pod(number: usize, node: Option<&str>, claim: Option<&str>) -> Value {
    let volumes =
        claim.map(|name| json!([{"name": "v", "persistentVolumeClaim": {"claimName": name}}]));
    let containers = json!([{"name": "c", "image": "manual"}]);
    let spec = json!({"nodeName": node, "schedulerName": "other", "volumes": volumes, "containers": containers});
    json!({"metadata": named(number), "spec": spec})
}

#[tokio::test]
async fn a_new_balancer_or_node_leaves_the_other_balancers_alone() {
    let Some(cluster) = start(json!({"loadBalancerRanges": ["192.0.2.0/25"]})).await else {
        return;
    };
    let report = async |node: &str, link: &str, held: usize| {
        let held = (1..=held).map(|host| format!(",192.0.2.{host}=1"));
        let text = std::iter::once(link.to_owned())
            .chain(held)
            .collect::<String>();
        merge::<Node>(
            &cluster,
            node,
            json!({"metadata": {"annotations": {ANNOUNCES: text}}}),
        )
        .await;
    };
    let until_announced = async |node: &str, count: usize| {
        let is_own = |service: &Arc<Service>| service.annotation(ANNOUNCED_BY) == Some(node);
        let announced = || cluster.all::<Service>().into_iter().filter(is_own).count();
        cluster
            .until("the announcers", || announced() == count)
            .await;
    };
    report("node1", "192.0.2.201/24", FEW).await;
    create_all::<Service>(&cluster, 0..FEW, balancer).await;
    until_announced("node1", FEW).await;

    let added = cost(&cluster, "load-balancer", async {
        cluster.create::<Service>(balancer(FEW)).await;
        report("node1", "192.0.2.201/24", FEW + 1).await;
        until_announced("node1", FEW + 1).await;
    });
    let added = added.await;
    assert!((1..10).contains(&added.syncs), "{added:?}");
    let joined = cost(&cluster, "load-balancer", async {
        cluster.add_node("node2").await;
        report("node2", "192.0.2.202/24", 0).await;
    });
    assert_eq!(joined.await.syncs, 0);

    report("node2", "192.0.2.202/24", FEW + 1).await;
    cluster.delete::<Node>("node1").await;
    until_announced("node2", FEW + 1).await;
    cluster.stop().await;
}

#[tokio::test]
#[ignore = "full: it creates many objects"]
async fn pending_balancers_are_not_retried_for_each_that_is_deleted() {
    let Some(cluster) = start(json!({})).await else {
        return;
    };
    create_all::<Service>(&cluster, 0..MANY + 2 * BURST, balancer).await;
    let delete = async |numbers: Range<usize>| {
        for number in numbers {
            cluster
                .delete::<Service>(&format!("default/x{number}"))
                .await;
        }
    };
    let without_pool = cost(&cluster, "load-balancer", delete(0..BURST)).await;
    assert!(without_pool.syncs <= 2 * BURST, "{without_pool:?}");
    settings::set(&cluster, json!({"loadBalancerRanges": ["192.0.2.9/32"]})).await;
    let exhausted = cost(&cluster, "load-balancer", delete(BURST..2 * BURST)).await;
    assert!((MANY..5 * MANY).contains(&exhausted.syncs), "{exhausted:?}");
    cluster.stop().await;
}

#[tokio::test]
#[ignore = "full: it creates many objects"]
async fn a_role_changes_only_the_aggregated_roles_that_reach_it() {
    let Some(cluster) = start(json!({})).await else {
        return;
    };
    let selecting = |name: &str, into: &str| {
        let selectors = json!([{"matchLabels": {"all": "", "into": name}}]);
        json!({"metadata": {"name": name, "labels": {"all": "", "into": into}}, "aggregationRule": {"clusterRoleSelectors": selectors}})
    };
    let plain = |number: usize, into: &str| {
        let rules =
            json!([{"verbs": ["get"], "apiGroups": [""], "resources": [format!("r{number}")]}]);
        json!({"metadata": {"name": format!("plain{number}"), "labels": {"all": "", "into": into}}, "rules": rules})
    };
    let rules = |name: &str| {
        cluster
            .get::<ClusterRole>(name)
            .unwrap()
            .rules
            .as_ref()
            .map_or(0, Vec::len)
    };
    // Pairs of roles that select each other.
    let paired = |number: usize| selecting(&format!("a{number}"), &format!("a{}", number ^ 1));
    create_all::<ClusterRole>(&cluster, 0..MANY, paired).await;
    create_all::<ClusterRole>(&cluster, 0..MANY, |number| {
        plain(number, &format!("a{number}"))
    })
    .await;

    let controller = "clusterrole-aggregation";
    let add = async |numbers: Range<usize>| {
        for number in numbers {
            cluster
                .create::<ClusterRole>(plain(MANY + number, "a0"))
                .await;
        }
    };
    let one = cost(&cluster, controller, add(0..1)).await;
    assert!(one.syncs <= 6 && one.listed < MANY, "{one:?}");
    assert_eq!(["a0", "a1", "a2"].map(rules), [3, 3, 2]);
    cost(&cluster, controller, add(1..BURST)).await;
    let burst = cost(&cluster, controller, add(BURST..2 * BURST)).await;
    assert!(burst.syncs < BURST, "{burst:?}");

    let moved = json!({"metadata": {"labels": {"into": "a2"}}});
    cost(
        &cluster,
        controller,
        merge::<ClusterRole>(&cluster, "plain1", moved),
    )
    .await;
    assert_eq!(
        ["a0", "a1", "a3"].map(rules),
        [1 + 2 * BURST, 1 + 2 * BURST, 3]
    );
    cluster.stop().await;
}

#[tokio::test]
#[ignore = "full: it creates many objects"]
async fn pods_that_finish_beyond_the_threshold_share_a_pruning() {
    let Some(cluster) = start(json!({"terminatedPodGcThreshold": MANY})).await else {
        return;
    };
    create_all::<Pod>(&cluster, 0..MANY + BURST, |number| {
        pod(number, Some("node1"), None)
    })
    .await;
    let finish = async |numbers: Range<usize>| {
        for number in numbers {
            let status = json!({"status": {"phase": "Succeeded"}});
            merge::<Pod>(&cluster, &format!("x{number}"), status).await;
        }
    };
    finish(0..MANY).await;
    let burst = cost(&cluster, "pod-gc", finish(MANY..MANY + BURST)).await;
    assert!((1..BURST / 2).contains(&burst.syncs), "{burst:?}");
    assert_eq!(cluster.all::<Pod>().len(), MANY);
    cluster.stop().await;
}

/// A ConfigMap that waits for [`release`] once it is deleted.
fn held(namespace: &str, number: usize, owners: &Value) -> Value {
    json!({"metadata": {
        "namespace": namespace, "name": format!("x{number}"),
        "finalizers": ["example.com/hold"], "ownerReferences": owners,
    }})
}

async fn release(cluster: &Cluster, namespace: &str, numbers: Range<usize>) {
    let patch = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    for number in numbers {
        let name = format!("x{number}");
        let released = cluster
            .client
            .patch::<ConfigMap>(Some(namespace), &name, &patch, None);
        released.await.unwrap();
    }
}

#[tokio::test]
#[ignore = "full: it creates many objects"]
async fn the_dependents_of_a_foreground_deletion_share_the_syncs_of_their_owner() {
    let Some(cluster) = start(json!({})).await else {
        return;
    };
    let owner = json!({"metadata": {"namespace": "default", "name": "owner"}});
    let owner = cluster.create::<ConfigMap>(owner).await;
    let owners = json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": owner.uid(), "blockOwnerDeletion": true}]);
    create_all::<ConfigMap>(&cluster, 0..MANY, |number| held("default", number, &owners)).await;
    let params = DeleteParams {
        propagation_policy: Some(PropagationPolicy::Foreground),
        ..DeleteParams::default()
    };
    let deleted = cluster
        .client
        .delete::<ConfigMap>(Some("default"), "owner", &params);
    deleted.await.unwrap();

    let burst = cost(
        &cluster,
        "garbage-collector",
        release(&cluster, "default", 0..BURST),
    )
    .await;
    assert!((1..BURST / 2).contains(&burst.syncs), "{burst:?}");
    release(&cluster, "default", BURST..MANY).await;
    let is_gone = || cluster.get::<ConfigMap>("default/owner").is_none();
    cluster.until("the owner's end", is_gone).await;
    cluster.stop().await;
}

#[tokio::test]
#[ignore = "full: it creates many objects"]
async fn the_changes_of_a_terminating_namespace_share_a_pass_and_list_no_pods() {
    let Some(cluster) = start(json!({})).await else {
        return;
    };
    cluster
        .create::<Namespace>(json!({"metadata": {"name": "team"}}))
        .await;
    let has_account = || cluster.get::<ServiceAccount>("team/default").is_some();
    cluster.until("the account", has_account).await;
    create_all::<Pod>(&cluster, 0..MANY, |number| {
        let mut pod = pod(number, Some("node1"), None);
        pod["metadata"] = held("team", number, &Value::Null)["metadata"].take();
        pod
    })
    .await;
    cluster.delete::<Namespace>("team").await;
    // The retries of a namespace that waits count as syncs too, and this spaces them out.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let burst = cost(&cluster, "namespace", async {
        for number in 0..BURST {
            let patch = json!({"metadata": {"annotations": {"number": number.to_string()}}});
            merge::<Namespace>(&cluster, "team", patch).await;
        }
    });
    let burst = burst.await;
    assert!(
        (1..BURST / 2).contains(&burst.syncs) && burst.listed < MANY,
        "{burst:?}"
    );
    cluster.stop().await;
}

#[tokio::test]
#[ignore = "full: it creates many objects"]
async fn the_pods_of_a_shared_claim_share_its_syncs() {
    let Some(cluster) = start(json!({})).await else {
        return;
    };
    let (size, modes) = (json!({"storage": "1Gi"}), json!(["ReadWriteMany"]));
    let csi = json!({"driver": "csi.example.com", "volumeHandle": "shared"});
    let spec =
        json!({"capacity": size, "accessModes": modes, "storageClassName": "shared", "csi": csi});
    let volume = json!({"metadata": {"name": "shared"}, "spec": spec});
    cluster.create::<PersistentVolume>(volume).await;
    for class in ["shared", "local"] {
        let spec = json!({"resources": {"requests": size}, "accessModes": modes, "storageClassName": class});
        let claim = json!({"metadata": {"namespace": "default", "name": class}, "spec": spec});
        cluster.create::<PersistentVolumeClaim>(claim).await;
    }
    // The claim of the built-in class waits for its first consumer.
    for (first, controller, claim, node) in [
        (0, "attachdetach-controller", "shared", Some("node1")),
        (2 * MANY, "persistent-volume-binder", "local", None),
    ] {
        let user = |number| pod(first + number, node, Some(claim));
        create_all::<Pod>(&cluster, 0..MANY, user).await;
        let burst = cost(&cluster, controller, async {
            for number in MANY..MANY + BURST {
                cluster.create::<Pod>(user(number)).await;
            }
        });
        let burst = burst.await;
        assert!(
            (1..BURST / 2).contains(&burst.syncs),
            "{controller}: {burst:?}"
        );
        assert!(burst.listed < MANY * BURST, "{controller}: {burst:?}");
    }
    cluster.stop().await;
}

#[tokio::test]
#[ignore = "full: it creates many objects"]
async fn a_new_quota_reads_no_other() {
    let Some(cluster) = start(json!({})).await else {
        return;
    };
    let quota = |number| json!({"metadata": named(number), "spec": {"hard": {"pods": "1"}}});
    // Concurrent quotas of one namespace conflict in admission.
    for number in 0..FEW {
        cluster.create::<ResourceQuota>(quota(number)).await;
    }
    let added = create_all::<ResourceQuota>(&cluster, FEW..FEW + 1, quota);
    let added = cost(&cluster, "resource-quota", added).await;
    assert!(added.syncs > 0 && added.listed < FEW, "{added:?}");
    cluster.stop().await;
}

#[tokio::test]
#[ignore = "full: it creates many objects"]
async fn a_deployment_that_recreates_its_pods_does_not_read_all_for_each_that_goes() {
    let Some(cluster) = start(json!({})).await else {
        return;
    };
    let labels = json!({"app": "x"});
    let template = json!({
        "metadata": {"labels": labels, "finalizers": ["example.com/hold"]},
        "spec": pod(0, None, None)["spec"].take(),
    });
    let spec = json!({"replicas": MANY, "selector": {"matchLabels": labels}, "strategy": {"type": "Recreate"}, "template": template});
    let mut deployment = json!({"metadata": named(0), "spec": spec});
    deployment["spec"]["template"]["spec"]["nodeName"] = "node1".into();
    cluster.create::<Deployment>(deployment).await;
    cluster
        .until("the pods", || cluster.all::<Pod>().len() == MANY)
        .await;
    let changed = json!({"spec": {"template": {"metadata": {"labels": {"version": "2"}}}}});
    cluster.patch::<Deployment>("x0", changed).await;
    let are_deleted = || cluster.all::<Pod>().iter().all(|pod| pod.is_deleting());
    cluster.until("the deletions", are_deleted).await;

    let pods = cluster.all::<Pod>();
    let burst = cost(&cluster, "deployment", async {
        for pod in &pods[..BURST] {
            merge::<Pod>(
                &cluster,
                pod.name(),
                json!({"metadata": {"finalizers": null}}),
            )
            .await;
        }
    });
    let burst = burst.await;
    assert!(
        burst.syncs > 0 && burst.listed < MANY * BURST / 2,
        "{burst:?}"
    );
    assert_eq!(cluster.all::<Pod>().len(), MANY - BURST);
    cluster.stop().await;
}

#[tokio::test]
#[ignore = "full: it creates many objects"]
async fn a_new_admission_policy_is_type_checked_alone() {
    let Some(mut cluster) = start(json!({})).await else {
        return;
    };
    let (server, client, stop) = (
        cluster.server.clone(),
        cluster.client.clone(),
        cluster.stop.clone(),
    );
    cluster
        .tasks
        .spawn(async move { server.check_policy_types(client, stop).await });
    let policy = |number: usize| {
        let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["secrets"]});
        let spec = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "true"}]});
        json!({"metadata": {"name": format!("x{number}")}, "spec": spec})
    };
    create_all::<ValidatingAdmissionPolicy>(&cluster, 0..MANY, policy).await;
    let policies = cluster.client.informer::<ValidatingAdmissionPolicy>();
    let added = create_all::<ValidatingAdmissionPolicy>(&cluster, MANY..MANY + 1, policy);
    let added = cost(&cluster, "none", added).await;
    assert!(added.listed < MANY, "{added:?}");
    let status = policies.get(&format!("x{MANY}")).unwrap().status.clone();
    assert_eq!(status.unwrap().observed_generation, Some(1));
    cluster.stop().await;
}
