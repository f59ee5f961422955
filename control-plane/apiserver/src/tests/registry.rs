//! Kinds that are registered, replaced and removed while the server runs.

use k8s_openapi::api::authorization::v1::SelfSubjectAccessReview;
use k8s_openapi::api::core::v1::ComponentStatus;
use pintle_api::access::Access;
use pintle_api::registry::strategy::Plain;
use pintle_api::registry::{Attributes, Context, Handler, Resource, ScalePaths, Subresource};
use pintle_api::request::options::WriteOptions;
use pintle_api::table;
use pintle_client::InformerEvent;
use pintle_kube_types::schema::KindSchema;
use pintle_kube_types::{GroupVersionKind, Object};

use super::*;

const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";

fn resource(plural: &str, text_field: &str) -> Resource {
    let spec = json!({"properties": {"size": {"type": "integer"}, text_field: {"type": "string"}}});
    let schema = KindSchema::custom(
        GroupVersionKind::of("example.com", "v1", "Widget"),
        json!({"type": "object", "properties": {"spec": spec}}),
    );
    Resource::new(
        schema,
        plural,
        true,
        Box::new(Plain),
        Box::new(&table::DEFAULT),
    )
}

fn widgets() -> Resource {
    resource("widgets", "color")
}

fn widget() -> Value {
    json!({
        "apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"},
        "spec": {"size": 1, "color": "red"},
    })
}

#[tokio::test]
async fn a_kind_is_served_while_it_is_registered() {
    let api = Api::start().await;
    let registry = api.server.registry();
    let changes = registry.subscribe();
    let paths = [
        WIDGETS,
        "/apis/example.com/v1",
        "/openapi/v3/apis/example.com/v1",
    ];
    let scale = Subresource::scale(ScalePaths {
        spec_replicas: "spec.size".to_owned(),
        ..ScalePaths::default()
    });
    registry.register(widgets().with_generation().with(scale));
    assert!(changes.has_changed().unwrap());
    for path in paths {
        assert_eq!(api.get(path).await.code, 200, "{path}");
    }

    let mut watch = api.watch(&format!("{WIDGETS}?watch=1")).await;
    api.create(WIDGETS, widget()).await;
    api.patch(
        &format!("{WIDGETS}/a/scale"),
        "merge-patch+json",
        json!({"spec": {"replicas": 4}}),
    )
    .await;
    let stored = api.get(&format!("{WIDGETS}/a")).await.body;
    assert_eq!(stored["spec"], json!({"size": 4, "color": "red"}));
    assert_eq!(stored["metadata"]["generation"], 2);
    assert_eq!(watch.summary().await, "ADDED a");
    assert_eq!(watch.summary().await, "MODIFIED a");

    registry.unregister(&widgets().gvr());
    assert_eq!(watch.next().await, None);
    for path in paths {
        assert_eq!(api.get(path).await.code, 404, "{path}");
    }
}

#[tokio::test]
async fn a_kind_without_field_numbers_has_protobuf_metadata_only() {
    const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
    let api = Api::start().await;
    api.server.registry().register(widgets());
    api.create(WIDGETS, widget()).await;
    for (rest, code, content_type) in [
        (", */*", 200, "application/json"),
        (
            ";as=PartialObjectMetadataList;g=meta.k8s.io;v=v1",
            200,
            PROTOBUF,
        ),
        ("", 406, PROTOBUF),
    ] {
        let accept = format!("{PROTOBUF}{rest}");
        let headers = [("accept", accept.as_str())];
        let answer = api.call(Method::GET, WIDGETS, &headers, "").await;
        assert_eq!(answer.code, code, "{accept}");
        assert_eq!(answer.headers["content-type"], content_type, "{accept}");
    }
}

