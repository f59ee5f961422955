//! Garbage collection and namespace deletion of a kind that is registered at run time.

use k8s_openapi::api::core::v1::ResourceQuota;
use pintle_api::registry::Resource;
use pintle_api::registry::strategy::Plain;
use pintle_kube_types::schema::KindSchema;
use pintle_kube_types::{GroupVersionKind, GroupVersionResource, Object};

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

    cluster.delete::<Namespace>("shop").await;
    cluster
        .until("the namespace's deletion", || {
            cluster.get::<Namespace>("shop").is_none()
        })
        .await;
    assert_eq!(count().await, 0);
    cluster.stop().await;
}

/// Objects are stored in `v1`, which is then retired, and nothing listens at the conversion webhook's Service.
#[tokio::test]
async fn custom_resources_are_cleaned_up_without_their_conversion_webhook() {
    let cluster = Cluster::start().await;
    let client = &cluster.client;
    let crds = GroupVersionResource::of("apiextensions.k8s.io", "v1", "customresourcedefinitions");
    let [v1, any] = ["v1", ""].map(|it| GroupVersionResource::of("example.com", it, "widgets"));
    let create = async |gvr, namespace, value| {
        let object = Object::from_value(value).unwrap();
        client.dyn_create(gvr, namespace, None, None, object).await
    };
    let version = |name: &str, current: bool| {
        let schema = json!({"openAPIV3Schema": {"type": "object"}});
        json!({"name": name, "served": current, "storage": current, "schema": schema})
    };
    let name = "widgets.example.com";
    let crd = json!({"metadata": {"name": name}, "spec": {
        "group": "example.com", "scope": "Namespaced", "versions": [version("v1", true)],
        "names": {"plural": "widgets", "kind": "Widget"},
    }});
    create(&crds, None, crd).await.unwrap();
    let _: Namespace = cluster.create(json!({"metadata": {"name": "shop"}})).await;
    let quota = json!({"hard": {"count/widgets.example.com": "1"}});
    let quota = json!({"metadata": {"name": "q", "namespace": "shop"}, "spec": quota});
    let _: ResourceQuota = cluster.create(quota).await;
    let owned_by = |owner: &Object| json!([{"apiVersion": "example.com/v1", "kind": "Widget", "name": owner.name(), "uid": owner.uid()}]);
    let widget = async |namespace, metadata: Value| {
        create(&v1, Some(namespace), json!({"metadata": metadata})).await
    };
    widget("shop", json!({"name": "a"})).await.unwrap();
    assert_eq!(
        widget("shop", json!({"name": "b"})).await.unwrap_err().code,
        403
    );
    let parent = widget("default", json!({"name": "parent"})).await.unwrap();
    let child = json!({"name": "child", "ownerReferences": owned_by(&parent)});
    let child = widget("default", child).await.unwrap();
    let last = widget("default", json!({"name": "last"})).await.unwrap();
    let has_leaf = |name: &str| {
        cluster
            .get::<ConfigMap>(&format!("default/{name}"))
            .is_some()
    };
    for owner in [&child, &last] {
        let metadata = json!({"name": owner.name(), "namespace": "default", "ownerReferences": owned_by(owner)});
        let _: ConfigMap = cluster.create(json!({"metadata": metadata})).await;
    }
    cluster
        .until("the leaves", || has_leaf("child") && has_leaf("last"))
        .await;
    let service = json!({"service": {"namespace": "default", "name": "gone"}});
    let webhook = json!({"conversionReviewVersions": ["v1"], "clientConfig": service});
    let patch = Patch::Merge(json!({"spec": {
        "versions": [version("v1", false), version("v2", true)],
        "conversion": {"strategy": "Webhook", "webhook": webhook},
    }}));
    client
        .dyn_patch(&crds, None, name, &patch, None)
        .await
        .unwrap();

    let foreground = DeleteParams {
        propagation_policy: Some(PropagationPolicy::Foreground),
        ..DeleteParams::default()
    };
    client
        .dyn_delete(&any, Some("default"), "parent", &foreground)
        .await
        .unwrap();
    let widgets = client.dyn_informer(&any);
    let params = DeleteParams::default();
    cluster.delete::<Namespace>("shop").await;
    let mut events = widgets.subscribe();
    while widgets.list().len() != 1 {
        let event = tokio::time::timeout(Duration::from_mins(1), events.next());
        event.await.expect("a widget's deletion");
    }
    let is_done = || !has_leaf("child") && cluster.get::<Namespace>("shop").is_none();
    cluster.until("the deletions", is_done).await;
    assert!(has_leaf("last"));

    client.dyn_delete(&crds, None, name, &params).await.unwrap();
    cluster
        .until("the last leaf's deletion", || !has_leaf("last"))
        .await;
    cluster.stop().await;
}
