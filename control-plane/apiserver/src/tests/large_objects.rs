//! Large ConfigMaps and Secrets, whose data the watch cache reads from the store.

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_pb::api::core::v1::ConfigMapList;
use k8s_pb::apimachinery::pkg::runtime::Unknown;
use pintle_api::request::negotiate::PROTOBUF;
use pintle_client::{Cached, ListParams, ObjectEventKind};
use pintle_kube_types::GroupVersionResource;
use prost::Message as _;

use super::*;

const MERGE: &str = "merge-patch+json";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
const METADATA: &str = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";

fn text(fill: &str) -> String {
    fill.repeat(80_000)
}

fn large(name: &str, fill: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"size": "large"}}, "data": {"a": text(fill), "b": "1"}})
}

/// The first character of each value, which must be whole.
fn fills<'a>(values: impl Iterator<Item = &'a str>) -> String {
    let fill = |value: &'a str| {
        assert!(value.len() == 1 || value == text(&value[..1]));
        &value[..1]
    };
    values.map(fill).collect()
}

fn listed(list: &Value) -> String {
    let items = list["items"].as_array().unwrap().iter();
    fills(items.map(|it| it["data"]["a"].as_str().unwrap()))
}

impl Api {
    /// A server that has loaded the large ConfigMaps `a` and `c` and the small `b`, but has not seen them written.
    async fn restarted_with_large() -> Self {
        let mut api = Self::start().await;
        for object in [large("a", "A"), config_map("b"), large("c", "C")] {
            api.create(CONFIG_MAPS, object).await;
        }
        let mut secret = large("s", "S");
        secret["type"] = "helm.sh/release.v1".into();
        secret["data"]["b"] = "MQ==".into();
        api.create(SECRETS, secret).await;
        api.server = Self::serve(&api.store).await;
        api
    }

    async fn get_accepting(&self, accept: &str, path: &str) -> Value {
        let answer = self
            .call(Method::GET, path, &[("accept", accept)], "")
            .await;
        assert_eq!(answer.code, 200, "{}", answer.body);
        answer.body
    }

    /// Compacts everything, and waits until the store has removed the version that a ConfigMap had at `replaced`.
    async fn compact_until_removed(&self, name: &str, replaced: u64) {
        self.store.compact(self.store.revision()).await.unwrap();
        let key = format!("/registry/configmaps/default/{name}");
        pintle_wait::retry(async || {
            // This flushes the store, and a new lease wakes its maintenance.
            self.store.versions(b"a", b"b").unwrap();
            self.store
                .grant_lease(0, Duration::from_millis(10))
                .await
                .unwrap();
            let found = self.store.get_retained(key.as_bytes(), replaced).unwrap();
            found.map_or(Ok(()), |it| Err(it.mod_revision))
        })
        .await;
    }

    /// Creates and deletes the ConfigMap `gone`, and returns a revision at which it existed.
    async fn leave_garbage(&self) -> u64 {
        self.create(CONFIG_MAPS, config_map("gone")).await;
        let revision = self.store.revision();
        self.delete(&format!("{CONFIG_MAPS}/gone")).await;
        revision
    }

    async fn cold_reads(&self) -> Option<f64> {
        self.metric("store_cold_reads_total", "").await
    }
}

#[tokio::test]
async fn data_is_read_only_for_those_who_ask_for_it() {
    let api = Api::restarted_with_large().await;
    let table = api.get_accepting(TABLE, CONFIG_MAPS).await;
    assert_eq!(table["rows"][0]["cells"][1], 2);
    let selected = format!("{CONFIG_MAPS}?labelSelector=size%3Dlarge");
    let metadata = api.get_accepting(METADATA, &selected).await;
    assert_eq!(metadata["items"][1]["metadata"]["name"], "c");
    let releases = format!("{SECRETS}?fieldSelector=type%3Dhelm.sh/release.v1");
    let table = api.get_accepting(TABLE, &releases).await;
    assert_eq!(table["rows"][0]["cells"][1], "helm.sh/release.v1");
    let client = api.server.client(UserInfo::apiserver());
    let informer = client.informer::<Cached<ConfigMap>>();
    informer.synced().await;
    let gvr = GroupVersionResource::of("", "v1", "configmaps");
    let params = ListParams::without_data();
    let mut events = client.watch_raw(&gvr, None, &params).await.unwrap();
    while events.next().await.unwrap().unwrap().kind != ObjectEventKind::InitialEventsEnd {}
    assert_eq!(api.cold_reads().await, Some(0.0));

    let loaded = client.load(&informer.get("default/a").unwrap()).await;
    assert_eq!(loaded.unwrap().unwrap().data.unwrap()["a"], text("A"));
    assert_eq!(api.cold_reads().await, Some(1.0));
    let list = api.get(CONFIG_MAPS).await.body;
    assert_eq!(listed(&list), "A1C");
    assert_eq!(list["items"][0].get("cold"), None);
    assert_eq!(listed(&api.get(&releases).await.body), "S");
    let objects = format!("{CONFIG_MAPS}?includeObject=Object");
    let table = api.get_accepting(TABLE, &objects).await;
    assert_eq!(table["rows"][2]["object"]["data"]["a"], text("C"));
    let all = ListParams::default();
    let typed = client.list::<ConfigMap>(Some("default"), &all).await;
    assert_eq!(typed.unwrap().0[2].data.as_ref().unwrap()["a"], text("C"));

    let accept = [("accept", PROTOBUF)];
    let response = api.send(Method::GET, CONFIG_MAPS, &accept, "").await;
    let bytes = response.collect().await.unwrap().to_bytes();
    let envelope = Unknown::decode(&bytes[4..]).unwrap();
    let items = ConfigMapList::decode(envelope.raw()).unwrap().items;
    assert_eq!(fills(items.iter().map(|it| &*it.data["a"])), "A1C");
    assert_eq!(api.cold_reads().await, Some(3.0));
}

