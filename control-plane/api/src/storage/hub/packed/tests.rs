//! Tests that only Events are compressed, and that every reader gets them whole.

use std::sync::Arc;

use pintle_datastore::Datastore;
use pintle_kube_types::Object;
use pintle_store::{Op, Store, StoreConfig, Txn};
use serde_json::json;

use super::*;
use crate::storage::encryption::Keyring;
use crate::storage::fields::SelectableField;
use crate::storage::hub::select::tests::change;
use crate::storage::hub::tests::empty_hub;
use crate::storage::hub::{Change, Hub, Query, Size};
use crate::storage::timeline::Arrival;

const PREFIX: &str = "/registry/events/";

fn key(number: usize) -> String {
    format!("{PREFIX}shop/web-{number:05}")
}

/// A node's Event, with another namespace and message than the dictionary's.
fn event(number: usize, message: &str) -> Encoded {
    let (pod, time) = (format!("web-{number:05}"), "2027-01-02T11:38:07Z");
    let fields = json!({"f:count": {}, "f:firstTimestamp": {}, "f:involvedObject": {}, "f:lastTimestamp": {},
        "f:message": {}, "f:reason": {}, "f:reportingComponent": {}, "f:reportingInstance": {},
        "f:source": {"f:component": {}, "f:host": {}}, "f:type": {}});
    let event = json!({
        "apiVersion": "v1", "kind": "Event", "count": 1, "firstTimestamp": time, "lastTimestamp": time,
        "metadata": {
            "name": format!("{pod}.18f6f0d27a695ebe"), "namespace": "shop", "creationTimestamp": time,
            "uid": "f83cd405-4832-4d2f-930e-850c3b533ed9",
            "managedFields": [{"apiVersion": "v1", "fieldsType": "FieldsV1", "fieldsV1": fields,
                "manager": "kubelet", "operation": "Update", "time": time}],
        },
        "involvedObject": {"apiVersion": "v1", "fieldPath": "spec.containers{main}", "kind": "Pod", "name": pod,
            "namespace": "shop", "resourceVersion": "11103", "uid": "696ef711-1a39-4f3a-975a-179341eb2924"},
        "message": message, "reason": "Killing", "type": "Normal", "reportingComponent": "kubelet",
        "reportingInstance": "rack-1", "source": {"component": "kubelet", "host": "rack-1"},
    });
    Encoded::encode(&Object::from_value(event).unwrap())
}

fn usual(number: usize) -> Encoded {
    event(number, "Stopping container main")
}

/// Writes an object, or deletes it.
fn write(hub: &Hub, key: &str, value: Option<&Encoded>) {
    let revision = hub.revision() + 1;
    let mut change = change(key, value.map(|_| ""), revision);
    change.kv.value = value.map_or_default(Encoded::stored);
    hub.apply(revision, vec![change], Arrival::default());
}

fn packed_len(entry: &Entry) -> Option<usize> {
    match &entry.value {
        Resident::Plain(_) => None,
        Resident::Packed { frame, .. } => Some(frame.len()),
    }
}

#[test]
fn only_usual_events_among_many_are_compressed() {
    let packed = |key: &str, value: &Encoded, objects| {
        let mut entry = Entry::new(key.to_owned().into(), PREFIX.len(), value.clone(), 1);
        entry.pack(objects);
        assert_eq!(*entry.resident(), *value);
        assert_eq!(entry.stored_len(), value.len());
        packed_len(&entry)
    };
    let value = usual(1);
    let len = packed(&key(1), &value, MIN_OBJECTS).unwrap();
    assert!(3 * len < value.len(), "{len} of {} bytes", value.len());
    assert!(packed(&key(1), &event(1, "\u{1b}é\0\"💥"), MIN_OBJECTS).is_some());
    assert_eq!(packed(&key(1), &value, MIN_OBJECTS - 1), None);
    for other in ["/registry/pods/a/b", "/registry/events.example.com/a/b"] {
        assert_eq!(packed(other, &value, MIN_OBJECTS), None);
    }
    let long = event(1, &"a".repeat(MAX_BYTES));
    assert_eq!(packed(&key(1), &long, MIN_OBJECTS), None);
}

#[test]
fn indexes_watches_and_the_quota_see_compressed_events_whole() {
    let (hub, last) = (empty_hub(), MIN_OBJECTS);
    let value = usual(0);
    (0..last).for_each(|number| write(&hub, &key(number), Some(&value)));
    let cache = hub.resource(PREFIX);
    let mut cursor = cache.cursor();
    let before = cache.inner.read().ledger.usage.live;
    write(&hub, &key(last), Some(&usual(last)));

    let field = SelectableField {
        name: "involvedObject.name".to_owned(),
        pointer: "/involvedObject/name".to_owned(),
        missing: "",
        indexed: true,
    };
    let name = format!("web-{last:05}");
    let query = Query {
        scope: PREFIX,
        start: "",
        index: Some((&field, &name)),
        labels: None,
        limit: usize::MAX,
    };
    let [found]: [Arc<Entry>; 1] = cache.select(&query).0.entries.try_into().unwrap();
    assert!(packed_len(&found).is_some());
    assert_eq!(found.json().unwrap(), usual(last).json(hub.revision()));
    let transcoded = found.protobuf(|json| Ok(json.to_vec())).unwrap();
    assert_eq!(transcoded, usual(last).json(hub.revision()));
    let counted = Size::of_object(PREFIX.as_bytes(), value.len(), value.len());
    let after = cache.inner.read().ledger.usage.live;
    assert_eq!(after.memory - before.memory, counted.memory);

    write(&hub, &key(last), None);
    assert!(cache.select(&query).0.entries.is_empty());
    assert_eq!(cache.inner.read().ledger.usage.live, before);
    let Some(Change::Events { events, .. }) = cursor.take() else {
        panic!("the watcher got no events");
    };
    assert_eq!(events.len(), 2);
    let deleted = events[1].entry().json().unwrap();
    assert_eq!(deleted, usual(last).json(hub.revision()));
}

#[tokio::test]
async fn events_are_compressed_again_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(StoreConfig {
        data_dir: dir.path().to_owned(),
        ..StoreConfig::default()
    });
    let store = Datastore::from(store.await.unwrap());
    let numbers: Vec<_> = (0..MIN_OBJECTS + 64).collect();
    for numbers in numbers.chunks(64) {
        let put = |&number| Op::put(key(number), usual(number).stored());
        let success = numbers.iter().map(put).collect();
        let txn = Txn {
            success,
            ..Txn::default()
        };
        store.txn(txn).await.unwrap();
    }
    let hub = Hub::load(&store, Keyring::default()).await.unwrap();
    let entries = hub.resource(PREFIX).snapshot("").entries;
    assert_eq!(entries.iter().filter_map(|it| packed_len(it)).count(), 64);
    for (number, entry) in entries.iter().enumerate() {
        assert_eq!(*entry.resident(), usual(number));
    }
}
