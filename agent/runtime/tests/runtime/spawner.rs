//! What shims share through their fork server, and what they must not.

use std::fs;

use pintle_runtime::{Runtime, SandboxSpec};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{Fixture, eventually, kill};

fn read(pid: i32, file: &str) -> String {
    fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default()
}

fn status(pid: i32, field: &str) -> String {
    let text = read(pid, "status");
    let value = text.lines().find_map(|line| line.strip_prefix(field));
    value.unwrap_or_default().trim().to_owned()
}

fn shim(f: &Fixture, uid: &str) -> i32 {
    f.runtime.sandbox(uid).unwrap().sandbox.unwrap().shim_pid
}

fn spawner(f: &Fixture, uid: &str) -> i32 {
    let parent = status(shim(f, uid), "PPid:").parse().unwrap();
    assert_eq!(status(parent, "Name:"), "pintle-spawner");
    parent
}

async fn exited(pid: i32) {
    let has_exited = async || matches!(status(pid, "State:").as_str(), "" | "Z (zombie)");
    eventually("the process exits", has_exited).await;
}

fn descriptors(pid: i32) -> Vec<String> {
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
    let targets = entries.filter_map(|entry| fs::read_link(entry.path()).ok());
    targets.map(|path| path.display().to_string()).collect()
}

async fn starts(runtime: Runtime, uid: &str) -> bool {
    let spec = SandboxSpec {
        pod_uid: uid.to_owned(),
        ..SandboxSpec::default()
    };
    runtime.run_sandbox(spec).await.is_ok()
}

pub(crate) async fn shims_of_one_spawner_share_nothing_of_their_pods() {
    let f = Fixture::new();
    let long = "b".repeat(120);
    for uid in ["a", &long, "c"] {
        f.sandbox_with(uid, |spec| spec.hostname.clear()).await;
        f.sleeper(uid, "main", |_| {}).await;
        let script = "ls /dev/shm; touch /dev/shm/marker";
        assert_eq!(f.ask(uid, "main", script).await, "");
        let (shim, parent) = (shim(&f, uid), spawner(&f, uid));
        assert_eq!(parent, spawner(&f, "a"));
        let dir = f.runtime.sandbox_dir(uid);
        assert_eq!(
            read(shim, "cmdline").trim_end_matches('\0'),
            format!("/proc/self/exe\0shim\0{}", dir.display())
        );
        let mounts = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/mnt")).unwrap();
        assert_eq!(mounts(&shim.to_string()), mounts("thread-self"));
        // Standard streams, the empty mount namespace and the device filter.
        eventually("no request stays open", async || {
            descriptors(parent).len() == 5
        })
        .await;
        assert!(!descriptors(shim).contains(&descriptors(parent)[0]));
    }
    let last = shim(&f, "c");
    f.runtime.remove_sandbox("c").await.unwrap();
    eventually("it is reaped", async || read(last, "stat").is_empty()).await;
    f.finish().await;
}

pub(crate) async fn the_pods_init_sees_only_its_shared_memory() {
    let f = Fixture::new();
    f.sandbox_with("a", |spec| spec.share_process_namespace = true)
        .await;
    f.sleeper("a", "main", |spec| spec.privileged = true).await;
    let script = "touch /dev/shm/marker; ls /proc/1/root/; wc -l </proc/1/mountinfo";
    assert_eq!(f.ask("a", "main", script).await, "marker\n1");
    f.finish().await;
}

pub(crate) async fn the_spawner_is_replaced_and_exits_with_the_agent() {
    let mut f = Fixture::new();
    f.sandbox("a").await;
    let first = spawner(&f, "a");
    kill(first);
    exited(first).await;
    f.sandbox("b").await;

    // A request that dies with the spawner fails, and leaves nothing.
    let second = spawner(&f, "b");
    kill_process(Pid::from_raw(second).unwrap(), Signal::STOP).unwrap();
    eventually("it stops", async || {
        status(second, "State:").starts_with('T')
    })
    .await;
    let start = Box::pin(starts(f.runtime.clone(), "c"));
    let (started, ()) = tokio::join!(start, async { kill(second) });
    assert!(!started);
    assert!(!f.runtime.sandbox_dir("c").exists());
    assert!(!f.runtime.cgroups().shim_path("c").exists());
    f.sandbox("c").await;

    let third = spawner(&f, "c");
    f.restart_agent();
    exited(third).await;
    f.runtime.adopt().await.unwrap();
    for uid in ["a", "b", "c"] {
        assert_eq!(f.run(uid, "exit 7").await.code, 7);
    }
    f.finish().await;
}
