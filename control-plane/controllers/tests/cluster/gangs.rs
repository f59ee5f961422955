//! Gangs and queues through the API. Each node has 4 CPUs.

use std::time::Duration;

use k8s_openapi::api::admissionregistration::v1::{
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
};
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{LimitRange, Pod, ResourceQuota};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use pintle_api::storage::fence::Fence;
use pintle_client::{DeleteParams, Patch};
use pintle_kube_types::Object;
use pintle_kube_types::access::prelude::*;
use pintle_kube_types::job::finished;
use pintle_kube_types::scheduling::{
    GANG_ANNOTATION, INITIALLY_SCHEDULED, QUEUE_LABEL, QUEUES, SCHEDULED, queue_name,
};
use pintle_scheduler::SchedulerConfig;
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;

use super::Cluster;
use super::apps::{fields, until_fields};

/// A pod template with one CPU.
fn template(app: &str) -> Value {
    let container = json!({"name": "c", "image": "i", "resources": {"requests": {"cpu": "1"}}});
    json!({"metadata": {"labels": {"app": app}}, "spec": {"containers": [container]}})
}

/// The names of an app's pods that are on nodes, unfinished and not terminating.
fn bound(cluster: &Cluster, app: &str) -> Vec<String> {
    let pods = cluster.all::<Pod>().into_iter().filter(|pod| {
        pod.metadata.labels.as_ref().unwrap()["app"] == app
            && pod.spec.as_ref().unwrap().node_name.is_some()
            && !pod.is_deleting()
            && pod.status.as_ref().unwrap().phase.as_deref() != Some("Succeeded")
    });
    pods.filter_map(|pod| pod.metadata.name.clone()).collect()
}

async fn create_queue(cluster: &Cluster, name: &str, weight: i32) {
    let queue = json!({"metadata": {"name": name}, "spec": {"weight": weight}});
    let queue = Object::from_value(queue).unwrap();
    let client = &cluster.client;
    client
        .dyn_create(&QUEUES, None, None, None, queue)
        .await
        .unwrap();
}

async fn queue_shows(cluster: &Cluster, name: &str, status: Value) {
    let queues = cluster.client.dyn_informer(&QUEUES);
    let mut events = queues.subscribe();
    let shown = || queues.get(name)?.object.0.get("status").cloned();
    let wait = async {
        while shown().as_ref() != Some(&status) {
            events.next().await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_mins(1), wait).await;
    assert!(waited.is_ok(), "{name} shows {:?}", shown());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queues_weighted_1_and_3_converge_to_that_share() {
    let cluster = Cluster::start().await;
    cluster.add_node("node2").await;
    // The first borrows the whole cluster, and the second reclaims its share.
    for (name, weight, running) in [("light", 1, 8), ("heavy", 3, 6)] {
        create_queue(&cluster, name, weight).await;
        let mut template = template(name);
        template["metadata"]["labels"][QUEUE_LABEL] = name.into();
        let spec = json!({"replicas": 10, "selector": {"matchLabels": {"app": name}}, "template": template});
        let set = json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec});
        cluster.create::<ReplicaSet>(set).await;
        cluster
            .until(name, || bound(&cluster, name).len() == running)
            .await;
    }
    for (name, share, running) in [("light", "25%", 2), ("heavy", "75%", 6)] {
        let allocated = json!({"cpu": running.to_string()});
        let status = json!({"share": share, "running": running, "pending": 10 - running, "allocated": allocated});
        queue_shows(&cluster, name, status).await;
    }
    // New room is divided without preemption.
    cluster.add_node("node3").await;
    let counts = || ["light", "heavy"].map(|app| bound(&cluster, app).len());
    cluster.until("3 and 9 pods", || counts() == [3, 9]).await;
    let reclaimed = || cluster.messages("Preempted");
    cluster.until("6 events", || reclaimed().len() == 6).await;
    assert!(reclaimed().iter().all(|it| it.ends_with("of Queue heavy")));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_runs_as_a_gang_and_survives_its_preemption() {
    let cluster = Cluster::start().await;
    create_queue(&cluster, "q", 1).await;
    let mut pods = template("job");
    pods["spec"]["restartPolicy"] = "Never".into();
    let job = cluster.create::<Job>(json!({
        "metadata": {
            "name": "j", "namespace": "default",
            "labels": {QUEUE_LABEL: "q"}, "annotations": {GANG_ANNOTATION: "true"},
        },
        "spec": {"parallelism": 4, "completions": 5, "backoffLimit": 0, "template": pods},
    }));
    let uid = job.await.metadata.uid.unwrap();
    let running = || bound(&cluster, "job");
    cluster.until("the gang", || running().len() == 4).await;
    let group = cluster.all::<PodGroup>().remove(0);
    assert_eq!(
        group.metadata.owner_references.as_ref().unwrap()[0].uid,
        uid
    );
    assert_eq!(queue_name(&group.metadata), Some("q"));
    let shown = || {
        let status = cluster.all::<PodGroup>().remove(0).status.clone();
        let conditions = status.and_then(|status| status.conditions);
        [SCHEDULED, INITIALLY_SCHEDULED].map(|type_| {
            let mut conditions = conditions.iter().flatten();
            let found = conditions.find(|condition| condition.type_ == type_);
            found.map_or_default(|found| found.status.clone())
        })
    };
    cluster.until("its status", || shown() == ["True"; 2]).await;

    let mut urgent = template("urgent");
    urgent["metadata"]["name"] = "urgent".into();
    urgent["metadata"]["namespace"] = "default".into();
    urgent["spec"]["priorityClassName"] = "system-cluster-critical".into();
    cluster.create::<Pod>(urgent).await;
    let expected = "only 3 of 4 pods fit: 0/1 nodes are available: 1 Insufficient cpu.".to_owned();
    let waits = || cluster.messages("FailedScheduling").contains(&expected);
    cluster.until("the gang's Event", waits).await;
    assert_eq!((running().len(), bound(&cluster, "urgent").len()), (0, 1));
    cluster
        .until("both conditions", || shown() == ["False", "True"])
        .await;

    let now = DeleteParams::default();
    let deleted = cluster
        .client
        .delete::<Pod>(Some("default"), "urgent", &now);
    deleted.await.unwrap();
    // The fifth pod runs alone.
    for count in [4, 1] {
        cluster.until("the pods", || running().len() == count).await;
        let names = running();
        for name in &names {
            let patch = Patch::Merge(json!({"status": {"phase": "Succeeded"}}));
            let is_started = || {
                let pod = cluster.get::<Pod>(&format!("default/{name}")).unwrap();
                pod.status.as_ref().unwrap().pod_ip.is_some()
            };
            cluster.until(name, is_started).await;
            let client = &cluster.client;
            let patched = client.patch::<Pod>(Some("default"), name, &patch, Some("status"));
            patched.await.unwrap();
        }
        let ended = || running().iter().all(|name| !names.contains(name));
        cluster.until("their end", ended).await;
    }
    let status = || {
        cluster
            .get::<Job>("default/j")
            .unwrap()
            .status
            .clone()
            .unwrap()
    };
    let is_finished = || finished(&status()).is_some();
    cluster.until("the Job's end", is_finished).await;
    assert_eq!((status().succeeded, status().failed), (Some(5), None));
    cluster.stop().await;
}

/// A gang Job whose pods request nothing and run until [`succeed`].
fn manual_job(name: &str, size: i32) -> Value {
    let mut pods = template("job");
    pods["spec"] =
        json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "manual"}]});
    json!({
        "metadata": {"name": name, "namespace": "default", "annotations": {GANG_ANNOTATION: "true"}},
        "spec": {"parallelism": size, "completions": size, "backoffLimit": 0, "template": pods},
    })
}

