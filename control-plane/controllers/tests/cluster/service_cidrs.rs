//! The finalizer and the `Ready` condition of ServiceCIDRs.

use k8s_openapi::api::networking::v1::ServiceCIDR;

use super::*;

/// Waits until the ServiceCIDRs are `expected`, each as `NAME READY`.
async fn states(cluster: &Cluster, expected: &[&str]) {
    let describe = |it: &Arc<ServiceCIDR>| {
        let conditions = it.status.as_ref().and_then(|it| it.conditions.as_ref());
        let ready = conditions
            .and_then(|it| it.first())
            .map_or("", |it| &it.status);
        format!("{} {ready}", it.metadata.name.as_deref().unwrap())
    };
    let test = || {
        let mut found: Vec<_> = cluster.all().iter().map(describe).collect();
        found.retain(|it| it != "kubernetes True");
        found.sort();
        found == expected
    };
    cluster.until(&format!("{expected:?}"), test).await;
}

#[tokio::test]
async fn a_cidr_stays_while_only_it_has_a_cluster_ip() {
    let cluster = Cluster::start().await;
    let (client, params) = (&cluster.client, DeleteParams::default());
    let add = async |name: &str, cidr: &str| {
        let object = json!({"metadata": {"name": name}, "spec": {"cidrs": [cidr]}});
        cluster.create::<ServiceCIDR>(object).await;
    };
    let delete = async |name: &str| {
        client
            .delete::<ServiceCIDR>(None, name, &params)
            .await
            .unwrap();
    };
    add("a", "10.97.0.0/24").await;
    add("unused", "10.98.0.0/24").await;
    states(&cluster, &["a True", "unused True"]).await;
    let spec = json!({"clusterIP": "10.97.0.9", "ports": [{"port": 80}]});
    let metadata = json!({"name": "web", "namespace": "default"});
    cluster
        .create::<Service>(json!({"metadata": metadata, "spec": spec}))
        .await;
    delete("a").await;
    delete("unused").await;
    states(&cluster, &["a False"]).await;

    add("b", "10.97.0.0/16").await;
    add("c", "10.97.0.0/16").await;
    states(&cluster, &["b True", "c True"]).await;
    delete("b").await;
    states(&cluster, &["c True"]).await;
    delete("c").await;
    states(&cluster, &["c False"]).await;
    client
        .delete::<Service>(Some("default"), "web", &params)
        .await
        .unwrap();
    states(&cluster, &[]).await;
    cluster.stop().await;
}
