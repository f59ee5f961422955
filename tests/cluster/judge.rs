//! The data path against kube-proxy, by `cargo xtask judge`.

use std::process::Command;

use pintle_lab::{command, tools};

use crate::harness::node::{can_run_nodes, has_cni_plugins, pintle_binary};

fn judge(name: &str, options: &str) {
    let Some(()) = can_run_nodes() else { return };
    let target = tools::target_dir();
    if !target
        .join("tools/kubernetes-server/bin/kube-proxy")
        .exists()
    {
        pintle_needs::skip("no kube-proxy; install micromamba and run `cargo xtask setup`");
        return;
    }
    if !(has_cni_plugins() && pintle_needs::installed("xtask", "debug/xtask")) {
        return;
    }
    let mut xtask = Command::new(target.join("debug/xtask"));
    xtask
        .args(["judge", "--shrink", "0"])
        .args(options.split(' '));
    xtask.arg("--out").arg(target.join("judge").join(name));
    command::run(xtask.arg("--pintle").arg(pintle_binary())).unwrap();
}

#[test]
fn a_few_histories_match_kube_proxy() {
    judge("few", "--seeds 0..30 --max-idle 3");
}

#[test]
#[ignore = "full: nineteen rule sets take a minute"]
fn firewall_rules_stop_the_same_clients_as_with_kube_proxy() {
    judge("firewall", "--firewall");
}

#[test]
#[ignore = "full: ten minutes"]
fn a_thousand_histories_match_kube_proxy() {
    judge("many", "--seeds 0..1000");
}
