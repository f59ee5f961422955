//! The node on Linux 6.1 with every controller on cgroup v2. The checks are in tests/vm/guest.sh.

use std::process::Command;

use pintle_lab::{command, tools};

use crate::harness::node::{can_run_nodes, pintle_binary};

#[test]
fn the_node_passes_its_checks_on_the_oldest_kernel() {
    let Some(()) = can_run_nodes() else { return };
    if !(pintle_needs::installed("QEMU", "tools/qemu-system-x86-trixie")
        && pintle_needs::installed("Linux 6.1", "vm/kernel-stable")
        && pintle_needs::installed("xtask", "debug/xtask"))
    {
        return;
    }
    // The guest has two threads, and the tests beside it have dozens.
    let mut xtask = Command::new("nice");
    xtask.arg("--adjustment=-5");
    xtask.arg(tools::target_dir().join("debug/xtask"));
    xtask.args(["vm", "--short", "--kernel", "stable", "--pintle"]);
    command::run(xtask.arg(pintle_binary())).unwrap();
}
