//! When objects count as they do on a server of 0.3.0.

use pintle_api::storage::key::{SERVERS, UPGRADE};
use pintle_api::storage::value::Encoded;
use pintle_kube_types::Object;
use pintle_proto::admin::UpgradeState;
use pintle_store::{Op, Txn};
use prost::Message as _;
use serde_json::json;

use super::*;
use crate::testing::TestApi;

/// What 0.3.0 needs for a pod beyond what this release needs.
const OLD_POD: u64 = 11 << 10;

/// Applies a write, and returns the memory that the quota then counts beyond this release's estimate.
async fn surcharge(quota: &StoreQuota, write: Op) -> u64 {
    let txn = Txn {
        success: vec![write],
        ..Txn::default()
    };
    let revision = quota.store.txn(txn).await.unwrap().revision;
    assert!(quota.quota().hub().reached(revision, IDLE_INTERVAL).await);
    quota.update().await;
    // The API writes its own objects meanwhile.
    loop {
        let (live, counted) = (quota.quota().usage().live, quota.quota().memory());
        if live == quota.quota().usage().live {
            return counted - live.memory;
        }
    }
}

#[tokio::test]
async fn objects_count_as_on_an_old_server_while_one_runs_or_may_return() {
    let api = TestApi::start().await;
    let config = ControlPlaneConfig {
        store_quota: Some("1Gi".parse().unwrap()),
        ..ControlPlaneConfig::default()
    };
    let store = Datastore::from(api.store.clone());
    let start = async || StoreQuota::open(&config, &store, api.server(), "own".to_owned()).await;
    let address = format!("{SERVERS}127.0.0.1:1");
    let register = |server: u64, quota: Option<Limits>| {
        let announced = json!({"server": server.to_string(), "version": "", "quota": quota});
        Op::put(address.clone(), announced.to_string())
    };
    let (member, stop) = (api.store.member_id(), || Op::delete(address.clone()));
    let limits = Some(Limits {
        memory: 1 << 30,
        disk: None,
    });
    let state = UpgradeState {
        summary: "open".to_owned(),
        ..UpgradeState::default()
    };
    let begin = || Op::put(UPGRADE, state.encode_to_vec());
    let finalize = || Op::put(UPGRADE, "");
    let pod =
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": "a", "name": "b"}});
    let pod = Encoded::encode(&Object::from_value(pod).unwrap()).stored();

    let quota = start().await;
    for (step, write, expected) in [
        ("a pod", Op::put("/registry/pods/a/b", pod), 0),
        ("an old server runs", register(member, None), OLD_POD),
        ("it is down", stop(), OLD_POD),
        ("an upgrade begins", begin(), OLD_POD),
        ("it is upgraded", register(member, limits), OLD_POD),
        ("the upgrade is finalized", finalize(), 0),
        ("another old server", register(member ^ 1, None), OLD_POD),
        ("it is no longer a member", stop(), 0),
        ("an upgrade from this release", begin(), 0),
    ] {
        assert_eq!(surcharge(&quota, write).await, expected, "{step}");
    }

    // A server that an upgrade has restarted may be rolled back.
    let quota = start().await;
    assert_eq!(surcharge(&quota, begin()).await, OLD_POD);
    assert_eq!(surcharge(&quota, finalize()).await, 0);
}
