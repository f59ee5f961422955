//! etcd is restored under a running server, whose addresses are not one for each member.

use std::time::Duration;

use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};

use super::members::balancer;
use super::outages::three_members;
use super::server::Etcd;
use super::server::port::free_port;
use super::{open_at, put, value};
use crate::{Datastore, Trouble};

async fn open(addresses: &[String]) -> Datastore {
    let address = format!("etcd://{}", addresses.join(",")).parse().unwrap();
    let opened = open_at(address, None, Duration::from_mins(1)).await;
    opened.unwrap().into()
}

fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

/// Restarts the members, and keeps a copy of their data as `snapshot`.
fn save(members: &mut [Etcd]) {
    members.iter_mut().for_each(Etcd::kill);
    for member in members {
        member.copy_data("snapshot");
        member.up();
    }
}

fn restore(members: &mut [Etcd]) {
    members.iter_mut().for_each(Etcd::kill);
    for member in members {
        member.up_in("snapshot");
    }
}

async fn write(store: &Datastore, key: &str, times: usize) {
    pintle_wait::retry(async || store.linearizable().await).await;
    for _ in 0..times {
        put(store, key, "1").await;
    }
}

async fn assert_gives_up(store: &Datastore) {
    let has_ended = async || {
        let read = store.linearizable().await;
        assert!(read.is_err(), "it serves {:?}", value(store, "/lost"));
        matches!(store.trouble(), Some(Trouble::Lasting(cause)) if cause.contains("restored"))
    };
    pintle_wait::eventually("the server gives up", has_ended).await;
}

#[tokio::test]
async fn a_restore_is_noticed_beside_addresses_that_refuse_or_are_silent() {
    let Some(etcd) = Etcd::start() else { return };
    // It accepts no connection, so what the kernel has queued gets no response.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let ports = [
        etcd.ports[0],
        free_port(),
        silent.local_addr().unwrap().port(),
    ];
    let store = open(&ports.map(address)).await;
    let mut members = [etcd];
    save(&mut members);
    write(&store, "/lost", 10).await;
    restore(&mut members);
    assert_gives_up(&store).await;
}

#[test]
fn a_restore_is_noticed_after_its_revision_has_caught_up() {
    let Some(mut members) = three_members() else {
        return;
    };
    let live = members.each_ref().map(|member| address(member.ports[0]));
    let dead = live.each_ref().map(|_| address(free_port()));
    // The server runs only within `block_on`.
    let paused = Builder::new_current_thread().enable_all().build().unwrap();
    let store = paused.block_on(open(&[live.clone(), dead].concat()));
    save(&mut members);
    paused.block_on(write(&store, "/lost", 10));
    restore(&mut members);
    let other = Runtime::new().unwrap();
    other.block_on(async { write(&open(&live).await, "/new", 30).await });
    paused.block_on(assert_gives_up(&store));
}

#[tokio::test]
async fn two_addresses_of_a_foreign_member_do_not_outvote_the_own_one() {
    let (Some(mut own), Some(foreign)) = (Etcd::start(), Etcd::start()) else {
        return;
    };
    let (first, second) = (address(own.ports[0]), address(foreign.ports[0]));
    write(&open(std::slice::from_ref(&first)).await, "/a", 1).await;
    let (alias, _) = balancer(second.parse().unwrap()).await;
    let store = open(&[alias.to_string(), second, first]).await;
    assert_eq!(value(&store, "/a").unwrap(), "1");

    own.kill();
    for _ in 0..3 {
        store.linearizable().await.unwrap_err();
    }
    assert!(matches!(store.trouble(), Some(Trouble::Passing(_))));
    own.up();
    write(&store, "/a", 1).await;
}
