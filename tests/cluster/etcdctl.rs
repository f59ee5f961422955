//! The etcd API of three servers as `etcdctl` sees it: one store, and each of them tells about all.

use std::fs;

use serde_json::Value;

use crate::drama::leader;
use crate::harness::etcdctl::{credentials, etcdctl, is_there};
use crate::harness::node::{Node, Start as _, cluster, lan, run, text};
use crate::servers::{id_of, refused};

/// The third server's disk, in MiB.
const DISK: u32 = 128;

fn url(number: u8) -> String {
    format!("https://198.18.0.{number}:2379")
}

/// What `etcdctl` prints at the server with this number.
fn ask(servers: &[Node], number: u8, line: &str) -> String {
    run(&mut etcdctl(&servers[0], &url(number), line))
}

#[test]
#[ignore = "full: three servers"]
fn each_of_three_servers_tells_about_all() {
    if !is_there() {
        return;
    }
    let Some(lan) = lan() else { return };
    let servers = cluster(&lan)
        .servers(3)
        .each(|node| {
            node.add_config(&format!("etcdListen: {}:2379", node.address));
            Ok(())
        })
        .only("server3", |it| it.machine.disk().use_tmpfs(DISK).unwrap())
        .up_all();
    credentials(&servers[0]);

    for number in 1..=3 {
        ask(&servers, number, &format!("put fruit/{number} {number}"));
    }
    for number in 1..=3 {
        let fruit = ask(&servers, number, "get fruit/ --prefix --print-value-only");
        assert_eq!(fruit, "1\n2\n3\n", "server {number}");
    }
    for number in 1..=3 {
        knows_the_others(&servers, number);
    }
    leadership_is_moved(&servers);
    a_full_disk_is_known(&servers);
}

fn knows_the_others(servers: &[Node], number: u8) {
    let of = |object: &Value, field: &str| object[field].as_str().unwrap_or_default().to_owned();
    let sorted = |found: Vec<String>| {
        let mut found = found;
        found.sort();
        found
    };
    // A server that has just joined is about to say where it is.
    servers[0].wait("it knows the others", |_| {
        let status = ask(servers, number, "endpoint status --cluster -w json");
        let status: Vec<Value> = serde_json::from_str(&status).expect("JSON");
        let found = status.iter().map(|one| of(one, "Endpoint")).collect();
        sorted(found) == [1, 2, 3].map(url)
    });
    let members = ask(servers, number, "member list -w json");
    let members: Value = serde_json::from_str(&members).expect("JSON");
    let members = members["members"].as_array().expect("a list").iter();
    let names = sorted(members.map(|member| of(member, "name")).collect());
    assert_eq!(names, ["server1", "server2", "server3"]);
}

/// Each leads in turn, the first one at last.
fn leadership_is_moved(servers: &[Node]) {
    for number in [2, 3, 1] {
        let id: u64 = id_of(&servers[0], number).parse().expect("an id");
        let line = format!("move-leader {id:x}");
        let mut is_moved = false;
        // On a busy machine another one may be elected at any time.
        servers[0].wait("the chosen one leads", |_| {
            let leads = u8::try_from(leader(servers, None) + 1).expect("three servers");
            if is_moved && leads == number {
                return true;
            }
            let moved = etcdctl(&servers[0], &url(leads), &line).output();
            let told = text(&moved.expect("etcdctl runs").stdout);
            is_moved = told.contains("Leadership transferred");
            false
        });
    }
}

/// The third server takes no writes, and each one says so until there is space again.
fn a_full_disk_is_known(servers: &[Node]) {
    let ballast = servers[2].path("data/ballast");
    fs::write(&ballast, vec![1; (DISK as usize) << 20]).expect_err("the disk is full");
    let id = id_of(&servers[0], 3);
    let alarm = format!("memberID:{id} alarm:NOSPACE");
    let tells = |number| ask(servers, number, "alarm list").contains(&alarm);
    let large = format!("put large {}", "x".repeat(100_000));
    servers[0].wait("it notices", |_| {
        // Refused while it is the third one that leads.
        let put = etcdctl(&servers[0], &url(1), &large).output();
        drop(put.expect("etcdctl runs"));
        tells(3)
    });
    servers[0].wait("the others tell of it", |_| tells(1) && tells(2));
    let words = refused(etcdctl(&servers[0], &url(3), "put a b"));
    assert!(words.contains("database space exceeded"), "{words}");
    ask(servers, 1, "put a b");

    fs::remove_file(ballast).expect("removed");
    servers[0].wait("no alarm is left", |_| {
        (1..=3).all(|number| ask(servers, number, "alarm list").is_empty())
    });
    ask(servers, 3, "put a b");
}
