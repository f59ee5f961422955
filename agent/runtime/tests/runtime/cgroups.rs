//! Where shims and execs run. tests/vm/limits.sh checks the limits, which need the controllers.

use std::fs;
use std::path::Path;

use rustix::thread::disable_transparent_huge_pages;

use crate::support::{Fixture, eventually, kill};

fn processes(cgroup: &Path) -> Vec<i32> {
    let list = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap();
    list.lines().map(|pid| pid.parse().unwrap()).collect()
}

pub(crate) async fn shims_run_outside_their_pods_cgroup() {
    let mut f = Fixture::new();
    f.sandbox_with("a", |spec| spec.share_process_namespace = true)
        .await;
    f.sleeper("a", "main", |_| {}).await;
    let sandbox = f.runtime.sandbox("a").unwrap().sandbox.unwrap();
    let own = f.runtime.cgroups().shim_path("a");
    assert!(!own.starts_with(f.runtime.cgroups().root()));
    eventually("the shim and the pod's init remain", async || {
        processes(&own).len() == 2
    })
    .await;

    // The remains of an interrupted removal.
    let orphan = own.with_file_name("b");
    fs::create_dir(&orphan).unwrap();
    f.restart_agent();
    f.runtime.adopt().await.unwrap();
    assert!(processes(&own).contains(&sandbox.shim_pid));
    assert!(!orphan.exists());
    assert_eq!(f.ask("a", "main", "echo alive").await.trim(), "alive");

    kill(sandbox.shim_pid);
    eventually("the pod's init is killed", async || {
        processes(&own).is_empty()
    })
    .await;
    f.runtime.remove_sandbox("a").await.unwrap();
    assert!(!own.exists());
    f.finish().await;
}

pub(crate) async fn exec_joins_the_cgroup_of_the_first_process() {
    let f = Fixture::new();
    f.sandbox("a").await;
    f.sleeper("a", "main", |spec| spec.privileged = true).await;
    let nest = "cd /sys/fs/cgroup$(sed -n s/^0:://p /proc/1/cgroup)/../a-main &&
        mkdir -p x/y && echo 1 >x/y/cgroup.procs && cat cgroup.controllers";
    let controllers = f.ask("a", "main", nest).await;
    let node = fs::read_to_string(f.runtime.cgroups().root().join("cgroup.controllers")).unwrap();
    assert_eq!(controllers.trim(), node.trim());
    let own = f.ask("a", "main", "grep ^0:: /proc/self/cgroup").await;
    assert!(own.trim().ends_with("/a-main/x/y"), "{own}");
    f.finish().await;
}

pub(crate) async fn containers_have_the_hosts_transparent_huge_pages() {
    let setting = |pid: &str| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        status
            .lines()
            .find(|line| line.starts_with("THP_enabled"))
            .unwrap()
            .to_owned()
    };
    let host = setting("self");
    let f = Fixture::new();
    // As the agent does.
    disable_transparent_huge_pages(true).unwrap();
    f.sandbox("a").await;
    disable_transparent_huge_pages(false).unwrap();
    f.sleeper("a", "main", |_| {}).await;
    let shim = f.runtime.sandbox("a").unwrap().sandbox.unwrap().shim_pid;
    assert_eq!(setting(&shim.to_string()), "THP_enabled:\t0");
    let seen = f
        .ask(
            "a",
            "main",
            "grep -h THP_enabled /proc/1/status /proc/self/status",
        )
        .await;
    assert_eq!(seen.trim(), format!("{host}\n{host}"));
    f.finish().await;
}

pub(crate) async fn only_privileged_containers_have_the_hosts_cgroup_namespace() {
    let f = Fixture::new();
    f.sandbox("a").await;
    f.sleeper("a", "agent", |spec| spec.privileged = true).await;
    f.sleeper("a", "main", |_| {}).await;
    let host = fs::read_link("/proc/self/ns/cgroup").unwrap();
    for process in ["1", "self"] {
        let seen = f
            .ask("a", "agent", &format!("readlink /proc/{process}/ns/cgroup"))
            .await;
        assert_eq!(Path::new(seen.trim()), host);
        let seen = f
            .ask("a", "main", &format!("grep ^0:: /proc/{process}/cgroup"))
            .await;
        assert_eq!(seen.trim(), "0::/");
    }
    let sibling =
        "head -n 1 /sys/fs/cgroup$(sed -n s/^0:://p /proc/1/cgroup)/../a-main/cgroup.events";
    assert_eq!(f.ask("a", "agent", sibling).await.trim(), "populated 1");
    f.finish().await;
}
