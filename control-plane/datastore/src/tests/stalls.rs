//! Something stands still or is slow, and only that: nobody else waits for it.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use pintle_store::{RangeRequest, StoreError};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout};

use super::server::Etcd;
use super::{events, open_at, put, watch};
use crate::{Datastore, EtcdAddress};

/// Nearly the largest value that etcd takes.
const LARGE: usize = 1_200_000;

/// Starts an etcd. Neither its work nor the test's counts towards a timeout.
fn start() -> Option<Etcd> {
    pintle_needs::own_process().then_some(())?;
    Etcd::start().inspect(|etcd| pintle_wait::count_only_idle_time(&[etcd.pid()]))
}

#[tokio::test]
async fn a_watch_that_nobody_reads_holds_up_nobody() {
    let Some(etcd) = start() else { return };
    let first = Datastore::from(etcd.open().await);
    let from = put(&first, "/a", "1").await;
    // Another server, whose mirror begins here: what was before is read from etcd.
    let second = Datastore::from(etcd.open().await);
    let mut unread = Vec::new();
    for _ in 0..4 {
        let mut watcher = watch(&second, "/a", from).unwrap();
        assert_eq!(events(&mut watcher, 1).await, ["+/a=1()"]);
        unread.push(watcher);
    }
    let large = "x".repeat(LARGE);
    for _ in 0..8 {
        put(&first, "/a", &large).await;
    }
    let mut watcher = watch(&second, "/b", second.revision() + 1).unwrap();
    for value in ["1", "2"] {
        put(&first, "/b", value).await;
        let seen = timeout(Duration::from_secs(3), events(&mut watcher, 1)).await;
        assert!(seen.expect("the mirror follows")[0].starts_with(&format!("+/b={value}")));
        second.linearizable().await.unwrap();
    }
    for watcher in &mut unread {
        assert_eq!(events(watcher, 8).await.len(), 8, "and is read in the end");
    }
}

#[tokio::test]
async fn requests_do_not_queue_while_nothing_is_heard_of_etcd() {
    let Some(etcd) = start() else { return };
    let (store, other) = (etcd.open().await, Datastore::from(etcd.open().await));
    // It follows no more, and can still ask.
    store.shutdown().await;
    put(&other, "/a", "1").await;
    let begun = Instant::now();
    let answers = join_all((0..4).map(|_| store.linearizable())).await;
    for answer in answers {
        let refused = answer.unwrap_err();
        assert!(
            matches!(refused, StoreError::Unavailable { .. }),
            "{refused:?}"
        );
    }
    let waited = begun.elapsed();
    assert!(waited < Duration::from_secs(9), "{waited:?}");
}

/// Answers at a port of its own, and brings this many bytes of etcd's answers in a second.
async fn slow_way(etcd: &Etcd, bytes_per_second: usize) -> EtcdAddress {
    const STEP: Duration = Duration::from_millis(20);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut address = etcd.address("etcd");
    let etcd: SocketAddr = address.members[0].parse().unwrap();
    address.members = vec![listener.local_addr().unwrap().to_string()];
    let step = bytes_per_second / 50;
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(etcd).await.unwrap();
            let (mut requests, mut to_client) = client.into_split();
            let (mut answers, mut to_server) = server.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut requests, &mut to_server).await });
            tokio::spawn(async move {
                let mut buffer = vec![0; step];
                while let Ok(count @ 1..) = answers.read(&mut buffer).await {
                    if to_client.write_all(&buffer[..count]).await.is_err() {
                        break;
                    }
                    tokio::time::sleep(STEP).await;
                }
            });
        }
    });
    address
}

#[tokio::test]
async fn a_read_that_timed_out_gets_more_time() {
    let Some(etcd) = start() else { return };
    let near = Datastore::from(etcd.open().await);
    let address = slow_way(&etcd, 10_000).await;
    let store = Datastore::from(open_at(address, None, Duration::ZERO).await.unwrap());
    // Four seconds on this link, where a read has three.
    let revision = put(&near, "/a", &"x".repeat(40_000)).await;
    let request = RangeRequest {
        revision: Some(revision),
        ..RangeRequest::key(&b"/a"[..])
    };
    let mut read = store.range(&request).await;
    for _ in 0..2 {
        if read.is_err() {
            read = store.range(&request).await;
        }
    }
    assert_eq!(read.unwrap().kvs[0].value.len(), 40_000);
    let usual = Duration::from_secs(5);
    assert!(store.timeout(usual) > usual);
}

#[tokio::test]
async fn large_values_come_over_a_slow_way_too() {
    let Some(etcd) = start() else { return };
    let near = Datastore::from(etcd.open().await);
    let large = "x".repeat(LARGE);
    for number in 0..10 {
        put(&near, &format!("/{number}"), &large).await;
    }
    let address = slow_way(&etcd, 3 * LARGE / 2).await;
    let far = open_at(address, None, Duration::ZERO).await.unwrap();
    let here = Datastore::from(far).range(&RangeRequest::prefix("/")).await;
    let large = here.unwrap().kvs.into_iter();
    assert_eq!(large.filter(|kv| kv.value.len() == LARGE).count(), 10);
}