#[tokio::test]
async fn caches_follow_a_replaced_descriptor() {
    let api = Api::start().await;
    api.server.registry().register(widgets());
    api.create(WIDGETS, widget()).await;
    for (property, field, value) in [("color", "spec.color", "red"), ("shape", "spec.size", "1")] {
        api.server
            .registry()
            .register(resource("widgets", property).field(field));
        let list = api
            .get(&format!("{WIDGETS}?fieldSelector={field}={value}"))
            .await;
        assert_eq!(list.body["items"][0]["metadata"]["name"], "a");
        let document = api.get("/openapi/v3/apis/example.com/v1").await.body;
        let schema = &document["components"]["schemas"]["com.example.v1.Widget"];
        assert_eq!(
            schema["properties"]["spec"]["properties"][property]["type"],
            "string"
        );
    }
}

#[tokio::test]
async fn a_dynamic_informer_keeps_its_indexes() {
    let api = Api::start().await;
    api.server.registry().register(widgets());
    let informer = api
        .server
        .client(UserInfo::apiserver())
        .dyn_informer(&widgets().gvr());
    let mut events = informer.subscribe();
    api.create(WIDGETS, widget()).await;
    while !matches!(events.next().await, Some(InformerEvent::Added(_))) {}
    informer.add_index("color", |widget| {
        vec![widget.object.str_at(&["spec", "color"]).unwrap().to_owned()]
    });
    let counts = || ["red", "blue"].map(|color| informer.by_index("color", color).len());
    assert_eq!(counts(), [1, 0]);
    api.patch(
        &format!("{WIDGETS}/a"),
        "merge-patch+json",
        json!({"spec": {"color": "blue"}}),
    )
    .await;
    while !matches!(events.next().await, Some(InformerEvent::Updated { .. })) {}
    assert_eq!(counts(), [0, 1]);
}

#[tokio::test]
async fn permissions_do_not_carry_over_to_another_group() {
    let api = Api::start().await;
    api.server
        .registry()
        .register(resource("services", "color"));
    let node = api.as_user("node:n1");
    assert_eq!(node.get("/api/v1/services").await.code, 200);
    assert_eq!(node.get("/apis/example.com/v1/services").await.code, 403);
}

struct Virtual;

#[async_trait]
impl Handler for Virtual {
    async fn create(
        &self,
        context: &dyn Context,
        attributes: &Attributes,
        _: &WriteOptions,
        mut review: Object,
    ) -> Result<Object, Status> {
        let access = Access::path(&attributes.user, "get", "/metrics");
        let allowed = context.authorizers().check(&access).await.is_ok();
        review.set_path(&["status", "allowed"], json!(allowed));
        Ok(review)
    }

    async fn list(&self, _: &dyn Context, attributes: &Attributes) -> Result<Vec<Object>, Status> {
        let named = |name| {
            let mut object = Object::of_kind(&attributes.resource.gvk());
            object.set_name(name);
            object
        };
        Ok(vec![named("a"), named("b")])
    }
}

#[tokio::test]
async fn virtual_kinds_store_nothing() {
    let api = Api::start().await;
    let registry = api.server.registry();
    registry.register(
        Resource::of::<SelfSubjectAccessReview>(Plain, &table::DEFAULT)
            .served_by(&["create"], Virtual),
    );
    registry.register(
        Resource::of::<ComponentStatus>(Plain, &table::DEFAULT)
            .served_by(&["get", "list"], Virtual),
    );
    let revision = api.store.revision();
    let reviews = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    assert_eq!(
        api.create(reviews, json!({})).await["status"]["allowed"],
        true
    );
    assert_eq!(api.get(reviews).await.code, 405);
    let statuses = "/api/v1/componentstatuses";
    let list = api
        .get(&format!("{statuses}?fieldSelector=metadata.name=b"))
        .await;
    assert_eq!(list.body["items"][0]["metadata"]["name"], "b");
    for (suffix, code) in [("/a", 200), ("/c", 404), ("?watch=1", 405)] {
        assert_eq!(api.get(&format!("{statuses}{suffix}")).await.code, code);
    }
    assert_eq!(api.store.revision(), revision);
}
