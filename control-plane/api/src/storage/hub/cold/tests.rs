//! Cold entries over a real store.

use futures_util::FutureExt as _;
use pintle_kube_types::Object;
use pintle_store::{Op, StoreConfig, Txn};
use serde_json::{Value, json};

use super::*;
use crate::storage::encryption::{KeyId, RootKey};

fn secret(fill: &str) -> Encoded {
    let object = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "Opaque",
        "metadata": {"name": "a", "annotations": {"data": "kept"}},
        "data": {"a\"": fill.repeat(2 * MIN_BYTES), "b": "}"},
    });
    Encoded::encode(&Object::from_value(object).unwrap())
}

#[test]
fn an_outline_lacks_only_the_values() {
    let found: Value = serde_json::from_slice(&outline(&secret("\\")).unwrap().json(7)).unwrap();
    let expected = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "Opaque", "cold": true,
        "metadata": {"name": "a", "annotations": {"data": "kept"}, "resourceVersion": "7"},
        "data": {"a\"": 0, "b": 0},
    });
    assert_eq!(found, expected);
    let annotated =
        json!({"metadata": {"annotations": {"a": "x".repeat(2 * MIN_BYTES)}}, "data": {"a": "b"}});
    assert_eq!(
        outline(&Encoded::encode(&Object::from_value(annotated).unwrap())),
        None
    );
}

#[tokio::test]
async fn a_load_gives_the_same_version_or_an_error_and_an_idle_reader_holds_no_thread() {
    let directory = tempfile::tempdir().unwrap();
    let config = StoreConfig {
        data_dir: directory.path().to_owned(),
        checkpoint_delay: std::time::Duration::from_millis(10),
        ..StoreConfig::default()
    };
    let store = Store::open(config).await.unwrap();
    let keyring = Keyring::from(vec![RootKey::new(b"root")]);
    let key = |name: usize| format!("{SECRETS}n/{name}");
    let put = async |name, fill| {
        let id = KeyId::generate(keyring.fingerprints().next().unwrap());
        let value = keyring.encrypt(Some(id), key(name).as_bytes(), secret(fill).stored());
        let txn = Txn {
            success: vec![Op::put(key(name), value.unwrap())],
            ..Txn::default()
        };
        store.txn(txn).await.unwrap().revision
    };
    for name in 0..5 {
        put(name, "x").await;
    }
    let hub = Hub::load(&store.clone().into(), keyring.clone()).await;
    let hub = hub.unwrap();
    let entries = hub.resource(SECRETS).snapshot("").entries;
    assert_eq!(entries[0].value().unwrap_err().code, 500);
    let live = hub.usage().live;
    assert_eq!(live.bytes, 5 * secret("x").len() as u64);
    assert!(live.memory < live.bytes / 8);

    let replaced = put(0, "y").await;
    put(1, "y").await;
    store.compact(replaced).await.unwrap();
    let (first, at) = (entries[0].store_key(), entries[0].revision());
    // The version is removed after the next checkpoint.
    while store.get_retained(first, at).unwrap().is_some() {
        put(9, "x").await;
    }
    assert_eq!(entries[0].load().await.unwrap_err().code, 410);
    for entry in &entries[1..3] {
        let whole = entry.load().await.unwrap();
        assert_eq!(*whole.value().unwrap(), secret("x"));
        assert_eq!(whole.revision(), entry.revision());
        assert!(Arc::ptr_eq(&whole, &entry.load().await.unwrap()));
    }
    assert_eq!(hub.cold_reads(), Some((3, 0)));

    let readers = &hub.bodies.as_ref().unwrap().readers;
    let stalled = readers.acquire_many(READERS.try_into().unwrap()).await;
    let mut idle: Vec<_> = (0..READERS).map(|_| entries[0].load().boxed()).collect();
    assert!(idle.iter_mut().all(|it| it.now_or_never().is_none()));
    tokio::task::yield_now().await;
    drop(stalled);
    entries[3].load().await.unwrap();

    store.shutdown().await;
    assert_eq!(entries[4].load().await.unwrap_err().code, 503);
}
