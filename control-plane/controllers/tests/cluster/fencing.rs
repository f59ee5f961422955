//! The fencing controller with the records of other releases.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use pintle_controllers::{ControllersConfig, FencingContext};
use pintle_fencing::message::Key;
use pintle_fencing::record::{RECORD, Record};
use serde_json::json;

use super::Cluster;

#[derive(Debug)]
struct Servers;

impl FencingContext for Servers {
    fn key(&self) -> Key {
        Key::default()
    }

    fn revision(&self) -> u64 {
        1
    }

    fn is_upgrading(&self) -> bool {
        false
    }

    fn servers(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }
}

/// Fencing is off, so the controller removes every record that it understands.
#[tokio::test]
async fn a_record_of_a_newer_version_is_left_alone() {
    let mut cluster = Cluster::start().await;
    cluster.controllers.cancel();
    for (name, format) in [("known", 1), ("newer", 2)] {
        let record = json!({"format": format, "ticket": 1, "boot": 9, "witnesses": []});
        let metadata = json!({"name": name, "annotations": {RECORD: record.to_string()}});
        cluster.create::<Node>(json!({"metadata": metadata})).await;
    }
    let mut config = ControllersConfig::new(cluster.client.clone(), "10.244.0.0/16", "PEM");
    config.fencing = Some(Arc::new(Servers));
    let run = pintle_controllers::run(config, cluster.stop.clone());
    cluster.tasks.spawn(async { run.await.unwrap() });
    let record = |name| cluster.get::<Node>(name).map(|it| Record::of(&it));
    let is_done =
        || record("known") == Some(Ok(None)) && !cluster.messages("FencingBlocked").is_empty();
    cluster.until("a verdict on both nodes", is_done).await;
    record("newer").unwrap().unwrap_err();
    cluster.stop().await;
}