async fn succeed(cluster: &Cluster, name: &str) {
    let (client, patch) = (
        &cluster.client,
        Patch::Merge(json!({"status": {"phase": "Succeeded"}})),
    );
    client
        .patch::<Pod>(Some("default"), name, &patch, Some("status"))
        .await
        .unwrap();
    cluster
        .until(name, || bound(cluster, "job").iter().all(|it| it != name))
        .await;
}

/// The pods get their requests from a LimitRange. The first Job can never start, and the last has its own PodGroup.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gangs_take_turns_under_a_quota() {
    let mut cluster = Cluster::start().await;
    let object = |spec| json!({"metadata": {"name": "q", "namespace": "default"}, "spec": spec});
    let limits = json!({"limits": [{"type": "Container", "defaultRequest": {"cpu": "100m"}}]});
    cluster.create::<LimitRange>(object(limits)).await;
    cluster
        .create::<ResourceQuota>(object(json!({"hard": {"cpu": "500m"}})))
        .await;
    cluster
        .create::<PodGroup>(object(
            json!({"schedulingPolicy": {"gang": {"minCount": 4}}}),
        ))
        .await;
    cluster.create::<Job>(manual_job("huge", 7)).await;
    let refusal = "exceeded quota: q, requested: cpu=700m, used: cpu=0, limited: cpu=500m";
    cluster
        .until(refusal, || {
            cluster.messages("FailedCreate").concat().contains(refusal)
        })
        .await;
    let mut jobs = ["a", "b", "c", "d"].map(|name| manual_job(name, 4));
    jobs[3]["metadata"]["annotations"].take();
    jobs[3]["spec"]["template"]["spec"]["schedulingGroup"] = json!({"podGroupName": "q"});
    for job in jobs {
        cluster.create::<Job>(job).await;
    }
    for i in 0..16 {
        cluster
            .until("a gang", || !bound(&cluster, "job").is_empty())
            .await;
        succeed(&cluster, &bound(&cluster, "job")[0]).await;
        if i == 5 {
            cluster.restart_controllers();
        }
    }
    until_fields::<Job>(&cluster, "/status/succeeded", &["4"; 4]).await;
    assert!(fields::<Job>(&cluster, "/status/failed").is_empty());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_leader_counts_pods_that_succeeded_and_were_deleted_before_it() {
    let cluster = Cluster::start().await;
    let mut job = manual_job("j", 2);
    job["spec"]["completions"] = 3.into();
    job["spec"]["template"]["spec"]["schedulerName"] = "mortal".into();
    cluster.create::<Job>(job).await;
    let leader = lead(&cluster).await;
    cluster
        .until("the gang", || bound(&cluster, "job").len() == 2)
        .await;
    drop(leader);
    for name in bound(&cluster, "job") {
        succeed(&cluster, &name).await;
        let params = DeleteParams::default();
        cluster
            .client
            .delete::<Pod>(Some("default"), &name, &params)
            .await
            .unwrap();
    }
    until_fields::<Pod>(&cluster, "/status/phase", &["Pending"]).await;
    let _leader = lead(&cluster).await;
    cluster
        .until("the last pod", || bound(&cluster, "job").len() == 1)
        .await;
    let mut events = cluster.client.informer::<PodGroup>().subscribe();
    let progress = || {
        fields::<PodGroup>(
            &cluster,
            "/metadata/annotations/scheduling.pintle.io~1progress",
        )
    };
    while !progress().concat().contains(r#""succeeded":2"#) {
        let event = tokio::time::timeout(Duration::from_mins(1), events.next());
        event.await.expect("the stored progress");
    }
    cluster.stop().await;
}

