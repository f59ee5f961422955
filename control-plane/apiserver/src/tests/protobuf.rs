//! Responses in protobuf, decoded by `k8s-pb`.

mod decode;
mod encode;
mod oracle;

use bytes::{Buf, Bytes, BytesMut};
use k8s_pb::api::autoscaling::v1::Scale;
use k8s_pb::api::core::v1 as core;
use k8s_pb::apimachinery::pkg::apis::meta::v1 as meta;
use k8s_pb::apimachinery::pkg::runtime::Unknown;
use pintle_api::request::negotiate::PROTOBUF;
use prost::Message;

use super::*;

const ACCEPT: &str = "application/vnd.kubernetes.protobuf, */*";

/// The message in an envelope that must name `type_`, such as `v1 Pod`.
fn unwrap<M: Message + Default>(bytes: &[u8], type_: &str) -> M {
    let envelope = Unknown::decode(bytes.strip_prefix(b"k8s\0").unwrap()).unwrap();
    let found = envelope.type_meta.as_ref().unwrap();
    assert_eq!(format!("{} {}", found.api_version(), found.kind()), type_);
    M::decode(envelope.raw()).unwrap()
}

fn name(metadata: Option<&meta::ObjectMeta>) -> &str {
    metadata.unwrap().name()
}

impl Api {
    async fn accepting(
        &self,
        accept: &str,
        method: Method,
        path: &str,
        body: &str,
    ) -> (u16, Bytes) {
        let response = self
            .send(method, path, &[("accept", accept)], body.to_owned())
            .await;
        assert_eq!(response.headers()["content-type"], PROTOBUF, "{path}");
        let code = response.status().as_u16();
        (code, response.collect().await.unwrap().to_bytes())
    }

    async fn protobuf(&self, method: Method, path: &str) -> Bytes {
        let (code, body) = self.accepting(ACCEPT, method, path, "").await;
        assert_eq!(code, 200, "{path}");
        body
    }
}

#[tokio::test]
async fn objects_subresources_and_statuses() {
    let api = Api::start().await;
    let body = pod("a").to_string();
    let (code, bytes) = api.accepting(ACCEPT, Method::POST, PODS, &body).await;
    assert_eq!(code, 201);
    let created: core::Pod = unwrap(&bytes, "v1 Pod");
    let metadata = created.metadata.as_ref().unwrap();
    assert_eq!(
        metadata.resource_version(),
        api.store.revision().to_string()
    );
    let bytes = api.protobuf(Method::GET, &format!("{PODS}/a")).await;
    assert_eq!(unwrap::<core::Pod>(&bytes, "v1 Pod"), created);

    let (code, bytes) = api.accepting(ACCEPT, Method::POST, PODS, &body).await;
    let status: meta::Status = unwrap(&bytes, "v1 Status");
    assert_eq!((code, status.code()), (409, 409));
    assert_eq!(status.reason(), "AlreadyExists");
    assert_eq!(status.details.unwrap().name(), "a");
    let nobody = api.as_user("");
    let (code, _) = nobody.accepting(ACCEPT, Method::GET, PODS, "").await;
    assert_eq!(code, 401);

    let binding = r#"{"metadata": {"name": "a"}, "target": {"name": "n1"}}"#;
    let path = format!("{PODS}/a/binding");
    let (_, bytes) = api.accepting(ACCEPT, Method::POST, &path, binding).await;
    assert_eq!(unwrap::<meta::Status>(&bytes, "v1 Status").code(), 201);

    api.create(DEPLOYMENTS, deployment("web")).await;
    let path = format!("{DEPLOYMENTS}/web");
    let bytes = api.protobuf(Method::GET, &format!("{path}/scale")).await;
    let scale: Scale = unwrap(&bytes, "autoscaling/v1 Scale");
    assert_eq!(scale.spec.unwrap().replicas, Some(3));
    let bytes = api.protobuf(Method::DELETE, &path).await;
    let status: meta::Status = unwrap(&bytes, "v1 Status");
    assert_eq!(status.status(), "Success");
}

