//! Replaces every machine of a cluster, one by one, under a PostgreSQL that keeps committing rows.

use std::collections::VecDeque;
use std::fs;

use super::TIMEOUT;
use crate::harness::node::{Node, Start, cluster, lan, run};
use crate::servers::vote;

const IMAGES: [&str; 1] = ["postgres-15"];

#[test]
#[ignore = "full: needs the PostgreSQL image"]
fn three_machines_are_replaced_under_a_writing_postgresql() {
    let Some(lan) = lan() else { return };
    let mut servers = VecDeque::from(cluster(&lan).servers(3).import(&IMAGES).up_all());
    let host = tempfile::tempdir().unwrap();
    let manifest = include_str!("../../manifests/postgres.yaml")
        .replace("{path: /srv", &format!("{{path: {}", host.path().display()));
    // The writer gets a controller, because its machine goes too.
    let (database, writer) = manifest.rsplit_once("---").unwrap();
    let writer: serde_json::Value = pintle_yaml::from_str(writer).unwrap();
    servers[0].kubectl("cordon server2 server3");
    servers[0].apply(database);
    servers[0].apply(&serde_json::json!({
        "apiVersion": "v1", "kind": "ReplicationController", "metadata": {"name": "writer"},
        "spec": {"template": {"metadata": {"labels": {"app": "writer"}}, "spec": writer["spec"]}},
    }));
    let acknowledged = || fs::read_to_string(host.path().join("acknowledged")).unwrap_or_default();
    let assert_rows = |server: &Node| {
        let before = acknowledged().lines().count();
        server.wait_up_to(TIMEOUT, "further commits", |_| {
            acknowledged().lines().count() > before + 20
        });
        let ids = acknowledged();
        let rows = run(server
            .kubectl_command("exec postgres-0 -- psql -Atc")
            .arg("select id from rows"));
        assert_eq!(ids.lines().find(|id| !rows.contains(id)), None);
        println!("all {} acknowledged rows are there", ids.lines().count());
    };
    assert_rows(&servers[0]);
    servers[0].kubectl("uncordon server2 server3");

    // The lab's machines share the writer's directory, so it loses nothing by a move.
    let waiver = format!("--waive=hostPath:{}", host.path().display());
    for number in 4..=6 {
        let (old, mut new) = (
            servers.pop_front().unwrap(),
            Node::prepare_server(&lan, number, ""),
        );
        new.join_as_server(&old);
        new.import(&IMAGES);
        new.wait("four voters", |it| vote(it, 4));
        // The volume goes to the machine that is retired next, so it moves three times.
        let next = servers[0].name();
        run(&mut new.pintle(&["node", "retire", old.name(), "--to", next, &waiver, "--yes"]));
        run(&mut old.pintle(&["reset", "--yes"]));
        assert!(!old.path("data/volumes").exists());
        drop(old);
        new.enter();
        new.wait("three voters", |it| vote(it, 3));
        assert_rows(&new);
        assert_eq!(new.field("pod/postgres-0", "{.spec.nodeName}"), next);
        servers.push_back(new);
    }
    assert_eq!(
        servers[2].fields("nodes", "{.items[*].metadata.name}"),
        ["server4", "server5", "server6"]
    );
}
