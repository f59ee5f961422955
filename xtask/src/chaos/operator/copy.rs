//! A machine that boots from a copy of another's disk.

use std::process::Command;

use anyhow::{Context, Result};
use pintle_lab::{Lan, Machine, Nic, Node};

use crate::command::quiet;

/// All lab machines share one tree of files and cgroups, so the copy must not name the original's. Real ones have the
/// same paths, and find nothing there.
const COPY: &str = r#"
    set -e
    cp -axT "$1/data" "$2/data"
    cd "$2/data"
    rm -rf agent/mounts
    grep -rlIZF -e "$1" -e "$3" . | xargs -0r sed -i "s#$1#$2#g; s#$3#$4#g""#;

pub(super) fn take(lan: &Lan, original: &Node) -> Result<Node> {
    let (from, mut to) = (
        &original.machine,
        Machine::on(lan, "copy", [Nic::new(0, 30)])?,
    );
    to.set_hostname(original.name());
    let mut copy = Command::new("sh");
    copy.args(["-c", COPY, "copy"]);
    copy.args([from.dir(), to.dir(), from.cgroup(), to.cgroup()]);
    from.pause(true)?;
    quiet(&mut copy)?;
    from.pause(false)?;

    let address = to.address().context("the copy has no address")?;
    let config = (original.config)
        .replace(&*from.dir().to_string_lossy(), &to.dir().to_string_lossy())
        .replace(
            &format!("bind: {}", original.address),
            &format!("bind: {address}"),
        );
    let mut node = Node::new(to, &original.binary, &config);
    node.is_server = original.is_server;
    Ok(node)
}

/// Starts Pintle with the original's command line.
pub(super) fn boot(copy: &mut Node, name: &str) -> Result<()> {
    let role = if copy.is_server { "server" } else { "agent" };
    let command = copy
        .instance()
        .daemon(&[role, "--node-name", name], &copy.config)?;
    copy.spawn(command)
}
