//! The work for one object does not grow with the number of other objects. It is counted, not timed: the objects that
//! the controllers, the scheduler and admission list from informers.
//!
//! DaemonSets are left out, because each of them depends on every node. [`super::growth`] has the LoadBalancer Services.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Secret};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use pintle_kube_codec::Codec as _;
use pintle_metrics::server::count_listed;
use pintle_wait::count_only_idle_time;

use super::*;

/// The objects of each kind in the small cluster. The large one has ten times as many.
const SMALL: usize = 8;
/// One walk through a kind lists `9 * SMALL` more objects in the large cluster.
const TOLERANCE: u64 = 6 * SMALL as u64;
/// Late work of an earlier step can spoil an attempt.
const ATTEMPTS: usize = 4;

const KINDS: [&str; 14] = [
    "node",
    "namespace",
    "pod",
    "service",
    "deployment",
    "stateful",
    "job",
    "cron",
    "budget",
    "policy",
    "config",
    "secret",
    "volume",
    "claim",
];

#[derive(Clone, Copy)]
enum Step {
    Create,
    Delete,
}

async fn write<K: Kind>(cluster: &Cluster, step: Step, object: Value) {
    let object = K::from_json_value(&object).unwrap();
    let metadata = object.metadata();
    let (namespace, name) = (
        metadata.namespace.as_deref(),
        metadata.name.as_deref().unwrap(),
    );
    match step {
        Step::Create => drop(cluster.client.create(&object).await.unwrap()),
        Step::Delete => {
            let params = DeleteParams::default();
            cluster
                .client
                .delete::<K>(namespace, name, &params)
                .await
                .unwrap();
        }
    }
}

/// Creates or deletes the object with this number of one of the [`KINDS`].
async fn perform(cluster: &Cluster, step: Step, kind: &str, number: usize) {
    let name = format!("{kind}-{number}");
    let labels = json!({"app": name});
    let selector = json!({"matchLabels": labels});
    let object = |spec: Value| json!({"metadata": {"namespace": "default", "name": name, "labels": labels}, "spec": spec});
    let global = |spec: Value| json!({"metadata": {"name": name}, "spec": spec});
    let pod = |restart: &str| json!({"nodeName": "node1", "restartPolicy": restart, "containers": [{"name": "a", "image": "a"}]});
    let template = |restart: &str| json!({"metadata": {"labels": labels}, "spec": pod(restart)});
    let workload = object(json!({"selector": selector, "template": template("Always")}));
    let job = json!({"suspend": true, "template": template("Never")});
    let backends = json!({"app": format!("pod-{number}")});
    let storage = json!({"storage": "1Gi"});
    match kind {
        "node" => {
            let address = format!("192.0.2.{}", number + 1);
            let node = json!({"metadata": {"name": name}, "status": {"addresses": [{"type": "InternalIP", "address": address}]}});
            if let Step::Create = step {
                let node = Node::from_json_value(&node).unwrap();
                let agent = cluster.server.client(UserInfo::node(&name));
                agent.create(&node).await.unwrap();
            } else {
                write::<Node>(cluster, step, node).await;
            }
        }
        "namespace" => write::<Namespace>(cluster, step, global(json!({}))).await,
        "pod" => write::<Pod>(cluster, step, object(pod("Always"))).await,
        "service" => {
            let spec = json!({"selector": backends, "ports": [{"port": 80}]});
            write::<Service>(cluster, step, object(spec)).await;
        }
        "deployment" => write::<Deployment>(cluster, step, workload).await,
        "stateful" => write::<StatefulSet>(cluster, step, workload).await,
        "job" => write::<Job>(cluster, step, object(job)).await,
        "cron" => {
            let spec =
                json!({"schedule": "0 0 1 1 *", "suspend": true, "jobTemplate": {"spec": job}});
            write::<CronJob>(cluster, step, object(spec)).await;
        }
        "budget" => {
            let pods = json!({"matchLabels": {"app": format!("deployment-{number}")}});
            let spec = json!({"selector": pods, "maxUnavailable": "50%"});
            write::<PodDisruptionBudget>(cluster, step, object(spec)).await;
        }
        "policy" => {
            let spec = json!({"podSelector": {"matchLabels": backends}});
            write::<NetworkPolicy>(cluster, step, object(spec)).await;
        }
        "config" => write::<ConfigMap>(cluster, step, object(Value::Null)).await,
        "secret" => write::<Secret>(cluster, step, object(Value::Null)).await,
        "volume" => {
            let spec = json!({"capacity": storage, "accessModes": ["ReadWriteOnce"], "storageClassName": format!("class-{number}"), "hostPath": {"path": "/a"}});
            write::<PersistentVolume>(cluster, step, global(spec)).await;
        }
        _ => {
            let spec = json!({"resources": {"requests": storage}, "accessModes": ["ReadWriteOnce"], "storageClassName": format!("class-{number}")});
            write::<PersistentVolumeClaim>(cluster, step, object(spec)).await;
        }
    }
}

/// Waits until nothing is listed or changed for a while, and returns the objects listed so far.
pub(super) async fn settle(cluster: &Cluster, quiet: Duration) -> u64 {
    let progress = || (count_listed(0), *cluster.changes.borrow());
    loop {
        let before = progress();
        tokio::time::sleep(quiet).await;
        if progress() == before {
            return before.0;
        }
    }
}

/// The objects that are listed for the creation and the deletion of one object.
async fn cost(cluster: &Cluster, kind: &str, number: usize) -> u64 {
    let before = count_listed(0);
    for step in [Step::Create, Step::Delete] {
        perform(cluster, step, kind, number).await;
        settle(cluster, Duration::from_millis(100)).await;
    }
    count_listed(0) - before
}

async fn fill(cluster: &Cluster, numbers: std::ops::Range<usize>) {
    for kind in KINDS {
        let creations = numbers
            .clone()
            .map(|number| perform(cluster, Step::Create, kind, number));
        futures_util::future::join_all(creations).await;
    }
    settle(cluster, Duration::from_millis(500)).await;
}

#[tokio::test]
async fn an_object_of_each_kind_costs_the_same_among_ten_times_as_many_objects() {
    if !pintle_needs::own_process() {
        return;
    }
    count_only_idle_time(&[]);
    let cluster = Cluster::start_with(NodeLife {
        startup_grace: Duration::from_hours(1),
        grace: Duration::from_hours(1),
        ..NodeLife::default()
    })
    .await;
    fill(&cluster, 0..SMALL).await;
    let mut small = Vec::new();
    for kind in KINDS {
        small.push(cost(&cluster, kind, 10 * SMALL).await);
    }
    assert!(small.iter().sum::<u64>() > 0, "nothing is counted");
    fill(&cluster, SMALL..10 * SMALL).await;
    let mut grown = Vec::new();
    for (kind, small) in KINDS.into_iter().zip(small) {
        let mut least = u64::MAX;
        for attempt in 1..=ATTEMPTS {
            least = least.min(cost(&cluster, kind, 10 * SMALL + attempt).await);
            if least <= small + TOLERANCE {
                break;
            }
        }
        if least > small + TOLERANCE {
            grown.push(format!("{kind}: from {small} to {least} objects"));
        }
    }
    assert!(grown.is_empty(), "{grown:#?}");
    cluster.stop().await;
}