/// Starts a scheduler named `mortal`, and fences off its predecessor.
async fn lead(cluster: &Cluster) -> AbortOnDropHandle<()> {
    let config = SchedulerConfig {
        scheduler_name: "mortal".to_owned(),
        ..SchedulerConfig::new(cluster.client.fenced(fence(cluster).await))
    };
    let run = pintle_scheduler::run(config, cluster.stop.clone());
    AbortOnDropHandle::new(tokio::spawn(run))
}

async fn fence(cluster: &Cluster) -> Fence {
    let store = cluster.election.lock().await.clone().into();
    let raised = Fence::raise(&store, "/pintle/leader/mortal", "test").await;
    raised.unwrap()
}

async fn create_pod(cluster: &Cluster, app: &str, name: &str, mut spec: Value) {
    let mut pod = template(app);
    pod["metadata"]["name"] = name.into();
    pod["metadata"]["namespace"] = "default".into();
    spec["containers"] = pod["spec"]["containers"].take();
    spec["schedulerName"] = "mortal".into();
    pod["spec"] = spec;
    cluster.create::<Pod>(pod).await;
}

/// The leader of a gang of 4 dies after `binds` bindings, and other pods compete for the rest of the node.
async fn die_in_mid_bind(binds: usize, room_is_taken: bool) {
    let cluster = Cluster::start().await;
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods/binding"]});
    let policy = json!({"metadata": {"name": "stall"}, "spec": {
        "matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "!request.name.startsWith('z-late')"}],
    }});
    cluster.create::<ValidatingAdmissionPolicy>(policy).await;
    let binding = json!({"metadata": {"name": "stall"}, "spec": {"policyName": "stall", "validationActions": ["Deny"]}});
    cluster
        .create::<ValidatingAdmissionPolicyBinding>(binding)
        .await;
    let spec = json!({"schedulingPolicy": {"gang": {"minCount": 4}}});
    let group = json!({"metadata": {"name": "g", "namespace": "default"}, "spec": spec});
    cluster.create::<PodGroup>(group).await;
    for i in 0..4 {
        let name = format!("z-{}-{i}", if i < binds { "early" } else { "late" });
        let member = json!({"schedulingGroup": {"podGroupName": "g"}});
        create_pod(&cluster, "gang", &name, member).await;
    }
    let members = || bound(&cluster, "gang").len();
    let leader = lead(&cluster).await;
    cluster.until("the first", || members() == binds).await;
    drop(leader);
    fence(&cluster).await;

    let (client, now) = (&cluster.client, DeleteParams::default());
    let deleted = client.delete::<ValidatingAdmissionPolicyBinding>(None, "stall", &now);
    deleted.await.unwrap();
    for i in 0..4 {
        let is_bound = room_is_taken && i == 0;
        let spec = json!({"nodeName": is_bound.then_some("node1")});
        create_pod(&cluster, "rival", &format!("a-{i}"), spec).await;
    }
    cluster
        .until("the rivals", || cluster.all::<Pod>().len() == 8)
        .await;
    let _leader = lead(&cluster).await;
    let expected = if room_is_taken { (0, 4) } else { (4, 0) };
    let counts = || (members(), bound(&cluster, "rival").len());
    cluster.until("all or none", || counts() == expected).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_leader_completes_a_gang_in_mid_bind() {
    for binds in 1..4 {
        Box::pin(die_in_mid_bind(binds, false)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_leader_releases_a_gang_in_mid_bind_that_no_longer_fits() {
    for binds in 1..4 {
        Box::pin(die_in_mid_bind(binds, true)).await;
    }
}
