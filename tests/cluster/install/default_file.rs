//! Starts by hand on a machine with its own `/etc/pintle/config.yaml`.

use pintle_lab::SHARED_DISK;
use serde_json::Value;

use super::kubectl;
use super::root::Root;
use crate::harness::node::{lan, pintle_binary, run, text};

const FILE: &str = "etc/pintle/config.yaml";

/// The health and the detail of the check.
fn check(root: &Root) -> String {
    let status = root.command("pintle status -o json").output().unwrap();
    let status: Value = serde_json::from_slice(&status.stdout).unwrap();
    let mut checks = status["checks"].as_array().unwrap().iter();
    let check = checks.find(|check| check["name"] == "config file").unwrap();
    let [health, detail] = ["health", "detail"].map(|field| check[field].as_str().unwrap());
    format!("{health}: {detail}")
}

#[test]
fn a_start_reads_the_default_file_and_a_restart_by_an_upgrade_does_not_begin_to() {
    let Some(lan) = lan() else { return };
    let root = Root::new(&lan, 1);
    root.add_linked(&pintle_binary(), "pintle");
    let capacity = || kubectl(&root, "get node node1 -o jsonpath={.status.capacity.pods}");

    root.write(FILE, "maxPod: 17\n");
    let refusal = root.command("pintle up --detach").output().unwrap();
    assert!(!refusal.status.success() && text(&refusal.stderr).contains(FILE));
    // This is how the installed binary asks whether a restart would succeed.
    run(root
        .command("pintle up")
        .env("PINTLE_UPGRADE_MODE", "Check"));

    root.write(FILE, format!("{SHARED_DISK}\nmaxPods: 17\n"));
    run(&mut root.command("pintle up --detach"));
    assert_eq!(capacity(), "17");
    assert_eq!(
        check(&root),
        format!("ok: /{FILE} is unchanged since the start")
    );
    root.write(FILE, format!("{SHARED_DISK}\nmaxPods: 18\n"));
    root.write("etc/pintle/config.yml", "maxPods: 19\n");
    assert_eq!(
        check(&root),
        format!(
            "degraded: /{FILE} has changed since the start; /etc/pintle/config.yml is not read"
        )
    );
    run(&mut root.command("pintle down"));
}
