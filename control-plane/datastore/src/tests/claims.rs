//! Two processes that want to be one server.

use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use super::server::Etcd;
use crate::{ClaimError, Claimant, Datastore, EtcdStore, Trouble};

const KEY: &[u8] = b"/pintle/claims/one";

async fn start(etcd: &Etcd, lock: &str, address: &str) -> Result<EtcdStore, ClaimError> {
    let store = etcd.open().await;
    let claimant = Claimant {
        server: "one".to_owned(),
        lock: lock.to_owned(),
        address: address.to_owned(),
    };
    store.claim(claimant).await?;
    store.stand_for_election("one".to_owned());
    Ok(store)
}

async fn lead(etcd: &Etcd, lock: &str, address: &str) -> EtcdStore {
    let store = start(etcd, lock, address).await.unwrap();
    store.leadership().wait_for(|leads| *leads).await.unwrap();
    store
}

/// Its tasks run only within `block_on`, so between two calls the process is paused.
fn process() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

#[tokio::test]
async fn copies_are_refused_and_the_original_keeps_its_term() {
    let Some(etcd) = Etcd::start() else { return };
    let original = lead(&etcd, "boot1", "a").await;
    let term = original.get(b"/pintle/leader");
    let copies = [("boot2", "b"), ("boot1", "b"), ("boot2", "a")];
    let copies = copies.map(|(lock, address)| start(&etcd, lock, address));
    for refused in futures_util::future::join_all(copies).await {
        assert!(matches!(refused, Err(ClaimError::Held(address)) if address == "a"));
    }
    original.linearizable().await.unwrap();
    assert_eq!(original.get(b"/pintle/leader"), term);
    assert!(*original.leadership().borrow());

    original.shutdown().await;
    assert_eq!(etcd.open().await.get(KEY), None);
}

#[tokio::test]
async fn of_two_copies_that_start_together_one_runs() {
    let Some(etcd) = Etcd::start() else { return };
    let (a, b) = tokio::join!(start(&etcd, "boot1", "a"), start(&etcd, "boot2", "b"));
    assert_ne!(a.is_ok(), b.is_ok());
}

#[test]
fn a_killed_server_returns_after_a_restart_a_reboot_or_a_change_of_address() {
    let Some(etcd) = Etcd::start() else { return };
    let mut challenges = Vec::new();
    for (lock, address) in [("1", "a"), ("1", "a"), ("2", "a"), ("2", "b")] {
        let killed = process();
        challenges.push(killed.block_on(async {
            let observer = Datastore::from(etcd.open().await);
            let from = observer.revision() + 1;
            let mut watcher = super::watch(&observer, "/pintle/claims/", from).unwrap();
            lead(&etcd, lock, address).await;
            watcher.next().await.unwrap().unwrap().events[0].kv.key != KEY
        }));
        killed.shutdown_background();
    }
    assert_eq!(challenges, [false, false, true, true], "who had to wait");
}

#[test]
fn a_server_that_was_replaced_while_it_was_paused_stops() {
    let Some(etcd) = Etcd::start() else { return };
    let (paused, running) = (process(), Runtime::new().unwrap());
    let original = paused.block_on(lead(&etcd, "boot1", "a"));
    let copy = running.block_on(lead(&etcd, "boot1", "b"));
    let term = copy.get(b"/pintle/leader");
    paused.block_on(async {
        let store = Datastore::from(original);
        pintle_wait::until(|| matches!(store.trouble(), Some(Trouble::Lasting(_)))).await;
        store.leadership().wait_for(|leads| !leads).await.unwrap();
        let lease = store.grant_lease(0, Duration::from_secs(5)).await;
        lease.unwrap_err();
        store.shutdown().await;
    });
    running.block_on(copy.linearizable()).unwrap();
    assert_eq!(copy.get(b"/pintle/leader"), term);
    assert!(copy.get(KEY).is_some());
}

#[tokio::test]
async fn a_server_starts_on_a_full_etcd_but_gets_no_lease() {
    let quota = "--quota-backend-bytes=500000".to_owned();
    let Some(mut etcd) = Etcd::prepare(vec![quota]) else {
        return;
    };
    etcd.up();
    let large = pintle_store::Txn {
        success: vec![pintle_store::Op::put("/a", "x".repeat(1 << 20))],
        ..pintle_store::Txn::default()
    };
    etcd.open().await.txn(&large).await.unwrap_err();
    let store = start(&etcd, "boot1", "a").await.unwrap();
    store.linearizable().await.unwrap();
    let lease = store.grant_lease(0, Duration::from_secs(5)).await;
    assert!(lease.unwrap_err().to_string().contains("claim"));
}
