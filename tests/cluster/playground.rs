//! `cargo xtask cluster`: machines on this one to play with.

use std::path::Path;
use std::process::Command;

use pintle_lab::{cgroup, tools};

use crate::harness::node::{can_run_nodes, pintle_binary, run, target_dir, traces_of, workspace};

/// The machines that the test asks for.
const MACHINES: [&str; 5] = ["agent-1", "agent-2", "server-1", "server-2", "server-3"];

fn cluster(words: &[&str]) -> Command {
    let built = std::env::var_os("PINTLE_XTASK");
    let mut command = Command::new(built.as_deref().unwrap_or("cargo".as_ref()));
    command.args(built.is_none().then_some("xtask"));
    command.arg("cluster").args(words);
    command.current_dir(workspace());
    command
}

/// Takes down what a failed test has left.
struct End;

impl Drop for End {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let _output = cluster(&["down"]).output();
        }
    }
}

/// What there is of the cluster on this host, with its files in `dir`.
fn traces(dir: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let mut paths = vec![dir.to_path_buf()];
    for name in MACHINES {
        found.extend(traces_of(&dir.join(name)));
        paths.push(
            cgroup::root()
                .unwrap()
                .join(format!("pintle-cluster-{name}")),
        );
    }
    let paths = paths.iter().filter(|path| path.exists());
    found.extend(paths.map(|path| path.display().to_string()));
    let spaces = run(Command::new("ip").args(["netns", "list"]));
    let links = run(Command::new("ip").args(["-o", "link"]));
    let names = ["switch", "up"].iter().chain(&MACHINES);
    let names: Vec<_> = names.map(|name| format!("pintle-{name}")).collect();
    let lines = spaces.lines().chain(links.lines());
    let lines = lines.filter(|line| names.iter().any(|name| line.contains(name)));
    found.extend(lines.map(str::to_owned));
    found
}

#[test]
fn a_cluster_to_play_with_comes_and_goes() {
    let Some(()) = can_run_nodes() else {
        return;
    };
    let dir = target_dir().join("cluster");
    if dir.exists() {
        pintle_needs::skip("there is such a cluster already, and somebody may need it");
        return;
    }
    let _end = End;
    let mut up = cluster(&["up", "--servers", "3", "--agents", "2", "--pintle"]);
    let said = run(up.arg(pintle_binary()));
    let mut lines = said.lines().map(str::trim);
    let kubeconfig = lines.find_map(|line| line.strip_prefix("export KUBECONFIG="));
    let kubeconfig = kubeconfig.expect("it says what kubectl needs");
    let mut kubectl = Command::new(tools::kubectl());
    kubectl.env("KUBECONFIG", kubeconfig);
    let nodes = run(kubectl.args(["get", "nodes", "-o", "jsonpath={.items[*].metadata.name}"]));
    assert_eq!(nodes, MACHINES.join(" "));
    assert!(!traces(&dir).is_empty());
    run(&mut cluster(&["down"]));
    let left = traces(&dir);
    assert!(left.is_empty(), "{left:#?}");
}
