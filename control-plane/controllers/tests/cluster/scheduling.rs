//! The scheduler's writes: preemption, and what it says of pods that stay Pending.

use k8s_openapi::api::core::v1::PodCondition;
use k8s_openapi::api::scheduling::v1::PriorityClass;

use super::*;

fn pod(name: &str, cpu: &str) -> Value {
    json!({
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"containers": [{"name": "c", "image": "nginx", "resources": {"requests": {"cpu": cpu}}}]},
    })
}

impl Cluster {
    fn pod_condition(&self, name: &str, type_: &str) -> Option<PodCondition> {
        let pod = self.get::<Pod>(&format!("default/{name}"))?;
        let mut conditions = pod.status.as_ref()?.conditions.iter().flatten();
        conditions.find(|it| it.type_ == type_).cloned()
    }

    async fn until_scheduled(&self, name: &str, status: &str) {
        let condition = || self.pod_condition(name, "PodScheduled");
        self.until(name, || condition().is_some_and(|it| it.status == status))
            .await;
    }

    fn nominated_node(&self, name: &str) -> Option<String> {
        let pod = self.get::<Pod>(&format!("default/{name}"))?;
        pod.status.as_ref()?.nominated_node_name.clone()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_preemptor_is_nominated_until_its_victim_is_gone() {
    let cluster = Cluster::start().await;
    let class = json!({"metadata": {"name": "high"}, "value": 10});
    cluster.create::<PriorityClass>(class).await;
    // It stays on its node, since this node's stand-in agent is not alive.
    let lease = json!({"metadata": {"name": "node1", "namespace": "kube-node-lease"}});
    cluster.create::<Lease>(lease).await;
    let leased = || cluster.get::<Lease>("kube-node-lease/node1").is_some();
    cluster.create::<Pod>(pod("low", "3")).await;
    cluster.until_scheduled("low", "True").await;
    cluster.until("the Lease", leased).await;

    let mut high = pod("high", "2");
    high["spec"]["priorityClassName"] = json!("high");
    let uid = cluster.create::<Pod>(high).await.metadata.uid.unwrap();
    let event = [format!("Preempted by pod {uid} on node node1")];
    cluster
        .until("the preemption", || {
            cluster.nominated_node("high").as_deref() == Some("node1")
                && cluster.messages("Preempted") == event
                && cluster.pod_condition("low", "DisruptionTarget").is_some()
        })
        .await;
    let target = cluster.pod_condition("low", "DisruptionTarget").unwrap();
    assert_eq!(target.reason.as_deref(), Some("PreemptionByScheduler"));
    assert_eq!(
        target.message.as_deref(),
        Some("default-scheduler: preempting to accommodate a higher priority pod")
    );

    // One CPU is free, but there are not two more for the preemptor.
    cluster.create::<Pod>(pod("small", "1")).await;
    cluster.until_scheduled("small", "False").await;
    let now = DeleteParams {
        grace_period_seconds: Some(0),
        ..DeleteParams::default()
    };
    let deleted = cluster.client.delete::<Pod>(Some("default"), "low", &now);
    deleted.await.unwrap();
    cluster.until_scheduled("high", "True").await;
    cluster.until_scheduled("small", "True").await;
    assert_eq!(cluster.nominated_node("high"), None);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn match_label_keys_limit_anti_affinity_to_one_version() {
    let cluster = Cluster::start().await;
    for (name, version, scheduled) in [("a", "1", "True"), ("b", "2", "True"), ("c", "2", "False")]
    {
        let mut pod = pod(name, "0");
        pod["metadata"]["labels"] = json!({"app": "shop", "version": version});
        pod["spec"]["affinity"]["podAntiAffinity"] = json!({
            "requiredDuringSchedulingIgnoredDuringExecution": [{
                "topologyKey": "kubernetes.io/hostname", "matchLabelKeys": ["version"],
                "labelSelector": {"matchLabels": {"app": "shop"}},
            }],
        });
        cluster.create::<Pod>(pod).await;
        cluster.until_scheduled(name, scheduled).await;
    }
    let why = "0/1 nodes are available: 1 node(s) didn't match pod anti-affinity rules. preemption: \
               0/1 nodes are available: 1 No preemption victims found for incoming pod.";
    let explained = || {
        cluster
            .messages("FailedScheduling")
            .contains(&why.to_owned())
    };
    cluster.until("the explanation", explained).await;
    cluster.stop().await;
}
