//! One member is stalled, misconfigured or of another cluster, and the others serve.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pintle_store::{Op, RangeRequest, Txn, WatchError};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::outages::three_members;
use super::server::Etcd;
use super::{events, open_at, put, value, watch};
use crate::{Datastore, Trouble};

async fn open(members: &[&Etcd]) -> Datastore {
    let mut address = members[0].address("etcd");
    let all = members.iter().map(|member| member.address("etcd").members);
    address.members = all.flatten().collect();
    let opened = open_at(address, None, Duration::from_mins(1)).await;
    opened.unwrap().into()
}

fn write(key: &str, value: String) -> Txn {
    Txn {
        success: vec![Op::put(key.to_owned(), value)],
        ..Txn::default()
    }
}

/// A load balancer. Each token silences one of its connections, which stays open.
pub(super) async fn balancer(
    backend: SocketAddr,
) -> (SocketAddr, Arc<Mutex<Vec<CancellationToken>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, tokens) = (listener.local_addr().unwrap(), Arc::default());
    let all: Arc<Mutex<Vec<_>>> = Arc::clone(&tokens);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(backend).await.unwrap();
            let silence = CancellationToken::new();
            all.lock().push(silence.clone());
            tokio::spawn(async move {
                let relay = tokio::io::copy_bidirectional(&mut client, &mut server);
                if silence.run_until_cancelled(relay).await.is_none() {
                    std::future::pending::<()>().await;
                }
            });
        }
    });
    (address, tokens)
}

#[tokio::test]
async fn a_silent_watch_moves_before_a_read_gives_up() {
    let Some(etcd) = Etcd::start() else { return };
    let peer = open(&[&etcd]).await;
    let mut address = etcd.address("etcd");
    let (front, connections) = balancer(address.members[0].parse().unwrap()).await;
    address.members = vec![front.to_string()];
    let store = Datastore::from(open_at(address, None, Duration::ZERO).await.unwrap());
    // Without a call, the watch has the newest connection.
    let mut watcher = watch(&store, "/a", store.revision() + 1).unwrap();
    put(&peer, "/a", "1").await;
    assert_eq!(events(&mut watcher, 1).await, ["+/a=1()"]);
    connections.lock().last().unwrap().cancel();

    put(&peer, "/a", "2").await;
    store.linearizable().await.unwrap();
    assert_eq!(value(&store, "/a").unwrap(), "2");
    assert_eq!(events(&mut watcher, 1).await, ["+/a=2(1)"]);
}

#[tokio::test]
async fn calls_leave_a_member_with_a_lower_limit_and_one_that_is_paused() {
    let Some(mut members) = three_members() else {
        return;
    };
    members[0].kill();
    members[0].more.push("--max-request-bytes=1000".to_owned());
    members[0].up();
    open(&[&members[0]]).await.shutdown().await;
    let store = open(&members.each_ref()).await;
    store.txn(write("/a", "x".repeat(2000))).await.unwrap();

    let pid = members[0].pid().to_string();
    let paused = Command::new("sh")
        .args(["-c", "kill -STOP $0", &pid])
        .status();
    assert!(paused.unwrap().success());
    // Failures that come together must not lead back to the same member.
    let reads = || futures_util::future::try_join_all((0..3).map(|_| store.linearizable()));
    pintle_wait::retry(async || reads().await).await;
    for number in 0..5 {
        put(&store, "/a", &number.to_string()).await;
    }
    assert_eq!(store.trouble(), None);
}

#[tokio::test]
async fn nothing_is_written_to_an_endpoint_of_another_etcd() {
    let (Some(mut own), Some(foreign)) = (Etcd::start(), Etcd::start()) else {
        return;
    };
    put(&open(&[&own]).await, "/a", "1").await;
    // Its revision is the higher one, so that alone does not give it away.
    let mut address = foreign.address("etcd");
    address.prefix = "/other".to_owned();
    let other = Datastore::from(
        open_at(address, None, Duration::from_mins(1))
            .await
            .unwrap(),
    );
    for _ in 0..20 {
        put(&other, "/a", "theirs").await;
    }
    let before = other.revision();
    let store = open(&[&foreign, &own]).await;
    assert_eq!(value(&store, "/a").unwrap(), "1");

    own.kill();
    for _ in 0..3 {
        store.txn(write("/a", "2".to_owned())).await.unwrap_err();
    }
    let refused = store.linearizable().await.unwrap_err().to_string();
    assert!(refused.contains("lacks this cluster's keys"), "{refused}");
    assert!(matches!(store.trouble(), Some(Trouble::Passing(_))));
    own.up();
    pintle_wait::retry(async || store.txn(write("/a", "3".to_owned())).await).await;
    assert_eq!(other.linearizable().await.unwrap(), before);
}

#[tokio::test]
async fn a_restored_cluster_with_a_higher_revision_is_relisted_once_the_old_one_is_down() {
    let (Some(mut old), Some(mut restored)) = (Etcd::start(), Etcd::prepare(Vec::new())) else {
        return;
    };
    let store = open(&[&restored, &old]).await;
    let mut watcher = watch(&store, "/", put(&store, "/old", "1").await + 1).unwrap();
    // As in a snapshot, the bookmark has the same creation revision.
    restored.up();
    let direct = open(&[&restored]).await;
    for _ in 0..20 {
        put(&direct, "/new", "1").await;
    }
    store.linearizable().await.unwrap();
    assert_eq!(value(&store, "/new"), None);

    old.kill();
    pintle_wait::retry(async || store.linearizable().await).await;
    let keys = store.range(&RangeRequest::prefix("/")).await.unwrap().kvs;
    let keys: Vec<_> = keys.into_iter().map(|kv| kv.key).collect();
    assert_eq!(keys, ["/new", "/pintle/bookmark"]);
    let ended = watcher.next().await.unwrap();
    assert!(
        matches!(ended, Err(WatchError::Compacted { .. })),
        "{ended:?}"
    );
}
