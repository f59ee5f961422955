//! Garbage collection and namespace deletion of a kind that is registered at run time.

use pintle_api::registry::Resource;
use pintle_api::registry::strategy::Plain;
use pintle_kube_types::schema::KindSchema;
use pintle_kube_types::{GroupVersionKind, Object};

use super::*;

#[tokio::test]
async fn a_kind_registered_at_run_time_is_cleaned_up() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let schema = KindSchema::custom(
        GroupVersionKind::of("example.com", "v1", "Widget"),
        json!({}),
    );
    let widgets = Resource::new(
        schema,
        "widgets",
        true,
        Box::new(Plain),
        Box::new(&pintle_api::table::DEFAULT),
    );
    let gvr = widgets.gvr();
    cluster.server.registry().register(widgets);
    let _: Namespace = cluster.create(json!({"metadata": {"name": "shop"}})).await;
    let create = async |metadata: Value| {
        let object = Object::from_value(json!({"metadata": metadata})).unwrap();
        client
            .dyn_create(&gvr, Some("shop"), None, None, object)
            .await
            .unwrap()
    };
    let owned_by = |owner: &Object| json!([{"apiVersion": "example.com/v1", "kind": "Widget", "name": owner.name(), "uid": owner.uid()}]);
    let count = async || {
        client
            .dyn_list(&gvr, None, &ListParams::default())
            .await
            .unwrap()
            .0
            .len()
    };
    create(json!({"name": "unrelated"})).await;
    let parent = create(json!({"name": "parent"})).await;
    let child = create(json!({"name": "child", "ownerReferences": owned_by(&parent)})).await;
    let metadata =
        json!({"name": "leaf", "namespace": "shop", "ownerReferences": owned_by(&child)});
    let _: ConfigMap = cluster.create(json!({"metadata": metadata})).await;
    let has_leaf = || cluster.get::<ConfigMap>("shop/leaf").is_some();
    cluster.until("the leaf", has_leaf).await;

    let params = DeleteParams::default();
    client
        .dyn_delete(&gvr, Some("shop"), "parent", &params)
        .await
        .unwrap();
    cluster.until("the leaf's deletion", || !has_leaf()).await;
    assert_eq!(count().await, 1);

    client
        .delete::<Namespace>(None, "shop", &params)
        .await
        .unwrap();
    cluster
        .until("the namespace's deletion", || {
            cluster.get::<Namespace>("shop").is_none()
        })
        .await;
    assert_eq!(count().await, 0);
    cluster.stop().await;
}
