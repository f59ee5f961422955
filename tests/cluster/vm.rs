//! The node on Linux 6.1 with every controller on cgroup v2. The checks are in tests/vm/guest.sh.

use std::process::Command;

use pintle_lab::{command, root_or_skip, tools};

use crate::harness::node::pintle_binary;

#[test]
fn the_node_passes_its_checks_on_the_oldest_kernel() {
    let Some(()) = root_or_skip() else { return };
    // The guest has two threads, and the tests beside it have dozens.
    let mut xtask = Command::new("nice");
    xtask.arg("--adjustment=-5");
    xtask.arg(tools::target_dir().join("debug/xtask"));
    xtask.args(["vm", "--short", "--kernel", "stable", "--pintle"]);
    command::run(xtask.arg(pintle_binary())).unwrap();
}
