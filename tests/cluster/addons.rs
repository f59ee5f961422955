//! The add-ons directory of a real server.

use std::fs;

use crate::harness::node::{Node, lan};

#[test]
fn the_log_has_the_errors_that_the_status_omits() {
    let Some(lan) = lan() else { return };
    let directory = tempfile::tempdir().unwrap();
    let names = ["a", "b", "c", "d", "e"].map(|it| format!("broken-{it}.yaml"));
    for name in &names {
        fs::write(directory.path().join(name), "kind: [\n").unwrap();
    }
    let config = format!("addonPath: {}", directory.path().display());
    let mut server = Node::prepare_server(&lan, 1, &config);
    server.up();
    server.wait("every file is logged", |it| {
        let log = it.log();
        names.iter().all(|name| log.contains(name))
    });
}
