//! The quota controller together with quota admission.

use std::sync::atomic::{AtomicBool, Ordering};

use k8s_openapi::api::core::v1::{ResourceQuota, Secret};
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::Plain;
use pintle_kube_codec::Codec;
use pintle_kube_types::schema::KindSchema;
use pintle_kube_types::{GroupVersionKind, Object};

use super::*;

async fn limit(cluster: &Cluster, hard: Value) {
    let quota = json!({"metadata": {"name": "q", "namespace": "default"}, "spec": {"hard": hard}});
    cluster.create::<ResourceQuota>(quota).await;
}

async fn until_used(cluster: &Cluster, used: Value) {
    let matches = || {
        cluster
            .get::<ResourceQuota>("default/q")
            .is_some_and(|quota| {
                let quota = quota.to_json_value().unwrap();
                quota["status"] == json!({"hard": quota["spec"]["hard"], "used": used})
            })
    };
    cluster.until(&format!("usage {used}"), matches).await;
}

#[tokio::test]
async fn finished_stuck_and_deleted_pods_are_released() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    limit(
        &cluster,
        json!({"count/pods": "9", "memory": "2Gi", "resourcequotas": "1"}),
    )
    .await;
    let usage = |pods: &str, memory: &str| json!({"count/pods": pods, "memory": memory, "resourcequotas": "1"});
    until_used(&cluster, usage("0", "0")).await;
    for name in ["finished", "stuck"] {
        let container =
            json!({"name": "c", "image": "i", "resources": {"requests": {"memory": "1Gi"}}});
        let pod = json!({
            "metadata": {"name": name, "namespace": "default", "finalizers": ["example.com/hold"]},
            "spec": {"schedulerName": "none", "containers": [container]},
        });
        cluster.create::<Pod>(pod).await;
    }
    until_used(&cluster, usage("2", "2Gi")).await;

    let finish = Patch::Merge(json!({"status": {"phase": "Succeeded"}}));
    client
        .patch::<Pod>(Some("default"), "finished", &finish, Some("status"))
        .await
        .unwrap();
    until_used(&cluster, usage("2", "1Gi")).await;
    cluster.delete::<Pod>("default/stuck").await;
    until_used(&cluster, usage("2", "0")).await;
    cluster
        .patch::<Pod>("stuck", json!({"metadata": {"finalizers": null}}))
        .await;
    until_used(&cluster, usage("1", "0")).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployment_stops_at_its_quota_and_resumes_when_it_is_raised() {
    let cluster = Cluster::start().await;
    limit(&cluster, json!({"pods": "2"})).await;
    cluster.create_web(4).await;
    let refused = || {
        cluster
            .messages("FailedCreate")
            .concat()
            .contains("exceeded quota: q")
    };
    cluster.until("the refusal", refused).await;
    until_used(&cluster, json!({"pods": "2"})).await;

    cluster
        .patch::<ResourceQuota>("q", json!({"spec": {"hard": {"pods": "4"}}}))
        .await;
    cluster.until("4 pods", || cluster.web_is_complete(4)).await;
    until_used(&cluster, json!({"pods": "4"})).await;
    cluster
        .patch::<Deployment>("web", json!({"spec": {"replicas": 1}}))
        .await;
    until_used(&cluster, json!({"pods": "1"})).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counts_follow_the_registry_and_recounts_never_overshoot() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let name = "count/gears.example.com";
    limit(&cluster, json!({name: "5", "pods": "1"})).await;
    until_used(&cluster, json!({"pods": "0"})).await;
    let schema = KindSchema::custom(GroupVersionKind::of("example.com", "v1", "Gear"), json!({}));
    let table = Box::new(&pintle_api::table::DEFAULT);
    let gears = Resource::new(schema, "gears", true, Box::new(Plain), table);
    let gvr = gears.gvr();
    cluster.server.registry().register(gears);
    until_used(&cluster, json!({name: "0", "pods": "0"})).await;

    // Each deletion starts a recount, which races with the next creations.
    let gear = Object::from_value(json!({"metadata": {"generateName": "g"}})).unwrap();
    let (all, delete) = (ListParams::default(), DeleteParams::default());
    let churn = async {
        let mut created = 0;
        while created < 40 {
            match client
                .dyn_create(&gvr, Some("default"), None, None, gear.clone())
                .await
            {
                Ok(_) => created += 1,
                Err(error) => assert_eq!(error.code, 403, "{error}"),
            }
            let (stored, _) = client.dyn_list(&gvr, None, &all).await.unwrap();
            assert!(stored.len() <= 5);
            if stored.len() == 5 {
                let extra = client.dyn_create(&gvr, Some("default"), None, None, gear.clone());
                assert_eq!(extra.await.unwrap_err().code, 403);
                client
                    .dyn_delete_collection(&gvr, Some("default"), &all, &delete)
                    .await
                    .unwrap();
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_mins(1), churn)
        .await
        .unwrap();
    cluster.server.registry().unregister(&gvr);
    until_used(&cluster, json!({"pods": "0"})).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_creation_during_a_recount_does_not_hide_a_deletion() {
    let mut cluster = Cluster::start().await;
    let client = cluster.client.clone();
    let secret = json!({"metadata": {"name": "s", "namespace": "default"}});
    cluster.create::<Secret>(secret.clone()).await;
    let secret: Secret = serde_json::from_value(secret).unwrap();
    let (recreated, mut recreations) = tokio::sync::mpsc::unbounded_channel();
    // The recount has read a usage of 1, and then lists one Secret, which was charged as the second.
    let recreate: crashing::BeforeList = Arc::new(move |request| {
        let is_recount = request.gvr.resource == "secrets" && request.user.name.contains("quota");
        let (client, secret, recreated) = (client.clone(), secret.clone(), recreated.clone());
        Box::pin(async move {
            if is_recount && client.create(&secret).await.is_ok() {
                recreated.send(()).unwrap();
            }
        })
    });
    crashing::replace_controllers(&mut cluster, Some(recreate));
    limit(&cluster, json!({"secrets": "9"})).await;
    until_used(&cluster, json!({"secrets": "1"})).await;

    let (client, namespace) = (&cluster.client, Some("default"));
    let is_released = async || {
        let quota: ResourceQuota = client.get(namespace, "q").await.unwrap();
        quota.to_json_value().unwrap()["status"]["used"] == json!({"secrets": "1"})
    };
    // A recount of the controller's start can correct the first round.
    for _ in 0..3 {
        let delete = DeleteParams::default();
        (client.delete::<Secret>(namespace, "s", &delete).await).unwrap();
        recreations.recv().await.unwrap();
        // The recount that verifies every charge would correct it after 30 s.
        let released = pintle_wait::eventually("a usage of 1", is_released);
        (tokio::time::timeout(Duration::from_secs(20), released).await).expect("the release");
    }
    cluster.stop().await;
}

async fn create_and_delete(client: &pintle_client::Client, name: &str) {
    let secret = json!({"metadata": {"name": name, "namespace": "default"}});
    let secret: Secret = serde_json::from_value(secret).unwrap();
    client.create(&secret).await.unwrap();
    let delete = DeleteParams::default();
    let deleted = client.delete::<Secret>(Some("default"), name, &delete);
    deleted.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn churn_that_voids_every_recount_is_never_refused() {
    let mut cluster = Cluster::start().await;
    let client = cluster.client.clone();
    let voids = Arc::new(AtomicBool::new(true));
    let is_voiding = Arc::clone(&voids);
    let void: crashing::BeforeList = Arc::new(move |request| {
        let is_recount = request.gvr.resource == "secrets" && request.user.name.contains("quota");
        let is_voided = is_recount && is_voiding.load(Ordering::Relaxed);
        let client = client.clone();
        Box::pin(async move {
            if is_voided {
                create_and_delete(&client, "during").await;
            }
        })
    });
    crashing::replace_controllers(&mut cluster, Some(void));
    limit(&cluster, json!({"secrets": "2"})).await;
    for _ in 0..100 {
        create_and_delete(&cluster.client, "s").await;
    }
    voids.store(false, Ordering::Relaxed);
    until_used(&cluster, json!({"secrets": "0"})).await;
    cluster.stop().await;
}