#[tokio::test]
async fn lists_and_metadata() {
    let api = Api::start().await;
    let bytes = api.protobuf(Method::GET, PODS).await;
    assert_eq!(unwrap::<core::PodList>(&bytes, "v1 PodList").items, []);
    // Large enough to be sent in several chunks.
    let value = "x".repeat(50_000);
    for name in ["a", "b", "c", "d"] {
        let mut object = config_map(name);
        object["data"]["a"] = value.clone().into();
        api.create(CONFIG_MAPS, object).await;
    }
    let page = format!("{CONFIG_MAPS}?limit=3");
    let bytes = api.protobuf(Method::GET, &page).await;
    assert_eq!(api.protobuf(Method::GET, &page).await, bytes);
    let list: core::ConfigMapList = unwrap(&bytes, "v1 ConfigMapList");
    let metadata = list.metadata.unwrap();
    assert_eq!(metadata.remaining_item_count, Some(1));
    assert_ne!(metadata.r#continue(), "");
    assert_eq!(list.items.len(), 3);
    assert_eq!(list.items[2].data["a"], value);

    let accept = format!("{PROTOBUF};as=PartialObjectMetadataList;g=meta.k8s.io;v=v1");
    let (_, bytes) = api.accepting(&accept, Method::GET, &page, "").await;
    let partial: meta::PartialObjectMetadataList =
        unwrap(&bytes, "meta.k8s.io/v1 PartialObjectMetadataList");
    assert_eq!(partial.items[2].metadata, list.items[2].metadata);
    let (accept, path) = (accept.replace("List", ""), format!("{CONFIG_MAPS}/a"));
    let (_, bytes) = api.accepting(&accept, Method::GET, &path, "").await;
    assert!(bytes.len() < 1000);
    let partial: meta::PartialObjectMetadata =
        unwrap(&bytes, "meta.k8s.io/v1 PartialObjectMetadata");
    assert_eq!(partial.metadata, list.items[0].metadata);

    let bytes = api.protobuf(Method::DELETE, CONFIG_MAPS).await;
    let deleted: core::ConfigMapList = unwrap(&bytes, "v1 ConfigMapList");
    assert_eq!(deleted.items.len(), 4);
}

struct Events(Body, BytesMut);

impl Events {
    async fn open(api: &Api, query: &str) -> Self {
        let path = format!("{CONFIG_MAPS}?watch=1&{query}");
        let accept = [("accept", ACCEPT)];
        let response = api.send(Method::GET, &path, &accept, "").await;
        let content_type = format!("{PROTOBUF};stream=watch");
        assert_eq!(response.headers()["content-type"], content_type);
        Self(response.into_body(), BytesMut::new())
    }

    async fn next<M: Message + Default>(&mut self, event_type: &str, type_: &str) -> M {
        if self.1.is_empty() {
            // A chunk holds whole frames.
            let chunk = self.0.frame().await.unwrap().unwrap();
            self.1.extend_from_slice(chunk.data_ref().unwrap());
        }
        let length = self.1.get_u32() as usize;
        let event = meta::WatchEvent::decode(self.1.split_to(length)).unwrap();
        assert_eq!(event.r#type(), event_type);
        unwrap(event.object.unwrap().raw(), type_)
    }
}

#[tokio::test]
async fn watches() {
    let api = Api::start().await;
    api.create(CONFIG_MAPS, config_map("a")).await;
    let query = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let mut events = Events::open(&api, query).await;
    let added: core::ConfigMap = events.next("ADDED", "v1 ConfigMap").await;
    assert_eq!(name(added.metadata.as_ref()), "a");
    let bookmark: core::ConfigMap = events.next("BOOKMARK", "v1 ConfigMap").await;
    let annotations = bookmark.metadata.unwrap().annotations;
    assert_eq!(annotations["k8s.io/initial-events-end"], "true");
    api.delete(&format!("{CONFIG_MAPS}/a")).await;
    let deleted: core::ConfigMap = events.next("DELETED", "v1 ConfigMap").await;
    let revision = api.store.revision();
    assert_eq!(
        deleted.metadata.unwrap().resource_version(),
        revision.to_string()
    );

    api.store.compact(revision).await.unwrap();
    let restarted = Api {
        server: Api::serve(&api.store).await,
        ..api.as_user("admin")
    };
    let mut events = Events::open(&restarted, "resourceVersion=2").await;
    let status: meta::Status = events.next("ERROR", "v1 Status").await;
    assert_eq!((status.code(), status.reason()), (410, "Expired"));
}
