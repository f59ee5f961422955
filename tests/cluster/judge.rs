//! The data path against kube-proxy, by `cargo xtask judge`.

use std::process::Command;

use pintle_lab::{command, root_or_skip, tools};

use crate::harness::node::pintle_binary;

fn judge(name: &str, options: &str) {
    let Some(()) = root_or_skip() else { return };
    let target = tools::target_dir();
    if !target
        .join("tools/kubernetes-server/bin/kube-proxy")
        .exists()
    {
        println!("skipped: no kube-proxy");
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
#[ignore = "full: ten minutes"]
fn a_thousand_histories_match_kube_proxy() {
    judge("many", "--seeds 0..1000");
}
