//! The ClusterTrustBundle of the API server's CAs.

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;

use super::*;

fn ca() -> String {
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    params.self_signed(&key).unwrap().pem()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_serving_bundle_is_restored_and_follows_a_ca_rotation() {
    let mut cluster = Cluster::start().await;
    cluster.controllers.cancel();
    let (old, new) = (ca(), ca());
    let (rotation, root_ca_pem) = tokio::sync::watch::channel(old.clone());
    let config = ControllersConfig {
        root_ca_pem,
        ..ControllersConfig::new(cluster.client.clone(), "10.244.0.0/16", "")
    };
    let controllers = pintle_controllers::run(config, cluster.stop.clone());
    cluster.tasks.spawn(async { controllers.await.unwrap() });
    let bundles = cluster.client.informer::<ClusterTrustBundle>();
    let only = async |anchors: &str| {
        let is_done = || matches!(&bundles.list()[..], [it] if it.spec.trust_bundle == anchors);
        pintle_wait::until(is_done).await;
        bundles.list().remove(0)
    };
    let first = only(&old).await;
    let name = first.metadata.name.as_deref().unwrap();
    assert!(name.starts_with("kubernetes.io:kube-apiserver-serving:"));

    let edit = pintle_client::Patch::Merge(json!({"spec": {"trustBundle": new}}));
    let edited = (cluster.client).patch::<ClusterTrustBundle>(None, name, &edit, None);
    edited.await.unwrap();
    pintle_wait::until(|| bundles.get(name).as_ref() != Some(&first)).await;
    only(&old).await;

    let both = old + &new;
    rotation.send_replace(both.clone());
    assert_ne!(only(&both).await.metadata.name, first.metadata.name);
    cluster.stop().await;
}