#[tokio::test]
async fn old_revisions_have_their_own_data() {
    let mut api = Api::restarted_with_large().await;
    let mut watch = api.watch(&format!("{CONFIG_MAPS}?watch=1")).await;
    let page = api.get(&format!("{CONFIG_MAPS}?limit=2")).await.body;
    let change = json!({"data": {"a": text("D")}});
    let changed = api.patch(&format!("{CONFIG_MAPS}/c"), MERGE, change).await;
    assert_eq!(changed.code, 200);
    api.delete(&format!("{CONFIG_MAPS}/a")).await;
    let mut events = Vec::new();
    for _ in 0..5 {
        let event = watch.next().await.unwrap();
        let fill = fills(event["object"]["data"]["a"].as_str().into_iter());
        events.push(format!("{} {fill}", event["type"].as_str().unwrap()));
    }
    assert_eq!(
        events.join(", "),
        "ADDED A, ADDED 1, ADDED C, MODIFIED D, DELETED A"
    );

    let token = page["metadata"]["continue"].as_str().unwrap();
    let rest = format!("{CONFIG_MAPS}?limit=2&continue={token}");
    assert_eq!(listed(&api.get(&rest).await.body), "C");
    // This one has no history of its own.
    api.server = Api::serve(&api.store).await;
    assert_eq!(listed(&api.get(&rest).await.body), "C");
    assert_eq!(listed(&api.delete(CONFIG_MAPS).await.body), "1D");
}

#[tokio::test]
async fn a_slow_list_is_completed_after_a_compaction_and_then_frees_its_data() {
    let api = Api::restarted_with_large().await;
    let before = api.leave_garbage().await;
    let list = api.send(Method::GET, CONFIG_MAPS, &[], "").await;
    api.delete(&format!("{CONFIG_MAPS}/c")).await;
    api.compact_until_removed("gone", before).await;

    let bytes = list.collect().await.unwrap().to_bytes();
    assert_eq!(listed(&serde_json::from_slice(&bytes).unwrap()), "A1C");
    api.leave_garbage().await;
    api.compact_until_removed("c", before).await;
    assert_eq!(listed(&api.get(CONFIG_MAPS).await.body), "A1");
    assert_eq!(listed(&api.get(SECRETS).await.body), "S");
}

#[tokio::test]
async fn a_slow_watch_gets_compacted_data() {
    let api = Api::restarted_with_large().await;
    let before = api.leave_garbage().await;
    let mut watch = api.watch(&format!("{CONFIG_MAPS}?watch=1")).await;
    api.delete(&format!("{CONFIG_MAPS}/c")).await;
    api.compact_until_removed("gone", before).await;
    for expected in ["ADDED a", "ADDED b", "ADDED c", "DELETED c"] {
        assert_eq!(watch.summary().await, expected);
    }
}

#[tokio::test]
async fn an_object_that_leaves_a_selector_is_deleted_with_its_old_data() {
    let api = Api::restarted_with_large().await;
    let from = api.store.revision();
    let change = json!({"metadata": {"labels": null}, "data": {"a": text("D")}});
    let changed = api.patch(&format!("{CONFIG_MAPS}/c"), MERGE, change).await;
    let path = format!("{CONFIG_MAPS}?watch=1&labelSelector=size&resourceVersion={from}");
    let event = api.watch(&path).await.next().await.unwrap();
    assert_eq!(event["type"], "DELETED");
    assert_eq!(event["object"]["data"]["a"], text("C"));
    let version = "/metadata/resourceVersion";
    assert_eq!(
        event["object"].pointer(version),
        changed.body.pointer(version)
    );
}

#[tokio::test]
async fn the_response_of_a_delete_collection_survives_compaction() {
    let api = Api::restarted_with_large().await;
    let response = api.send(Method::DELETE, CONFIG_MAPS, &[], "").await;
    api.store.compact(api.store.revision()).await.unwrap();
    let bytes = response.collect().await.unwrap().to_bytes();
    assert_eq!(listed(&serde_json::from_slice(&bytes).unwrap()), "A1C");

    for index in 0..20 {
        let mut object = config_map(&format!("m{index:02}"));
        object["data"]["a"] = "x".repeat(1_000_000).into();
        api.create(CONFIG_MAPS, object).await;
    }
    let before = api.leave_garbage().await;
    let response = api
        .send(Method::DELETE, &format!("{CONFIG_MAPS}?limit=19"), &[], "")
        .await;
    api.compact_until_removed("gone", before).await;
    let bytes = response.collect().await.unwrap().to_bytes();
    let list: Value = serde_json::from_slice(&bytes).unwrap();
    let items = list["items"].as_array().unwrap().iter();
    assert!(
        items
            .map(|it| it["data"]["a"].as_str().unwrap().len())
            .eq([1_000_000; 19])
    );
    let left = api.get_accepting(METADATA, CONFIG_MAPS).await;
    assert_eq!(left["items"].as_array().unwrap().len(), 1);
    assert!(list["metadata"]["continue"].is_string());
}
